//! Tests for the send options that SMTP clients set with `X-Postroad-*` header fields.

use std::time::Duration;

use proto::v1::MessageFacts;
use proto::version::SEND_OPTIONS;
use sasl::Mechanism;
use test_support::NEVER;

use crate::logins;
use crate::world::border::{
    BANK_MESSAGE, BANK_SERVER_IP, InboundFixture, SUBMITTER_IP, dkim_signed, inbound_config_yaml,
    message_of_size,
};
use crate::world::catalog;
use crate::world::milter::FakeMilter;

const SENDER: &str = "a@client.example";
const OUTSIDE: &[&str] = &["b@else.example"];
const KEY: &str = "X-Postroad-Idempotency-Key: order-1\r\n";
const LABELS: &str = "X-Postroad-Tag: receipt,\r\n =?utf-8?q?Gr=C3=BC=C3=9Fe?=\r\n\
                      x-postroad-metadata: order=17\r\nX-Postroad-Tag: shop\r\n";
const DAY_MS: u64 = 24 * 60 * 60 * 1000;

fn with_fields(fields: &str) -> String {
    format!("{fields}From: {SENDER}\r\nSubject: hello\r\n\r\ntext\r\n")
}

/// Returns a time that many days ahead, in whole seconds, and its header field.
fn send_at(days: u64) -> (u64, String) {
    let unix_ms = util::clock::unix_seconds() * 1000 + days * DAY_MS;
    let date = message::time::format_rfc5322_date(unix_ms);
    (unix_ms, format!("X-Postroad-Send-At: {date}\r\n"))
}

fn tags(facts: &MessageFacts) -> Vec<String> {
    facts.labels.clone().unwrap_or_default().tags
}

#[track_caller]
fn assert_in_shard_of_key(facts: &MessageFacts) {
    let key = &facts.idempotency.as_ref().unwrap().key;
    let id = proto::ulid(&facts.message).unwrap();
    let expected = rpc::client::message_id_for_key(id, key[..].try_into().unwrap());
    assert_eq!(id, expected);
}

/// Adds fields to the `outbound` of client.example, and `more` resources.
fn configure(fixture: &InboundFixture, outbound: &str, more: &str) {
    let networks = "networks: [127.0.0.0/8]";
    let text = inbound_config_yaml("").replace(networks, &format!("{networks}, {outbound}"));
    fixture.world.catalog.send_replace(catalog(&(text + more)));
}

#[tokio::test]
async fn fields_become_options_and_are_removed_however_the_header_arrives() {
    let fixture = InboundFixture::new("").await;
    let mut client = fixture.connect_and_ehlo(SUBMITTER_IP).await;
    let (unix_ms, time) = send_at(29);
    for chunk_bytes in [1000, 7] {
        let key = format!("X-Postroad-Idempotency-Key: {chunk_bytes}\r\n");
        let content = with_fields(&format!("{LABELS}{key}{time}")) + "X-Postroad-Tag: body\r\n";
        client.send_command(&format!("MAIL FROM:<{SENDER}>")).await;
        client.send_command("RCPT TO:<b@else.example>").await;
        for chunk in content.as_bytes().chunks(chunk_bytes) {
            let command = format!("BDAT {}\r\n", chunk.len());
            client.send(&[command.as_bytes(), chunk].concat()).await;
            assert!(client.read_reply().await.starts_with("250 "));
        }
        let stored = fixture.stored_message(&client.send_command("BDAT 0 LAST").await);
        stored.assert_header_size();
        let (header, body) = stored.text.split_once("\r\n\r\n").unwrap();
        assert!(!header.to_lowercase().contains("x-postroad"), "{header}");
        assert_eq!(body, "text\r\nX-Postroad-Tag: body\r\n");
        assert_in_shard_of_key(&stored.facts);
        let labels = stored.facts.labels.unwrap();
        assert_eq!(labels.tags, ["receipt", "Grüße", "shop"]);
        let entry = &labels.metadata[0];
        assert_eq!((&*entry.key, &*entry.value), ("order", "17"));
        assert_eq!(labels.subject, "", "the domain has not opted in");
        assert_eq!(stored.facts.not_before_ms, unix_ms);
    }
}

#[tokio::test]
async fn a_repeated_key_gets_the_first_id_only_with_the_same_envelope() {
    let fixture = InboundFixture::new("").await;
    let send = async |to: &[&str], content: &str| {
        let content = format!("{KEY}{content}");
        fixture.send_message(SUBMITTER_IP, to, &content).await
    };
    let (a, b) = ("a@else.example", "b@else.example");
    // Chunks reach the queue before the final dot, so the key must have picked their shard.
    let first = send(&[a, b], &message_of_size(2 << 20)).await;
    assert_in_shard_of_key(&fixture.stored_message(&first).facts);
    assert_eq!(send(&[b, a], &with_fields("Date: later\r\n")).await, first);
    assert_eq!(send(&[a, b], &message_of_size(1100 << 10)).await, first);
    assert_eq!(fixture.queued_count(), 1);
    assert_ne!(send(&[a], BANK_MESSAGE).await, first);
    assert_eq!(fixture.queued_count(), 2);
}

#[tokio::test]
async fn equal_keys_of_an_account_and_a_network_do_not_meet() {
    let world = logins::start_edge_with_account(resource::AuthUse::Optional, "").await;
    let version = |topology: &mut proto::v1::Topology| topology.state_machine = SEND_OPTIONS;
    world.topology.send_modify(version);
    let content = with_fields(KEY);
    let mut client = logins::connect_with_starttls(&world).await;
    let by_network = client.send_mail(SENDER, OUTSIDE, content.as_bytes()).await;
    logins::log_in(&mut client, Mechanism::Plain, "ann", "right").await;
    let by_account = client.send_mail(SENDER, OUTSIDE, content.as_bytes()).await;
    assert_eq!(world.store.messages().len(), 2, "{by_network} {by_account}");
}

#[tokio::test]
async fn duplicates_and_refusals_do_not_use_up_the_quota() {
    let fixture = InboundFixture::new("").await;
    configure(&fixture, "limits: {messagesPerHour: 2}", "");
    let mut client = fixture.connect_and_ehlo(SUBMITTER_IP).await;
    let invalid = "X-Postroad-Metadata: order\r\n";
    for (fields, code) in [(KEY, "250"), (KEY, "250"), (invalid, "554"), ("", "250")] {
        let content = with_fields(fields);
        let reply = client.send_mail(SENDER, OUTSIDE, content.as_bytes()).await;
        assert!(reply.starts_with(code), "{reply}");
    }
    assert_eq!(fixture.queued_count(), 2);
    let over = client.send_command(&format!("MAIL FROM:<{SENDER}>")).await;
    assert!(over.starts_with("451 4.7.1 "), "{over}");
}

#[tokio::test]
async fn invalid_fields_are_refused_by_name_and_queue_nothing() {
    let fixture = InboundFixture::new("").await;
    let many: Vec<String> = (0..100).map(|number| number.to_string()).collect();
    for (fields, reason) in [
        (
            format!("X-Postroad-Tag: {}\r\n", many.join(",")),
            "X-Postroad-Tag: a message can have at most 80 tags",
        ),
        (
            "X-Postroad-Metadata: order\r\n".into(),
            "X-Postroad-Metadata: expected key=value",
        ),
        (KEY.repeat(2), "X-Postroad-Idempotency-Key: this option"),
        (
            "X-Postroad-Send-At: tomorrow\r\n".into(),
            "X-Postroad-Send-At: expected a time",
        ),
        (send_at(31).1, "the send time must be at most 30 days ahead"),
    ] {
        let expected = format!("554 5.6.0 invalid send option: {reason}");
        // The second message ends within its header.
        for content in [with_fields(&fields), fields] {
            let reply = fixture.send_message(SUBMITTER_IP, OUTSIDE, &content).await;
            assert!(reply.starts_with(&expected), "{reply}");
        }
    }
    assert_eq!(fixture.queued_count(), 0);
}

#[tokio::test]
async fn labels_that_do_not_fit_beside_the_recipients_are_refused() {
    let fixture = InboundFixture::new("").await;
    let large = format!("X-Postroad-Metadata: k={}\r\n", "v".repeat(15_000));
    let to: Vec<String> = (0..1000).map(|n| format!("{n:0200}@x.example")).collect();
    let mut client = fixture.connect_and_ehlo(SUBMITTER_IP).await;
    for (fields, code) in [(&*large, "554 5.6.0 "), (LABELS, "250 ")] {
        client.send_command(&format!("MAIL FROM:<{SENDER}>")).await;
        for to in &to {
            let reply = client.send_command(&format!("RCPT TO:<{to}>")).await;
            if reply.starts_with("452 ") {
                break;
            }
        }
        client.send_command("DATA").await;
        let reply = client.send_command(&(with_fields(fields) + ".")).await;
        assert!(reply.starts_with(code), "{reply}");
    }
}

#[tokio::test]
async fn fields_of_a_stranger_are_ordinary_content() {
    let fixture = InboundFixture::new("").await;
    let fields = format!("X-Postroad-Tag: a\r\nX-Postroad-Send-At: never\r\n{KEY}");
    for content in [
        dkim_signed(&format!("{fields}{BANK_MESSAGE}")),
        format!("{fields}{BANK_MESSAGE}"),
    ] {
        let stored = fixture
            .send_and_assert_accepted(BANK_SERVER_IP, &["b@inbound.example"], &content)
            .await;
        assert_eq!(stored.content_after_trace_field(), content);
        assert!(stored.facts.labels.is_none() && stored.facts.idempotency.is_none());
    }
    assert_eq!(fixture.queued_count(), 2);
}

#[tokio::test]
async fn options_belong_to_the_submitters_tenant() {
    let fixture = InboundFixture::new("").await;
    let to = ["b@off.example", "b@else.example"];
    let stored = fixture
        .send_and_assert_accepted(SUBMITTER_IP, &to, &with_fields(LABELS))
        .await;
    let tenants = (&*stored.facts.tenant, &*stored.facts.submitter_tenant);
    assert_eq!(tenants, ("other", "default"));

    let scheduled = with_fields(&send_at(1).1);
    let reply = fixture.send_message(SUBMITTER_IP, &to, &scheduled).await;
    let expected = "550 5.7.1 send option not allowed: mail to <b@off.example> cannot be";
    assert!(reply.starts_with(expected), "{reply}");
    let due = fixture
        .send_and_assert_accepted(SUBMITTER_IP, &to, &with_fields(&send_at(0).1))
        .await;
    assert_eq!(due.facts.not_before_ms, 0, "a past time means now");

    let mut client = fixture.connect_and_ehlo(SUBMITTER_IP).await;
    let content = with_fields(LABELS).into_bytes();
    let reply = client.send_mail("a@far.example", &to[..1], &content).await;
    assert!(reply.starts_with("550 5.7.1 send option"), "{reply}");
}

#[tokio::test]
async fn subject_is_recorded_only_where_the_senders_domain_opts_in() {
    let fixture = InboundFixture::new("").await;
    let quiet = "---\napiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {name: q}\n\
                 spec: {domain: quiet.example, outbound: {networks: [127.0.0.0/8]}}\n";
    configure(&fixture, "recordSubject: true", quiet);
    let mut client = fixture.connect_and_ehlo(SUBMITTER_IP).await;
    let long = format!("a{}", "é".repeat(200));
    for (sender, subject, recorded) in [
        (SENDER, "=?iso-8859-1?q?caf=E9=0A=1B?=\r\n x", "café   x"),
        (SENDER, &*long, &long[..255]),
        ("", "no return path", "no return path"),
        ("a@quiet.example", "private", ""),
    ] {
        let content = format!("From: {SENDER}\r\nSubject: {subject}\r\n\r\n");
        let reply = client.send_mail(sender, OUTSIDE, content.as_bytes()).await;
        let labels = fixture.stored_message(&reply).facts.labels;
        assert_eq!(labels.unwrap_or_default().subject, recorded);
    }
}

#[tokio::test]
async fn a_milter_sees_no_option_fields_and_the_id_of_the_keys_shard() {
    let milter = FakeMilter::start().await;
    let fixture = InboundFixture::new(&milter.edge_pool_milters_yaml(", mail: All")).await;
    let content = with_fields(&format!("{LABELS}{KEY}"));
    let first = fixture.send_message(SUBMITTER_IP, OUTSIDE, &content).await;
    let stored = fixture.stored_message(&first);
    assert_eq!(tags(&stored.facts).len(), 3);
    assert_in_shard_of_key(&stored.facts);
    let transcript = milter.transcripts().pop().unwrap().to_lowercase();
    assert!(!transcript.contains("x-postroad"), "{transcript}");
    let again = fixture.send_message(SUBMITTER_IP, OUTSIDE, &content).await;
    assert_eq!((again, fixture.queued_count()), (first, 1));
}

#[tokio::test]
async fn an_old_format_defers_keys_and_send_times_and_drops_labels() {
    let no_wait = |config: &mut edge::Config| config.storage_format_wait = Duration::ZERO;
    let fixture = InboundFixture::with_config(SEND_OPTIONS - 1, "", no_wait).await;
    for fields in [KEY, &send_at(1).1] {
        let content = with_fields(fields);
        let reply = fixture.send_message(SUBMITTER_IP, OUTSIDE, &content).await;
        let names_the_step = reply.contains("`postroad upgrade`");
        assert!(reply.starts_with("451 ") && names_the_step, "{reply}");
    }
    let stored = fixture
        .send_and_assert_accepted(SUBMITTER_IP, OUTSIDE, &with_fields(LABELS))
        .await;
    assert!(stored.facts.labels.is_none() && !stored.text.contains("X-Postroad"));
    assert_eq!(fixture.queued_count(), 1);
}

#[tokio::test]
async fn a_message_with_options_waits_for_the_format_of_a_new_cluster() {
    let patient = |config: &mut edge::Config| config.storage_format_wait = NEVER;
    let fixture = InboundFixture::with_config(SEND_OPTIONS - 1, "", patient).await;
    let content = with_fields(&format!("{LABELS}{KEY}")) + ".\r\n";
    let mut client = fixture.connect_and_ehlo(SUBMITTER_IP).await;
    client.begin_data(SENDER, OUTSIDE).await;
    client.send(content.as_bytes()).await;
    // Mail without options does not wait, and gives the first message time to arrive.
    fixture
        .send_and_assert_accepted(SUBMITTER_IP, OUTSIDE, &with_fields(""))
        .await;
    assert_eq!(fixture.queued_count(), 1);
    let topology = &fixture.world.topology;
    topology.send_modify(|topology| topology.state_machine = SEND_OPTIONS);
    let facts = fixture.stored_message(&client.read_reply().await).facts;
    assert!(tags(&facts).len() == 3 && facts.idempotency.is_some());
}
