//! Tests for MT-PRIORITY (RFC 6710): when it is advertised, and which priority reaches the queue.

use std::time::Duration;

use edge::Config;
use resource::{AuthUse, SmtpExtension};
use sasl::Mechanism;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite};

use crate::logins;
use crate::world::{DEFAULT_DOMAINS_YAML, EdgeFixture, SmtpTestClient, catalog};

const QUEUED_REPLY_PREFIX: &str = "250 2.0.0 queued as ";
const PRIORITY_LOWERED_REPLY: &str = "250 2.3.6 0 is the priority of this message, queued as ";

/// Returns true if the EHLO reply advertises MT-PRIORITY.
async fn offers_mt_priority(client: &mut SmtpTestClient) -> bool {
    client.send(b"EHLO [127.0.0.1]\r\n").await;
    let mut offered = false;
    loop {
        let mut line = String::new();
        client.0.read_line(&mut line).await.unwrap();
        offered |= line == "250-MT-PRIORITY\r\n";
        if !line.starts_with("250-") {
            assert!(line.starts_with("250 "), "{line}");
            return offered;
        }
    }
}

/// Sends a message with `path` after `MAIL FROM:`, checks that the final reply starts with
/// `expected`, and returns the queued priority.
async fn send_and_get_priority<S: AsyncRead + AsyncWrite + Unpin>(
    world: &EdgeFixture,
    client: &mut SmtpTestClient<S>,
    path: &str,
    to: &str,
    expected: &str,
) -> i32 {
    for (command, code) in [
        (format!("MAIL FROM:{path}"), "250 "),
        (format!("RCPT TO:<{to}>"), "250 "),
        ("DATA".to_owned(), "354 "),
    ] {
        let reply = client.send_command(&command).await;
        assert!(reply.starts_with(code), "{command}: {reply}");
    }
    let reply = client
        .send_command("From: a@client.example\r\n\r\nx\r\n.")
        .await;
    let id = reply.strip_prefix(expected).expect(&reply);
    let (facts, _) = world.store.messages().pop().unwrap();
    assert_eq!(proto::ulid(&facts.message).unwrap().to_string(), id);
    facts.priority
}

#[tokio::test]
async fn submitter_priority_is_queued_per_message() {
    let world = EdgeFixture::new().await;
    let mut client = world.connect_and_ehlo().await;
    assert!(offers_mt_priority(&mut client).await);
    for (parameter, priority) in [(" MT-PRIORITY=9", 9), ("", 0), (" MT-PRIORITY=-9", -9)] {
        let path = format!("<a@client.example>{parameter}");
        let got = send_and_get_priority(
            &world,
            &mut client,
            &path,
            "b@else.example",
            QUEUED_REPLY_PREFIX,
        )
        .await;
        assert_eq!(got, priority, "{path}");
    }
}

#[tokio::test]
async fn authenticated_client_priority_is_queued() {
    let world = logins::start_edge_with_account(AuthUse::Optional, "").await;
    let mut client = logins::connect_with_starttls(&world).await;
    let reply = logins::log_in(&mut client, Mechanism::Plain, "ann", "right").await;
    assert!(reply.starts_with("235 "), "{reply}");
    let path = "<a@client.example> MT-PRIORITY=4";
    let got = send_and_get_priority(
        &world,
        &mut client,
        path,
        "b@else.example",
        QUEUED_REPLY_PREFIX,
    )
    .await;
    assert_eq!(got, 4);
    let (facts, _) = world.store.messages().pop().unwrap();
    assert_eq!(facts.origin.unwrap().principal, "account ann of default");
}

#[tokio::test]
async fn untrusted_client_priority_is_capped_at_zero() {
    let world = EdgeFixture::new().await;
    let elsewhere = DEFAULT_DOMAINS_YAML.replace("127.0.0.0/8", "10.0.0.0/8");
    world.catalog.send_replace(catalog(&elsewhere));
    let mut client = world.connect_and_ehlo().await;
    assert!(!offers_mt_priority(&mut client).await);
    for (requested, reply, priority) in [
        (9, PRIORITY_LOWERED_REPLY, 0),
        (0, QUEUED_REPLY_PREFIX, 0),
        (-2, QUEUED_REPLY_PREFIX, -2),
    ] {
        let path = format!("<a@client.example> MT-PRIORITY={requested}");
        let got =
            send_and_get_priority(&world, &mut client, &path, "b@inbound.example", reply).await;
        assert_eq!(got, priority, "{path}");
    }
}

#[tokio::test]
async fn priority_is_lowered_for_mail_to_another_tenant() {
    let world = EdgeFixture::new().await;
    let mut client = world.connect_and_ehlo().await;
    let path = "<a@client.example> MT-PRIORITY=9";
    let got = send_and_get_priority(
        &world,
        &mut client,
        path,
        "b@inbound.example",
        PRIORITY_LOWERED_REPLY,
    )
    .await;
    assert_eq!(got, 0);
}

#[tokio::test]
async fn disabled_mt_priority_is_not_advertised_or_accepted() {
    let disable = |config: &mut Config| {
        config.settings.disabled_extensions = vec![SmtpExtension::MtPriority];
    };
    let world = EdgeFixture::with_config(disable, Duration::from_secs(120)).await;
    let mut client = world.connect_and_ehlo().await;
    assert!(!offers_mt_priority(&mut client).await);
    let command = "MAIL FROM:<a@client.example> MT-PRIORITY=1";
    let reply = client.send_command(command).await;
    assert!(reply.starts_with("555 5.5.4 "), "{reply}");
}
