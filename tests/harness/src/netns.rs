//! Network namespaces that isolate the listeners of a system under test.

use std::ffi::OsStr;
use std::fs::File;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::child::run;
use crate::needs::{can_use, has_programs, has_root};

/// Counter that makes namespace names unique within this process.
static NEXT_NAMESPACE_NUMBER: AtomicU32 = AtomicU32::new(0);

/// A network namespace with only loopback. Deleted on drop.
#[derive(Debug)]
pub struct NetworkNamespace {
    name: String,
}

impl NetworkNamespace {
    /// Returns whether this machine can create one. If not, the caller must skip its test.
    pub fn is_possible() -> bool {
        has_root()
            && has_programs(&["ip", "nsenter", "unshare"])
            && can_use("network namespaces", NetworkNamespace::new())
    }

    /// Creates a namespace. Requires root.
    ///
    /// # Errors
    /// Fails if `ip` fails.
    pub fn new() -> Result<NetworkNamespace> {
        let number = NEXT_NAMESPACE_NUMBER.fetch_add(1, Ordering::Relaxed);
        let name = format!("postroad-{}-{number}", std::process::id());
        run(Command::new("ip").args(["netns", "add", &name]))
            .context("cannot make a network namespace; this needs root and the package iproute2")?;
        let namespace = NetworkNamespace { name };
        run(Command::new("ip").args(["-n", &namespace.name, "link", "set", "lo", "up"]))?;
        Ok(namespace)
    }

    /// Joins two namespaces with a veth pair, whose ends are both named `link` and are up.
    ///
    /// # Errors
    /// Fails if `ip` fails.
    pub fn connect(&self, other: &NetworkNamespace, link: &str) -> Result<()> {
        run(Command::new("ip")
            .args([
                "-n", &self.name, "link", "add", "name", link, "type", "veth",
            ])
            .args(["peer", "name", link, "netns", &other.name]))?;
        for end in [self, other] {
            run(Command::new("ip").args(["-n", &end.name, "link", "set", "dev", link, "up"]))?;
        }
        Ok(())
    }

    /// Returns a command that runs in the namespace.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        command_in(&self.name, program)
    }

    /// Runs a closure on a new thread that has entered the namespace.
    ///
    /// # Errors
    /// Fails if the namespace cannot be opened or entered.
    pub fn run_inside<T: Send>(&self, run: impl FnOnce() -> T + Send) -> Result<T> {
        let file = File::open(namespace_file_path(&self.name))?;
        std::thread::scope(|scope| {
            let inside = scope.spawn(|| {
                move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))?;
                Ok(run())
            });
            match inside.join() {
                Ok(done) => done,
                Err(panic) => std::panic::resume_unwind(panic),
            }
        })
    }
}

/// Returns the path of the namespace's handle.
fn namespace_file_path(namespace: &str) -> PathBuf {
    ["/var/run/netns", namespace].iter().collect()
}

/// Returns a command that runs in an existing namespace. Avoids `ip netns exec`, which remounts
/// `/sys` and hides the cgroups.
pub fn command_in(namespace: &str, program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("nsenter");
    command
        .arg(format!(
            "--net={}",
            namespace_file_path(namespace).display()
        ))
        .arg(program);
    command
}

impl Drop for NetworkNamespace {
    fn drop(&mut self) {
        if let Err(error) = run(Command::new("ip").args(["netns", "del", &self.name])) {
            eprintln!("a network namespace stays behind: {error}");
        }
    }
}
