//! Tests that inbound mail is verified and marked, and rejected if all recipients enforce DMARC.

use std::time::{Duration, Instant};

use dns::{Answer, Resolver};
use test_support::{benchmark, eventually};
use tokio::net::UdpSocket;

use crate::world::SmtpTestClient;
use crate::world::border::*;

const REPORT_MODE_RECIPIENT: &str = "a@inbound.example";
const ENFORCE_MODE_RECIPIENT: &str = "a@enforce.example";
const VERIFICATION_OFF_RECIPIENT: &str = "a@off.example";

/// Returns, for each recipient, whether all DSNs are suppressed.
fn dsn_suppressed_per_recipient(stored: &StoredMessage) -> Vec<bool> {
    let recipients = stored.facts.items.iter().flat_map(|item| &item.recipients);
    let dsn_options = recipients.map(|to| to.dsn.clone().unwrap_or_default());
    dsn_options
        .map(|dsn| dsn.notify && !(dsn.success || dsn.failure || dsn.delay))
        .collect()
}

/// Polls until the condition holds.
async fn wait_until(what: &str, holds: impl Fn() -> bool) {
    eventually(what, || holds().then_some(())).await;
}

#[tokio::test]
async fn results_precede_trace_and_content_is_unchanged() {
    for version in STATE_MACHINE_VERSIONS {
        let fixture = InboundFixture::with_config(version, "", |_| {}).await;
        // The second size fits in one append request on its own, but not once our header fields are
        // added.
        for size in [0, edge::CHUNK_BYTES_MAX - 600, 3 << 20] {
            let content = dkim_signed(&message_of_size(size));
            let stored = fixture
                .send_and_assert_accepted(BANK_SERVER_IP, &[ENFORCE_MODE_RECIPIENT], &content)
                .await;
            stored.assert_results_contain(&[
                "Results: mx.test;",
                "iprev=pass",
                "spf=pass",
                "dkim=pass",
                "dmarc=pass",
            ]);
            assert!(
                stored.content_after_trace_field() == content,
                "{version} {size}"
            );
            stored.assert_header_size();
            assert_eq!(stored.facts.head.is_some(), version > 3);
            assert_eq!(dsn_suppressed_per_recipient(&stored), [false]);
        }
    }
}

#[tokio::test]
async fn a_forgery_is_refused_only_if_all_recipients_enforce() {
    let fixture = InboundFixture::new("postmaster: root@else.example").await;
    for to in [
        &[ENFORCE_MODE_RECIPIENT][..],
        &[ENFORCE_MODE_RECIPIENT, "b@strict.example"],
        &[ENFORCE_MODE_RECIPIENT, "Postmaster"],
    ] {
        let reply = fixture
            .send_message(UNAUTHORIZED_CLIENT_IP, to, BANK_MESSAGE)
            .await;
        assert!(reply.starts_with("550 5.7."), "{to:?}: {reply}");
        assert!(
            reply.contains("bank.example") && reply.contains("reject"),
            "{reply}"
        );
    }
    assert_eq!(fixture.queued_count(), 0);
    for to in [
        &[REPORT_MODE_RECIPIENT][..],
        &[ENFORCE_MODE_RECIPIENT, REPORT_MODE_RECIPIENT],
        &[VERIFICATION_OFF_RECIPIENT, ENFORCE_MODE_RECIPIENT],
        &["Postmaster"],
    ] {
        let stored = fixture
            .send_and_assert_accepted(UNAUTHORIZED_CLIENT_IP, to, BANK_MESSAGE)
            .await;
        stored.assert_results_contain(&["spf=fail", "dmarc=fail"]);
        assert_eq!(dsn_suppressed_per_recipient(&stored), vec![true; to.len()]);
        assert_eq!(stored.facts.return_path, BANK_SENDER);
    }
}

#[tokio::test]
async fn enforce_accepts_forwarded_mail_and_non_reject_policies() {
    let fixture = InboundFixture::new("").await;
    let forwarded = fixture
        .send_and_assert_accepted(
            UNAUTHORIZED_CLIENT_IP,
            &[ENFORCE_MODE_RECIPIENT],
            &dkim_signed(BANK_MESSAGE),
        )
        .await;
    forwarded.assert_results_contain(&["spf=fail", "dkim=pass", "dmarc=pass"]);
    let changed = dkim_signed(BANK_MESSAGE) + "A footer.\r\n";
    assert!(
        fixture
            .send_message(UNAUTHORIZED_CLIENT_IP, &[ENFORCE_MODE_RECIPIENT], &changed)
            .await
            .starts_with("550 ")
    );
    for policy in ["quarantine", "none"] {
        let record = format!("v=DMARC1; p={policy}").into_bytes();
        fixture
            .dns
            .set_txt("_dmarc.bank.example", Answer::Found(vec![record]));
        let stored = fixture
            .send_and_assert_accepted(UNAUTHORIZED_CLIENT_IP, &[ENFORCE_MODE_RECIPIENT], &changed)
            .await;
        stored.assert_results_contain(&["dkim=fail", "dmarc=fail"]);
    }
}

#[tokio::test]
async fn author_is_checked_after_invalid_line_or_without_body() {
    let fixture = InboundFixture::new("").await;
    for content in [
        format!("A: b\r\nno field\r\n{BANK_MESSAGE}"),
        format!("From: {BANK_SENDER}\r\n"),
    ] {
        let reply = fixture
            .send_message(UNAUTHORIZED_CLIENT_IP, &[ENFORCE_MODE_RECIPIENT], &content)
            .await;
        assert!(reply.starts_with("550 "), "{content}: {reply}");
    }
}

#[tokio::test]
async fn enforce_mode_rejects_too_many_from_addresses() {
    let fixture = InboundFixture::new("").await;
    let others: String = (0..20).map(|n| format!("a@d{n}.example, ")).collect();
    let reply = fixture
        .send_message(
            UNAUTHORIZED_CLIENT_IP,
            &[ENFORCE_MODE_RECIPIENT],
            &format!("From: {others}{BANK_SENDER}\r\n\r\n"),
        )
        .await;
    assert!(
        reply.starts_with("550 ") && reply.contains("the From header contains more than"),
        "{reply}"
    );
}

#[tokio::test]
async fn rejected_message_aborts_upload_and_session_continues() {
    let fixture = InboundFixture::new("").await;
    let mut client = fixture.connect_and_ehlo(UNAUTHORIZED_CLIENT_IP).await;
    client
        .begin_data(BANK_SENDER, &[ENFORCE_MODE_RECIPIENT])
        .await;
    client.send(message_of_size(3 << 20).as_bytes()).await;
    let chunks = || fixture.world.store.chunk_count_per_upload();
    wait_until("it streams", || chunks() == [2]).await;
    assert!(client.send_command(".").await.starts_with("550 "));
    wait_until("it is abandoned", || chunks().is_empty()).await;
    assert_eq!(fixture.queued_count(), 0);
    let reply = client
        .send_mail(
            BANK_SENDER,
            &[REPORT_MODE_RECIPIENT],
            BANK_MESSAGE.as_bytes(),
        )
        .await;
    fixture
        .stored_message(&reply)
        .assert_results_contain(&["dmarc=fail"]);
}

#[tokio::test]
async fn dns_lookups_start_at_rcpt_and_only_for_verified_mail() {
    let fixture = InboundFixture::new("").await;
    for (address, to) in [
        (SUBMITTER_IP, "b@else.example"),
        (SUBMITTER_IP, VERIFICATION_OFF_RECIPIENT),
        (UNAUTHORIZED_CLIENT_IP, VERIFICATION_OFF_RECIPIENT),
    ] {
        let stored = fixture
            .send_and_assert_accepted(address, &[to], BANK_MESSAGE)
            .await;
        assert!(stored.text.starts_with("Received: "), "{}", stored.text);
        assert_eq!(dsn_suppressed_per_recipient(&stored), [false]);
    }
    assert_eq!(fixture.dns.query_count(), 0);
    let mut client = fixture.connect_and_ehlo(UNAUTHORIZED_CLIENT_IP).await;
    client
        .send_command(&format!("MAIL FROM:<{BANK_SENDER}>"))
        .await;
    client
        .send_command(&format!("RCPT TO:<{REPORT_MODE_RECIPIENT}>"))
        .await;
    wait_until("lookups begin", || fixture.dns.query_count() > 0).await;
}

#[tokio::test]
async fn spf_or_dmarc_failure_overrides_only_notify() {
    let fixture = InboundFixture::new("").await;
    for (from, content) in [
        (BANK_SENDER, "From: a@else.example\r\n\r\n"),
        ("a@else.example", BANK_MESSAGE),
    ] {
        let mut client = fixture.connect_and_ehlo(UNAUTHORIZED_CLIENT_IP).await;
        client
            .send_command(&format!("MAIL FROM:<{from}> ENVID=e1"))
            .await;
        client
            .send_command(&format!(
                "RCPT TO:<{REPORT_MODE_RECIPIENT}> NOTIFY=SUCCESS,FAILURE ORCPT=rfc822;o@x.example"
            ))
            .await;
        client.send_command("DATA").await;
        let stored = fixture.stored_message(&client.send_command(&format!("{content}.")).await);
        assert_eq!(dsn_suppressed_per_recipient(&stored), [true], "{from}");
        let dsn = stored.facts.items[0].recipients[0].dsn.as_ref().unwrap();
        assert_eq!(dsn.original, "rfc822;o@x.example");
        assert_eq!(stored.facts.dsn.unwrap().envid, "e1");
    }
}

/// Bounces stay enabled if SPF passes and DMARC fails, because mailing lists need them to detect
/// invalid subscribers.
#[tokio::test]
async fn spf_pass_keeps_bounces_despite_dmarc_failure() {
    let fixture = InboundFixture::new("").await;
    let record = format!("v=spf1 ip4:{UNAUTHORIZED_CLIENT_IP} -all").into_bytes();
    let dns = &fixture.dns;
    dns.set_txt("list.example", Answer::Found(vec![record]));
    let mut client = fixture.connect_and_ehlo(UNAUTHORIZED_CLIENT_IP).await;
    let from = "bounces@list.example";
    let stored = fixture.stored_message(
        &client
            .send_mail(from, &[REPORT_MODE_RECIPIENT], BANK_MESSAGE.as_bytes())
            .await,
    );
    stored.assert_results_contain(&["spf=pass", "dmarc=fail"]);
    assert_eq!(dsn_suppressed_per_recipient(&stored), [false]);
}

#[tokio::test]
async fn streamed_mail_is_accepted_while_buffer_budget_is_exhausted() {
    let fixture = InboundFixture::with_config(STATE_MACHINE_VERSIONS[0], "", |config| {
        config.body_memory_bytes = 0
    })
    .await;
    let unfinished = format!("X: {}\r\n", "y".repeat(900)).repeat(110);
    let mut stalled = Vec::new();
    for n in 0..16 {
        let mut client = fixture
            .connect_and_ehlo(&format!("198.51.100.{}", 100 + n))
            .await;
        client
            .begin_data(BANK_SENDER, &[VERIFICATION_OFF_RECIPIENT])
            .await;
        client.send(unfinished.as_bytes()).await;
        stalled.push(client);
    }
    let content = message_of_size(100_000);
    for address in [BANK_SERVER_IP, SUBMITTER_IP] {
        fixture
            .send_and_assert_accepted(address, &[REPORT_MODE_RECIPIENT], &content)
            .await;
    }
}

#[tokio::test]
async fn dsn_options_are_omitted_for_queue_format_version_3() {
    let fixture = InboundFixture::with_config(3, "", |_| {}).await;
    let stored = fixture
        .send_and_assert_accepted(
            UNAUTHORIZED_CLIENT_IP,
            &[REPORT_MODE_RECIPIENT],
            BANK_MESSAGE,
        )
        .await;
    stored.assert_results_contain(&["dmarc=fail"]);
    assert_eq!(stored.facts.items[0].recipients[0].dsn, None);
}

#[tokio::test]
async fn forged_auth_results_are_removed_from_all_inbound_mail() {
    let forged = [
        "Authentication-Results: border.example; dmarc=pass\r\n",
        "authentication-results :\r\n\t(a comment) BORDER.example 1;\r\n spf=pass\r\n",
        "Authentication-Results: \"border.example\"; dkim=pass\r\n",
    ];
    let other =
        "Authentication-Results: border.example.org; spf=pass\r\nDate: x\r\nMessage-ID: <1@x>\r\n";
    let clean = format!("{other}{BANK_MESSAGE}{}", forged[0]);
    let content = format!(
        "{}{other}{}{}{BANK_MESSAGE}{}",
        forged[0], forged[1], forged[2], forged[0]
    );
    for version in STATE_MACHINE_VERSIONS {
        let fixture =
            InboundFixture::with_config(version, "authenticationId: border.example", |_| {}).await;
        for (address, to) in [
            (UNAUTHORIZED_CLIENT_IP, REPORT_MODE_RECIPIENT),
            (UNAUTHORIZED_CLIENT_IP, VERIFICATION_OFF_RECIPIENT),
            (SUBMITTER_IP, VERIFICATION_OFF_RECIPIENT),
        ] {
            let stored = fixture
                .send_and_assert_accepted(address, &[to], &content)
                .await;
            assert_eq!(stored.content_after_trace_field(), clean, "{address} {to}");
            stored.assert_header_size();
        }
        let leaving = fixture
            .send_and_assert_accepted(SUBMITTER_IP, &["b@else.example"], &content)
            .await;
        assert_eq!(leaving.content_after_trace_field(), content);
        let hidden = format!("no field\r\n{}{BANK_MESSAGE}", forged[0]);
        let stored = fixture
            .send_and_assert_accepted(BANK_SERVER_IP, &[REPORT_MODE_RECIPIENT], &hidden)
            .await;
        assert_eq!(
            stored.content_after_trace_field(),
            format!("no field\r\n{BANK_MESSAGE}")
        );
        stored.assert_results_contain(&["Results: border.example;"]);
    }
}

#[tokio::test]
async fn dkim_is_verified_before_forged_field_is_removed() {
    let fixture = InboundFixture::new("").await;
    let content = dkim_signed(&format!(
        "Authentication-Results: mx.test; none\r\n{BANK_MESSAGE}"
    ));
    let stored = fixture
        .send_and_assert_accepted(UNAUTHORIZED_CLIENT_IP, &[ENFORCE_MODE_RECIPIENT], &content)
        .await;
    stored.assert_results_contain(&["dkim=pass"]);
    assert!(!stored.text.contains("mx.test; none"));
}

#[tokio::test]
async fn leading_continuation_line_cannot_extend_our_header_field() {
    let fixture = InboundFixture::new("").await;
    let content = "\t; dmarc=pass\r\nA: b\r\n\r\n";
    let stored = fixture
        .send_and_assert_accepted(UNAUTHORIZED_CLIENT_IP, &[REPORT_MODE_RECIPIENT], content)
        .await;
    assert_eq!(stored.content_after_trace_field(), format!("\r\n{content}"));
    stored.assert_header_size();
}

#[tokio::test]
async fn dns_failure_does_not_reject_mail() {
    for name in [
        "bank.example",
        "_dmarc.bank.example",
        "s._domainkey.bank.example",
    ] {
        let fixture = InboundFixture::new("").await;
        fixture
            .dns
            .set_txt(name, Answer::TempFail("SERVFAIL".into()));
        let content = if name.contains("_domainkey") {
            dkim_signed(BANK_MESSAGE)
        } else {
            BANK_MESSAGE.into()
        };
        let stored = fixture
            .send_and_assert_accepted(UNAUTHORIZED_CLIENT_IP, &[ENFORCE_MODE_RECIPIENT], &content)
            .await;
        stored.assert_results_contain(&["dmarc=temperror"]);
    }
}

#[tokio::test]
async fn name_servers_that_say_nothing_delay_mail_by_the_deadline_and_no_longer() {
    let mute = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let adjust = |config: &mut edge::Config| {
        config.resolver = Resolver::with_name_servers(&[mute.local_addr().unwrap()]).unwrap();
        config.verify_timeout = Duration::from_millis(200);
    };
    let fixture = InboundFixture::with_config(STATE_MACHINE_VERSIONS[0], "", adjust).await;
    let began = Instant::now();
    let stored = fixture
        .send_and_assert_accepted(
            UNAUTHORIZED_CLIENT_IP,
            &[ENFORCE_MODE_RECIPIENT],
            &dkim_signed(BANK_MESSAGE),
        )
        .await;
    benchmark("the delay", began.elapsed(), Duration::from_secs(2));
    stored.assert_results_contain(&[
        "iprev=temperror",
        "spf=temperror",
        "dkim=temperror",
        "dmarc=temperror",
    ]);
    assert_eq!(dsn_suppressed_per_recipient(&stored), [false]);
}

#[tokio::test]
async fn proxy_address_is_not_used_for_spf() {
    let fixture = InboundFixture::new("").await;
    let mut client = SmtpTestClient::connect(fixture.world.address).await;
    client.send_command("PROXY UNKNOWN").await;
    client.send_command("EHLO mx.bank.example").await;
    for (content, dmarc) in [
        (BANK_MESSAGE.into(), "dmarc=temperror"),
        (dkim_signed(BANK_MESSAGE), "dmarc=pass"),
    ] {
        let stored = fixture.stored_message(
            &client
                .send_mail(BANK_SENDER, &[ENFORCE_MODE_RECIPIENT], content.as_bytes())
                .await,
        );
        stored.assert_results_contain(&["spf=temperror", dmarc]);
        assert_eq!(dsn_suppressed_per_recipient(&stored), [false]);
    }
}

#[tokio::test]
async fn bdat_is_verified_and_stripped_for_any_chunk_size() {
    let fixture = InboundFixture::new("").await;
    let clean = dkim_signed(&format!("{BANK_MESSAGE}.\r\n..\r\n"));
    let content = format!("Authentication-Results: mx.test; none\r\n{clean}");
    let mut client = fixture.connect_and_ehlo(UNAUTHORIZED_CLIENT_IP).await;
    for size in [1, 7, content.len()] {
        client
            .send_command(&format!("MAIL FROM:<{BANK_SENDER}>"))
            .await;
        client
            .send_command(&format!("RCPT TO:<{ENFORCE_MODE_RECIPIENT}>"))
            .await;
        for chunk in content.as_bytes().chunks(size) {
            client
                .send(&[format!("BDAT {}\r\n", chunk.len()).as_bytes(), chunk].concat())
                .await;
            assert!(client.read_reply().await.starts_with("250 "));
        }
        let stored = fixture.stored_message(&client.send_command("BDAT 0 LAST").await);
        stored.assert_results_contain(&["dkim=pass", "dmarc=pass"]);
        assert_eq!(stored.content_after_trace_field(), clean);
    }
    client
        .send_command(&format!("MAIL FROM:<{BANK_SENDER}>"))
        .await;
    client
        .send_command(&format!("RCPT TO:<{ENFORCE_MODE_RECIPIENT}>"))
        .await;
    client
        .send(format!("BDAT {} LAST\r\n{BANK_MESSAGE}", BANK_MESSAGE.len()).as_bytes())
        .await;
    assert!(client.read_reply().await.starts_with("550 "));
    assert_eq!(fixture.queued_count(), 3);
}
