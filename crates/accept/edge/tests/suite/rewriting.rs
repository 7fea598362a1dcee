//! What the edge queues when default domains, sender maps, aliases and archives apply.

use std::time::Duration;

use proto::v1::MessageFacts;
use proto::version::SEND_OPTIONS;
use test_support::DEADLINE;
use tokio::runtime::Handle;

use crate::world::{EdgeFixture, catalog};

const CONTENT: &[u8] = b"From: ann@shop.example\r\nSubject: Hi\r\n\r\nHello\r\n";

/// Starts an edge whose loopback clients may send as shop.example. `outbound` is added to those
/// settings, and `aliases` are that domain's entries.
async fn start(version: u32, outbound: &str, aliases: &str) -> EdgeFixture {
    let no_wait = |config: &mut edge::Config| config.storage_format_wait = Duration::ZERO;
    let world = EdgeFixture::start(Handle::current(), version, no_wait, DEADLINE);
    let world = world.await;
    world.catalog.send_replace(catalog(&format!(
        "\
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {{name: shop}}
spec:
  domain: shop.example
  inbound: {{verification: 'Off'}}
  outbound: {{networks: [127.0.0.0/8], {outbound}}}
  aliases: {{entries: [{{name: staff, to: [ann@else.example, bob@else.example]}}, {aliases}]}}
---
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {{name: bank, namespace: bank}}
spec: {{domain: bank.example, inbound: {{verification: 'Off'}}}}
---
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {{name: lists, namespace: bank}}
spec:
  domain: lists.example
  inbound: {{verification: 'Off', archive: vault@bank.example}}
  aliases: {{catchAll: [a@bank.example, b@bank.example, c@bank.example]}}
"
    )));
    world
}

/// Runs commands and checks the code of each reply.
async fn converse(world: &EdgeFixture, commands: &[(&str, &str)]) {
    let mut client = world.connect_and_ehlo().await;
    for (command, expected) in commands {
        let reply = client.send_command(command).await;
        assert!(reply.starts_with(expected), "{command}: {reply}");
    }
}

/// Describes each recipient of the last message: address, original address, NOTIFY bits and ORCPT.
fn last_message(world: &EdgeFixture) -> (MessageFacts, Vec<String>) {
    let (facts, _) = world.store.messages().pop().unwrap();
    let recipients = facts.items.iter().flat_map(|item| &item.recipients);
    let recipients = recipients.map(|it| {
        let dsn = it.dsn.as_ref().map(message::RecipientDsnParams::from);
        let dsn = dsn.unwrap_or_default();
        let notify = dsn.notify.map(|it| it.to_string()).unwrap_or_default();
        [&*it.address, &it.original_address, &notify, &dsn.original].join("|")
    });
    let recipients = recipients.collect();
    (facts, recipients)
}

#[tokio::test]
async fn cron_mail_is_completed_rewritten_and_archived() {
    let outbound = "archive: copy@vault.example, senderMap: [{from: root, to: ops@shop.example}]";
    let world = start(SEND_OPTIONS, outbound, "").await;
    let commands = [
        ("MAIL FROM:<root>", "250"),
        ("RCPT TO:<staff>", "250"),
        ("RCPT TO:<staff@shop.example> NOTIFY=SUCCESS", "250"),
        ("RCPT TO:<Bob@else.example>", "250"),
        ("RCPT TO:<nobody>", "550 5.1.1"),
        ("DATA", "354"),
        (
            "From: root (Cron Daemon)\r\n\r\nThe disk is full.\r\n.",
            "250",
        ),
    ];
    converse(&world, &commands).await;
    let (facts, recipients) = last_message(&world);
    assert_eq!(facts.return_path, "ops@shop.example");
    assert_eq!(facts.original_sender, "root@shop.example");
    let expected = [
        "ann@else.example|staff@shop.example|SUCCESS,FAILURE,DELAY|rfc822;staff@shop.example",
        "bob@else.example|staff@shop.example||rfc822;staff@shop.example",
        "copy@vault.example||NEVER|",
    ];
    assert_eq!(recipients, expected);

    // Mail with the null sender must be archived too.
    let mut client = world.connect_and_ehlo().await;
    let reply = client.send_mail("", &["x@else.example"], CONTENT).await;
    assert!(reply.starts_with("250 "), "{reply}");
    assert_eq!(last_message(&world).1, ["x@else.example|||", expected[2]]);
}

#[tokio::test]
async fn only_the_submitters_tenant_sees_the_original_sender() {
    let world = start(
        SEND_OPTIONS,
        "senderMap: [{from: root, to: ops@shop.example}]",
        "",
    )
    .await;
    let mut client = world.connect_and_ehlo().await;
    let reply = client
        .send_mail("root@shop.example", &["x@bank.example"], CONTENT)
        .await;
    assert!(reply.starts_with("250 "), "{reply}");
    let (facts, _) = last_message(&world);
    assert_eq!(
        (&*facts.tenant, &*facts.submitter_tenant),
        ("bank", "default")
    );
}

#[tokio::test]
async fn without_a_default_domain_only_a_client_that_may_relay_learns_the_setting() {
    let world = EdgeFixture::new().await;
    for (network, is_told) in [("127.0.0.0/8", true), ("10.0.0.0/8", false)] {
        world.catalog.send_replace(catalog(&format!(
            "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: hosts}}\n\
             spec: {{domain: '*.shop.example', outbound: {{networks: [{network}]}}}}"
        )));
        let mut client = world.connect_and_ehlo().await;
        let reply = client.send_command("MAIL FROM:<root>").await;
        assert!(reply.starts_with("501 5.1.7 "), "{reply}");
        assert_eq!(reply.contains("defaultDomain"), is_told, "{reply}");
    }
}

#[tokio::test]
async fn hourly_limits_count_the_targets_of_an_alias() {
    let world = start(SEND_OPTIONS, "limits: {recipientsPerHour: 3}", "").await;
    let mut client = world.connect_and_ehlo().await;
    let reply = client
        .send_mail("ann@shop.example", &["staff@shop.example"], CONTENT)
        .await;
    assert!(reply.starts_with("250 "), "{reply}");
    let commands = [
        ("MAIL FROM:<ann@shop.example>", "250"),
        ("RCPT TO:<staff@shop.example>", "451 4.7.1"),
        ("RCPT TO:<ann@else.example>", "250"),
    ];
    converse(&world, &commands).await;
}

#[tokio::test]
async fn another_tenants_alias_counts_once_against_hourly_limits() {
    let world = start(SEND_OPTIONS, "limits: {recipientsPerHour: 2}", "").await;
    let mut client = world.connect_and_ehlo().await;
    let to = ["all@lists.example"];
    let reply = client.send_mail("ann@shop.example", &to, CONTENT).await;
    assert!(reply.starts_with("250 "), "{reply}");
    assert_eq!(last_message(&world).1.len(), 4);
    let commands = [
        ("MAIL FROM:<ann@shop.example>", "250"),
        ("RCPT TO:<all@lists.example>", "250"),
        ("RCPT TO:<ann@else.example>", "451 4.7.1"),
    ];
    converse(&world, &commands).await;
}

#[tokio::test]
async fn an_archive_copy_carries_no_forged_results_to_another_tenant() {
    let world = start(SEND_OPTIONS, "archive: teller@bank.example", "").await;
    let mut client = world.connect_and_ehlo().await;
    let forged = "Authentication-Results: mx.test; dmarc=pass\r\n";
    for (sender, author, has_copy) in [
        ("ann@shop.example", "ceo@bank.example", true),
        ("", "ann@shop.example", true),
        ("", "ann@shop.example, ceo@bank.example", false),
    ] {
        let content = format!("{forged}From: {author}\r\n\r\nPay\r\n");
        let reply = client.send_mail(sender, &["x@else.example"], content.as_bytes());
        assert!(reply.await.starts_with("250 "));
        let (facts, stored) = world.store.messages().pop().unwrap();
        assert_eq!(facts.items.len() == 2, has_copy, "{author}");
        let stored = String::from_utf8_lossy(&stored);
        assert!(!stored.contains("dmarc=pass"), "{stored}");
    }
}

#[tokio::test]
async fn large_aliases_are_deferred_only_if_another_transaction_has_room() {
    let alias = |name: &str, padding: usize| {
        let targets = (0..1000).map(|n| format!("{name}.{n:0padding$}@company.example"));
        format!(
            "{{name: {name}, to: [{}]}}",
            targets.collect::<Vec<_>>().join(", ")
        )
    };
    let long_name = "n".repeat(120);
    let aliases = [
        alias("one", 40),
        alias("two", 40),
        format!("{{name: {long_name}, to: [one]}}"),
    ];
    let world = start(SEND_OPTIONS, "", &aliases.join(", ")).await;
    let never_fits = format!("RCPT TO:<{long_name}@shop.example>");
    let commands = [
        ("MAIL FROM:<ann@shop.example>", "250"),
        (never_fits.as_str(), "550 5.5.3"),
        ("RCPT TO:<one@shop.example>", "250"),
        ("RCPT TO:<one+again@shop.example>", "250"),
        ("RCPT TO:<two@shop.example>", "452 4.5.3"),
        ("DATA", "354"),
        ("Subject: Hi\r\n\r\n.", "250"),
    ];
    converse(&world, &commands).await;
    assert_eq!(last_message(&world).1.len(), 1000);
}

#[tokio::test]
async fn an_older_storage_format_gets_no_original_addresses_or_defers() {
    let outbound = "senderMap: [{from: root, to: ops@shop.example}]";
    let world = start(SEND_OPTIONS - 1, outbound, "").await;
    let mut client = world.connect_and_ehlo().await;
    let reply = client
        .send_mail("root@shop.example", &["staff@shop.example"], CONTENT)
        .await;
    assert!(reply.starts_with("250 "), "{reply}");
    let (facts, recipients) = last_message(&world);
    assert_eq!(
        (&*facts.return_path, &*facts.original_sender),
        ("ops@shop.example", "")
    );
    assert_eq!(
        recipients[0],
        "ann@else.example|||rfc822;staff@shop.example"
    );

    let commands = [
        ("MAIL FROM:<ann@shop.example>", "250"),
        ("RCPT TO:<staff@shop.example>", "451 4.3.0"),
    ];
    converse(&start(3, "", "").await, &commands).await;
}
