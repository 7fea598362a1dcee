//! Tests for milters: their input, their verdicts, and behaviour during an outage.

use std::time::Duration;

use futures::future::join_all;

use crate::world::border::*;
use crate::world::milter::{FakeMilter, MilterHealth};

const RECIPIENTS: &[&str] = &["a@inbound.example", "b@off.example"];

fn message_with_subject(subject: &str) -> String {
    BANK_MESSAGE.replace("pay", subject)
}

fn hold_reasons(stored: &StoredMessage) -> Vec<&str> {
    stored.facts.items.iter().map(|item| &*item.hold).collect()
}

#[tokio::test]
async fn milter_sees_only_genuine_auth_results_and_can_add_field() {
    for version in STATE_MACHINE_VERSIONS {
        let milter = FakeMilter::start().await;
        let fixture =
            InboundFixture::with_config(version, &milter.edge_pool_milters_yaml(""), |_| {}).await;
        for content in [message_of_size(0), message_of_size(3 << 20)] {
            let forged = format!("Authentication-Results: mx.test; forged=pass\r\n{content}");
            let stored = fixture
                .send_and_assert_accepted(BANK_SERVER_IP, RECIPIENTS, &forged)
                .await;
            stored.assert_results_contain(&["dmarc=pass"]);
            let body = content.split_once("\r\n\r\n").unwrap().1.len();
            assert!(
                stored.content_after_trace_field()
                    == format!("X-Scanned: {body} octets\r\n{content}")
            );
            stored.assert_header_size();
            let transcript = milter.transcripts().pop().unwrap();
            let id = proto::ulid(&stored.facts.message).unwrap().to_string();
            for word in [
                "LAuthentication-Results|mx.test;",
                "dmarc=pass",
                "Cmx.bank.example|",
                BANK_SERVER_IP,
                RECIPIENTS[1],
                &id,
            ] {
                assert!(transcript.contains(word), "no {word} in {transcript}");
            }
            assert!(!transcript.contains("forged"), "{transcript}");
        }
    }
}

#[tokio::test]
async fn milter_sees_only_matching_unrejected_mail() {
    for (mail, expected) in [("All", [1, 2]), ("Inbound", [1, 1]), ("Submitted", [0, 1])] {
        let milter = FakeMilter::start().await;
        let fixture =
            InboundFixture::new(&milter.edge_pool_milters_yaml(&format!(", mail: {mail}"))).await;
        let reply = fixture
            .send_message(UNAUTHORIZED_CLIENT_IP, &["a@enforce.example"], BANK_MESSAGE)
            .await;
        assert!(reply.starts_with("550 "), "{reply}");
        fixture
            .send_and_assert_accepted(BANK_SERVER_IP, RECIPIENTS, BANK_MESSAGE)
            .await;
        let inbound = milter.transcripts().len();
        let submitted = fixture
            .send_and_assert_accepted(SUBMITTER_IP, &["b@else.example"], BANK_MESSAGE)
            .await;
        assert_eq!([inbound, milter.transcripts().len()], expected, "{mail}");
        submitted.assert_header_size();
        // A signing milter must see the final, repaired header.
        let repaired = milter.transcripts().pop().unwrap().contains("LMessage-ID|");
        assert_eq!(repaired, mail != "Inbound");
    }
}

#[tokio::test]
async fn milter_verdicts_are_applied() {
    let milter = FakeMilter::start().await;
    let fixture = InboundFixture::new(&milter.edge_pool_milters_yaml("")).await;
    for (subject, expected) in [
        ("reject", "554 5.7.1 a virus"),
        ("defer", "451 4.7.1"),
        ("discard", "250 2.0.0 queued as "),
    ] {
        let reply = fixture
            .send_message(BANK_SERVER_IP, RECIPIENTS, &message_with_subject(subject))
            .await;
        assert!(reply.starts_with(expected), "{subject}: {reply}");
    }
    assert_eq!(fixture.queued_count(), 0);
    let held = fixture
        .send_and_assert_accepted(
            BANK_SERVER_IP,
            RECIPIENTS,
            &message_with_subject("quarantine"),
        )
        .await;
    assert_eq!(hold_reasons(&held).len(), 2);
    assert!(
        hold_reasons(&held)
            .iter()
            .all(|reason| reason.contains("scan") && reason.contains("looks odd"))
    );
    let replaced = fixture
        .send_and_assert_accepted(BANK_SERVER_IP, RECIPIENTS, &message_with_subject("replace"))
        .await;
    assert!(replaced.text.ends_with("replace\r\n\r\nGrüße\r\n"));
    assert!(replaced.facts.eight_bit && !held.facts.eight_bit);
    assert_eq!(hold_reasons(&replaced), ["", ""]);
    let stripped = fixture
        .send_and_assert_accepted(BANK_SERVER_IP, RECIPIENTS, &message_with_subject("unsay"))
        .await;
    assert!(!stripped.text.contains("Authentication-Results"));
    stripped.assert_header_size();
}

#[tokio::test]
async fn quarantine_defers_if_queue_format_cannot_hold() {
    let milter = FakeMilter::start().await;
    let fixture = InboundFixture::with_config(3, &milter.edge_pool_milters_yaml(""), |_| {}).await;
    let reply = fixture
        .send_message(
            BANK_SERVER_IP,
            RECIPIENTS,
            &message_with_subject("quarantine"),
        )
        .await;
    assert!(reply.starts_with("451 "), "{reply}");
    assert_eq!(fixture.queued_count(), 0);
}

/// Sends mail continuously while the milter works, fails and recovers.
async fn run_outage_under_load(on_failure: &str, outage: MilterHealth) {
    const CONCURRENT_SESSIONS: usize = 8;
    let milter = FakeMilter::start().await;
    let pool =
        milter.edge_pool_milters_yaml(&format!(", onFailure: {on_failure}, timeoutSeconds: 1"));
    let fixture = InboundFixture::new(&pool).await;
    let replies = std::cell::RefCell::new(Vec::<(String, String)>::new());
    let (round, ended) = (CONCURRENT_SESSIONS * 3, std::cell::Cell::new(false));
    let session = async |number: usize| {
        let mut client = fixture.connect_and_ehlo(BANK_SERVER_IP).await;
        for count in (0..).take_while(|_| !ended.get()) {
            let content = message_with_subject(&format!("{number} {count}"));
            let reply = client
                .send_mail(BANK_SENDER, RECIPIENTS, content.as_bytes())
                .await;
            replies.borrow_mut().push((content, reply));
        }
    };
    let inject_outage = async {
        for (health, more) in [
            (MilterHealth::Healthy, round),
            (outage, CONCURRENT_SESSIONS * 2),
            (MilterHealth::Healthy, round),
        ] {
            milter.health.send_replace(health);
            let until = replies.borrow().len() + more;
            while replies.borrow().len() < until {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
        ended.set(true);
    };
    tokio::join!(
        join_all((0..CONCURRENT_SESSIONS).map(session)),
        inject_outage
    );
    let (mut scanned, mut unscanned, mut refused) = (0, 0, 0);
    for (content, reply) in replies.into_inner() {
        if !reply.starts_with("250 ") {
            let expected = match on_failure {
                "Defer" => "451 4.3.0",
                "Reject" => "554 5.3.0",
                _ => "250",
            };
            assert!(reply.starts_with(expected), "{on_failure}: {reply}");
            refused += 1;
            continue;
        }
        let stored = fixture.stored_message(&reply);
        assert!(stored.text.ends_with(&content));
        let is_scanned = stored.text.contains("X-Scanned");
        assert!(is_scanned || ["Accept", "Hold"].contains(&on_failure));
        let is_held = !is_scanned && on_failure == "Hold";
        assert!(
            hold_reasons(&stored)
                .iter()
                .all(|reason| reason.is_empty() != is_held)
        );
        *(if is_scanned {
            &mut scanned
        } else {
            &mut unscanned
        }) += 1;
    }
    let counts = format!("{on_failure} {outage:?}: {scanned} {unscanned} {refused}");
    assert!(
        scanned >= round + CONCURRENT_SESSIONS && unscanned + refused >= CONCURRENT_SESSIONS,
        "{counts}"
    );
    assert_eq!(fixture.queued_count(), scanned + unscanned, "{counts}");
}

#[tokio::test]
async fn dead_milter_applies_on_failure_without_losing_mail() {
    for on_failure in ["Defer", "Accept", "Reject", "Hold"] {
        run_outage_under_load(on_failure, MilterHealth::Dead).await;
    }
}

#[tokio::test]
async fn frozen_milter_applies_on_failure_without_losing_mail() {
    for on_failure in ["Defer", "Hold"] {
        run_outage_under_load(on_failure, MilterHealth::Frozen).await;
    }
}

/// Starts an edge with the minimum memory budget, of which 1 MiB may be used for buffering.
async fn start_with_minimum_memory(milter: &FakeMilter, chunk_after: Duration) -> InboundFixture {
    let adjust = |config: &mut edge::Config| {
        config.body_memory_bytes = 0;
        config.chunk_flush_delay = chunk_after;
    };
    InboundFixture::with_config(
        STATE_MACHINE_VERSIONS[0],
        &milter.edge_pool_milters_yaml(", mail: Inbound"),
        adjust,
    )
    .await
}

#[tokio::test]
async fn oversized_buffered_messages_do_not_block_other_mail() {
    let milter = FakeMilter::start().await;
    let fixture = start_with_minimum_memory(&milter, Duration::from_secs(120)).await;
    let content = message_of_size(3 << 20);
    milter.health.send_replace(MilterHealth::Frozen);
    let held = join_all(
        (0..6).map(|_| fixture.send_and_assert_accepted(BANK_SERVER_IP, RECIPIENTS, &content)),
    );
    let other = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        fixture
            .send_and_assert_accepted(SUBMITTER_IP, &["b@else.example"], &content)
            .await;
        assert_eq!(fixture.queued_count(), 1);
        milter.health.send_replace(MilterHealth::Healthy);
    };
    let (held, ()) = tokio::join!(held, other);
    assert!(held.iter().all(|stored| stored.text.ends_with(&content)));
}

#[tokio::test]
async fn stalled_client_loses_memory_to_waiting_clients() {
    let milter = FakeMilter::start().await;
    let fixture = start_with_minimum_memory(&milter, Duration::from_millis(400)).await;
    let content = message_of_size(2 << 20);
    let mut stalled_client = fixture.connect_and_ehlo(BANK_SERVER_IP).await;
    stalled_client.begin_data(BANK_SENDER, RECIPIENTS).await;
    stalled_client.send(content.as_bytes()).await;
    // A slow client keeps its memory while no one else needs it.
    tokio::time::sleep(Duration::from_millis(1000)).await;
    fixture.stored_message(&stalled_client.send_command(".").await);

    stalled_client.begin_data(BANK_SENDER, RECIPIENTS).await;
    stalled_client.send(content.as_bytes()).await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    fixture
        .send_and_assert_accepted(BANK_SERVER_IP, RECIPIENTS, &content)
        .await;
    assert!(
        stalled_client
            .send_command(".")
            .await
            .starts_with("452 4.3.1")
    );
    assert_eq!(fixture.queued_count(), 2);
}
