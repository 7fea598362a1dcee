//! Tests for milters: their input, their verdicts, and behaviour during an outage.

use std::time::Duration;

use futures::future::join_all;

use crate::world::border::*;
use crate::world::milter::{Health, Milter};

const TO: &[&str] = &["a@inbound.example", "b@off.example"];

fn with_subject(subject: &str) -> String {
    CONTENT.replace("pay", subject)
}

fn hold_reasons(stored: &StoredMessage) -> Vec<&str> {
    stored.facts.items.iter().map(|item| &*item.hold).collect()
}

#[tokio::test]
async fn a_milter_sees_our_results_and_no_forged_ones_and_adds_its_field() {
    for version in VERSIONS {
        let milter = Milter::start().await;
        let border = InboundFixture::with(version, &milter.declared(""), |_| {}).await;
        for content in [large(0), large(3 << 20)] {
            let forged = format!("Authentication-Results: mx.test; forged=pass\r\n{content}");
            let stored = border.send_accepted(BANK, TO, &forged).await;
            stored.assert_results_contain(&["dmarc=pass"]);
            let body = content.split_once("\r\n\r\n").unwrap().1.len();
            assert!(stored.content() == format!("X-Scanned: {body} octets\r\n{content}"));
            stored.assert_header_size();
            let transcript = milter.transcripts().pop().unwrap();
            let id = proto::ulid(&stored.facts.message).unwrap().to_string();
            for word in [
                "LAuthentication-Results|mx.test;",
                "dmarc=pass",
                "Cmx.bank.example|",
                BANK,
                TO[1],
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
        let milter = Milter::start().await;
        let border = InboundFixture::new(&milter.declared(&format!(", mail: {mail}"))).await;
        let reply = border.send(STRANGER, &["a@enforce.example"], CONTENT).await;
        assert!(reply.starts_with("550 "), "{reply}");
        border.send_accepted(BANK, TO, CONTENT).await;
        let inbound = milter.transcripts().len();
        let submitted = border
            .send_accepted(SUBMITTER, &["b@else.example"], CONTENT)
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
    let milter = Milter::start().await;
    let border = InboundFixture::new(&milter.declared("")).await;
    for (subject, expected) in [
        ("reject", "554 5.7.1 a virus"),
        ("defer", "451 4.7.1"),
        ("discard", "250 2.0.0 queued as "),
    ] {
        let reply = border.send(BANK, TO, &with_subject(subject)).await;
        assert!(reply.starts_with(expected), "{subject}: {reply}");
    }
    assert_eq!(border.queued_count(), 0);
    let held = border
        .send_accepted(BANK, TO, &with_subject("quarantine"))
        .await;
    assert_eq!(hold_reasons(&held).len(), 2);
    assert!(
        hold_reasons(&held)
            .iter()
            .all(|reason| reason.contains("scan") && reason.contains("looks odd"))
    );
    let replaced = border
        .send_accepted(BANK, TO, &with_subject("replace"))
        .await;
    assert!(replaced.text.ends_with("replace\r\n\r\nGrüße\r\n"));
    assert!(replaced.facts.eight_bit && !held.facts.eight_bit);
    assert_eq!(hold_reasons(&replaced), ["", ""]);
    let unsaid = border.send_accepted(BANK, TO, &with_subject("unsay")).await;
    assert!(!unsaid.text.contains("Authentication-Results"));
    unsaid.assert_header_size();
}

#[tokio::test]
async fn a_hold_is_a_deferral_while_the_queue_cannot_store_one() {
    let milter = Milter::start().await;
    let border = InboundFixture::with(3, &milter.declared(""), |_| {}).await;
    let reply = border.send(BANK, TO, &with_subject("quarantine")).await;
    assert!(reply.starts_with("451 "), "{reply}");
    assert_eq!(border.queued_count(), 0);
}

/// Sends mail continuously while the milter works, fails and recovers.
async fn under_load(on_failure: &str, outage: Health) {
    const SESSIONS: usize = 8;
    let milter = Milter::start().await;
    let pool = milter.declared(&format!(", onFailure: {on_failure}, timeoutSeconds: 1"));
    let border = InboundFixture::new(&pool).await;
    let replies = std::cell::RefCell::new(Vec::<(String, String)>::new());
    let (round, ended) = (SESSIONS * 3, std::cell::Cell::new(false));
    let session = async |number: usize| {
        let mut client = border.client(BANK).await;
        for count in (0..).take_while(|_| !ended.get()) {
            let content = with_subject(&format!("{number} {count}"));
            let reply = client.mail(FROM, TO, content.as_bytes()).await;
            replies.borrow_mut().push((content, reply));
        }
    };
    let trouble = async {
        for (health, more) in [
            (Health::Healthy, round),
            (outage, SESSIONS * 2),
            (Health::Healthy, round),
        ] {
            milter.health.send_replace(health);
            let until = replies.borrow().len() + more;
            while replies.borrow().len() < until {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
        ended.set(true);
    };
    tokio::join!(join_all((0..SESSIONS).map(session)), trouble);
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
        let stored = border.stored(&reply);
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
        scanned >= round + SESSIONS && unscanned + refused >= SESSIONS,
        "{counts}"
    );
    assert_eq!(border.queued_count(), scanned + unscanned, "{counts}");
}

#[tokio::test]
async fn dead_milter_applies_on_failure_without_losing_mail() {
    for on_failure in ["Defer", "Accept", "Reject", "Hold"] {
        under_load(on_failure, Health::Dead).await;
    }
}

#[tokio::test]
async fn frozen_milter_applies_on_failure_without_losing_mail() {
    for on_failure in ["Defer", "Hold"] {
        under_load(on_failure, Health::Frozen).await;
    }
}

/// Starts an edge with the minimum memory budget, of which 1 MiB may be used for buffering.
async fn short_of_memory(milter: &Milter, chunk_after: Duration) -> InboundFixture {
    let adjust = |config: &mut edge::Config| {
        config.body_bytes = 0;
        config.chunk_after = chunk_after;
    };
    InboundFixture::with(VERSIONS[0], &milter.declared(", mail: Inbound"), adjust).await
}

#[tokio::test]
async fn oversized_buffered_messages_do_not_block_other_mail() {
    let milter = Milter::start().await;
    let border = short_of_memory(&milter, Duration::from_secs(120)).await;
    let content = large(3 << 20);
    milter.health.send_replace(Health::Frozen);
    let held = join_all((0..6).map(|_| border.send_accepted(BANK, TO, &content)));
    let other = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        border
            .send_accepted(SUBMITTER, &["b@else.example"], &content)
            .await;
        assert_eq!(border.queued_count(), 1);
        milter.health.send_replace(Health::Healthy);
    };
    let (held, ()) = tokio::join!(held, other);
    assert!(held.iter().all(|stored| stored.text.ends_with(&content)));
}

#[tokio::test]
async fn stalled_client_loses_memory_to_waiting_clients() {
    let milter = Milter::start().await;
    let border = short_of_memory(&milter, Duration::from_millis(400)).await;
    let content = large(2 << 20);
    let mut still = border.client(BANK).await;
    still.begin(FROM, TO).await;
    still.send(content.as_bytes()).await;
    // A slow client keeps its memory while no one else needs it.
    tokio::time::sleep(Duration::from_millis(1000)).await;
    border.stored(&still.command(".").await);

    still.begin(FROM, TO).await;
    still.send(content.as_bytes()).await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    border.send_accepted(BANK, TO, &content).await;
    assert!(still.command(".").await.starts_with("452 4.3.1"));
    assert_eq!(border.queued_count(), 2);
}
