//! Checks that each alert is inactive before its fault and fires after it. Only `for` is shortened;
//! expressions, ranges and thresholds come from the charts.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use harness::child::run;
use serde_json::json;
use tokio::runtime::Runtime;

use super::processes;
use super::prometheus::Prometheus;
use crate::dkim::{Domain, Knot, with_fast_clock};
use crate::relay::{OPERATOR_NAMESPACE, Relay, SHORT_TIMEOUT, chart};

/// An alert name, and the labels that must identify the faulty component.
type Scenario = (&'static str, &'static str);

/// The alerts whose faults are injected concurrently while the operator and the queue are running.
const FAULTS: [Scenario; 9] = [
    ("PostroadBodiesDamaged", "pod='queue-2'"),
    ("PostroadCertificateEnds", "pod=~'postroad-edge-.*'"),
    (
        "PostroadClusterAuthorityEnds",
        "namespace='mail', cluster='aged'",
    ),
    (
        "PostroadConfigurationRejected",
        "pod=~'postroad-delivery-.*'",
    ),
    ("PostroadDiskAlmostFull", "pod='queue-3'"),
    ("PostroadNodeCertificateEnds", "pod='edge-1'"),
    ("PostroadOperatorFails", "kind='DeliveryPool'"),
    ("PostroadSigningKeyFailed", ""),
    ("PostroadSigningKeyUnusable", "pod=~'postroad-delivery-.*'"),
];
/// Alerts that fire once the operator and queue pods are deleted and their series end.
const OUTAGES: [Scenario; 3] = [
    (
        "PostroadGroupHasNoLeader",
        "postroad_dev_cluster='postroad'",
    ),
    ("PostroadOperatorHasNoLeader", ""),
    ("PostroadQueueDown", "postroad_dev_cluster='postroad'"),
];
/// Timeout for an alert to fire. The slowest alert needs six failures with the operator's backoff
/// between them, about 40 seconds.
const FIRING_TIMEOUT: Duration = Duration::from_secs(120);
const DAY: Duration = Duration::from_secs(24 * 3600);

/// A pool whose certificate the operator cannot write, because an unrelated Secret has the same
/// name.
const BLOCKED_POOL: &str = "
apiVersion: v1
kind: Secret
metadata: {name: blocked-delivery-node-tls, namespace: mail}
---
apiVersion: postroad.dev/v1alpha1
kind: DeliveryPool
metadata: {name: blocked, namespace: mail}
spec: {replicas: 1}
";

#[test]
fn every_alert_has_a_scenario() {
    let rules = ["postroad", "postroad-cluster"]
        .map(|name| fs::read_to_string(chart(name).join("rules.yaml")).unwrap())
        .concat();
    let alerts: BTreeSet<&str> = rules
        .lines()
        .filter_map(|line| line.split("alert: ").nth(1))
        .collect();
    let tested: BTreeSet<&str> = FAULTS
        .iter()
        .chain(&OUTAGES)
        .map(|scenario| scenario.0)
        .collect();
    assert_eq!(alerts, tested);
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn every_alert_fires_for_its_real_fault() {
    with_fast_clock("alerts", |domain, server| {
        let relay = domain.relay;
        domain.delete_old_keys()?;
        domain.declare(&json!({"mode": "Managed"}))?;
        domain.publish(server, &domain.wait_for_records(2)?);
        let runtime = Runtime::new()?;
        let mut nodes = runtime.block_on(processes::start())?;
        let prometheus = Prometheus::start(relay.cluster, processes::targets(&nodes)?)?;
        let sealing_keys = relay.field("secret/postroad-seal", "{.data}")?;

        wait_until_inactive(relay, &prometheus, &FAULTS)?;
        // Collect all results, so that one failed injection does not hide the others.
        let mut results = vec![
            lose_a_dkim_record(domain, server),
            relay.cluster.apply(BLOCKED_POOL),
            declare_an_aged_ca(relay),
            serve_an_expiring_certificate(relay),
            overwrite_the_sealing_keys(relay, &sealing_keys),
            runtime.block_on(processes::cause_faults(&mut nodes)),
            wait_until_firing(&prometheus, &FAULTS),
        ];
        patch_seal(relay, &format!("{{\"data\": {sealing_keys}}}"))?;
        relay.kubectl(&[
            "delete",
            "--ignore-not-found",
            "relaydomain/alerts",
            "deliverypool/blocked",
            "relaycluster/aged",
        ])?;

        results.push(wait_until_inactive(relay, &prometheus, &OUTAGES));
        scale_operator(relay, 0)?;
        delete_pods(relay, "queue")?;
        results.push(wait_until_firing(&prometheus, &OUTAGES));
        scale_operator(relay, 2)?;

        let errors = results.into_iter().filter_map(Result::err);
        let errors: Vec<String> = errors.map(|error| format!("{error:#}")).collect();
        ensure!(errors.is_empty(), "{}", errors.join("\n"));
        drop(nodes);
        Relay::ready(relay.cluster)?;
        relay.kubectl(&[
            "delete",
            "secrets",
            "--ignore-not-found",
            "expiring",
            "aged-ca",
            "aged-seal",
            "blocked-delivery-node-tls",
        ])?;
        wait_until_inactive(relay, &prometheus, &OUTAGES)
    });
}

/// Waits until none of these alerts is pending or firing.
fn wait_until_inactive(
    relay: &Relay<'_>,
    prometheus: &Prometheus<'_>,
    scenarios: &[Scenario],
) -> Result<()> {
    relay.until(
        "no alert is active without its fault",
        SHORT_TIMEOUT,
        || {
            prometheus.discover()?;
            for (alert, labels) in scenarios {
                let active =
                    prometheus.query(&format!("ALERTS{{alertname='{alert}', {labels}}}"))?;
                ensure!(active.is_empty(), "{active:?}");
            }
            Ok(())
        },
    )
}

/// Waits until all of these alerts fire; the error names every one that does not.
fn wait_until_firing(prometheus: &Prometheus<'_>, scenarios: &[Scenario]) -> Result<()> {
    let end = Instant::now() + FIRING_TIMEOUT;
    loop {
        prometheus.discover()?;
        let mut missing = Vec::new();
        for (alert, labels) in scenarios {
            let query = format!("ALERTS{{alertname='{alert}', alertstate='firing', {labels}}}");
            if prometheus.query(&query)?.is_empty() {
                missing.push(query);
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        ensure!(
            Instant::now() < end,
            "these did not fire:\n{}\nactive alerts and failed scrapes: {}",
            missing.join("\n"),
            serde_json::to_string(&prometheus.query("ALERTS or up == 0")?)?
        );
        std::thread::sleep(Duration::from_secs(2));
    }
}

fn lose_a_dkim_record(domain: &Domain<'_>, server: &mut Knot) -> Result<()> {
    domain.wait_for_selectors("both keys sign", |active| active.len() == 2)?;
    domain.publish(server, &domain.wait_for_records(2)?[..1]);
    domain
        .wait_for_selectors("one key is left", |active| active.len() == 1)
        .map(drop)
}

/// Creates a paused RelayCluster whose one-year CA certificate expires in five days. Pausing
/// prevents its rotation.
fn declare_an_aged_ca(relay: &Relay<'_>) -> Result<()> {
    let ca = rpc::pki::make_ca("aged.mail", SystemTime::now() - 360 * DAY, 365 * DAY)?;
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "type": "postroad.dev/ca",
        "metadata": {"name": "aged-ca", "namespace": "mail"},
        "stringData": {"ca.crt": ca.certificate, "ca.key": ca.key},
    });
    relay.cluster.apply(&secret.to_string())?;
    let cluster = json!({
        "apiVersion": "postroad.dev/v1alpha1", "kind": "RelayCluster",
        "metadata": {"name": "aged", "namespace": "mail"},
        "spec": {"paused": true},
    });
    relay.cluster.apply(&cluster.to_string())
}

fn serve_an_expiring_certificate(relay: &Relay<'_>) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let make = "req -x509 -nodes -days 2 -subj /CN=mx.relay.test -addext subjectAltName=DNS:mx.relay.test \
                -newkey ec -pkeyopt ec_paramgen_curve:P-256 -keyout tls.key -out tls.crt";
    run(Command::new("openssl")
        .args(make.split(' '))
        .current_dir(dir.path()))?;
    let files = format!("--from-file={}", dir.path().display());
    relay.kubectl(&[
        "create",
        "secret",
        "generic",
        "expiring",
        "--type=kubernetes.io/tls",
        &files,
    ])?;
    let smtp = json!({"name": "smtp", "protocol": "SMTP", "port": 25, "tls": {"secretNames": ["expiring"]}});
    relay.patch_spec("edgepool", &json!({"listeners": [smtp]}))
}

/// Overwrites the keys that encrypt DKIM keys in the queue and restarts the delivery nodes, which
/// then cannot decrypt them. `data` is the sealing Secret's current data, as JSON.
fn overwrite_the_sealing_keys(relay: &Relay<'_>, data: &str) -> Result<()> {
    let mut keys: serde_json::Value = serde_json::from_str(data)?;
    for key in keys
        .as_object_mut()
        .context("the Secret is empty")?
        .values_mut()
    {
        *key = json!("5a".repeat(32));
    }
    patch_seal(relay, &json!({"stringData": keys}).to_string())?;
    delete_pods(relay, "delivery")
}

fn patch_seal(relay: &Relay<'_>, patch: &str) -> Result<()> {
    relay
        .kubectl(&["patch", "secret/postroad-seal", "--type=merge", "-p", patch])
        .map(drop)
}

fn delete_pods(relay: &Relay<'_>, component: &str) -> Result<()> {
    let selector = format!("app.kubernetes.io/component={component}");
    relay
        .kubectl(&["delete", "pods", "-l", &selector, "--now", "--wait=false"])
        .map(drop)
}

fn scale_operator(relay: &Relay<'_>, count: usize) -> Result<()> {
    let (cluster, replicas) = (relay.cluster, format!("--replicas={count}"));
    cluster.kubectl(&[
        "-n",
        OPERATOR_NAMESPACE,
        "scale",
        "deployment/postroad-operator",
        &replicas,
    ])?;
    relay.until("the operator is scaled", SHORT_TIMEOUT, || {
        let pods = cluster.kubectl(&["-n", OPERATOR_NAMESPACE, "get", "pods", "-o", "name"])?;
        ensure!(pods.lines().count() == count, "{pods}");
        Ok(())
    })
}
