//! Tests the nodes' CA: rotation without downtime, a user-provided CA, and replacement after
//! deletion.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use harness::child::run;
use harness::wait::hang_timeout;
use serde_json::json;

use crate::readme::manual_shell_block;
use crate::relay::{POD_STARTUP_TIMEOUT, Relay};
use crate::smtp;
use crate::traffic::BackgroundMailTraffic;
use crate::{administrator, operator};

/// The longest tolerated disruption of mail during a CA change. Nodes with and without the new CA
/// cannot open connections to each other, but existing ones keep working.
const MAX_MAIL_DISRUPTION: Duration = Duration::from_secs(60);
/// JSONPath of the CA's expiry in the cluster's status.
const CA_EXPIRY_PATH: &str = "{.status.caNotAfter}";
const DOC_PAGE_PATH: &str = "docs/operations/certificates.md";
const CA_CONDITION_PATH: &str = "{.status.conditions[?(@.type=='CertificateAuthorityReady')]}";

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn the_ca_is_rotated_twice_under_load_without_a_failed_append_or_a_dropped_session() {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        let traffic = BackgroundMailTraffic::start(&relay, "rotation")?;
        let containers =
            || field_of_all_node_pods(&relay, "status.containerStatuses[0].containerID");
        let (before, uids) = (
            containers()?,
            field_of_all_node_pods(&relay, "metadata.uid")?,
        );
        let mut held = smtp::open(relay.edge_address()?)?;
        for command in [
            "MAIL FROM:<sender@origin.test>",
            "RCPT TO:<anybody@rotation.test>",
        ] {
            let leaf = read_secret_certificate(&relay, "postroad-edge-node-tls")?;
            std::thread::scope(|scope| -> Result<()> {
                let rotation = scope.spawn(|| rotate_ca(&relay));
                while !rotation.is_finished() {
                    assert_pods_trust_each_other(&relay, &uids)?;
                    std::thread::sleep(Duration::from_millis(200));
                }
                rotation.join().expect("the thread does not panic")
            })?;
            for bundle in read_mounted_files(&relay, &uids, "ca.crt")? {
                let verdict = rpc::tls::verify_leaf(&bundle, &leaf, SystemTime::now());
                ensure!(verdict.is_err(), "a pod still trusts the previous CA");
            }
            let answer = held.send_command(command)?;
            ensure!(answer.starts_with("250"), "the open session: {answer}");
        }
        held.send_command("QUIT")?;
        traffic.wait_for_acks(20)?;
        traffic.check_no_failures()?;
        ensure!(containers()? == before, "a container was restarted");

        for pool in ["queuepool", "edgepool"] {
            let pods = relay.pod_names(pool)?;
            relay.kubectl(&["delete", "pod", &pods[0]])?;
            relay.wait_for_replicas(pool, pods.len())?;
        }
        // A new domain reaches the edges, which shows that the operator's own client uses the new
        // CA.
        crate::traffic::create_relay_domain(&relay, "rotated", 25)?;
        traffic.stop_and_verify(MAX_MAIL_DISRUPTION)
    });
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn user_ca_is_added_and_removed_despite_operator_crashes() {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        let traffic = BackgroundMailTraffic::start(&relay, "own-ca")?;
        relay.patch_spec(
            "relaycluster",
            &json!({"internalTLS": {"caSecretName": "missing"}}),
        )?;
        let show = manual_shell_block(DOC_PAGE_PATH, "\n## If a rotation is stuck\n", 0)?;
        relay.poll_until_ok("the missing Secret is reported", hang_timeout(), || {
            let message = cluster.run_shell(&show)?;
            ensure!(message.contains("not found; create it"), "{message}");
            Ok(())
        })?;
        let dir = tempfile::tempdir()?;
        run_in_dir(
            &relay,
            dir.path(),
            &manual_shell_block(DOC_PAGE_PATH, "\n## Use your own CA\n", 0)?,
        )?;
        relay.poll_until_ok("the own CA signs", POD_STARTUP_TIMEOUT, || {
            check_edge_cert_issuer(&relay, "Mail relay CA")
        })?;
        let summary = administrator::run_admin_command(&relay, &["queue", "summary"])?;
        ensure!(summary.contains(" messages; queue items: "), "{summary}");

        operator::restart_with_env(&relay, "POSTROAD_FAIL_POINTS=ca-step")?;
        let writes = std::cell::Cell::new(0);
        relay.patch_spec(
            "relaycluster",
            &json!({"internalTLS": {"caSecretName": null}}),
        )?;
        relay.poll_until_ok("a generated CA signs", POD_STARTUP_TIMEOUT * 2, || {
            writes.set(writes.get() + operator::take_crash_points(&relay)?.len());
            check_edge_cert_issuer(&relay, "Postroad CA")
        })?;
        // Expect only three crashes, because the operator pod that was being replaced may have made
        // the first of the four CA writes.
        ensure!(
            writes.get() >= 3,
            "the operator died {} times",
            writes.get()
        );
        relay.kubectl(&["delete", "secret", "own-ca"])?;
        traffic.check_no_failures()?;
        traffic.stop_and_verify(MAX_MAIL_DISRUPTION)
    });
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn an_invalid_pool_does_not_hold_up_a_rotation() {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        let before = relay.get_jsonpath("edgepool/postroad", "{.spec.listeners}")?;
        let before: serde_json::Value = serde_json::from_str(&before)?;
        let two_issuers = json!([
            {"name": "a", "protocol": "SMTP", "port": 25, "tls": {"issuerRef": {"name": "a"}}},
            {"name": "b", "protocol": "SMTP", "port": 26, "tls": {"issuerRef": {"name": "b"}}},
        ]);
        relay.patch_spec("edgepool", &json!({"listeners": two_issuers}))?;
        relay.kubectl_wait("edgepool/postroad", "condition=Stalled", hang_timeout())?;
        let outcome = rotate_ca(&relay);
        relay.patch_spec("edgepool", &json!({"listeners": before}))?;
        outcome
    });
}

/// Rotates the CA as the manual describes, and waits for completion.
pub fn rotate_ca(relay: &Relay<'_>) -> Result<()> {
    let start = Instant::now();
    let done = relay.cluster.run_shell(&manual_shell_block(
        DOC_PAGE_PATH,
        "\n## Rotate the CA\n",
        0,
    )?);
    done.with_context(|| {
        relay
            .get_jsonpath("relaycluster/postroad", CA_CONDITION_PATH)
            .unwrap_or_default()
    })?;
    eprintln!("the CA was rotated in {:?}", start.elapsed());
    Ok(())
}

/// Checks that the edges' certificate is issued by the CA `name`, and that no rotation is in
/// progress.
pub fn check_edge_cert_issuer(relay: &Relay<'_>, name: &str) -> Result<()> {
    let leaf = tempfile::NamedTempFile::new()?;
    fs::write(
        &leaf,
        read_secret_certificate(relay, "postroad-edge-node-tls")?,
    )?;
    let issuer = run(std::process::Command::new("openssl")
        .args(["x509", "-noout", "-issuer", "-in"])
        .arg(leaf.path()))?;
    let condition = relay.get_jsonpath("relaycluster/postroad", CA_CONDITION_PATH)?;
    ensure!(
        issuer.contains(name) && condition.contains("is valid until"),
        "{issuer}: {condition}"
    );
    Ok(())
}

/// Returns the PEM certificate (`tls.crt`) stored in a Kubernetes Secret.
pub fn read_secret_certificate(relay: &Relay<'_>, secret: &str) -> Result<String> {
    let pem = "go-template={{index .data \"tls.crt\" | base64decode}}";
    relay.kubectl(&["get", "secret", secret, "-o", pem])
}

/// Runs shell lines from the manual in `dir`, where they may write files.
pub fn run_in_dir(relay: &Relay<'_>, dir: &Path, lines: &str) -> Result<String> {
    relay
        .cluster
        .run_shell(&format!("cd '{}'\n{lines}", dir.display()))
}

/// Returns one field of all node pods, separated by spaces.
fn field_of_all_node_pods(relay: &Relay<'_>, field: &str) -> Result<String> {
    let path = format!("jsonpath={{.items[*].{field}}}");
    relay.kubectl(&["get", "pods", "-l", "postroad.dev/pool", "-o", &path])
}

/// Reads a file from the PKI volume of each of these pods.
fn read_mounted_files(relay: &Relay<'_>, uids: &str, file: &str) -> Result<Vec<String>> {
    let read = |uid: &str| {
        let path = relay.cluster.dir.join(format!(
            "kubelet/pods/{uid}/volumes/kubernetes.io~projected/pki/{file}"
        ));
        // A read can race with the kubelet swapping the directory.
        relay.poll_until_ok("the file is mounted", hang_timeout(), || {
            Ok(fs::read_to_string(&path)?)
        })
    };
    uids.split_whitespace().map(read).collect()
}

/// Checks that every pod's mounted CA bundle trusts every pod's certificate. The test traffic alone
/// would not reveal a gap, because open connections keep working.
fn assert_pods_trust_each_other(relay: &Relay<'_>, uids: &str) -> Result<()> {
    let leaves = read_mounted_files(relay, uids, "tls.crt")?;
    ensure!(!leaves.is_empty(), "no pod was found");
    for bundle in read_mounted_files(relay, uids, "ca.crt")? {
        for leaf in &leaves {
            let verdict = rpc::tls::verify_leaf(&bundle, leaf, SystemTime::now());
            ensure!(
                verdict.is_ok(),
                "one pod does not trust another: {verdict:?}"
            );
        }
    }
    Ok(())
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn deleted_ca_is_replaced_on_every_node_under_load() {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        let traffic = BackgroundMailTraffic::start(&relay, "authority")?;
        let before = relay.get_jsonpath("relaycluster/postroad", CA_EXPIRY_PATH)?;
        ensure!(!before.is_empty(), "the status says no end of the CA");
        let start = Instant::now();
        relay.kubectl(&["delete", "secret", "postroad-ca"])?;
        relay.poll_until_ok("there is another CA", hang_timeout(), || {
            let after = relay.get_jsonpath("relaycluster/postroad", CA_EXPIRY_PATH)?;
            ensure!(after != before, "{after}");
            Ok(())
        })?;
        let pem = "go-template={{index .data \"ca.crt\" | base64decode}}";
        let pem = relay.kubectl(&["get", "secret", "postroad-ca", "-o", pem])?;
        let ends =
            rpc::pki::certificate_expiry_unix_secs(pem.as_bytes()).context("no certificate")?;
        for pool in ["edgepool", "deliverypool", "queuepool"] {
            for pod in relay.pod_names(pool)? {
                relay.poll_until_ok(
                    &format!("{pod} trusts the new CA"),
                    POD_STARTUP_TIMEOUT,
                    || {
                        let found = trusted_ca_expiry(&relay, &pod)?;
                        ensure!(found == ends, "{found}");
                        Ok(())
                    },
                )?;
            }
        }
        eprintln!("every node has the new CA after {:?}", start.elapsed());
        for pool in ["edgepool", "deliverypool"] {
            relay.wait_for_replicas(pool, 2)?;
        }
        relay.wait_for_replicas("queuepool", 3)?;
        let members = "{.status.members[*].certificateNotAfter}";
        let members = relay.get_jsonpath("queuepool/postroad", members)?;
        ensure!(members.split(' ').count() == 3, "{members}");
        // Add an edge node, to check that a new node can connect to the existing ones after the CA
        // was replaced.
        relay.scale_pool("edgepool", 3)?;
        relay.wait_for_replicas("edgepool", 3)?;
        traffic.stop_and_verify(MAX_MAIL_DISRUPTION)
    });
}

/// Returns the expiry of the CA that a node trusts, from the node's metrics.
fn trusted_ca_expiry(relay: &Relay<'_>, pod: &str) -> Result<i64> {
    let address = relay.get_jsonpath(&format!("pod/{pod}"), "{.status.podIP}")?;
    let url = format!("http://{address}:9090/metrics");
    let text = run(std::process::Command::new("curl").args(["--silent", "--fail", &url]))?;
    let name = "postroad_node_certificate_expiry_timestamp_seconds{certificate=\"ca\"} ";
    let value = text.lines().find_map(|line| line.strip_prefix(name));
    let value: f64 = value.context("the node does not say it")?.parse()?;
    Ok(value as i64)
}
