//! A relay that is set up for all workloads, with its next hop in a network namespace.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use harness::child::{Process, process_tree_cpu_time, run, start_with_log_file};
use harness::needs::program_exists;
use harness::netns::NetworkNamespace;
use harness::postfix::{self, Postfix};
use serde_json::Value;
use tempfile::TempDir;

use super::LoadOptions;
use super::client::{Client, USERNAME};
use super::identity::Identity;
use super::next_hop::NextHop;
use super::workload::{APP, INBOUND_DOMAIN, Mail, PLAIN, SIGNING_DOMAIN, Workload};
use crate::KeepRunningFlag;
use crate::cluster::{Cluster, write_relay_config};
use crate::load::{POST_DELIVERY_WAIT, SMTP_SINK_PORT, SYSTEM_UNDER_TEST_ADDRESS};
use crate::systems::{self, FIRST_QUEUE_PORT, SystemProcesses};

/// The next hop's port for signed mail. Only this one offers STARTTLS.
const TLS_NEXT_HOP_PORT: u16 = 2527;
/// Where Postfix takes mail from clients that log in. Only this mail goes through OpenDKIM.
const POSTFIX_SUBMISSION_ADDRESS: &str = "127.0.0.1:2587";
/// Connections that every relay may open to the next hop.
const NEXT_HOP_CONNECTIONS: u32 = 20;
/// The default of a QueuePool.
const CLUSTER_SHARDS: u32 = 16;
/// Timeout for a started relay to deliver its first messages.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const START_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Time for `perf record` to attach to all threads.
const PROFILER_START_TIME: Duration = Duration::from_secs(1);
/// Lines of each log that are shown after a failure.
const LOG_LINES_SHOWN: usize = 5;

/// A system to measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum System {
    /// Postfix, tuned for relaying, with Cyrus SASL and OpenDKIM
    Postfix,
    /// `postroad up`: one process, one replica
    Up,
    /// Three queue nodes with 16 shards, an edge and a delivery node
    Cluster,
}

impl System {
    pub fn name(self) -> &'static str {
        match self {
            System::Postfix => "postfix",
            System::Up => "up",
            System::Cluster => "cluster",
        }
    }
}

/// The result of a run.
#[derive(Clone, Copy, Debug)]
pub struct Measurement {
    /// CPU time of the relay's processes per message, in milliseconds.
    pub cpu_ms: f64,
    /// Messages that reach the next hop per second.
    pub rate: f64,
}

/// A running relay. Dropping it stops the relay and removes its directory.
pub struct Relay {
    system: System,
    name: String,
    client: Client,
    next_hop: NextHop,
    next_number: u64,
    // The remaining fields are dropped in this order.
    processes: SystemProcesses,
    opendkim: Option<Process>,
    namespace: NetworkNamespace,
    dir: TempDir,
}

impl Relay {
    pub fn start(
        system: System,
        name: &str,
        program: &Path,
        identity: &Identity,
        options: &LoadOptions,
    ) -> Result<Relay> {
        let (namespace, next_hop) = (NetworkNamespace::new()?, NextHop::default());
        for (port, tls) in [
            (SMTP_SINK_PORT, None),
            (TLS_NEXT_HOP_PORT, Some(identity.server_config()?)),
        ] {
            let listener = namespace.run_inside(|| TcpListener::bind(("127.0.0.1", port)))??;
            next_hop.serve(listener, tls);
        }
        let dir = systems::create_system_dir(&options.common.dir)?;
        let (root, files, tls) = (dir.path(), dir.path().join("files"), dir.path().join("tls"));
        write_private(&tls.join("tls.crt"), &identity.certificate.pem())?;
        write_private(&tls.join("tls.key"), &identity.key.serialize_pem())?;
        let command = || {
            let mut command = namespace.command(program);
            command.env("POSTROAD_TLS", &tls);
            command
        };
        let (password, opendkim) = if system == System::Postfix {
            let password = format!("{:x}", rand::random::<u128>());
            (password, Some(start_opendkim(root, &namespace)?))
        } else {
            (write_resources(program, &files, identity)?, None)
        };
        let processes = match system {
            System::Postfix => {
                SystemProcesses::Postfix(start_postfix(root, &password, &namespace)?)
            }
            System::Up => {
                SystemProcesses::Up(systems::start_postroad_up(root, &files, 1, command())?)
            }
            System::Cluster => SystemProcesses::Cluster(
                Cluster::queue(root, 3, CLUSTER_SHARDS, FIRST_QUEUE_PORT, &command)?
                    .with_edge_and_delivery(SYSTEM_UNDER_TEST_ADDRESS, &files, &command)?,
            ),
        };
        Ok(Relay {
            system,
            name: name.to_owned(),
            client: Client {
                tls: identity.client_config()?,
                resumes: !options.no_resumption,
                password,
            },
            next_hop,
            next_number: 0,
            processes,
            opendkim,
            namespace,
            dir,
        })
    }

    /// Waits until an unsigned and a signed message have been relayed. A relay that has just
    /// started may refuse some.
    pub fn wait_until_relaying(&mut self, keep_running: &KeepRunningFlag) -> Result<()> {
        let until = Instant::now() + START_TIMEOUT;
        for workload in [PLAIN, APP] {
            let mail = Mail::new(Workload {
                sessions: 1,
                ..workload
            });
            while let Err(error) = self.send(&mail, 1, keep_running) {
                if Instant::now() > until {
                    return Err(self.explain(error));
                }
                std::thread::sleep(START_RETRY_INTERVAL);
            }
            let arrived = self.next_hop.wait_for_all(keep_running);
            arrived.map_err(|error| self.explain(error))?;
        }
        Ok(())
    }

    /// Relays `messages` copies of `mail`.
    pub fn measure(
        &mut self,
        mail: &Arc<Mail>,
        messages: u64,
        keep_running: &KeepRunningFlag,
    ) -> Result<Measurement> {
        let pids = self.pids();
        let (cpu_before, began) = (process_tree_cpu_time(&pids), Instant::now());
        self.send(mail, messages, keep_running)?;
        let arrivals = self.next_hop.wait_for_all(keep_running)?;
        std::thread::sleep(POST_DELIVERY_WAIT);
        self.next_hop.check()?;
        let cpu = process_tree_cpu_time(&pids).saturating_sub(cpu_before);
        let last = arrivals.len() - 1;
        let (counted, elapsed) = if mail.workload.round_trip.is_zero() {
            (arrivals.len(), arrivals[last] - began)
        } else {
            // Opening the connections to a distant host would dominate a short run, so the first
            // and the last tenth of the messages are left out.
            let tenth = arrivals.len() / 10;
            (last - 2 * tenth, arrivals[last - tenth] - arrivals[tenth])
        };
        Ok(Measurement {
            cpu_ms: cpu.as_secs_f64() * 1e3 / messages as f64,
            rate: counted as f64 / elapsed.as_secs_f64(),
        })
    }

    fn send(
        &mut self,
        mail: &Arc<Mail>,
        messages: u64,
        keep_running: &KeepRunningFlag,
    ) -> Result<()> {
        let numbers = self.next_number..self.next_number + messages;
        self.next_number = numbers.end;
        self.next_hop.expect(mail, numbers.clone());
        let address = if self.system == System::Postfix && mail.workload.signed {
            POSTFIX_SUBMISSION_ADDRESS
        } else {
            SYSTEM_UNDER_TEST_ADDRESS
        };
        let client = &self.client;
        self.namespace
            .run_inside(|| client.send_all(address, mail, numbers, keep_running))?
    }

    fn pids(&self) -> Vec<u32> {
        let mut pids = self.processes.pids();
        pids.extend(self.opendkim.as_ref().map(Process::pid));
        pids
    }

    /// Profiles a Postroad system until the returned process is dropped.
    pub fn start_profiler(&self, dir: &Path, workload: Workload) -> Result<Option<Process>> {
        if self.system == System::Postfix {
            return Ok(None);
        }
        let name = format!("{}-{}", workload.name, self.name);
        let pids: Vec<String> = self.pids().iter().map(u32::to_string).collect();
        let mut perf = Command::new("perf");
        // Virtual machines often have no hardware counters.
        perf.args(["record", "--event=cpu-clock", "--no-buildid-cache"])
            .args(["--pid", &pids.join(","), "--output"])
            .arg(dir.join(format!("{name}.data")));
        let mut perf = start_with_log_file(dir, &name, &mut perf)?;
        std::thread::sleep(PROFILER_START_TIME);
        ensure!(
            perf.try_wait()?.is_none(),
            "perf failed; see {name}.log in {}",
            dir.display()
        );
        Ok(Some(perf))
    }

    /// Adds the relay's name to an error, and prints the end of its logs, which will be deleted.
    pub fn explain(&self, error: anyhow::Error) -> anyhow::Error {
        let entries = fs::read_dir(self.dir.path()).into_iter().flatten();
        for path in entries.flatten().map(|entry| entry.path()) {
            if path.extension().is_some_and(|extension| extension == "log") {
                let log = fs::read_to_string(&path).unwrap_or_default();
                let lines: Vec<&str> = log.lines().collect();
                let tail = &lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..];
                eprintln!("{}:\n{}", path.display(), tail.join("\n"));
            }
        }
        error.context(format!("{} failed", self.name))
    }
}

fn write_private(path: &Path, text: &str) -> Result<()> {
    fs::create_dir_all(path.parent().context("the file has no directory")?)?;
    fs::write(path, text)?;
    Ok(fs::set_permissions(
        path,
        fs::Permissions::from_mode(0o600),
    )?)
}

/// Writes Postroad's resources and returns the account's password.
fn write_resources(program: &Path, files: &Path, identity: &Identity) -> Result<String> {
    write_relay_config(program, files, INBOUND_DOMAIN, "127.0.0.1", SMTP_SINK_PORT)?;
    let key = identity.key.serialize_pem();
    write_private(&files.join("secrets/dkim/private.key"), &key)?;
    let resources = format!(
        "\
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {{name: origin}}
spec:
  domain: {SIGNING_DOMAIN}
  outbound: {{dkim: {{mode: Imported, keys: [{{selector: bench, secretName: dkim}}]}}}}
---
apiVersion: postroad.dev/v1alpha1
kind: DeliveryPool
metadata: {{name: delivery}}
spec:
  limits: {{connectionsPerSite: {NEXT_HOP_CONNECTIONS}}}
  egress: {{smartHost: {{host: 127.0.0.1, port: {TLS_NEXT_HOP_PORT}}}}}
"
    );
    fs::write(files.join("signed.yaml"), resources)?;
    let account = run(Command::new(program)
        .args(["account", "add", USERNAME, "--username", USERNAME])
        .args(["--sender", SIGNING_DOMAIN, "-o", "json", "-f"])
        .arg(files))?;
    let account: Value = serde_json::from_str(&account)?;
    let password = account["password"].as_str();
    Ok(password
        .context("`postroad account add` printed no password")?
        .to_owned())
}

fn start_opendkim(dir: &Path, namespace: &NetworkNamespace) -> Result<Process> {
    ensure!(
        program_exists("opendkim"),
        "opendkim is missing; install it, on Debian with: apt-get install opendkim"
    );
    let root = dir.display();
    // The key is below a world-writable directory, and Postfix connects as another user.
    let config = format!(
        "Mode s\nDomain {SIGNING_DOMAIN}\nSelector bench\nKeyFile {root}/tls/tls.key\n\
         Canonicalization relaxed/relaxed\nSocket local:{root}/opendkim.sock\n\
         RequireSafeKeys no\nUMask 0\n"
    );
    let path = dir.join("opendkim.conf");
    fs::write(&path, config)?;
    let mut command = namespace.command("opendkim");
    start_with_log_file(dir, "opendkim", command.args(["-f", "-x"]).arg(path))
}

fn start_postfix(dir: &Path, password: &str, namespace: &NetworkNamespace) -> Result<Postfix> {
    const SASL_REALM: &str = "postfix.test";
    postfix::check_installed()?;
    let root = dir.display();
    postfix::set_sasl_password(&dir.join("users.db"), USERNAME, SASL_REALM, password)?;
    fs::create_dir_all(dir.join("etc/sasl"))?;
    fs::write(
        dir.join("etc/sasl/smtpd.conf"),
        format!(
            "pwcheck_method: auxprop\nauxprop_plugin: sasldb\nsasldb_path: {root}/users.db\n\
             mech_list: PLAIN\n"
        ),
    )?;
    let inbound = format!("inline:{{{INBOUND_DOMAIN}=smtp:[127.0.0.1]:{SMTP_SINK_PORT}}}");
    let connections = NEXT_HOP_CONNECTIONS.to_string();
    let mut setup = systems::tuned_postfix_setup(systems::default_postfix_setup())
        .with_parameter("relayhost", &format!("[127.0.0.1]:{TLS_NEXT_HOP_PORT}"))
        .with_parameter("transport_maps", &inbound)
        .with_parameter("default_destination_concurrency_limit", &connections)
        .with_parameter("smtp_tls_security_level", "may")
        .with_parameter("smtp_tls_connection_reuse", "yes")
        .with_parameter(
            "smtp_tls_session_cache_database",
            "btree:${data_directory}/smtp_scache",
        )
        .with_parameter("smtpd_tls_cert_file", &format!("{root}/tls/tls.crt"))
        .with_parameter("smtpd_tls_key_file", &format!("{root}/tls/tls.key"))
        .with_parameter("smtpd_sasl_local_domain", SASL_REALM)
        .with_parameter("cyrus_sasl_config_path", &format!("{root}/etc/sasl"));
    setup.services = vec![
        "tlsproxy unix - - n - 0 tlsproxy".to_owned(),
        format!(
            "{POSTFIX_SUBMISSION_ADDRESS} inet n - n - - smtpd \
             -o smtpd_tls_security_level=encrypt -o smtpd_sasl_auth_enable=yes \
             -o smtpd_milters=unix:{root}/opendkim.sock"
        ),
    ];
    Postfix::start(dir, &setup, |name| namespace.command(name))
}
