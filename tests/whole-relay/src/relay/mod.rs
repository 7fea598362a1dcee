//! The relay under test: a `postroad up` with a movable clock and the accounts' secrets.

mod clock;
mod secrets;

use std::fs;
use std::ops::Deref;
use std::path::Path;

use anyhow::{Context, Result};
use harness::child::Process;
use harness::http::Request;
use harness::program::program;
use harness::smtp::SmtpSession;
use harness::wait::wait_for;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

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
    secrets: &'static Secrets,
    process: Option<Process>,
    up: harness::relay::Relay,
}

impl Deref for Relay {
    type Target = harness::relay::Relay;

    fn deref(&self) -> &Self::Target {
        &self.up
    }
}

impl Relay {
    pub fn new(world: &World) -> Result<Relay> {
        let mut up = harness::relay::Relay::new(program()?, &world.resolver.to_string())?;
        let clock = Clock::new(up.dir.path())?;
        up.clear_env();
        let spool = up.path("spool");
        up.launcher
            .current_dir(&up.dir)
            .env("POSTROAD_SPOOL", spool)
            .env("TOKIO_WORKER_THREADS", "2");
        clock.apply_to(&mut up.launcher);
        let listen = format!("{},127.0.0.1:{}", up.smtp_address(), world.ports.login);
        up.flags.extend([
            ("--listen", listen),
            ("--web-listen", "off".into()),
            ("--smtp-port", world.ports.hops.to_string()),
        ]);
        let relay = Relay {
            smtp_port: up.smtp_address().port(),
            login_port: world.ports.login,
            http_port: world.ports.http,
            clock,
            send_at: Timestamp::from_second(Timestamp::now().as_second())?
                + SignedDuration::from_mins(55),
            secrets: secrets()?,
            process: None,
            up,
        };
        relay.write_files(&relay.secrets.files)?;
        relay.write_files(&[("secrets/hops/ca.crt".into(), world.certificate.clone())])?;
        Ok(relay)
    }

    /// Sets flags for the next start.
    pub fn set_flags(&mut self, flags: &[(&'static str, &str)]) {
        let flags = flags
            .iter()
            .map(|(name, value)| (*name, (*value).to_owned()));
        self.up.flags.extend(flags);
    }

    /// Returns an account's API key and SES credentials.
    pub fn keys(&self, tenant: &str, account: &str) -> &'static Value {
        &self.secrets.keys[&format!("{tenant}-{account}")]
    }

    fn write_files(&self, files: &[(String, String)]) -> Result<()> {
        files
            .iter()
            .try_for_each(|(name, content)| self.write_file(name, content))
    }

    /// Writes a configuration. Fails unless `postroad check` accepts it.
    pub fn configure(&self, config: &Config) -> Result<()> {
        self.write_files(&config.files)?;
        let documents: Vec<String> = config.resources.iter().map(Value::to_string).collect();
        self.write_files(&[("relay.yaml".into(), documents.join("\n---\n"))])?;
        self.run(&["check", "-f", "resources"]).map(drop)
    }

    /// Starts the relay and waits until it serves this version of the configuration.
    pub fn start(&mut self, version: usize) -> Result<()> {
        self.process = Some(self.up.start(&[])?);
        self.wait_for_version(version)
    }

    pub fn wait_for_version(&mut self, version: usize) -> Result<()> {
        wait_for("the relay to be ready", || {
            self.check_running()?;
            let banner = format!("220 {}", banner_name(version));
            let is_ready = self.http_get("/readyz").is_ok_and(|it| it.is_success())
                && Request::new("GET", "/")
                    .send(("127.0.0.1", self.http_port))
                    .is_ok()
                && SmtpSession::open(self.smtp_address())
                    .is_ok_and(|it| it.greeting.starts_with(&banner));
            Ok(is_ready.then_some(()))
        })
    }

    pub fn check_running(&mut self) -> Result<()> {
        self.process
            .as_mut()
            .context("the relay was not started")?
            .check_running()
    }

    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Runs an administrator's command, which is repeated if it fails, and returns its output.
    pub fn admin(&self, line: &str) -> Result<String> {
        self.run_until(&Vec::from_iter(line.split(' ')), |_| true)
    }

    pub fn admin_json(&self, line: &str) -> Result<Value> {
        Ok(serde_json::from_str(
            &self.admin(&format!("{line} -o json"))?,
        )?)
    }

    /// Returns the sum of a metric's series.
    pub fn metric(&self, name: &str) -> Result<f64> {
        let metrics = self.http_get("/metrics")?.body;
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

    /// Keeps the directory, with the configuration and the logs, and returns its path.
    pub fn keep(&mut self) -> &Path {
        self.up.dir.disable_cleanup(true);
        self.dir.path()
    }
}
