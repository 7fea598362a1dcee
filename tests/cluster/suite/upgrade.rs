//! Image upgrades and certificate replacement under load.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use harness::child::run;
use harness::kubernetes::POSTROAD_IMAGE;
use harness::wait::{check_time_limit, hang_timeout};
use serde_json::json;

use crate::relay::Relay;
use crate::traffic::BackgroundMailTraffic;

/// Longest allowed gap between 250 replies. Each queue node transfers leadership before it stops.
const MAX_ACCEPT_GAP: Duration = Duration::from_secs(20);
/// Time allowed for an edge to serve a changed certificate file, including polling slack.
const CERTIFICATE_RELOAD_TIME_LIMIT: Duration = Duration::from_secs(6);
/// A second tag of the same image, which Kubernetes treats as a different image.
const UPGRADE_TARGET_IMAGE: &str = "ghcr.io/postroad/postroad:next";

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn another_image_reaches_all_nodes_under_load_and_no_mail_is_lost() {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        cluster.tag_image(UPGRADE_TARGET_IMAGE)?;
        let traffic = BackgroundMailTraffic::start(&relay, "upgrade")?;
        for image in [UPGRADE_TARGET_IMAGE, POSTROAD_IMAGE] {
            let start = Instant::now();
            relay.patch_spec("relaycluster", &json!({"image": image}))?;
            relay.wait_for_image(image)?;
            for (pool, nodes) in [("queuepool", 3), ("edgepool", 2), ("deliverypool", 2)] {
                relay.wait_for_replicas(pool, nodes)?;
            }
            eprintln!("{image} is everywhere after {:?}", start.elapsed());
            check_rollout_order(&relay)?;
        }
        traffic.stop_and_verify(MAX_ACCEPT_GAP)
    });
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn an_image_of_the_default_repository_is_not_pulled_and_the_condition_says_what_to_do() {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        let each = "jsonpath={range .items[*]}{.spec.containers[0].imagePullPolicy} \
                    {.spec.affinity.nodeAffinity..matchExpressions}{'\\n'}{end}";
        let ours = "app.kubernetes.io/name in (postroad,postroad-operator)";
        let pods = relay.kubectl(&["get", "pods", "-A", "-l", ours, "-o", each])?;
        let restricted =
            |pod: &str| pod.starts_with("Never ") && pod.contains(r#"["amd64","arm64"]"#);
        // Expect at least nine pods (seven nodes and two operators), each with pull policy Never
        // and an architecture affinity.
        ensure!(
            pods.lines().count() >= 9 && pods.lines().all(restricted),
            "{pods}"
        );

        let absent = "ghcr.io/postroad/postroad:absent";
        relay.patch_spec("relaycluster", &json!({"image": absent}))?;
        relay.poll_until_ok("the cluster is stalled", hang_timeout(), || {
            let path = "{.status.conditions[?(@.type=='Stalled')]}";
            let stalled = relay.get_jsonpath("relaycluster/postroad", path)?;
            let texts = [r#""True""#, "ImageNotLoaded", absent, "cluster.image"];
            ensure!(texts.iter().all(|text| stalled.contains(text)), "{stalled}");
            Ok(())
        })?;
        relay.patch_spec("relaycluster", &json!({"image": POSTROAD_IMAGE}))?;
        relay.wait_for_image(POSTROAD_IMAGE)?;
        relay.wait_until_ready()
    });
}

/// Checks that pods were created in order: queue, delivery, edge.
pub fn check_rollout_order(relay: &Relay<'_>) -> Result<()> {
    let mut before = Vec::new();
    for component in ["queue", "delivery", "edge"] {
        let label = format!("app.kubernetes.io/component={component}");
        let path = "jsonpath={.items[*].metadata.creationTimestamp}";
        let made = relay.kubectl(&["get", "pods", "-l", &label, "-o", path])?;
        // The timestamps are fixed-width UTC, so they sort as strings.
        let made: Vec<String> = made.split_whitespace().map(Into::into).collect();
        let (last, first) = (before.iter().max(), made.iter().min());
        ensure!(
            first.is_some() && last <= first,
            "{component} at {made:?}, before it {before:?}"
        );
        before = made;
    }
    Ok(())
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn replaced_certificate_is_served_without_dropping_sessions() {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        let files = tempfile::tempdir()?;
        let traffic = BackgroundMailTraffic::start(&relay, "certificate")?;
        store_new_certificate_in_secret(&relay, files.path())?;
        let smtp = json!({"name": "smtp", "protocol": "SMTP", "port": 25, "tls": {"secretNames": ["public"]}});
        relay.patch_spec("edgepool", &json!({"listeners": [smtp]}))?;
        relay.wait_for_replicas("edgepool", 2)?;

        let mut edges = Vec::new();
        for pod in relay.pod_names("edgepool")? {
            let edge = relay.edge_pod_address(&pod)?;
            relay.poll_until_ok("the edge shows its certificate", hang_timeout(), || {
                served_certificate(edge)
            })?;
            edges.push((
                TlsSession::open(edge)?,
                edge,
                mounted_certificate_path(&relay, &pod)?,
            ));
        }
        let new = store_new_certificate_in_secret(&relay, files.path())?;
        for (session, edge, file) in &mut edges {
            relay.poll_until_ok("the kubelet writes the certificate", hang_timeout(), || {
                ensure!(fs::read_to_string(&*file)? == new, "still the old one");
                Ok(())
            })?;
            let written = Instant::now();
            relay.poll_until_ok("the edge shows the new one", hang_timeout(), || {
                ensure!(
                    served_certificate(*edge)?.trim() == new.trim(),
                    "still the old one"
                );
                Ok(())
            })?;
            check_time_limit(
                "serving a new certificate",
                written.elapsed(),
                CERTIFICATE_RELOAD_TIME_LIMIT,
            )?;
            let answer = session.send_command("NOOP")?;
            ensure!(answer.starts_with("250"), "an open session: {answer}");
        }
        let smtp = json!({"name": "smtp", "protocol": "SMTP", "port": 25});
        relay.patch_spec("edgepool", &json!({"listeners": [smtp]}))?;
        relay.wait_for_replicas("edgepool", 2)?;
        traffic.stop_and_verify(MAX_ACCEPT_GAP)
    });
}

/// Generates a certificate, stores it in the Secret and returns its PEM text.
fn store_new_certificate_in_secret(relay: &Relay<'_>, dir: &Path) -> Result<String> {
    let (certificate, key) = (dir.join("tls.crt"), dir.join("tls.key"));
    let mut make = Command::new("openssl");
    make.args([
        "req",
        "-x509",
        "-nodes",
        "-days",
        "2",
        "-subj",
        "/CN=mx.relay.test",
    ]);
    make.args(["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]);
    make.args(["-addext", "subjectAltName=DNS:mx.relay.test"]);
    run(make.arg("-keyout").arg(&key).arg("-out").arg(&certificate))?;
    let (c, k) = (certificate.display(), key.display());
    let secret = relay.kubectl(&[
        "create",
        "secret",
        "tls",
        "public",
        "--dry-run=client",
        "-o",
        "yaml",
        &format!("--cert={c}"),
        &format!("--key={k}"),
    ])?;
    relay.cluster.kubectl_apply(&secret)?;
    Ok(fs::read_to_string(certificate)?)
}

/// Returns the path of the kubelet's copy of the pod's certificate.
fn mounted_certificate_path(relay: &Relay<'_>, pod: &str) -> Result<PathBuf> {
    let uid = relay.get_jsonpath(&format!("pod/{pod}"), "{.metadata.uid}")?;
    let pods = relay.cluster.dir.join("kubelet/pods");
    let volumes = pods.join(uid).join("volumes/kubernetes.io~secret");
    Ok(volumes.join("tls-0/tls.crt"))
}

fn openssl_starttls_command(edge: SocketAddr) -> Command {
    let mut command = Command::new("openssl");
    command.args([
        "s_client",
        "-starttls",
        "smtp",
        "-servername",
        "mx.relay.test",
    ]);
    command.args(["-connect", &edge.to_string()]);
    command
}

/// Returns the certificate that the edge presents in a TLS handshake.
fn served_certificate(edge: SocketAddr) -> Result<String> {
    let output = run(openssl_starttls_command(edge).stdin(Stdio::null()))?;
    let begin = output.find("-----BEGIN CERTIFICATE-----");
    let end = output.find("-----END CERTIFICATE-----");
    let (begin, end) = begin.zip(end).context("no certificate was shown")?;
    Ok(format!("{}-----END CERTIFICATE-----", &output[begin..end]))
}

/// A long-lived SMTP session over TLS.
struct TlsSession {
    openssl: Child,
    read: BufReader<std::process::ChildStdout>,
}

impl TlsSession {
    fn open(edge: SocketAddr) -> Result<TlsSession> {
        let mut openssl = openssl_starttls_command(edge)
            .arg("-quiet")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()?;
        let read = openssl.stdout.take().context("it is piped")?;
        let mut session = TlsSession {
            openssl,
            read: BufReader::new(read),
        };
        let answer = session.send_command("NOOP")?;
        ensure!(answer.starts_with("250"), "{answer}");
        Ok(session)
    }

    fn send_command(&mut self, line: &str) -> Result<String> {
        let input = self.openssl.stdin.as_mut().context("it is piped")?;
        input.write_all(format!("{line}\r\n").as_bytes())?;
        // Skip leftover lines of openssl's own SMTP dialogue.
        loop {
            let mut line = String::new();
            ensure!(self.read.read_line(&mut line)? > 3, "the session ended");
            if line.as_bytes()[3] == b' ' && !line.contains("HELP") {
                return Ok(line);
            }
        }
    }
}

impl Drop for TlsSession {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.openssl.kill();
        let _ = self.openssl.wait();
    }
}
