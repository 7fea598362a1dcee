//! `kubectl postroad bundle`: packs a relay's logs, status and resources into one archive. It is
//! used when things are broken, so anything that cannot be collected is listed and skipped. Secrets
//! and ConfigMaps are never read.

use std::fs::File;
use std::io;
use std::process::Stdio;

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::Value;
use settings::Bundle;
use terminal::Failure;
use tokio::process::Command;

use super::cluster::{self, KubectlCluster, OPERATOR_POD_SELECTOR_FLAG, array_or_empty, name};
use super::{PLUGIN_PROGRAM_NAME, redact};

/// Kubernetes kinds for which the support bundle includes all objects in the relay's namespace.
const KINDS_COLLECTED_BY_NAMESPACE: [&str; 9] = [
    "relayclusters.postroad.dev",
    "edgepools.postroad.dev",
    "queuepools.postroad.dev",
    "deliverypools.postroad.dev",
    "relaydomains.postroad.dev",
    "submissionaccounts.postroad.dev",
    "eventsinks.postroad.dev",
    "dkimkeys.postroad.dev",
    "events",
];
/// Kubernetes kinds for which the support bundle includes only the objects that have the relay's
/// label.
const KINDS_COLLECTED_BY_LABEL: [&str; 5] = [
    "deployments",
    "services",
    "persistentvolumeclaims",
    "poddisruptionbudgets",
    "networkpolicies",
];
/// The `postroad` subcommands whose output is included in the support bundle. None of them lists
/// messages.
const BUNDLED_SUBCOMMANDS: [&str; 4] = ["status", "members list", "queue groups", "config status"];

/// Writes the archive, which records the `version` of the program.
///
/// # Errors
/// The API server cannot be reached, or the file exists or cannot be written.
pub async fn run(settings: Bundle, version: &str) -> Result<(), Failure> {
    let Bundle { kube, out, tail } = settings;
    let cluster = KubectlCluster::new(kube).await?;
    let relay = cluster.relay_cluster_name().await?;
    let cannot_write = |error: io::Error| {
        Failure::Failed(format!(
            "cannot write {}: {error}; choose another --out",
            out.display()
        ))
    };
    let file = File::create_new(&out).map_err(cannot_write)?;
    let collector = SupportBundleWriter {
        cluster: &cluster,
        tail,
        archive: tar::Builder::new(GzEncoder::new(file, Compression::default())),
        missing: Vec::new(),
    };
    let missing = collector.collect(&relay, version).await.map_err(|error| {
        // Remove the truncated archive. Ignore a failure to do so, and report the original write
        // error.
        let _ = std::fs::remove_file(&out);
        cannot_write(error)
    })?;
    for line in missing {
        eprintln!("postroad: the support bundle is missing {line}");
    }
    println!(
        "Wrote {}. The bundle contains domain names and IP addresses: review it before you share \
         it.",
        out.display()
    );
    Ok(())
}

struct SupportBundleWriter<'a> {
    cluster: &'a KubectlCluster,
    tail: u32,
    archive: tar::Builder<GzEncoder<File>>,
    missing: Vec<String>,
}

impl SupportBundleWriter<'_> {
    /// Writes the archive. Returns the entries that could not be collected, with the reasons.
    async fn collect(mut self, relay: &str, version: &str) -> io::Result<Vec<String>> {
        let cluster = self.cluster;
        let namespace = cluster.namespace.as_str();
        self.add_redacted_file("plugin-version.txt", Ok(version.into()))?;
        self.add_redacted_file(
            "kubernetes-version.txt",
            cluster.run_kubectl(namespace, &["version"]).await,
        )?;
        for command in BUNDLED_SUBCOMMANDS {
            let file = format!("queue/{}.json", command.replace(' ', "-"));
            self.add_redacted_file(&file, run_plugin_command(cluster, relay, command).await)?;
        }
        for kind in KINDS_COLLECTED_BY_NAMESPACE {
            self.add_kubernetes_objects("relay", namespace, &[kind])
                .await?;
        }
        let selector = format!("--selector=postroad.dev/cluster={relay}");
        for kind in KINDS_COLLECTED_BY_LABEL {
            self.add_kubernetes_objects("relay", namespace, &[kind, &selector])
                .await?;
        }
        self.add_pods_and_logs("relay", namespace, &selector)
            .await?;
        self.add_pods_and_logs(
            "operator",
            &cluster.operator_namespace,
            OPERATOR_POD_SELECTOR_FLAG,
        )
        .await?;
        if !self.missing.is_empty() {
            self.add_redacted_file("missing.txt", Ok(self.missing.join("\n")))?;
        }
        self.archive.into_inner()?.finish()?.sync_all()?;
        Ok(self.missing)
    }

    async fn add_kubernetes_objects(
        &mut self,
        folder: &str,
        namespace: &str,
        get_args: &[&str],
    ) -> io::Result<Vec<Value>> {
        let listed = self.cluster.list_objects(namespace, get_args).await;
        let objects = listed.as_deref().unwrap_or_default().to_vec();
        let text = listed.map(|objects| Value::Array(objects).to_string());
        self.add_redacted_file(&format!("{folder}/{}.json", get_args[0]), text)?;
        Ok(objects)
    }

    /// Collects pods and their logs, including those from before a restart.
    async fn add_pods_and_logs(
        &mut self,
        folder: &str,
        namespace: &str,
        selector: &str,
    ) -> io::Result<()> {
        let tail = format!("--tail={}", self.tail);
        let pods = self
            .add_kubernetes_objects(folder, namespace, &["pods", selector])
            .await?;
        for pod in &pods {
            let mut statuses = array_or_empty(&pod["status"]["containerStatuses"]).iter();
            let mut logs = vec![("log", "--previous=false")];
            if statuses.any(|status| status["restartCount"].as_u64() > Some(0)) {
                logs.push(("previous.log", "--previous"));
            }
            for (ending, flag) in logs {
                let log = self
                    .cluster
                    .run_kubectl(namespace, &["logs", name(pod), &tail, flag])
                    .await;
                self.add_redacted_file(&format!("{folder}/logs/{}.{ending}", name(pod)), log)?;
            }
        }
        Ok(())
    }

    /// Redacts and appends a file. All content must go through this method.
    fn add_redacted_file(
        &mut self,
        file: &str,
        content: Result<String, Failure>,
    ) -> io::Result<()> {
        let text = match content {
            Ok(text) => message::escape::multi_line(&redact::redact_file(&text)).into_owned(),
            Err(failure) => {
                self.missing.push(format!("{file}: {failure}"));
                return Ok(());
            }
        };
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(util::clock::unix_seconds());
        let path = format!("postroad-bundle/{file}");
        self.archive.append_data(&mut header, path, text.as_bytes())
    }
}

/// Runs one of the plugin's own commands and returns its output. Ignores the exit code, because
/// `status` fails for an unhealthy queue but still prints its output.
async fn run_plugin_command(
    cluster: &KubectlCluster,
    relay: &str,
    words: &str,
) -> Result<String, Failure> {
    let mut command = Command::new(std::env::current_exe().map_err(Failure::failed)?);
    command
        .arg0(PLUGIN_PROGRAM_NAME)
        .args(words.split(' '))
        .args(cluster::kubectl_flags(&cluster.kube))
        .args(["--output=json", "--relay", relay])
        .args(["--namespace", &cluster.namespace])
        .args(["--operator-namespace", &cluster.operator_namespace])
        .stdin(Stdio::null());
    if let Some(account) = &cluster.kube.service_account {
        command.arg("--service-account").arg(account);
    }
    let output = command.output().await.map_err(Failure::failed)?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    if output.stdout.is_empty() {
        Err(Failure::failed(
            stderr.trim().trim_start_matches("postroad: "),
        ))
    } else {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}
