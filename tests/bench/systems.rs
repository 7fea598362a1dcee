//! The systems under test. Each has its own network namespace, with its data under the same
//! directory.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use clap::ValueEnum;
use harness::child::{Process, start_with_log_file};
use harness::netns::NetworkNamespace;
use harness::postfix::{Postfix, PostfixConfig};
use harness::program::DISK_BYTES_FLAG_VALUE;

use crate::cluster::{Cluster, write_relay_config};
use crate::floor;
use crate::load::{SMTP_SINK_PORT, SYSTEM_UNDER_TEST_ADDRESS};

/// The first port on which the queue nodes of a benchmark cluster listen.
pub const FIRST_QUEUE_PORT: u16 = 7100;
/// The number of shards of the benchmark cluster. It equals that of `postroad up`, so that the
/// results are comparable.
const SHARD_COUNT: u32 = 4;

/// What is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Kind {
    /// Postfix as an expert sets it up for relaying, fsync included
    Postfix,
    /// Postfix as Debian installs it, with a relayhost and as many processes as the load needs
    PostfixPlain,
    /// `postroad up`: one replica
    Up1,
    /// `postroad up --replicas 3`: three replicas in one process, over mutual TLS
    Up3,
    /// Three queue nodes, an edge and a delivery node, each a process
    Cluster3,
    /// No mail server: only the SMTP and the fsync that `up1` cannot avoid (tests/floor)
    Floor1,
    /// The same for `cluster3`: five processes, TCP between them, three fsynced copies
    Floor3,
}

impl Kind {
    /// Returns the system's name in the results table.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Postfix => "postfix",
            Kind::PostfixPlain => "postfix plain",
            Kind::Up1 => "postroad up",
            Kind::Up3 => "postroad up x3",
            Kind::Cluster3 => "postroad 3+1+1",
            Kind::Floor1 => "floor",
            Kind::Floor3 => "floor 3+1+1",
        }
    }
}

/// A running system. Dropping it stops the system and removes its directory.
pub struct SystemUnderTest {
    running: SystemProcesses,
    // Declared after the processes that use it, so that it is dropped last.
    _dir: tempfile::TempDir,
}

/// The processes of a system. Dropping them stops it.
pub enum SystemProcesses {
    Postfix(Postfix),
    Up(Process),
    Cluster(Cluster),
    Floor(Vec<Process>),
}

impl SystemUnderTest {
    /// Starts a system. Postroad also gets the file `resources`.
    pub fn start(
        kind: Kind,
        program: &Path,
        resources: Option<&Path>,
        parent: &Path,
        namespace: &NetworkNamespace,
    ) -> Result<SystemUnderTest> {
        let dir = create_system_dir(parent)?;
        let files = || {
            let files = write_relay_config(
                program,
                &dir.path().join("files"),
                "example.com",
                "127.0.0.1",
                SMTP_SINK_PORT,
            )?;
            if let Some(path) = resources {
                fs::copy(path, files.join("extra.yaml"))
                    .with_context(|| format!("cannot read {}", path.display()))?;
            }
            anyhow::Ok(files)
        };
        let command = || namespace.command(program);
        let running = match kind {
            Kind::Postfix | Kind::PostfixPlain => {
                let setup = match kind {
                    Kind::Postfix => tuned_postfix_setup(default_postfix_setup()),
                    _ => default_postfix_setup(),
                };
                SystemProcesses::Postfix(Postfix::start(dir.path(), &setup, |name| {
                    namespace.command(name)
                })?)
            }
            Kind::Up1 => {
                SystemProcesses::Up(start_postroad_up(dir.path(), &files()?, 1, command())?)
            }
            Kind::Up3 => {
                SystemProcesses::Up(start_postroad_up(dir.path(), &files()?, 3, command())?)
            }
            Kind::Cluster3 => SystemProcesses::Cluster(
                Cluster::queue(dir.path(), 3, SHARD_COUNT, FIRST_QUEUE_PORT, &command)?
                    .with_edge_and_delivery(SYSTEM_UNDER_TEST_ADDRESS, &files()?, &command)?,
            ),
            Kind::Floor1 => {
                SystemProcesses::Floor(floor::start_single_process(dir.path(), namespace)?)
            }
            Kind::Floor3 => SystemProcesses::Floor(floor::start_cluster(dir.path(), namespace)?),
        };
        Ok(SystemUnderTest { running, _dir: dir })
    }

    /// Returns the ids of the system's processes, or of their ancestors.
    pub fn pids(&self) -> Vec<u32> {
        self.running.pids()
    }
}

impl SystemProcesses {
    /// Returns the ids of the processes, or of their ancestors.
    pub fn pids(&self) -> Vec<u32> {
        match self {
            SystemProcesses::Postfix(postfix) => vec![postfix.pid()],
            SystemProcesses::Up(process) => vec![process.pid()],
            SystemProcesses::Cluster(cluster) => cluster.pids(),
            SystemProcesses::Floor(processes) => processes.iter().map(Process::pid).collect(),
        }
    }
}

/// Creates a temporary directory for a system's configuration and data.
pub fn create_system_dir(parent: &Path) -> Result<tempfile::TempDir> {
    let dir = tempfile::Builder::new()
        .prefix("postroad-bench-")
        .tempdir_in(parent)?;
    // Postfix's processes run as other users.
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755))?;
    Ok(dir)
}

/// Starts `postroad up` with the resources in `files`.
pub fn start_postroad_up(
    dir: &Path,
    files: &Path,
    replicas: u32,
    mut command: Command,
) -> Result<Process> {
    command
        .args([
            "up",
            "--listen",
            SYSTEM_UNDER_TEST_ADDRESS,
            "--admin-listen",
            "off",
        ])
        .args(["--hostname", "postroad.test"])
        .args(["--replicas", &replicas.to_string()])
        .args(["--disk-bytes", DISK_BYTES_FLAG_VALUE])
        .arg("-f")
        .arg(files)
        .arg("--data")
        .arg(dir.join("data"));
    start_with_log_file(dir, "up", &mut command)
}

/// Returns Postfix's default setup, adjusted to allow 100 sessions from one client.
pub fn default_postfix_setup() -> PostfixConfig {
    PostfixConfig::new(SYSTEM_UNDER_TEST_ADDRESS)
        .with_parameter("relayhost", &format!("[127.0.0.1]:{SMTP_SINK_PORT}"))
        .with_parameter("default_process_limit", "150")
        .with_parameter("smtpd_client_connection_count_limit", "0")
        .with_parameter("smtpd_relay_restrictions", "permit_mynetworks, reject")
        .with_parameter("smtpd_recipient_restrictions", "permit_mynetworks, reject")
}

/// Tunes Postfix for a busy relay: 100 concurrent deliveries, long-lived processes, and no delay
/// when mail arrives faster than it leaves. Durability is unchanged, with one file and fsync per
/// message.
pub fn tuned_postfix_setup(plain: PostfixConfig) -> PostfixConfig {
    plain
        .with_parameter("default_process_limit", "300")
        .with_parameter("default_destination_concurrency_limit", "100")
        .with_parameter("initial_destination_concurrency", "20")
        .with_parameter("max_use", "1000")
        .with_parameter("in_flow_delay", "0")
}
