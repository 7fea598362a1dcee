//! One `postroad up`: its directories and ports, which outlive its processes, and the commands that
//! talk to it.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::Arc;

use anyhow::{Context, Result};
use rpc::client::ClientConfig;
use rpc::{NodeTls, QueueClient};
use serde_json::Value;
use tempfile::TempDir;

use crate::child::{Process, run};
use crate::http::{Request, Response};
use crate::net::free_address;
use crate::program::DISK_BYTES_FLAG_VALUE;
use crate::wait::{wait_flag, wait_for};

/// A relay in a temporary directory. Drop its process first.
#[derive(Debug)]
pub struct Relay {
    /// The directory, which tests may also use for their own files.
    pub dir: TempDir,
    /// How every command starts: the program, with any wrapper, variables and working directory.
    pub launcher: Command,
    /// The flags of `up`, unless a start gives them another value.
    pub flags: BTreeMap<&'static str, String>,
    /// Further environment variables of `up`.
    pub env: Vec<(&'static str, OsString)>,
    smtp: SocketAddr,
    admin: SocketAddr,
}

impl Relay {
    /// Prepares a relay without resources, whose name server is at `resolver`.
    pub fn new(program: &Path, resolver: &str) -> Result<Relay> {
        Relay::new_in(&std::env::temp_dir(), program, resolver)
    }

    /// Like [`Relay::new`], with its directory in `parent`.
    pub fn new_in(parent: &Path, program: &Path, resolver: &str) -> Result<Relay> {
        let (smtp, admin) = (free_address()?, free_address()?);
        let relay = Relay {
            dir: tempfile::tempdir_in(parent)?,
            launcher: Command::new(std::path::absolute(program)?),
            smtp: smtp.parse()?,
            admin: admin.parse()?,
            flags: BTreeMap::from([
                ("--listen", smtp),
                ("--admin-listen", admin),
                ("--resolver", resolver.to_owned()),
                ("--disk-bytes", DISK_BYTES_FLAG_VALUE.to_owned()),
            ]),
            env: Vec::new(),
        };
        fs::create_dir(relay.resource_dir())?;
        Ok(relay)
    }

    /// Keeps the variables of this process, such as those of a proxy, from all commands.
    pub fn clear_env(&mut self) {
        for (name, _) in std::env::vars_os() {
            self.launcher.env_remove(name);
        }
    }

    /// Returns the default of `--listen`.
    pub fn smtp_address(&self) -> SocketAddr {
        self.smtp
    }

    /// Returns the path of a file in the relay's temporary directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns the directory that `-f` names.
    pub fn resource_dir(&self) -> PathBuf {
        self.path("resources")
    }

    /// Returns the data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.path("data")
    }

    /// Replaces a file in the resource directory atomically, so a running relay never reads half.
    pub fn write_file(&self, name: &str, content: impl AsRef<[u8]>) -> Result<()> {
        let path = self.resource_dir().join(name);
        fs::create_dir_all(path.parent().context("a path without a directory")?)?;
        fs::write(self.path("unfinished"), content)?;
        Ok(fs::rename(self.path("unfinished"), path)?)
    }

    /// Starts the relay with its resource directory, and waits until it accepts mail.
    pub fn start(&self, flags: &[&str]) -> Result<Process> {
        let resources = self.resource_dir();
        self.start_without_files(&[&["-f", &resources.to_string_lossy()], flags].concat())
    }

    /// Like [`Relay::start`] without `-f`, so the relay uses the configuration in its queue.
    pub fn start_without_files(&self, flags: &[&str]) -> Result<Process> {
        let mut up = self.postroad_command(&["up"]);
        for (name, value) in &self.flags {
            if !flags.contains(name) {
                up.arg(name).arg(value);
            }
        }
        let (printed, log) = (self.path("up.out"), self.path("up.log"));
        up.args(flags)
            .envs(self.env.iter().cloned())
            .stdout(File::create(&printed)?)
            .stderr(File::options().create(true).append(true).open(&log)?);
        let mut process = Process::start_disposable("postroad up", &mut up, Some(&log))?;
        wait_for("the relay to be ready", || {
            process.check_running()?;
            let is_ready = fs::read(&printed)?.starts_with(b"postroad accepts ");
            Ok(is_ready.then_some(()))
        })?;
        Ok(process)
    }

    /// Returns the log of all starts so far.
    pub fn read_log(&self) -> String {
        fs::read_to_string(self.path("up.log")).unwrap_or_default()
    }

    /// Returns the last lines of the log, for failure messages.
    pub fn log_tail(&self) -> String {
        let log = self.read_log();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(20)..].join("\n")
    }

    /// Returns a command for this relay's data directory.
    pub fn postroad_command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(self.launcher.get_program());
        command.args(self.launcher.get_args());
        for (name, value) in self.launcher.get_envs() {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        if let Some(dir) = self.launcher.get_current_dir() {
            command.current_dir(dir);
        }
        // The flag goes first, because the caller may append the value of the last argument.
        let (words, rest) = arguments.split_at(
            arguments
                .iter()
                .take_while(|it| !it.starts_with('-'))
                .count(),
        );
        command
            .args(words)
            .args(wait_flag(arguments))
            .args(rest)
            .env("POSTROAD_DATA", self.data_dir())
            .stdin(Stdio::null());
        command
    }

    /// Runs a command, whatever its exit code.
    pub fn run_postroad(&self, arguments: &[&str]) -> Output {
        let output = self.postroad_command(arguments).output();
        output.expect("the program starts")
    }

    /// Runs a command that must succeed, and returns its standard output.
    pub fn run(&self, arguments: &[&str]) -> Result<String> {
        run(&mut self.postroad_command(arguments))
    }

    /// Repeats a command until it succeeds and `is_wanted` accepts its output. Returns that output.
    pub fn run_until(
        &self,
        arguments: &[&str],
        is_wanted: impl Fn(&str) -> bool,
    ) -> Result<String> {
        let mut last = Ok(String::new());
        let output = wait_for(&format!("postroad {arguments:?}"), || {
            last = self.run(arguments);
            Ok(last.as_ref().ok().filter(|text| is_wanted(text)).cloned())
        });
        output.with_context(|| last.unwrap_or_else(|error| error.to_string()))
    }

    /// Sends a GET request to the port for health and metrics.
    pub fn http_get(&self, path: &str) -> Result<Response> {
        Request::new("GET", path).send(self.admin)
    }

    /// Returns a client of the queue with an administrator's certificate.
    pub fn admin_client(&self) -> Result<QueueClient> {
        let up: Value = serde_json::from_slice(&fs::read(self.data_dir().join("up.json"))?)?;
        Ok(QueueClient::new(ClientConfig {
            endpoints: vec![format!("127.0.0.1:{}", up["nodes"][0]["client_port"])],
            tls: Arc::new(NodeTls::load(&self.data_dir().join("pki/admin"))?),
            name: "test".into(),
        }))
    }
}
