//! Tests for milters: their input, their verdicts, and behaviour during an outage.

use std::time::Duration;

use futures::future::join_all;
use test_support::{NEVER, eventually};

use crate::world::border::*;
use crate::world::milter::{FakeMilter, MilterHealth};
use crate::world::{SmtpTestClient, catalog};

const RECIPIENTS: &[&str] = &["a@inbound.example", "b@off.example"];

fn message_with_subject(subject: &str) -> String {
    BANK_MESSAGE.replace("pay", subject)
}

fn hold_reasons(stored: &StoredMessage) -> Vec<&str> {
    stored.facts.items.iter().map(|item| &*item.hold).collect()
}

/// Returns the stored recipients, sorted, each with the tenant that it is queued for.
fn queued_recipients(stored: &StoredMessage) -> Vec<String> {
    let mut all = Vec::new();
    for item in stored.facts.items.iter().filter(|it| it.failure.is_none()) {
        let owner = item.owner.as_ref();
        let tenant = owner.map_or(&stored.facts.tenant, |owner| &owner.tenant);
        let recipients = item.recipients.iter();
        all.extend(recipients.map(|it| format!("{} {tenant}", it.address)));
    }
    all.sort();
    all
}

/// Runs a transaction up to its first refusal, and returns the last reply.
async fn send_until_refused(client: &mut SmtpTestClient, content: &str) -> String {
    let mut commands = vec![format!("MAIL FROM:<{BANK_SENDER}>")];
    commands.extend(RECIPIENTS.iter().map(|to| format!("RCPT TO:<{to}>")));
    commands.push("DATA".into());
    for command in commands {
        let reply = client.send_command(&command).await;
        if !reply.starts_with(['2', '3']) {
            client.send_command("RSET").await;
            return reply;
        }
    }
    client.send_command(&format!("{content}.")).await
}

/// Starts an edge whose domain lists.example has an alias and no other recipients.
async fn start_with_alias(milter: &FakeMilter) -> InboundFixture {
    let fixture = InboundFixture::new("").await;
    let config = inbound_config_yaml(&milter.edge_pool_milters_yaml(""))
        + "---\napiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\n\
           metadata: {name: lists, namespace: other}\n\
           spec: {domain: lists.example, inbound: {recipients: {mode: List, list: [ann]}},\n  \
           aliases: {entries: [{name: team, to: [x@inbound.example, y@inbound.example]}]}}\n";
    fixture.world.catalog.send_replace(catalog(&config));
    fixture
}

#[tokio::test]
async fn a_refused_sender_or_recipient_gets_its_own_reply() {
    let milter = FakeMilter::start().await;
    let fixture = start_with_alias(&milter).await;
    let mut client = fixture.connect_and_ehlo(BANK_SERVER_IP).await;
    let pipelined = [
        ("MAIL FROM:<gone@bank.example>", "550 5.1.1 no such mailbox"),
        ("MAIL FROM:<ceo@bank.example> BODY=8BITMIME", "250 "),
        (
            "RCPT TO:<gone@inbound.example>",
            "550 5.1.1 no such mailbox",
        ),
        ("RCPT TO:<bob@inbound.example>", "250 "),
        ("RCPT TO:<grey@inbound.example>", "451 4.7.1"),
        ("RCPT TO:<relay@else.example>", "5"),
        ("RCPT TO:<team@lists.example>", "250 "),
        ("DATA", "354 "),
    ];
    let commands = pipelined.map(|(command, _)| format!("{command}\r\n"));
    client.send(commands.concat().as_bytes()).await;
    for (command, expected) in pipelined {
        let reply = client.read_reply().await;
        assert!(reply.starts_with(expected), "{command}: {reply}");
    }
    let stored = fixture.stored_message(&client.send_command(&format!("{BANK_MESSAGE}.")).await);
    let expected = ["bob", "x", "y"].map(|name| format!("{name}@inbound.example other"));
    assert_eq!(queued_recipients(&stored), expected);
    let transcript = milter.transcripts().pop().unwrap();
    assert!(transcript.contains("M<ceo@bank.example>|BODY=8BITMIME|"));
    assert!(transcript.contains("R<team@lists.example>|"));
    assert!(!transcript.contains("relay@") && !transcript.contains("x@inbound"));
}

#[tokio::test]
async fn an_early_discard_drops_only_that_message() {
    let milter = FakeMilter::start().await;
    let fixture = InboundFixture::new(&milter.edge_pool_milters_yaml("")).await;
    let mut client = fixture.connect_and_ehlo(BANK_SERVER_IP).await;
    for (from, to, queued) in [
        ("trap@bank.example", "b@inbound.example", 0),
        (BANK_SENDER, "trap@inbound.example", 0),
        (BANK_SENDER, "b@inbound.example", 1),
    ] {
        let to = ["a@inbound.example", to];
        let reply = client.send_mail(from, &to, BANK_MESSAGE.as_bytes()).await;
        assert!(reply.starts_with("250 "), "{reply}");
        assert_eq!(fixture.queued_count(), queued);
    }
}

#[tokio::test]
async fn rset_and_disconnect_abort_the_transaction() {
    let milter = FakeMilter::start().await;
    let fixture = InboundFixture::new(&milter.edge_pool_milters_yaml("")).await;
    let wait_for_aborts = async |count| {
        let is_aborted = || (milter.transcripts().len() >= count).then_some(());
        eventually("the milter gets an abort", is_aborted).await;
        assert!(milter.transcripts()[count - 1].ends_with("\nA\n"));
    };
    let mut client = fixture.connect_and_ehlo(BANK_SERVER_IP).await;
    client.send_command("MAIL FROM:<>").await;
    client.send_command("RSET").await;
    wait_for_aborts(1).await;
    client.begin_data(BANK_SENDER, RECIPIENTS).await;
    drop(client);
    wait_for_aborts(2).await;
}

#[tokio::test]
async fn earlier_replies_are_sent_while_a_milter_is_slow() {
    let milter = FakeMilter::start().await;
    let pool = milter.edge_pool_milters_yaml(", timeoutSeconds: 300");
    let fixture = InboundFixture::new(&pool).await;
    let mut client = fixture.connect_and_ehlo(BANK_SERVER_IP).await;
    for command in ["MAIL FROM:<>", "RCPT TO:<a@inbound.example>"] {
        milter.health.send_replace(MilterHealth::Frozen);
        let reply = client.send_command(&format!("VRFY a\r\n{command}")).await;
        assert!(reply.starts_with("252 "), "{reply}");
        milter.health.send_replace(MilterHealth::Healthy);
        assert!(client.read_reply().await.starts_with("250 "));
    }
}

#[tokio::test]
async fn a_changed_sender_is_stored_with_the_original_in_the_same_tenant() {
    let milter = FakeMilter::start().await;
    let fixture = InboundFixture::new(&milter.edge_pool_milters_yaml("")).await;
    for (client, new, original, tenant) in [
        (
            BANK_SERVER_IP,
            "SRS0=ab=XY=bank.example=ceo@inbound.example",
            BANK_SENDER,
            "other",
        ),
        (BANK_SERVER_IP, "a@client.example", BANK_SENDER, "other"),
        (
            SUBMITTER_IP,
            "a@inbound.example",
            "a@client.example",
            "default",
        ),
        (SUBMITTER_IP, "", "a@client.example", "default"),
    ] {
        let to = if client == SUBMITTER_IP {
            "b@else.example"
        } else {
            "b@inbound.example"
        };
        let content = message_with_subject(&format!("envelope e<{new}>"));
        let stored = fixture
            .send_and_assert_accepted(client, &[to], &content)
            .await;
        assert_eq!(stored.facts.return_path, new);
        assert_eq!(stored.facts.original_sender, original);
        assert_eq!(queued_recipients(&stored), [format!("{to} {tenant}")]);
    }
}

#[tokio::test]
async fn the_last_sender_wins_and_the_given_one_keeps_the_sender_map() {
    let milter = FakeMilter::start().await;
    let fixture = InboundFixture::new("").await;
    let config = format!(
        "apiVersion: postroad.dev/v1alpha1\nkind: EdgePool\nmetadata: {{name: edge}}\n\
         spec: {{{}}}\n---\n\
         apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: client}}\n\
         spec: {{domain: client.example, outbound: {{networks: [127.0.0.0/8],\n  \
         senderMap: [{{from: a, to: mapped@client.example}}]}}}}\n",
        milter.edge_pool_milters_yaml("")
    );
    fixture.world.catalog.send_replace(catalog(&config));
    for (changes, expected) in [
        ("e<b@x.example> e<c@x.example>", "c@x.example"),
        ("e<a@client.example>/RET=HDRS", "mapped@client.example"),
    ] {
        let content = message_with_subject(&format!("envelope {changes}"));
        let stored = fixture
            .send_and_assert_accepted(SUBMITTER_IP, &["b@else.example"], &content)
            .await;
        assert_eq!(stored.facts.return_path, expected);
    }
}

#[tokio::test]
async fn recipients_are_added_and_deleted() {
    let milter = FakeMilter::start().await;
    let fixture = start_with_alias(&milter).await;
    let send = async |to: &[&str], changes: &str| {
        let content = message_with_subject(&format!("envelope {changes}"));
        fixture.send_message(BANK_SERVER_IP, to, &content).await
    };
    let (ann, team) = ("a@inbound.example", "team@lists.example");
    for (to, changes, expected) in [
        (
            &[ann][..],
            "+<c@else.example> +a@inbound.example",
            &[ann, "c@else.example"][..],
        ),
        (
            &[ann, team],
            "-<team@lists.example> -<nobody@else.example>",
            &[ann],
        ),
        (
            &[ann],
            "-<a@inbound.example> +<team@lists.example>",
            &["x@inbound.example", "y@inbound.example"],
        ),
        (
            &[ann],
            "-a@inbound.example +a@inbound.example +unknown@lists.example -unknown@lists.example",
            &[ann],
        ),
    ] {
        let stored = fixture.stored_message(&send(to, changes).await);
        let expected: Vec<_> = expected.iter().map(|it| format!("{it} other")).collect();
        assert_eq!(queued_recipients(&stored), expected, "{changes}");
    }
    let changes = "-<a@inbound.example> 2<c@else.example>/NOTIFY=NEVER";
    let stored = fixture.stored_message(&send(&[ann], changes).await);
    assert_eq!(queued_recipients(&stored), ["c@else.example other"]);
    assert!(stored.facts.items[0].recipients[0].dsn.is_some());

    let queued = fixture.queued_count();
    for (changes, expected) in [
        ("-<a@inbound.example>", "250 "),
        ("+<unknown@lists.example>", "451 4.3.0"),
        ("+<root>", "451 4.3.0"),
    ] {
        let reply = send(&[ann], changes).await;
        assert!(reply.starts_with(expected), "{changes}: {reply}");
    }
    assert_eq!(fixture.queued_count(), queued);
}

#[tokio::test]
async fn what_a_milter_removes_is_recorded_without_content() {
    let milter = FakeMilter::start().await;
    let fixture = start_with_alias(&milter).await;
    let to = ["a@inbound.example", "b@inbound.example"];
    for (subject, expected, has_content) in [
        ("discard", &to[..], false),
        (
            "envelope -<a@inbound.example> -<b@inbound.example>",
            &to[..],
            false,
        ),
        ("envelope -<b@inbound.example>", &to[1..], true),
    ] {
        let content = message_with_subject(subject);
        let stored = fixture
            .send_and_assert_accepted(BANK_SERVER_IP, &to, &content)
            .await;
        let items = stored.facts.items.iter();
        let discarded = items.filter(|item| item.failure.as_ref().is_some_and(|it| it.code == 250));
        let discarded = discarded.flat_map(|item| &item.recipients);
        assert_eq!(Vec::from_iter(discarded.map(|it| &*it.address)), expected);
        assert_eq!(stored.text.contains("Subject:"), has_content, "{subject}");
        stored.assert_header_size();
    }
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
        let completed = || {
            let mut transcripts = milter.transcripts();
            transcripts.retain(|transcript| transcript.ends_with("\nE\n"));
            transcripts
        };
        let reply = fixture
            .send_message(UNAUTHORIZED_CLIENT_IP, &["a@enforce.example"], BANK_MESSAGE)
            .await;
        assert!(reply.starts_with("550 "), "{reply}");
        fixture
            .send_and_assert_accepted(BANK_SERVER_IP, RECIPIENTS, BANK_MESSAGE)
            .await;
        let inbound = completed().len();
        let submitted = fixture
            .send_and_assert_accepted(SUBMITTER_IP, &["b@else.example"], BANK_MESSAGE)
            .await;
        assert_eq!([inbound, completed().len()], expected, "{mail}");
        submitted.assert_header_size();
        // A signing milter must see the final, repaired header.
        let repaired = completed().pop().unwrap().contains("LMessage-ID|");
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
    let scanned = std::cell::Cell::new(0);
    let session = async |number: usize| {
        let mut client = fixture.connect_and_ehlo(BANK_SERVER_IP).await;
        for count in (0..).take_while(|_| !ended.get()) {
            let content = message_with_subject(&format!("{number} {count}"));
            let reply = send_until_refused(&mut client, &content).await;
            if reply.starts_with("250 ")
                && fixture.stored_message(&reply).text.contains("X-Scanned")
            {
                scanned.set(scanned.get() + 1);
            }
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
            // On a busy machine even a healthy milter can time out, and such a message does not count.
            let count = || match health {
                MilterHealth::Healthy => scanned.get(),
                _ => replies.borrow().len(),
            };
            let until = count() + more;
            eventually("more replies", || (count() >= until).then_some(())).await;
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
        &milter.edge_pool_milters_yaml(", mail: Inbound, timeoutSeconds: 300"),
        adjust,
    )
    .await
}

#[tokio::test]
async fn oversized_buffered_messages_do_not_block_other_mail() {
    let milter = FakeMilter::start().await;
    let fixture = start_with_minimum_memory(&milter, NEVER).await;
    let content = message_of_size(3 << 20);
    let mut clients = Vec::new();
    for _ in 0..6 {
        let mut client = fixture.connect_and_ehlo(BANK_SERVER_IP).await;
        client.begin_data(BANK_SENDER, RECIPIENTS).await;
        clients.push(client);
    }
    milter.health.send_replace(MilterHealth::Frozen);
    let send_content = async |mut client: SmtpTestClient| {
        fixture.stored_message(&client.send_command(&format!("{content}.")).await)
    };
    let held = join_all(clients.into_iter().map(send_content));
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
    // This exceeds the socket buffers, so the edge has buffered part of it when the write ends.
    stalled_client
        .send(message_of_size(12 << 20).as_bytes())
        .await;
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

#[tokio::test]
async fn inbound_milters_check_mail_from_another_tenant() {
    let (inbound, all) = (FakeMilter::start().await, FakeMilter::start().await);
    let virus = message_with_subject("reject");
    let other = format!("{{name: all, address: '{}'}}, ", all.address);
    for (first, content, verdict) in [("", &*virus, "554 5.7.1 "), (&other, BANK_MESSAGE, "250 ")] {
        let pool = inbound.edge_pool_milters_yaml(", mail: Inbound");
        let fixture = InboundFixture::new(&pool.replacen('[', &format!("[{first}"), 1)).await;
        let count = inbound.transcripts().len();
        fixture
            .send_and_assert_accepted(SUBMITTER_IP, &["a@else.example"], content)
            .await;
        assert_eq!(inbound.transcripts().len(), count);

        let to = ["a@else.example", "b@off.example"];
        let reply = fixture.send_message(SUBMITTER_IP, &to, content).await;
        assert!(reply.starts_with(verdict), "{reply}");
        let mut seen = inbound.transcripts();
        seen.retain(|transcript| transcript.ends_with("\nE\n"));
        let last = seen.pop().unwrap();
        assert!(to.iter().all(|to| last.contains(to)), "{last}");
    }
    let completed = |transcript: &&String| transcript.ends_with("\nE\n");
    assert_eq!(all.transcripts().iter().filter(completed).count(), 2);
}
