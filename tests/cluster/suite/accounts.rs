//! Tests that an application can send with a password from a Secret, keeps sending while it is
//! rotated, and cannot send as anyone else. The client is Python's smtplib, an independent
//! implementation.

use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use harness::child::run;
use harness::kubernetes::{ExternalMailServer, KubernetesCluster, POSTROAD_IMAGE};
use harness::wait::hang_timeout;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::relay::Relay;

/// Namespace of the application.
pub const APP_NAMESPACE: &str = "shop";
/// A client script that prints the code and text of the first rejection, or `250`. Without a
/// recipient, it only logs in.
const SMTP_CLIENT_SCRIPT: &str = r#"
import smtplib, ssl, sys
host, port, user, password, sender, author, recipient = sys.argv[1:]
message = f"From: {author}\r\nTo: {recipient}\r\nSubject: an order\r\n\r\nOne line.\r\n"
try:
    with smtplib.SMTP(host, int(port), "app.test", timeout=30) as client:
        client.starttls(context=ssl._create_unverified_context())
        client.login(user, password)
        if recipient:
            client.sendmail(sender, [recipient], message)
    print(250)
except smtplib.SMTPResponseException as error:
    print(error.smtp_code, error.smtp_error.decode())
except smtplib.SMTPRecipientsRefused as error:
    code, text = next(iter(error.recipients.values()))
    print(code, text.decode())
"#;
/// A Python script that prints the first DNS name in an edge's self-signed certificate, then the
/// certificate.
const PRINT_CERTIFICATE_SCRIPT: &str = r#"
import smtplib, ssl, sys
def certificate(context, binary):
    with smtplib.SMTP(sys.argv[1], int(sys.argv[2]), "app.test", timeout=30) as client:
        client.starttls(context=context)
        return client.sock.getpeercert(binary)
der = certificate(ssl._create_unverified_context(), True)
trusting = ssl.create_default_context(cadata=der)
trusting.check_hostname = False
trusting.verify_flags = ssl.VERIFY_X509_PARTIAL_CHAIN
print(certificate(trusting, False)["subjectAltName"][0][1])
print(ssl.DER_cert_to_PEM_cert(der))
"#;
/// A Python script that prints `install_or_reset`, starts its clock when it reads a line, and
/// prints the milliseconds until every edge has accepted the login. Each attempt has its own
/// thread, because an edge delays its rejections.
const LOGIN_TIMER_SCRIPT: &str = r#"
import os, smtplib, ssl, sys, threading, time
user, password, *edges = sys.argv[1:]
context, accepted, errors = ssl._create_unverified_context(), {}, {}
def log_in(edge):
    host, port = edge.rsplit(":", 1)
    try:
        with smtplib.SMTP(host, int(port), "app.test", timeout=30) as client:
            client.starttls(context=context)
            client.ehlo()
            client.auth("PLAIN", lambda challenge=None: f"\0{user}\0{password}")
            accepted.setdefault(edge, time.monotonic() - start)
    except OSError as error:
        errors[edge] = error
print("ready", flush=True)
if not sys.stdin.readline():
    sys.exit(1)
start = time.monotonic()
while len(accepted) < len(edges) and time.monotonic() - start < 60:
    for edge in edges:
        if edge not in accepted:
            threading.Thread(target=log_in, args=[edge]).start()
    time.sleep(max(0.1, (time.monotonic() - start) / 5))
done = len(accepted) == len(edges)
print(round(1000 * max(accepted.values())) if done else errors, flush=True)
os._exit(0 if done else 1)
"#;

/// An application's SMTP settings.
#[derive(Clone, Debug)]
struct SmtpClientSettings {
    server: SocketAddr,
    username: &'static str,
    password: String,
}

impl SmtpClientSettings {
    /// Logs in and sends a message with these envelope and From addresses. Returns the relay's
    /// reply.
    fn send(&self, sender: &str, author: &str, recipient: &str) -> Result<String> {
        let (host, port) = (self.server.ip().to_string(), self.server.port().to_string());
        let mut client = Command::new("/usr/bin/python3");
        client.args([
            "-c",
            SMTP_CLIENT_SCRIPT,
            &host,
            &port,
            self.username,
            &self.password,
        ]);
        let answer = run(client.args([sender, author, recipient]))?;
        Ok(answer.trim_end().to_owned())
    }

    /// Logs in without sending, and returns the relay's reply.
    fn log_in(&self) -> Result<String> {
        self.send("", "", "")
    }
}

/// Writes the application's Secret.
fn write_password_secret(
    cluster: &KubernetesCluster,
    password: &str,
    previous: Option<&str>,
) -> Result<()> {
    let mut texts = json!({"password": password});
    if let Some(previous) = previous {
        texts["previousPassword"] = json!(previous);
    }
    write_secret(cluster, "smtp", &texts)
}

/// Creates or replaces a Secret in the application's namespace.
pub fn write_secret(cluster: &KubernetesCluster, name: &str, texts: &Value) -> Result<()> {
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": {"name": name, "namespace": APP_NAMESPACE}, "stringData": texts,
    });
    // Replace instead of applying. An omitted key would otherwise remain, because it is stored in a
    // different field.
    let written = cluster.kubectl_with_stdin(&["replace", "-f", "-"], &secret.to_string());
    written.or_else(|_| cluster.kubectl_with_stdin(&["create", "-f", "-"], &secret.to_string()))
}

/// Returns an account in the application's namespace. `by` is the name and value of its login
/// field.
pub fn account_manifest(name: &str, by: (&str, &str), sender: &str) -> String {
    let account = json!({
        "apiVersion": "postroad.dev/v1alpha1", "kind": "SubmissionAccount", "metadata": {"name": name, "namespace": APP_NAMESPACE},
        "spec": {"clusterRef": {"name": "postroad", "namespace": "mail"}, (by.0): by.1, "senders": [sender]},
    });
    account.to_string()
}

/// Returns an outbound RelayDomain for a namespace.
pub fn relay_domain_manifest(namespace: &str, name: &str) -> String {
    let domain = json!({
        "apiVersion": "postroad.dev/v1alpha1", "kind": "RelayDomain", "metadata": {"name": name, "namespace": namespace},
        "spec": {
            "clusterRef": {"name": "postroad", "namespace": "mail"}, "domain": format!("{name}.test"),
            "outbound": {"dkim": {"mode": "Off"}},
        },
    });
    domain.to_string()
}

/// Waits until every edge replies with `code` to a login with this password.
fn wait_for_login_reply(relay: &Relay<'_>, password: &str, code: &str) -> Result<()> {
    let what = format!("every edge says {code}");
    relay.poll_until_ok(&what, hang_timeout(), || {
        for pod in relay.pod_names("edgepool")? {
            let application = application(relay.edge_pod_address(&pod)?, password);
            let answer = application.log_in()?;
            ensure!(answer.starts_with(code), "{pod}: {answer}");
        }
        Ok(())
    })
}

fn application(server: SocketAddr, password: &str) -> SmtpClientSettings {
    SmtpClientSettings {
        server,
        username: "app@shop",
        password: password.into(),
    }
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn account_survives_password_rotation_and_cannot_spoof() {
    crate::run_in_own_namespace(APP_NAMESPACE, |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        let mail_server = ExternalMailServer::start()?;
        cluster.kubectl_apply("apiVersion: v1\nkind: Namespace\nmetadata: {name: shop}\n")?;
        let open = json!({"allowedNamespaces": {"from": "All"}, "domainOwnership": "Trust"});
        relay.patch_spec("relaycluster", &json!({"access": open}))?;
        // Use the chart's own listener, so that no node restarts.
        let listener = json!({"name": "smtp", "protocol": "SMTP", "port": 25, "auth": "Optional"});
        relay.patch_spec("edgepool", &json!({"listeners": [listener]}))?;
        write_password_secret(cluster, "first", None)?;
        let declared = [
            relay_domain_manifest(APP_NAMESPACE, "shop"),
            relay_domain_manifest("mail", "other"),
        ];
        let (secret, pod) = (("secretName", "smtp"), ("serviceAccountName", "default"));
        let accounts = [
            account_manifest("app", secret, "shop.test"),
            account_manifest("thief", secret, "other.test"),
            account_manifest("pods", pod, "shop.test"),
        ];
        let declared = [declared.as_slice(), &accounts].concat();
        cluster.kubectl_apply(&declared.join("\n---\n"))?;
        wait_for_login_reply(&relay, "first", "250")?;
        wait_for_login_reply(&relay, "wrong", "535")?;

        let sent = send_during_password_rotation(&relay)?;
        mail_server.wait_for_messages("anna", sent)?;
        assert_foreign_senders_rejected(&relay)?;
        assert_service_account_token_login(&relay)?;
        assert_pod_sends_with_projected_token(&relay)?;
        mail_server.wait_for_messages("anna", sent + 1)?;

        cluster.kubectl(&["-n", APP_NAMESPACE, "delete", "secret", "smtp"])?;
        wait_for_login_reply(&relay, "second", "535")?;
        let path = "{.status.conditions[?(@.type=='Ready')].message}";
        let status = cluster.get_jsonpath(APP_NAMESPACE, "submissionaccount/app", path)?;
        ensure!(status.contains("Secret smtp not found"), "{status}");
        // Run this check last, because its early logins fail and count against the test's IP
        // address.
        time_a_new_account(&relay)
    })
}

/// Sends continuously while the password is rotated. Returns the number of messages sent.
fn send_during_password_rotation(relay: &Relay<'_>) -> Result<usize> {
    let (server, cluster) = (relay.edge_address()?, relay.cluster);
    let password = Mutex::new("first".to_owned());
    let (over, answers) = (AtomicBool::new(false), Mutex::new(Vec::new()));
    let change = || {
        write_password_secret(cluster, "second", Some("first"))?;
        let start = Instant::now();
        wait_for_login_reply(relay, "second", "250")?;
        eprintln!(
            "a changed password is good at every edge after {:?}",
            start.elapsed()
        );
        wait_for_login_reply(relay, "first", "250")?;
        *password.lock() = "second".into();
        // Wait for sends that still use the old password.
        let count = || answers.lock().len();
        let before = count();
        relay.poll_until_ok(
            "the application has the new password",
            hang_timeout(),
            || {
                ensure!(count() > before + 1, "{} messages", count());
                Ok(())
            },
        )?;
        write_password_secret(cluster, "second", None)?;
        wait_for_login_reply(relay, "first", "535")
    };
    let changed = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !over.load(Ordering::Relaxed) {
                let password = password.lock().clone();
                let (own, anna) = ("orders@shop.test", "anna@world.test");
                let answer = application(server, &password).send(own, own, anna);
                let answer = answer.unwrap_or_else(|error| format!("{error:#}"));
                answers.lock().push(answer);
            }
        });
        let changed = change();
        over.store(true, Ordering::Relaxed);
        changed
    });
    changed?;
    let answers = answers.into_inner();
    let refused: Vec<&String> = answers.iter().filter(|answer| *answer != "250").collect();
    ensure!(
        refused.is_empty(),
        "of {} messages: {refused:?}",
        answers.len()
    );
    Ok(answers.len())
}

/// Checks that another namespace's domain is rejected in the envelope, in From, and in the status
/// of an account that lists it.
fn assert_foreign_senders_rejected(relay: &Relay<'_>) -> Result<()> {
    let application = application(relay.edge_address()?, "second");
    let (own, other) = ("orders@shop.test", "boss@other.test");
    for (sender, author) in [(other, other), (other, own), (own, other), ("", other)] {
        let answer = application.send(sender, author, "bert@world.test")?;
        ensure!(answer.starts_with("55"), "{sender}, {author}: {answer}");
    }
    let of = ".status.conditions[?(@.type=='Accepted')]";
    let status = format!("{{{of}.status}} {{{of}.reason}}");
    let status = relay
        .cluster
        .get_jsonpath(APP_NAMESPACE, "submissionaccount/thief", &status)?;
    ensure!(status == "False SenderNotAllowed", "{status}");
    Ok(())
}

/// Checks that a ServiceAccount token works as a password, but only with the relay's audience.
fn assert_service_account_token_login(relay: &Relay<'_>) -> Result<()> {
    let token = |audience: &str| {
        let create = [
            "-n",
            APP_NAMESPACE,
            "create",
            "token",
            "default",
            "--audience",
            audience,
        ];
        relay.cluster.kubectl(&create)
    };
    let mut application = application(relay.edge_address()?, &token("postroad")?);
    application.username = "pods@shop";
    let own = "orders@shop.test";
    let answer = application.send(own, own, "carl@world.test")?;
    ensure!(answer == "250", "{answer}");
    application.password = token("https://kubernetes.default.svc")?;
    let answer = application.log_in()?;
    ensure!(answer.starts_with("535"), "a token for others: {answer}");
    Ok(())
}

/// A pod runs `postroad send` with the token that the kubelet projects into it. Each edge has a
/// self-signed certificate of its own, so the pod connects to one edge, by the name in that
/// certificate.
fn assert_pod_sends_with_projected_token(relay: &Relay<'_>) -> Result<()> {
    let cluster = relay.cluster;
    let edges = relay.pod_names("edgepool")?;
    let edge = relay.edge_pod_address(edges.first().context("there is no edge")?)?;
    let (ip, port) = (edge.ip().to_string(), edge.port().to_string());
    let shown =
        run(Command::new("/usr/bin/python3").args(["-c", PRINT_CERTIFICATE_SCRIPT, &ip, &port]))?;
    let (name, certificate) = shown.split_once('\n').context("no certificate")?;
    let trusted = json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "edge", "namespace": APP_NAMESPACE}, "data": {"tls.crt": certificate},
    });
    let container = json!({
        "name": "send", "image": POSTROAD_IMAGE, "imagePullPolicy": "Never",
        "args": [
            "send", "--server", format!("{name}:{port}"), "--hostname", "app.test", "--from", "orders@shop.test", "--to", "anna@world.test",
            "--token-file", "/login/token", "--tls-ca", "/login/tls.crt",
        ],
        "volumeMounts": [{"name": "login", "mountPath": "/login"}],
    });
    let sources = json!([{"serviceAccountToken": {"audience": "postroad", "path": "token"}}, {"configMap": {"name": "edge"}}]);
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "send", "namespace": APP_NAMESPACE},
        "spec": {
            "restartPolicy": "Never", "automountServiceAccountToken": false, "securityContext": {"fsGroup": 65532},
            "hostAliases": [{"ip": ip, "hostnames": [name]}],
            "containers": [container], "volumes": [{"name": "login", "projected": {"sources": sources}}],
        },
    });
    cluster.kubectl_apply(&trusted.to_string())?;
    cluster.kubectl_apply(&pod.to_string())?;
    let phase = relay.poll_until_ok("the pod has ended", hang_timeout(), || {
        let phase = cluster.get_jsonpath(APP_NAMESPACE, "pod/send", "{.status.phase}")?;
        ensure!(phase == "Succeeded" || phase == "Failed", "{phase}");
        Ok(phase)
    })?;
    ensure!(
        phase == "Succeeded",
        "the pod failed: {:?}",
        cluster.kubectl(&["-n", APP_NAMESPACE, "logs", "send"])
    );
    Ok(())
}

/// Prints the time from the creation of an account until every edge accepts its login. The clock
/// starts when kubectl prints the API server's answer, and Python runs by then, so the start-up of
/// neither counts.
fn time_a_new_account(relay: &Relay<'_>) -> Result<()> {
    write_password_secret(relay.cluster, "third", None)?;
    let mut python = Command::new("/usr/bin/python3");
    python.args(["-c", LOGIN_TIMER_SCRIPT, "new@shop", "third"]);
    for pod in relay.pod_names("edgepool")? {
        python.arg(relay.edge_pod_address(&pod)?.to_string());
    }
    let mut stopwatch = python
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut lines = BufReader::new(stopwatch.stdout.take().context("it is piped")?).lines();
    lines.next().context("Python ended early")??;
    let trigger = stopwatch.stdin.take().context("it is piped")?;
    let mut kubectl = relay
        .cluster
        .kubectl_command(&["create", "-f", "-"])
        .stdin(Stdio::piped())
        .stdout(trigger)
        .spawn()?;
    let mut input = kubectl.stdin.take().context("it is piped")?;
    input.write_all(account_manifest("new", ("secretName", "smtp"), "shop.test").as_bytes())?;
    drop(input);
    let (created, timed) = (kubectl.wait()?, stopwatch.wait()?);
    ensure!(created.success(), "the account was not created");
    let answer = lines.next().context("Python ended early")??;
    ensure!(timed.success(), "the new account cannot log in: {answer}");
    eprintln!("every edge accepts a new account {answer} ms after its creation");
    Ok(())
}
