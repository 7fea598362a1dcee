//! A Prometheus on loopback, configured from the charts' PodMonitors and PrometheusRules.
//!
//! Debian builds Prometheus without Kubernetes discovery, so this file lists the pods and gives
//! them their target labels.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use harness::child::{Process, run};
use harness::kubernetes::KubernetesCluster;
use harness::wait::hang_timeout;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::charts::{MONITORING_API_ARGS, OLDEST_KUBE_VERSION_ARGS};
use crate::relay::{MAIL_NAMESPACE, OPERATOR_NAMESPACE, chart};

/// Scrape and rule evaluation interval.
const SCRAPE_INTERVAL: &str = "2s";
/// The duration that replaces each alert rule's `for`. Long enough that a fault must last for
/// several evaluations.
const ALERT_FOR_DURATION: &str = "6s";
/// The Helm releases to render, as (release name, chart, namespace, extra arguments).
const HELM_RELEASES: [(&str, &str, &str, &[&str]); 2] = [
    ("postroad", "postroad", OPERATOR_NAMESPACE, &[]),
    (
        "relay",
        "postroad-cluster",
        MAIL_NAMESPACE,
        &["--set", "metrics.dashboard.enabled=true"],
    ),
];

/// Returns the elements of a JSON array, or an empty slice for any other value.
pub fn json_elements(list: &Value) -> &[Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}

/// Returns a JSON string's text, or `""` for any other value.
pub fn json_str(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Runs curl and returns the response body, regardless of status.
pub fn curl(arguments: &[&str]) -> Result<String> {
    let options = [
        "--silent",
        "--show-error",
        "--noproxy",
        "*",
        "--max-time",
        "20",
    ];
    run(Command::new("curl").args(options).args(arguments))
}

/// Returns the objects of `kind` that the two charts render.
pub fn rendered_chart_objects(cluster: &KubernetesCluster, kind: &str) -> Result<Vec<Value>> {
    let mut objects = Vec::new();
    for (release, name, namespace, values) in HELM_RELEASES {
        let mut helm = cluster.tool_command("helm4", &["template", release]);
        helm.arg(chart(name)).args(["--namespace", namespace]);
        let all = run(helm
            .args(OLDEST_KUBE_VERSION_ARGS)
            .args(MONITORING_API_ARGS)
            .args(values))?;
        for document in all.split("\n---\n") {
            if document.contains(&format!("\nkind: {kind}\n")) {
                objects.push(serde_saphyr::from_str::<Value>(document)?);
            }
        }
    }
    Ok(objects)
}

/// A Prometheus process, stopped on drop.
pub struct Prometheus<'a> {
    cluster: &'a KubernetesCluster,
    monitors: Vec<Value>,
    /// Additional scrape targets that are not pods, as file discovery target groups.
    extra_targets: Vec<Value>,
    address: String,
    // Declared before `dir`, so that the process stops before its files are deleted.
    _process: Process,
    dir: TempDir,
}

impl<'a> Prometheus<'a> {
    /// Starts Prometheus and waits until it scrapes every pod and `extra_targets`, which are file
    /// discovery target groups.
    pub fn start(
        cluster: &'a KubernetesCluster,
        extra_targets: Vec<Value>,
    ) -> Result<Prometheus<'a>> {
        let dir = tempfile::tempdir()?;
        let mut groups = Vec::new();
        for object in rendered_chart_objects(cluster, "PrometheusRule")? {
            groups.extend_from_slice(json_elements(&object["spec"]["groups"]));
        }
        let lists = groups
            .iter_mut()
            .filter_map(|group| group["rules"].as_array_mut());
        for wait in lists.flatten().filter_map(|rule| rule.get_mut("for")) {
            *wait = json!(ALERT_FOR_DURATION);
        }
        fs::write(
            dir.path().join("rules.yml"),
            json!({"groups": groups}).to_string(),
        )?;
        let discovery = json!({"files": ["targets.json"], "refresh_interval": SCRAPE_INTERVAL});
        let config = json!({
            "global": {"scrape_interval": SCRAPE_INTERVAL, "evaluation_interval": SCRAPE_INTERVAL},
            "rule_files": ["rules.yml"],
            "scrape_configs": [{"job_name": "pods", "file_sd_configs": [discovery]}],
        });
        fs::write(dir.path().join("config.yml"), config.to_string())?;
        let address = format!("127.0.0.1:{}", free_port::free_port()?);
        let log = dir.path().join("log");
        let program =
            Path::new(cluster.promtool_command().get_program()).with_file_name("prometheus");
        let mut command = Command::new(program);
        command.current_dir(dir.path()).stderr(File::create(&log)?);
        command.args(["--config.file=config.yml", "--storage.tsdb.path=data"]);
        command.arg(format!("--web.listen-address={address}"));
        let prometheus = Prometheus {
            cluster,
            monitors: rendered_chart_objects(cluster, "PodMonitor")?,
            extra_targets,
            address,
            _process: Process::start("prometheus", &mut command)?,
            dir,
        };
        let scraped =
            cluster.poll_until_ok("Prometheus scrapes every target", hang_timeout(), || {
                let targets = prometheus.refresh_scrape_targets()?.len();
                let up = prometheus.query("up == 1 and sum_over_time(up[1m]) >= 3")?;
                ensure!(up.len() == targets, "{targets} targets; up are {up:?}");
                Ok(())
            });
        scraped.with_context(|| fs::read_to_string(log).unwrap_or_default())?;
        Ok(prometheus)
    }

    /// Writes the current pods to the discovery file, and returns all target groups.
    pub fn refresh_scrape_targets(&self) -> Result<Vec<Value>> {
        let mut targets = self.extra_targets.clone();
        for monitor in &self.monitors {
            let labels = monitor["spec"]["selector"]["matchLabels"].as_object();
            let labels = labels.context("the PodMonitor has no selector")?.iter();
            let selector: Vec<String> = labels
                .map(|(name, value)| format!("{name}={}", json_str(value)))
                .collect();
            let (namespace, selector) = (
                json_str(&monitor["metadata"]["namespace"]),
                selector.join(","),
            );
            let list = [
                "-n", namespace, "get", "pods", "-l", &selector, "-o", "json",
            ];
            let pods: Value = serde_json::from_str(&self.cluster.kubectl(&list)?)?;
            targets.extend(
                json_elements(&pods["items"])
                    .iter()
                    .filter_map(|pod| scrape_target(monitor, pod)),
            );
        }
        let next = self.dir.path().join("targets.next");
        fs::write(&next, serde_json::to_string(&targets)?)?;
        fs::rename(next, self.dir.path().join("targets.json"))?;
        Ok(targets)
    }

    /// Runs an instant query and returns its samples.
    pub fn query(&self, expression: &str) -> Result<Vec<Value>> {
        let url = format!("http://{}/api/v1/query", self.address);
        let body = curl(&["--data-urlencode", &format!("query={expression}"), &url])?;
        let answer: Value = serde_json::from_str(&body).unwrap_or_default();
        ensure!(answer["status"] == "success", "{expression}: {body}");
        Ok(json_elements(&answer["data"]["result"]).to_vec())
    }
}

/// Returns the scrape target that a PodMonitor derives from a running pod.
fn scrape_target(monitor: &Value, pod: &Value) -> Option<Value> {
    if pod["status"]["phase"] != "Running" {
        return None;
    }
    let (spec, metadata) = (&monitor["spec"], &pod["metadata"]);
    let container = &pod["spec"]["containers"][0];
    let wanted = &spec["podMetricsEndpoints"][0]["port"];
    let port = json_elements(&container["ports"])
        .iter()
        .find(|port| port["name"] == *wanted)?;
    let port = u16::try_from(port["containerPort"].as_u64()?).ok()?;
    let address = SocketAddr::new(json_str(&pod["status"]["podIP"]).parse().ok()?, port);
    let namespace = json_str(&metadata["namespace"]);
    let job = format!("{namespace}/{}", json_str(&monitor["metadata"]["name"]));
    let mut labels = json!({
        "job": job, "namespace": namespace, "pod": metadata["name"], "container": container["name"], "endpoint": wanted,
    });
    for name in json_elements(&spec["podTargetLabels"]).iter().map(json_str) {
        if let Some(value) = metadata["labels"].get(name) {
            labels[name.replace(['.', '/', '-'], "_")] = value.clone();
        }
    }
    Some(json!({"targets": [address.to_string()], "labels": labels}))
}
