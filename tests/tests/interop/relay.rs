//! `postroad up` as applications find it: under a name, at the ports for submission, with accounts of `postroad account`. It has a
//! network of its own, so that every name and port can be what the manual says.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use harness::child::{Process, run};
use harness::netns::Namespace;
use harness::process::node::program;
use harness::program::start;
use serde_json::Value;

use super::world::until;
use super::{ARRIVAL_TIMEOUT, Dialogue};

pub const NAME: &str = "relay.example";
/// In the network whose devices may log in without TLS; so are its clients, which run beside it.
pub const ADDRESS: &str = "192.168.7.1";
/// STARTTLS; TLS from the start; for devices that know neither.
pub const PORTS: [u16; 3] = [587, 465, 2525];

/// An account as an application has it.
#[derive(Clone, Debug)]
pub struct Account {
    pub username: String,
    pub password: String,
    pub sender: String,
}

pub struct Relay {
    // Fields are dropped in this order.
    up: Option<Process>,
    network: Namespace,
    dir: tempfile::TempDir,
}

impl Relay {
    /// What is declared, and no process yet.
    pub fn new(resources: &str) -> Result<Relay> {
        let network = Namespace::new()?;
        let address = format!("{ADDRESS}/24");
        run(network
            .command("ip")
            .args(["address", "add", &address, "dev", "lo"]))?;
        let dir = tempfile::tempdir()?;
        fs::create_dir(dir.path().join("files"))?;
        fs::write(dir.path().join("files/relay.yaml"), resources)?;
        // Clients look up the name of their own machine, too.
        let system = rustix::system::uname();
        let own = system.nodename().to_string_lossy();
        let names = format!("127.0.0.1 localhost {own}\n{ADDRESS} {NAME}\n");
        fs::write(dir.path().join("hosts"), names)?;
        Ok(Relay {
            up: None,
            network,
            dir,
        })
    }

    pub fn start(&mut self) -> Result<()> {
        let [starttls, tls, clear] = PORTS.map(|port| format!("{ADDRESS}:{port}"));
        let mut command = self.command(program()?);
        command
            .args(["up", "--listen", &format!("{starttls},{clear}")])
            .args(["--listen-tls", &tls, "--admin-listen", "off"])
            .args(["--hostname", NAME, "--disk-bytes", "4GiB"])
            .arg("-f")
            .arg(self.files())
            .arg("--data")
            .arg(self.data());
        self.up = Some(start(self.dir(), "up", &mut command)?);
        let greets = || {
            let opened = self.enter(|| Dialogue::open(&starttls).is_ok());
            opened.unwrap_or(false)
        };
        ensure!(
            until(ARRIVAL_TIMEOUT, greets),
            "nobody greets:\n{}",
            self.log()
        );
        Ok(())
    }

    /// A command in its network, where its name is known.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = self.network.command("unshare");
        let script = "mount --bind \"$0\" /etc/hosts && exec \"$@\"";
        command
            .args(["--mount", "sh", "-c", script])
            .arg(self.dir().join("hosts"))
            .arg(program);
        command
    }

    /// A part of this process, in the same network.
    pub fn enter<T: Send>(&self, run: impl FnOnce() -> T + Send) -> Result<T> {
        self.network.enter(run)
    }

    /// For whatever belongs to the test.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// What it is told.
    pub fn files(&self) -> PathBuf {
        self.dir().join("files")
    }

    pub fn data(&self) -> PathBuf {
        self.dir().join("data")
    }

    /// The one that it made for itself.
    pub fn certificate(&self) -> PathBuf {
        self.data().join("tls/tls.crt")
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.dir().join("up.log")).unwrap_or_default()
    }

    /// `postroad account` with these arguments; its answer.
    pub fn account(&self, arguments: &[&str]) -> Result<Value> {
        let mut command = Command::new(program()?);
        command.arg("account").args(arguments).arg("-f");
        let output = run(command.arg(self.files()))?;
        // Some only say that it is done.
        Ok(serde_json::from_str(&output).unwrap_or_default())
    }

    /// A new account that sends as this address or domain, with the settings that were printed.
    pub fn add(&self, name: &str, sender: &str) -> Result<Account> {
        let response = self.account(&["add", name, "--sender", sender, "-o", "json"])?;
        let text = |field: &str| {
            response[field]
                .as_str()
                .context("it is told")
                .map(str::to_owned)
        };
        let sender = match sender.contains('@') {
            true => sender.to_owned(),
            false => format!("web@{sender}"),
        };
        Ok(Account {
            username: text("username")?,
            password: text("password")?,
            sender,
        })
    }

    /// One change of a file, which is in use as soon as the log says so once more.
    pub fn apply_change(&self, change: impl FnOnce() -> Result<()>) -> Result<()> {
        let count = || self.log().matches("resources read again").count();
        let before = count();
        change()?;
        ensure!(
            until(ARRIVAL_TIMEOUT, || count() > before),
            "the change is not taken:\n{}",
            self.log()
        );
        Ok(())
    }

    /// How many messages to this recipient wait.
    pub fn queued_count(&self, recipient: &str) -> Result<usize> {
        let mut command = self.command(program()?);
        command
            .args(["queue", "list", "--limit", "500", "--data"])
            .arg(self.data());
        Ok(run(&mut command)?.matches(recipient).count())
    }
}

/// Runs a test where it can be run.
pub fn with_relay(resources: &str, test: impl FnOnce(&mut Relay) -> Result<()>) {
    if std::env::var_os("POSTROAD_SKIP_INTEROP").is_some() {
        eprintln!("skipped: POSTROAD_SKIP_INTEROP is set");
        return;
    }
    if let Err(error) = Relay::new(resources).and_then(|mut relay| test(&mut relay)) {
        panic!("{error:#}");
    }
}
