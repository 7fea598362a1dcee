//! Checks that each Prometheus alert is inactive before its fault is injected and fires afterwards.
//! Only each rule's `for` duration is shortened; expressions, ranges and thresholds come from the
//! charts.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use harness::child::run;
use harness::process::bouncing;
use harness::wait::hang_timeout;
use serde_json::json;
use tokio::runtime::Runtime;

use super::processes;
use super::prometheus::Prometheus;
use crate::dkim::{Knot, SigningTestDomain, with_fast_clock};
use crate::relay::{OPERATOR_NAMESPACE, Relay, chart};

/// An alert name, and the labels that must identify the faulty component.
type AlertNameAndLabels = (&'static str, &'static str);

/// The alerts whose faults are injected concurrently while the operator and the queue are running.
const FAULT_ALERTS: [AlertNameAndLabels; 14] = [
    ("PostroadBlockListUnusable", "list='gone.test'"),
    ("PostroadBlockListed", "subject='192.0.2.7'"),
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
    ("PostroadSenderOverThreshold", "sender='origin.test'"),
    ("PostroadSigningKeyFailed", ""),
    ("PostroadSigningKeyUnusable", "pod=~'postroad-delivery-.*'"),
    ("PostroadSourceAddressDown", "source='192.0.2.1'"),
    ("PostroadSpoolStuck", "pod='edge-1'"),
];
/// Alerts that fire once the operator and queue pods are deleted and their series end.
const OUTAGE_ALERTS: [AlertNameAndLabels; 3] = [
    (
        "PostroadGroupHasNoLeader",
        "postroad_dev_cluster='postroad'",
    ),
    ("PostroadOperatorHasNoLeader", ""),
    ("PostroadQueueDown", "postroad_dev_cluster='postroad'"),
];
const DAY: Duration = Duration::from_secs(24 * 3600);

/// A pool whose certificate the operator cannot write, because an unrelated Secret has the same
/// name.
const BLOCKED_POOL_MANIFEST: &str = "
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
    let tested: BTreeSet<&str> = FAULT_ALERTS
        .iter()
        .chain(&OUTAGE_ALERTS)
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
        domain.apply_relay_domain(&json!({"mode": "Managed"}))?;
        domain.publish_txt_records(server, &domain.wait_for_records(2)?);
        let runtime = Runtime::new()?;
        let mut nodes = runtime.block_on(processes::start_local_nodes())?;
        let sender = runtime.block_on(bouncing::start_cluster(1))?;
        let mut targets = processes::scrape_targets(&nodes)?;
        targets.extend(processes::bouncing_scrape_targets(&sender)?);
        let prometheus = Prometheus::start(relay.cluster, targets)?;
        let sealing_keys = relay.get_jsonpath("secret/postroad-seal", "{.data}")?;

        wait_until_inactive(relay, &prometheus, &FAULT_ALERTS)?;
        let block_list = runtime.block_on(processes::start_block_list());
        // Collect all results, so that one failed injection does not hide the others.
        let mut results = vec![
            unpublish_one_dkim_record(domain, server),
            relay.cluster.kubectl_apply(BLOCKED_POOL_MANIFEST),
            create_cluster_with_expiring_ca(relay),
            serve_an_expiring_certificate(relay),
            overwrite_the_sealing_keys(relay, &sealing_keys),
            runtime.block_on(processes::inject_faults(&mut nodes)),
            runtime.block_on(bouncing::send(&sender, 0, bouncing::MIN_RECIPIENTS)),
            processes::check_block_lists(&nodes, &block_list),
            wait_until_firing(&prometheus, &FAULT_ALERTS),
        ];
        patch_sealing_key_secret(relay, &format!("{{\"data\": {sealing_keys}}}"))?;
        relay.kubectl(&[
            "delete",
            "--ignore-not-found",
            "relaydomain/alerts",
            "deliverypool/blocked",
            "relaycluster/aged",
        ])?;

        results.push(wait_until_inactive(relay, &prometheus, &OUTAGE_ALERTS));
        scale_operator(relay, 0)?;
        delete_pods(relay, "queue")?;
        results.push(wait_until_firing(&prometheus, &OUTAGE_ALERTS));
        scale_operator(relay, 2)?;

        let errors = results.into_iter().filter_map(Result::err);
        let errors: Vec<String> = errors.map(|error| format!("{error:#}")).collect();
        ensure!(errors.is_empty(), "{}", errors.join("\n"));
        drop((nodes, sender));
        Relay::install_or_reset(relay.cluster)?;
        relay.kubectl(&[
            "delete",
            "secrets",
            "--ignore-not-found",
            "expiring",
            "aged-ca",
            "aged-seal",
            "blocked-delivery-node-tls",
        ])?;
        wait_until_inactive(relay, &prometheus, &OUTAGE_ALERTS)
    });
}

/// Waits until none of these alerts is pending or firing.
fn wait_until_inactive(
    relay: &Relay<'_>,
    prometheus: &Prometheus<'_>,
    scenarios: &[AlertNameAndLabels],
) -> Result<()> {
    relay.poll_until_ok(
        "no alert is active without its fault",
        hang_timeout(),
        || {
            prometheus.refresh_scrape_targets()?;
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
fn wait_until_firing(prometheus: &Prometheus<'_>, scenarios: &[AlertNameAndLabels]) -> Result<()> {
    let end = Instant::now() + hang_timeout();
    loop {
        prometheus.refresh_scrape_targets()?;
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

fn unpublish_one_dkim_record(domain: &SigningTestDomain<'_>, server: &mut Knot) -> Result<()> {
    domain.wait_for_selectors("both keys sign", |active| active.len() == 2)?;
    domain.publish_txt_records(server, &domain.wait_for_records(2)?[..1]);
    domain
        .wait_for_selectors("one key is left", |active| active.len() == 1)
        .map(drop)
}

/// Creates a paused RelayCluster whose one-year CA certificate expires in five days. Pausing
/// prevents its rotation.
fn create_cluster_with_expiring_ca(relay: &Relay<'_>) -> Result<()> {
    let ca = rpc::pki::generate_ca("aged.mail", SystemTime::now() - 360 * DAY, 365 * DAY)?;
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "type": "postroad.dev/ca",
        "metadata": {"name": "aged-ca", "namespace": "mail"},
        "stringData": {"ca.crt": ca.certificate, "ca.key": ca.key},
    });
    relay.cluster.kubectl_apply(&secret.to_string())?;
    let cluster = json!({
        "apiVersion": "postroad.dev/v1alpha1", "kind": "RelayCluster",
        "metadata": {"name": "aged", "namespace": "mail"},
        "spec": {"paused": true},
    });
    relay.cluster.kubectl_apply(&cluster.to_string())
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
    patch_sealing_key_secret(relay, &json!({"stringData": keys}).to_string())?;
    delete_pods(relay, "delivery")
}

fn patch_sealing_key_secret(relay: &Relay<'_>, patch: &str) -> Result<()> {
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
    relay.poll_until_ok("the operator is scaled", hang_timeout(), || {
        let pods = cluster.kubectl(&["-n", OPERATOR_NAMESPACE, "get", "pods", "-o", "name"])?;
        ensure!(pods.lines().count() == count, "{pods}");
        Ok(())
    })
}
