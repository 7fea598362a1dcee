//! Tests for SMTP AUTH over real sockets and TLS.

use std::sync::Arc;
use std::time::Duration;

use edge::{Certificates, Config};
use resource::AuthUse;
use sasl::client::{Credentials, Exchange};
use sasl::{Mechanism, ScramVerifier, line};
use test_support::eventually;
use test_support::log::LogCapture;
use tokio::runtime::Handle;

use crate::tls::{TlsClient, tls_handshake};
use crate::world::{DEFAULT_DOMAINS_YAML, EdgeFixture, SmtpTestClient, catalog};

/// Returns config with an account that may send as client.example. `more` is appended to its spec.
pub fn config_with_account(more: &str) -> String {
    let verifier = ScramVerifier::from_password("right", [1; sasl::SALT_BYTES]);
    format!(
        "{DEFAULT_DOMAINS_YAML}---
apiVersion: postroad.dev/v1alpha1
kind: SubmissionAccount
metadata: {{name: ann}}
spec: {{username: ann, senders: [client.example], verifiers: ['{verifier}']{more}}}
"
    )
}

/// Starts an edge with a self-signed certificate and one account.
pub async fn start_edge_with_account(auth: AuthUse, more: &str) -> EdgeFixture {
    start_edge_with_account_on(Handle::current(), auth, more).await
}

/// Starts an edge with a self-signed certificate and one account on the given runtime.
pub async fn start_edge_with_account_on(runtime: Handle, auth: AuthUse, more: &str) -> EdgeFixture {
    let adjust = |config: &mut Config| {
        let made = Certificates::self_signed(&["mx.test".into()], None);
        config.certificates = Some(Arc::new(made.unwrap()));
        config.auth = auth;
    };
    let world = EdgeFixture::start_on_runtime(runtime, adjust, Duration::from_secs(120)).await;
    world
        .catalog
        .send_replace(catalog(&config_with_account(more)));
    world
}

/// Connects a client and completes STARTTLS and EHLO.
pub async fn connect_with_starttls(world: &EdgeFixture) -> TlsClient {
    let mut plain = world.connect_and_ehlo().await;
    assert_eq!(
        plain.send_command("STARTTLS").await,
        "220 2.0.0 ready to start TLS"
    );
    let mut client = tls_handshake(plain.0.into_inner(), "mx.test").await;
    assert!(
        client
            .send_command("EHLO [127.0.0.1]")
            .await
            .starts_with("250")
    );
    client
}

/// Runs an AUTH exchange and returns the final reply.
pub async fn log_in(
    client: &mut TlsClient,
    mechanism: Mechanism,
    username: &str,
    password: &str,
) -> String {
    let credentials = Credentials::Password {
        username: username.into(),
        password: password.into(),
    };
    let (mut exchange, initial) = Exchange::new(mechanism, &credentials, "nonce");
    let mut command = format!("AUTH {mechanism}");
    if let Some(initial) = initial {
        command += &format!(" {}", line::encode(&initial).expose());
    }
    let mut reply = client.send_command(&command).await;
    while let Some(challenge) = reply.strip_prefix("334") {
        let challenge = line::decode(challenge.trim()).unwrap();
        let response = exchange.respond_to_challenge(&challenge).unwrap();
        reply = client.send_command(line::encode(&response).expose()).await;
    }
    if reply.starts_with("235 ") {
        exchange.finish().unwrap();
    }
    reply
}

#[tokio::test]
async fn mail_is_attributed_to_account_for_each_mechanism() {
    let world = start_edge_with_account(AuthUse::Optional, "").await;
    for mechanism in [Mechanism::ScramSha256, Mechanism::Plain, Mechanism::Login] {
        let mut client = connect_with_starttls(&world).await;
        let reply = log_in(&mut client, mechanism, "Ann", "right").await;
        assert_eq!(reply, "235 2.7.0 authentication successful", "{mechanism}");
        let content = b"From: Ann <ann@client.example>\r\n\r\nx\r\n";
        let reply = client
            .send_mail("ann@client.example", &["b@else.example"], content)
            .await;
        assert!(reply.starts_with("250 2.0.0 queued as "), "{reply}");
        let (facts, body) = world.store.messages().pop().unwrap();
        let principal = facts.origin.unwrap().principal;
        assert_eq!(principal, "account ann of default");
        let trace = String::from_utf8_lossy(&body).into_owned();
        assert!(trace.contains(" with ESMTPSA id "), "{trace}");
    }
}

#[tokio::test]
async fn login_failure_reason_is_only_logged() {
    let log = LogCapture::start();
    let world = start_edge_with_account(AuthUse::Optional, "").await;
    for (with, username, password) in [
        (Mechanism::ScramSha256, "ann", "guessed"),
        (Mechanism::Login, "ann", "guessed"),
        (Mechanism::ScramSha256, "hunter2", "right"),
        (Mechanism::Plain, "hunter2", "right"),
    ] {
        let mut client = connect_with_starttls(&world).await;
        let reply = log_in(&mut client, with, username, password).await;
        let failed = "535 5.7.8 authentication failed: invalid username or password";
        assert_eq!(reply, failed, "{with} {username}");
        // The correct password still works at once.
        let right = log_in(&mut client, Mechanism::Plain, "ann", "right").await;
        assert!(right.starts_with("235 "), "{right}");
    }
    let text = log.text();
    for (username, mechanism, reason) in [
        ("ann", "SCRAM-SHA-256", "wrong password"),
        ("ann", "LOGIN", "wrong password"),
        ("hun...", "SCRAM-SHA-256", "unknown username"),
        ("hun...", "PLAIN", "unknown username"),
    ] {
        let line = format!(
            "login failed client=127.0.0.1 username={username} mechanism=\"{mechanism}\" reason=\"{reason}\""
        );
        assert!(text.contains(&line), "{line}: {text}");
    }
    for secret in ["guessed", "hunter2", "right"] {
        assert!(!text.contains(secret), "{text}");
    }
}

#[tokio::test]
async fn suspension_is_revealed_only_with_correct_password() {
    let world = start_edge_with_account(AuthUse::Optional, ", state: Suspended").await;
    let mut client = connect_with_starttls(&world).await;
    let reply = log_in(&mut client, Mechanism::ScramSha256, "ann", "right").await;
    assert_eq!(reply, "535 5.7.13 this account is suspended");
    let reply = log_in(&mut client, Mechanism::Plain, "ann", "wrong").await;
    assert!(reply.starts_with("535 5.7.8 "), "{reply}");
}

#[tokio::test]
async fn unauthorized_sender_is_rejected_in_envelope_and_from_field() {
    let world = start_edge_with_account(AuthUse::Optional, "").await;
    let mut client = connect_with_starttls(&world).await;
    log_in(&mut client, Mechanism::Plain, "ann", "right").await;
    let reason =
        "account ann of default may not send as boss@bank.example (allowed: client.example)";
    let reply = client.send_command("MAIL FROM:<boss@bank.example>").await;
    assert_eq!(
        reply,
        format!("553 5.7.1 sender address rejected: {reason}")
    );
    for sender in ["ann@client.example", ""] {
        let content = b"From: boss@bank.example\r\n\r\nx\r\n";
        let reply = client.send_mail(sender, &["b@else.example"], content).await;
        assert_eq!(
            reply,
            format!("550 5.7.1 From header address rejected: {reason}"),
            "<{sender}>"
        );
    }
    assert!(world.store.messages().is_empty());
    let content = b"From: ann@client.example\r\n\r\nx\r\n";
    let reply = client.send_mail("", &["b@else.example"], content).await;
    assert!(reply.starts_with("250 "), "{reply}");
}

#[tokio::test]
async fn networks_relay_without_a_login_unless_it_is_required() {
    let message = b"From: boss@bank.example\r\n\r\nx\r\n";
    let optional = start_edge_with_account(AuthUse::Optional, "").await;
    let mut plain = optional.connect_and_ehlo().await;
    let reply = plain
        .send_mail("a@client.example", &["b@else.example"], message)
        .await;
    assert!(reply.starts_with("250 "), "{reply}");

    let required = start_edge_with_account(AuthUse::Required, "").await;
    let mut client = connect_with_starttls(&required).await;
    let reply = client.send_command("MAIL FROM:<a@client.example>").await;
    assert_eq!(reply, "530 5.7.0 authentication required");
    let mut plain = required.connect_and_ehlo().await;
    let reply = plain.send_command("AUTH PLAIN").await;
    assert!(reply.starts_with("538 5.7.11 "), "{reply}");
}

#[tokio::test]
async fn self_signed_starttls_is_offered_only_with_accounts() {
    let world = start_edge_with_account(AuthUse::Optional, "").await;
    assert!(
        world
            .connect_and_ehlo()
            .await
            .send_command("STARTTLS")
            .await
            .starts_with("220 ")
    );
    world.catalog.send_replace(catalog(DEFAULT_DOMAINS_YAML));
    assert!(
        world
            .connect_and_ehlo()
            .await
            .send_command("STARTTLS")
            .await
            .starts_with("502 ")
    );
}

#[tokio::test]
async fn plaintext_login_is_allowed_from_configured_network() {
    let port = free_port::free_port().unwrap();
    let adjust = |config: &mut Config| {
        config.listen = vec![([127, 0, 0, 1], port).into()];
    };
    let world = EdgeFixture::with_config(adjust, Duration::from_secs(120)).await;
    let pool = format!(
        "{}---
apiVersion: postroad.dev/v1alpha1
kind: EdgePool
metadata: {{name: edge}}
spec:
  listeners:
  - {{name: devices, protocol: Submission, port: {port}, auth: Required, clearTextLoginNetworks: [127.0.0.0/8]}}
",
        config_with_account("")
    );
    world.catalog.send_replace(catalog(&pool));
    let mut device = SmtpTestClient::connect(world.address).await;
    assert!(device.read_reply().await.starts_with("220 "));
    device.send(b"EHLO scanner\n").await;
    assert!(device.read_reply().await.starts_with("250 "));
    let login = line::encode(b"\0ann\0right");
    let reply = device
        .send_command(&format!("AUTH PLAIN {}", login.expose()))
        .await;
    assert!(reply.starts_with("235 "), "{reply}");
}

#[tokio::test]
async fn account_over_hourly_limit_is_deferred() {
    let world = start_edge_with_account(AuthUse::Optional, ", limits: {messagesPerHour: 2}").await;
    let mut client = connect_with_starttls(&world).await;
    log_in(&mut client, Mechanism::Plain, "ann", "right").await;
    let content = b"From: ann@client.example\r\n\r\nx\r\n";
    // A message that the queue rejects does not count against the limit.
    for (sender, code) in [("full", "452 "), ("ann", "250 "), ("ann", "250 ")] {
        let sender = format!("{sender}@client.example");
        let reply = client
            .send_mail(&sender, &["b@else.example"], content)
            .await;
        assert!(reply.starts_with(code), "{reply}");
    }
    let reply = client.send_command("MAIL FROM:<ann@client.example>").await;
    assert_eq!(
        reply,
        "451 4.7.1 hourly limit reached, try again later: the limit of 2 messages per hour \
         has been reached for account ann of default"
    );
}

#[tokio::test]
async fn session_is_closed_when_its_account_is_removed() {
    let world = start_edge_with_account(AuthUse::Optional, "").await;
    let mut client = connect_with_starttls(&world).await;
    log_in(&mut client, Mechanism::Plain, "ann", "right").await;
    world.catalog.send_replace(catalog(DEFAULT_DOMAINS_YAML));
    let reply = client.send_command("MAIL FROM:<ann@client.example>").await;
    assert!(reply.starts_with("421 4.7.0 "), "{reply}");
    assert_eq!(client.read_to_end().await, "");
}

#[tokio::test]
async fn removing_old_password_closes_only_sessions_that_used_it() {
    let world = start_edge_with_account(AuthUse::Optional, "").await;
    let previous = ScramVerifier::from_password("previous", [1; sasl::SALT_BYTES]);
    let both = config_with_account("").replace("']}", &format!("', '{previous}']}}"));
    for mechanism in [Mechanism::Plain, Mechanism::ScramSha256] {
        for (password, code) in [("right", "250 "), ("previous", "421 ")] {
            world.catalog.send_replace(catalog(&both));
            let mut client = connect_with_starttls(&world).await;
            let reply = log_in(&mut client, mechanism, "ann", password).await;
            assert!(reply.starts_with("235 "), "{reply}");
            world
                .catalog
                .send_replace(catalog(&config_with_account("")));
            let reply = client.send_command("MAIL FROM:<ann@client.example>").await;
            assert!(reply.starts_with(code), "{mechanism} {password}: {reply}");
        }
    }
}

#[tokio::test]
async fn abandoned_failed_logins_do_not_exhaust_source_limit() {
    let world = start_edge_with_account(AuthUse::Optional, "").await;
    // Open more connections than the per-source limit allows. Each sends a wrong password and
    // disconnects before the delayed rejection arrives.
    for _ in 0..70 {
        let mut client = connect_with_starttls(&world).await;
        let wrong = log_in(&mut client, Mechanism::Plain, "bob", "wrong");
        let _ = tokio::time::timeout(Duration::from_millis(60), wrong).await;
    }
    let reply = log_in(
        &mut connect_with_starttls(&world).await,
        Mechanism::Plain,
        "ann",
        "right",
    )
    .await;
    assert!(reply.starts_with("235 "), "{reply}");
}

#[tokio::test]
async fn a_declared_listener_opens_and_closes_while_the_node_runs() {
    let world = start_edge_with_account(AuthUse::Optional, "").await;
    let port = free_port::free_port().unwrap();
    let becomes = async |open: bool| {
        let is_open = || std::net::TcpStream::connect(("127.0.0.1", port)).is_ok();
        eventually(&format!("open={open}"), || {
            (is_open() == open).then_some(())
        })
        .await;
    };
    let pool = format!(
        "{}---\napiVersion: postroad.dev/v1alpha1\nkind: EdgePool\nmetadata: {{name: edge}}\n\
         spec: {{listeners: [{{name: apps, protocol: Submission, port: {port}, auth: Required}}]}}\n",
        config_with_account("")
    );
    world.catalog.send_replace(catalog(&pool));
    becomes(true).await;
    let mut client = SmtpTestClient::connect(([127, 0, 0, 1], port).into()).await;
    assert!(client.read_reply().await.starts_with("220 "));
    assert!(
        client
            .send_command("EHLO app.test")
            .await
            .starts_with("250")
    );
    world.catalog.send_replace(catalog(DEFAULT_DOMAINS_YAML));
    becomes(false).await;
    let reply = client.send_command("MAIL FROM:<ann@client.example>").await;
    assert!(reply.starts_with("530 "), "{reply}");
}
