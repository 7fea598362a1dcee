//! Runs `postroad up` as applications see it: with a host name, submission ports and accounts from
//! `postroad account`. It has its own network namespace, so names and ports can match the manual.

use std::ffi::OsStr;
use std::fs;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use harness::child::{Process, run};
use harness::needs::has_programs;
use harness::netns::NetworkNamespace;
use harness::program::program;
use harness::relay::Relay;
use harness::wait::poll_until;
use serde_json::Value;

pub const RELAY_HOSTNAME: &str = "relay.example";
/// The relay's address, which its clients share. It is in the network that may log in without TLS.
pub const RELAY_IP: &str = "192.168.7.1";
/// The ports for STARTTLS, implicit TLS, and devices without TLS.
pub const SUBMISSION_PORTS: [u16; 3] = [587, 465, 2525];

/// The credentials and sender address of an application.
#[derive(Clone, Debug)]
pub struct AccountCredentials {
    pub username: String,
    pub password: String,
    pub sender: String,
}

pub struct NamespacedRelay {
    // Fields are dropped in this order.
    up: Option<Process>,
    network: NetworkNamespace,
    relay: Relay,
}

impl Deref for NamespacedRelay {
    type Target = Relay;

    fn deref(&self) -> &Self::Target {
        &self.relay
    }
}

impl NamespacedRelay {
    /// Sets up the network and resource files without starting the relay.
    pub fn new(resources: &str) -> Result<NamespacedRelay> {
        let network = NetworkNamespace::new()?;
        let address = format!("{RELAY_IP}/24");
        run(network
            .command("ip")
            .args(["address", "add", &address, "dev", "lo"]))?;
        let mut relay = Relay::new(program()?, "")?;
        // No name server can be reached from the namespace.
        relay.flags.remove("--resolver");
        relay.write_file("relay.yaml", resources)?;
        // Clients look up the name of their own machine, too.
        let system = rustix::system::uname();
        let own = system.nodename().to_string_lossy();
        let names = format!("127.0.0.1 localhost {own}\n{RELAY_IP} {RELAY_HOSTNAME}\n");
        fs::write(relay.path("hosts"), names)?;
        let mut this = NamespacedRelay {
            up: None,
            network,
            relay,
        };
        this.relay.launcher = this.command_in_network(program()?);
        Ok(this)
    }

    pub fn start(&mut self) -> Result<()> {
        let [starttls, tls, clear] = SUBMISSION_PORTS.map(|port| format!("{RELAY_IP}:{port}"));
        let listen = format!("{starttls},{clear}");
        self.up = Some(self.relay.start(&[
            "--listen",
            &listen,
            "--listen-tls",
            &tls,
            "--hostname",
            RELAY_HOSTNAME,
        ])?);
        Ok(())
    }

    /// Returns a command that runs in the relay's network and can resolve its name.
    pub fn command_in_network(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = self.network.command("unshare");
        let script = "mount --bind \"$0\" /etc/hosts && exec \"$@\"";
        command
            .args(["--mount", "sh", "-c", script])
            .arg(self.dir().join("hosts"))
            .arg(program);
        command
    }

    /// Runs a closure in the relay's network.
    pub fn run_in_network<T: Send>(&self, run: impl FnOnce() -> T + Send) -> Result<T> {
        self.network.run_inside(run)
    }

    /// Returns the test's temporary directory.
    pub fn dir(&self) -> &Path {
        self.relay.dir.path()
    }

    /// Returns the path of the relay's self-generated certificate.
    pub fn certificate_path(&self) -> PathBuf {
        self.data_dir().join("tls/tls.crt")
    }

    /// Runs `postroad account` and returns its JSON output.
    pub fn run_account_command(&self, arguments: &[&str]) -> Result<Value> {
        let files = self.resource_dir();
        let output =
            self.run(&[&["account"], arguments, &["-f", &files.to_string_lossy()]].concat())?;
        // Some subcommands print only a confirmation, not JSON.
        Ok(serde_json::from_str(&output).unwrap_or_default())
    }

    /// Creates an account that may send as `sender`, an address or domain, and returns its
    /// credentials.
    pub fn add_account(&self, name: &str, sender: &str) -> Result<AccountCredentials> {
        let response =
            self.run_account_command(&["add", name, "--sender", sender, "-o", "json"])?;
        let text = |field: &str| {
            response[field]
                .as_str()
                .context("it is told")
                .map(str::to_owned)
        };
        let sender = if sender.contains('@') {
            sender.to_owned()
        } else {
            format!("web@{sender}")
        };
        Ok(AccountCredentials {
            username: text("username")?,
            password: text("password")?,
            sender,
        })
    }

    /// Runs `change` and waits until the relay logs that it has reloaded its resources.
    pub fn change_resources_and_wait(&self, change: impl FnOnce() -> Result<()>) -> Result<()> {
        let count = || self.read_log().matches("configuration reloaded").count();
        let before = count();
        change()?;
        ensure!(
            poll_until(|| count() > before),
            "the change is not taken:\n{}",
            self.read_log()
        );
        Ok(())
    }

    /// Returns the number of queued messages for `recipient`.
    pub fn queued_count(&self, recipient: &str) -> Result<usize> {
        Ok(self
            .run(&["queue", "list", "--limit", "500"])?
            .matches(recipient)
            .count())
    }
}

/// Runs a test with a new relay, unless the machine lacks what it needs.
pub fn with_relay(resources: &str, test: impl FnOnce(&mut NamespacedRelay) -> Result<()>) {
    let clients = ["curl", "msmtp", "python3", "swaks"];
    if !(NetworkNamespace::is_possible() && has_programs(&clients)) {
        return;
    }
    if let Err(error) = NamespacedRelay::new(resources).and_then(|mut relay| test(&mut relay)) {
        panic!("{error:#}");
    }
}
