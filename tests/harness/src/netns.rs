//! A network namespace for a system under test: its listeners meet nobody else's.

use std::ffi::OsStr;
use std::fs::File;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::child::run;

/// Namespaces that this process has made: part of their names.
static NEXT_ID: AtomicU32 = AtomicU32::new(0);

/// A namespace with loopback up and nothing else. Dropped, it is taken away.
#[derive(Debug)]
pub struct Namespace {
    name: String,
}

impl Namespace {
    /// Makes one. Needs root.
    ///
    /// # Errors
    /// What `ip` says.
    pub fn new() -> Result<Namespace> {
        let number = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let name = format!("postroad-{}-{number}", std::process::id());
        run(Command::new("ip").args(["netns", "add", &name]))
            .context("cannot make a network namespace; this needs root and the package iproute2")?;
        let namespace = Namespace { name };
        run(Command::new("ip").args(["-n", &namespace.name, "link", "set", "lo", "up"]))?;
        Ok(namespace)
    }

    /// A command that runs inside.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        command_in(&self.name, program)
    }

    /// Runs a part of this process inside: on a thread of its own, which alone moves there.
    ///
    /// # Errors
    /// The system's.
    pub fn enter<T: Send>(&self, run: impl FnOnce() -> T + Send) -> Result<T> {
        let file = File::open(path(&self.name))?;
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

/// Where the system keeps it.
fn path(namespace: &str) -> PathBuf {
    ["/var/run/netns", namespace].iter().collect()
}

/// A command that runs in a namespace that is there. Not `ip netns exec`, which remounts /sys and hides the control groups.
pub fn command_in(namespace: &str, program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("nsenter");
    command
        .arg(format!("--net={}", path(namespace).display()))
        .arg(program);
    command
}

impl Drop for Namespace {
    fn drop(&mut self) {
        if let Err(error) = run(Command::new("ip").args(["netns", "del", &self.name])) {
            eprintln!("a network namespace stays behind: {error}");
        }
    }
}
