//! Tests that applications send by HTTP with a ServiceAccount token or an API key from a Secret,
//! and that only a pool with `readAccess` looks messages up. The client is Python's `http.client`.

use std::net::IpAddr;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use harness::child::run;
use harness::kubernetes::{ExternalMailServer, KubernetesCluster, POSTROAD_IMAGE};
use harness::wait::hang_timeout;
use sasl::api_key::{AccountTag, ApiKey, RANDOM_BYTES};
use serde_json::{Value, json};

use crate::accounts::{APP_NAMESPACE, account_manifest, relay_domain_manifest, write_secret};
use crate::relay::{MAIL_NAMESPACE, Relay};

const PYTHON: &str = "/usr/bin/python3";
/// A client script that prints the status and body of the answer. With a body it posts. A
/// credential that starts with a slash is the path of a file.
const HTTP_CLIENT_SCRIPT: &str = r#"
import http.client, ssl, sys
host, port, credential, path, body = sys.argv[1:]
if credential.startswith("/"):
    credential = open(credential).read().strip()
client = http.client.HTTPSConnection(host, int(port), timeout=40, context=ssl._create_unverified_context())
headers = {"Authorization": "Bearer " + credential, "Content-Type": "application/json"}
client.request("POST" if body else "GET", path, body or None, headers)
answer = client.getresponse()
print(answer.status, answer.read().decode())
"#;
/// The HTTPS port of the edge Service.
const SERVICE_PORT: u16 = 443;
/// The HTTPS port of each edge pod.
const POD_PORT: u16 = 2943;
/// The number of edge nodes that the chart starts.
const EDGE_COUNT: usize = 2;
/// A valid message ID that no message has.
const UNKNOWN_MESSAGE_PATH: &str = "/v1/messages/01ARZ3NDEKTSV4RRFFQ69G5FAV";

fn api_key(seed: u8) -> ApiKey {
    ApiKey::generate(AccountTag::new(APP_NAMESPACE, "app"), [seed; RANDOM_BYTES])
}

fn message_from(sender: &str) -> String {
    json!({"from": sender, "to": ["anna@world.test"], "subject": "an order", "text": "One line."})
        .to_string()
}

/// Returns the status of the answer, a space and the body.
fn request((ip, port): (IpAddr, u16), key: &ApiKey, path: &str, body: &str) -> Result<String> {
    let (ip, port) = (ip.to_string(), port.to_string());
    run(Command::new(PYTHON).args([
        "-c",
        HTTP_CLIENT_SCRIPT,
        &ip,
        &port,
        key.expose(),
        path,
        body,
    ]))
}

/// Waits until every edge answers a GET of `path` with `status`.
fn wait_for_status(relay: &Relay<'_>, key: &ApiKey, path: &str, status: &str) -> Result<()> {
    relay.poll_until_ok(&format!("every edge says {status}"), hang_timeout(), || {
        for pod in relay.pod_names("edgepool")? {
            let edge = (relay.edge_pod_address(&pod)?.ip(), POD_PORT);
            let answer = request(edge, key, path, "")?;
            ensure!(answer.starts_with(status), "{pod}: {answer}");
        }
        Ok(())
    })
}

/// Adds an HTTPS listener, the account `app` with the key `api_key(1)`, and the account `pods`.
fn install_with_https(cluster: &KubernetesCluster, read_access: bool) -> Result<Relay<'_>> {
    let relay = Relay::install_or_reset(cluster)?;
    cluster.kubectl_apply("apiVersion: v1\nkind: Namespace\nmetadata: {name: shop}\n")?;
    let open = json!({"allowedNamespaces": {"from": "All"}, "domainOwnership": "Trust"});
    relay.patch_spec("relaycluster", &json!({"access": open}))?;
    let listeners = json!([
        {"name": "smtp", "protocol": "SMTP", "port": 25},
        {"name": "https", "protocol": "HTTP", "port": SERVICE_PORT},
    ]);
    let pool = json!({"listeners": listeners, "http": {"readAccess": read_access}});
    relay.patch_spec("edgepool", &pool)?;
    write_secret(cluster, "api", &json!({"apiKey": api_key(1).expose()}))?;
    let declared = [
        relay_domain_manifest(APP_NAMESPACE, "shop"),
        relay_domain_manifest(MAIL_NAMESPACE, "other"),
        account_manifest("app", ("secretName", "api"), "shop.test"),
        account_manifest("pods", ("serviceAccountName", "default"), "shop.test"),
    ];
    cluster.kubectl_apply(&declared.join("\n---\n"))?;
    relay.wait_for_replicas("edgepool", EDGE_COUNT)?;
    Ok(relay)
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn a_pod_sends_with_its_token_and_an_api_key_rotates() {
    crate::run_in_own_namespace(APP_NAMESPACE, |cluster| {
        let relay = install_with_https(cluster, true)?;
        let mail_server = ExternalMailServer::start()?;
        let service = (relay.edge_address()?.ip(), SERVICE_PORT);
        let (old, new) = (api_key(1), api_key(2));
        wait_for_status(&relay, &old, UNKNOWN_MESSAGE_PATH, "404")?;

        let id = send_from_pod(&relay)?;
        let send = |key, sender| request(service, key, "/v1/messages", &message_from(sender));
        let answer = send(&old, "orders@shop.test")?;
        ensure!(answer.starts_with("202"), "{answer}");
        let answer = send(&old, "boss@other.test")?;
        ensure!(answer.starts_with("403"), "a foreign sender: {answer}");
        mail_server.wait_for_messages("anna", 2)?;
        let path = format!("/v1/messages/{id}");
        relay.poll_until_ok("the look-up shows the delivery", hang_timeout(), || {
            let answer = request(service, &old, &path, "")?;
            ensure!(
                answer.starts_with("200") && answer.contains("delivered"),
                "{answer}"
            );
            Ok(())
        })?;

        let both = json!({"apiKey": new.expose(), "previousApiKey": old.expose()});
        write_secret(cluster, "api", &both)?;
        wait_for_status(&relay, &new, &path, "200")?;
        wait_for_status(&relay, &old, &path, "200")?;
        write_secret(cluster, "api", &json!({"apiKey": new.expose()}))?;
        wait_for_status(&relay, &old, &path, "401")?;
        wait_for_status(&relay, &new, &path, "200")?;
        write_secret(cluster, "api", &json!({}))?;
        wait_for_status(&relay, &new, &path, "401")
    });
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn read_access_follows_the_pool() {
    crate::run_in_own_namespace(APP_NAMESPACE, |cluster| {
        let relay = install_with_https(cluster, false)?;
        wait_for_status(&relay, &api_key(1), UNKNOWN_MESSAGE_PATH, "403")?;
        let certificate =
            || relay.get_jsonpath("secret/postroad-edge-node-tls", r"{.data.tls\.crt}");
        for (read_access, status) in [(true, "404"), (false, "403")] {
            let before = certificate()?;
            relay.patch_spec("edgepool", &json!({"http": {"readAccess": read_access}}))?;
            relay.wait_for_replicas("edgepool", EDGE_COUNT)?;
            ensure!(certificate()? != before, "the certificate was not reissued");
            wait_for_status(&relay, &api_key(1), UNKNOWN_MESSAGE_PATH, status)?;
        }
        Ok(())
    });
}

/// Sends a message from a pod, with the token that the kubelet projects into it, and returns the
/// message's ID. The cluster has no image with an HTTP client, so the pod mounts this machine's
/// Python read-only.
fn send_from_pod(relay: &Relay<'_>) -> Result<String> {
    let cluster = relay.cluster;
    let token = json!({"serviceAccountToken": {"audience": "postroad", "path": "token"}});
    let mut volumes = vec![json!({"name": "login", "projected": {"sources": [token]}})];
    let mut mounts = vec![json!({"name": "login", "mountPath": "/login"})];
    for name in ["usr", "lib", "lib64"] {
        if let Ok(path) = Path::new("/").join(name).canonicalize() {
            volumes.push(json!({"name": name, "hostPath": {"path": path}}));
            mounts.push(json!({"name": name, "mountPath": format!("/{name}"), "readOnly": true}));
        }
    }
    let (ip, port) = (
        relay.edge_address()?.ip().to_string(),
        SERVICE_PORT.to_string(),
    );
    let body = message_from("orders@shop.test");
    let container = json!({
        "name": "send", "image": POSTROAD_IMAGE, "imagePullPolicy": "Never", "volumeMounts": mounts,
        "command": [PYTHON, "-c", HTTP_CLIENT_SCRIPT, ip, port, "/login/token", "/v1/messages", body],
    });
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "send", "namespace": APP_NAMESPACE},
        "spec": {
            "restartPolicy": "Never", "automountServiceAccountToken": false, "securityContext": {"fsGroup": 65532},
            "containers": [container], "volumes": volumes,
        },
    });
    cluster.kubectl_apply(&pod.to_string())?;
    relay.poll_until_ok("the pod has ended", hang_timeout(), || {
        let phase = cluster.get_jsonpath(APP_NAMESPACE, "pod/send", "{.status.phase}")?;
        ensure!(phase == "Succeeded" || phase == "Failed", "{phase}");
        Ok(())
    })?;
    let log = cluster.kubectl(&["-n", APP_NAMESPACE, "logs", "send"])?;
    // The log also has stderr, where Python may warn about files that the pod lacks.
    let accepted = log.lines().find_map(|line| line.strip_prefix("202 "));
    let accepted = accepted.with_context(|| format!("the pod's request failed: {log}"))?;
    let accepted: Value = serde_json::from_str(accepted)?;
    Ok(accepted["id"]
        .as_str()
        .context("the answer has no ID")?
        .to_owned())
}
