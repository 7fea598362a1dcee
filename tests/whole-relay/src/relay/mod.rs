//! The relay under test: one `postroad up` with its directories, and the commands that talk to it.

mod clock;
mod secrets;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use free_port::free_port;
use harness::child::{self, Process};
use harness::process::node::program;
use harness::program::{DISK_BYTES_FLAG_VALUE, start_with_log_file};
use harness::wait::wait_for;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;
use tempfile::TempDir;

use crate::client::http::Request;
use crate::client::smtp;
use crate::config::{Config, banner_name};
use crate::world::World;
use clock::Clock;
use secrets::{Secrets, secrets};

pub use secrets::ACCOUNT_PASSWORD;

pub struct Relay {
    pub smtp_port: u16,
    pub login_port: u16,
    pub http_port: u16,
    pub clock: Clock,
    /// The send time of scheduled mail.
    pub send_at: Timestamp,
    admin_port: u16,
    program: &'static Path,
    secrets: &'static Secrets,
    flags: String,
    starts: usize,
    process: Option<Process>,
    dir: TempDir,
}

impl Relay {
    pub fn new(world: &World) -> Result<Relay> {
        let dir = tempfile::Builder::new().prefix("whole-relay").tempdir()?;
        let (smtp_port, admin_port) = (free_port()?, free_port()?);
        let flags = format!(
            "up -f config --listen 127.0.0.1:{smtp_port},127.0.0.1:{} --web-listen off \
             --admin-listen 127.0.0.1:{admin_port} --resolver {} --smtp-port {} \
             --disk-bytes {DISK_BYTES_FLAG_VALUE}",
            world.ports.login, world.resolver, world.ports.hops
        );
        let relay = Relay {
            smtp_port,
            login_port: world.ports.login,
            http_port: world.ports.http,
            clock: Clock::new(dir.path())?,
            send_at: Timestamp::from_second(Timestamp::now().as_second())?
                + SignedDuration::from_mins(55),
            admin_port,
            program: program()?,
            secrets: secrets()?,
            flags,
            starts: 0,
            process: None,
            dir,
        };
        relay.write_files(&relay.secrets.files)?;
        relay.write_files(&[("secrets/hops/ca.crt".into(), world.certificate.clone())])?;
        Ok(relay)
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns an account's API key and SES credentials.
    pub fn keys(&self, tenant: &str, account: &str) -> &'static Value {
        &self.secrets.keys[&format!("{tenant}-{account}")]
    }

    fn write_files(&self, files: &[(String, String)]) -> Result<()> {
        for (name, content) in files {
            let path = self.path("config").join(name);
            fs::create_dir_all(path.parent().context("a path without a directory")?)?;
            // A running relay must never read half of a file.
            fs::write(self.path("unfinished"), content)?;
            fs::rename(self.path("unfinished"), path)?;
        }
        Ok(())
    }

    /// Writes a configuration. Fails unless `postroad check` accepts it.
    pub fn configure(&self, config: &Config) -> Result<()> {
        self.write_files(&config.files)?;
        let documents: Vec<String> = config.resources.iter().map(Value::to_string).collect();
        self.write_files(&[("relay.yaml".into(), documents.join("\n---\n"))])?;
        child::run(&mut self.command(&["check", "-f", "config"])).map(drop)
    }

    /// Starts the relay and waits until it serves this version of the configuration.
    pub fn start(&mut self, version: usize) -> Result<()> {
        self.starts += 1;
        let mut command = self.command(&self.flags.split(' ').collect::<Vec<_>>());
        self.process = Some(start_with_log_file(
            self.dir.path(),
            &format!("up{}", self.starts),
            &mut command,
        )?);
        self.wait_for_version(version)
    }

    pub fn wait_for_version(&mut self, version: usize) -> Result<()> {
        wait_for("the relay to be ready", || {
            self.check_running()?;
            let get = |path, port| Request::new("GET", path).send("127.0.0.1", port);
            let is_ready = get("/readyz", self.admin_port).is_ok_and(|it| it.is_success())
                && get("/", self.http_port).is_ok()
                && smtp::greeting(self.smtp_port)
                    .is_ok_and(|it| it.starts_with(&format!("220 {}", banner_name(version))));
            Ok(is_ready.then_some(()))
        })
    }

    pub fn check_running(&mut self) -> Result<()> {
        match self
            .process
            .as_mut()
            .context("the relay was not started")?
            .try_wait()?
        {
            Some(status) => bail!("the relay ended with {status}"),
            None => Ok(()),
        }
    }

    pub fn kill(&mut self) -> Result<()> {
        if let Some(mut process) = self.process.take() {
            process.child().kill()?;
            process.child().wait()?;
        }
        Ok(())
    }

    /// Returns a `postroad` command. It inherits no variables, such as those of a proxy.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(self.program);
        command.args(arguments).current_dir(&self.dir).env_clear();
        command
            .env("POSTROAD_DATA", self.path("data"))
            .env("POSTROAD_SPOOL", self.path("spool"));
        command.env("TOKIO_WORKER_THREADS", "2");
        self.clock.apply_to(&mut command);
        command
    }

    /// Runs an administrator's command, which is repeated if it fails, and returns its output.
    pub fn admin(&self, line: &str) -> Result<String> {
        let mut error = None;
        let arguments: Vec<&str> = line.split(' ').collect();
        let output = wait_for(&format!("`postroad {line}` to succeed"), || {
            Ok(child::run(&mut self.command(&arguments))
                .map_err(|it| error = Some(it))
                .ok())
        });
        output.with_context(|| format!("{error:?}"))
    }

    pub fn admin_json(&self, line: &str) -> Result<Value> {
        Ok(serde_json::from_str(
            &self.admin(&format!("{line} -o json"))?,
        )?)
    }

    /// Returns the sum of a metric's series.
    pub fn metric(&self, name: &str) -> Result<f64> {
        let metrics = Request::new("GET", "/metrics")
            .send("127.0.0.1", self.admin_port)?
            .body;
        let series = metrics.lines().filter(|line| line.starts_with(name));
        Ok(series
            .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
            .sum())
    }

    /// Returns the IDs of the messages in the spool directory.
    pub fn spooled(&self) -> Result<Vec<String>> {
        let entries = fs::read_dir(self.path("spool/incoming"))?;
        entries
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect()
    }

    pub fn log_tail(&self) -> String {
        let log =
            fs::read_to_string(self.path(&format!("up{}.log", self.starts))).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(15)..].join("\n")
    }

    /// Keeps the directory, with the configuration and the logs, and returns its path.
    pub fn keep(&mut self) -> &Path {
        self.dir.disable_cleanup(true);
        self.dir.path()
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        // The process may have ended already.
        let _ = self.kill();
    }
}
