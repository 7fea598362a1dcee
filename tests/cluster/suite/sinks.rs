//! Tests that an EventSink (webhook) in a tenant's namespace receives only that tenant's events.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use anyhow::{Result, ensure};
use harness::kubernetes::TEST_HOST_IP;
use harness::wait::hang_timeout;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::relay::{MAIL_NAMESPACE, Relay};
use crate::traffic::{create_relay_domain, wait_until_accepted};
use crate::{administrator, smtp};

const TENANT_NAMESPACE: &str = "hooked";

/// Answers one request, and appends its body to `bodies`.
fn handle_webhook_request(stream: TcpStream, bodies: &Mutex<String>) -> Result<()> {
    stream.set_read_timeout(Some(hang_timeout()))?;
    let (mut stream, mut length) = (BufReader::new(stream), 0);
    for line in stream.by_ref().lines() {
        let line = line?.to_ascii_lowercase();
        match line.strip_prefix("content-length:") {
            Some(number) => length = number.trim().parse()?,
            None if line.is_empty() => break,
            None => {}
        }
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body)?;
    bodies.lock().push_str(&String::from_utf8(body)?);
    Ok(stream
        .get_mut()
        .write_all(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n")?)
}

/// Starts a webhook receiver on the test host. Returns its URL and the concatenated request bodies
/// received so far.
fn start_webhook_receiver() -> Result<(String, Arc<Mutex<String>>)> {
    let listener = TcpListener::bind((TEST_HOST_IP, 0))?;
    let url = format!("http://{}/", listener.local_addr()?);
    let bodies = Arc::new(Mutex::new(String::new()));
    let shared = bodies.clone();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            // Ignore errors, because the relay retries a failed webhook request.
            let _ = handle_webhook_request(stream, &shared);
        }
    });
    Ok((url, bodies))
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn webhook_receives_only_events_of_its_namespace() {
    crate::run_in_own_namespace(TENANT_NAMESPACE, |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        cluster.kubectl_apply(&format!(
            "apiVersion: v1\nkind: Namespace\nmetadata: {{name: {TENANT_NAMESPACE}}}\n"
        ))?;
        let access = json!({"allowedNamespaces": {"from": "All"}, "domainOwnership": "Trust", "sinkNetworks": [format!("{TEST_HOST_IP}/32")]});
        relay.patch_spec("relaycluster", &json!({"access": access}))?;
        let apply = |kind: &str, name: &str, mut spec: Value| {
            spec["clusterRef"] = json!({"name": "postroad", "namespace": MAIL_NAMESPACE});
            let metadata = json!({"name": name, "namespace": TENANT_NAMESPACE});
            let object = json!({"apiVersion": "postroad.dev/v1alpha1", "kind": kind, "metadata": metadata, "spec": spec});
            cluster.kubectl_apply(&object.to_string())
        };
        let has_reason = |sink: &str, reason: &str| {
            relay.poll_until_ok(&format!("{sink} is {reason}"), hang_timeout(), || {
                let path = "{.status.conditions[?(@.type=='Ready')].reason}";
                let seen =
                    cluster.get_jsonpath(TENANT_NAMESPACE, &format!("eventsink/{sink}"), path)?;
                ensure!(seen == reason, "{seen}");
                Ok(())
            })
        };
        let (url, bodies) = start_webhook_receiver()?;
        apply(
            "EventSink",
            "all",
            json!({"url": url, "secretName": "hook", "allTenants": true}),
        )?;
        apply(
            "EventSink",
            "own",
            json!({"url": url, "secretName": "hook"}),
        )?;
        has_reason("all", "Invalid")?;
        has_reason("own", "SecretUnreadable")?;
        let secret = format!("--from-literal=current=whsec_{}", "YWFh".repeat(8));
        cluster.kubectl(&[
            "-n",
            TENANT_NAMESPACE,
            "create",
            "secret",
            "generic",
            "hook",
            &secret,
        ])?;
        has_reason("own", "AsDeclared")?;

        // Nothing listens at the target, so the mail stays queued.
        let port = free_port::free_port()?;
        let inbound = json!({"targets": [{"host": TEST_HOST_IP.to_string(), "port": port}]});
        apply(
            "RelayDomain",
            "own",
            json!({"domain": "hooked.test", "inbound": inbound}),
        )?;
        create_relay_domain(&relay, "foreign", port)?;
        wait_until_accepted(&relay, "bob@hooked.test")?;
        // Send one message to both tenants. The other tenant's event comes first in the same shard,
        // so if it is absent below, it was filtered and is not merely late.
        let mut session = smtp::open(relay.edge_address()?)?;
        for line in [
            "MAIL FROM:<>",
            "RCPT TO:<ann@foreign.test>",
            "RCPT TO:<bob@hooked.test>",
            "DATA",
            "Subject: a\r\n\r\nb\r\n.",
        ] {
            let reply = session.send_command(line)?;
            ensure!(reply.starts_with(['2', '3']), "{line}: {reply}");
        }
        let seen =
            relay.poll_until_ok("the sink has the tenant's event", hang_timeout(), || {
                let seen = bodies.lock().clone();
                ensure!(seen.contains("bob@hooked.test"), "{seen}");
                Ok(seen)
            })?;
        ensure!(!seen.contains("ann@foreign.test"), "{seen}");
        administrator::run_admin_command(&relay, &["queue", "drop", "--all", "--yes"])?;
        relay.kubectl(&["delete", "relaydomain", "foreign"])?;
        relay.patch_spec("relaycluster", &json!({"access": null}))?;
        has_reason("own", "NamespaceNotAllowed")
    });
}
