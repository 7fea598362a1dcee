//! Tests that inbound mail is verified and marked, and rejected if all recipients enforce DMARC.

use std::time::{Duration, Instant};

use dns::{Answer, Resolver};
use tokio::net::UdpSocket;

use crate::world::Client;
use crate::world::border::*;

const REPORT: &str = "a@inbound.example";
const ENFORCE: &str = "a@enforce.example";
const OFF: &str = "a@off.example";

/// Returns, for each recipient, whether all DSNs are suppressed.
fn dsn_suppressed(stored: &StoredMessage) -> Vec<bool> {
    let recipients = stored.facts.items.iter().flat_map(|item| &item.recipients);
    let wishes = recipients.map(|to| to.dsn.clone().unwrap_or_default());
    wishes
        .map(|dsn| dsn.notify && !(dsn.success || dsn.failure || dsn.delay))
        .collect()
}

/// Polls until the condition holds.
async fn eventually(what: &str, holds: impl Fn() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < Duration::from_secs(20), "{what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn results_precede_trace_and_content_is_unchanged() {
    for version in VERSIONS {
        let border = InboundFixture::with(version, "", |_| {}).await;
        // The second fits one request without our fields, and not with them.
        for size in [0, edge::CHUNK_BYTES_MAX - 600, 3 << 20] {
            let content = signed(&large(size));
            let stored = border.send_accepted(BANK, &[ENFORCE], &content).await;
            stored.assert_results_contain(&[
                "Results: mx.test;",
                "iprev=pass",
                "spf=pass",
                "dkim=pass",
                "dmarc=pass",
            ]);
            assert!(stored.content() == content, "{version} {size}");
            stored.assert_header_size();
            assert_eq!(stored.facts.head.is_some(), version > 3);
            assert_eq!(dsn_suppressed(&stored), [false]);
        }
    }
}

#[tokio::test]
async fn a_forgery_is_refused_only_if_all_recipients_enforce() {
    let border = InboundFixture::new("postmaster: root@else.example").await;
    for to in [
        &[ENFORCE][..],
        &[ENFORCE, "b@strict.example"],
        &[ENFORCE, "Postmaster"],
    ] {
        let reply = border.send(STRANGER, to, CONTENT).await;
        assert!(reply.starts_with("550 5.7."), "{to:?}: {reply}");
        assert!(
            reply.contains("bank.example") && reply.contains("reject"),
            "{reply}"
        );
    }
    assert_eq!(border.queued_count(), 0);
    for to in [
        &[REPORT][..],
        &[ENFORCE, REPORT],
        &[OFF, ENFORCE],
        &["Postmaster"],
    ] {
        let stored = border.send_accepted(STRANGER, to, CONTENT).await;
        stored.assert_results_contain(&["spf=fail", "dmarc=fail"]);
        assert_eq!(dsn_suppressed(&stored), vec![true; to.len()]);
        assert_eq!(stored.facts.return_path, FROM);
    }
}

#[tokio::test]
async fn enforce_accepts_forwarded_mail_and_non_reject_policies() {
    let border = InboundFixture::new("").await;
    let forwarded = border
        .send_accepted(STRANGER, &[ENFORCE], &signed(CONTENT))
        .await;
    forwarded.assert_results_contain(&["spf=fail", "dkim=pass", "dmarc=pass"]);
    let changed = signed(CONTENT) + "A footer.\r\n";
    assert!(
        border
            .send(STRANGER, &[ENFORCE], &changed)
            .await
            .starts_with("550 ")
    );
    for policy in ["quarantine", "none"] {
        let record = format!("v=DMARC1; p={policy}").into_bytes();
        border
            .dns
            .set_txt("_dmarc.bank.example", Answer::Found(vec![record]));
        let stored = border.send_accepted(STRANGER, &[ENFORCE], &changed).await;
        stored.assert_results_contain(&["dkim=fail", "dmarc=fail"]);
    }
}

#[tokio::test]
async fn author_is_checked_after_invalid_line_or_without_body() {
    let border = InboundFixture::new("").await;
    for content in [
        format!("A: b\r\nno field\r\n{CONTENT}"),
        format!("From: {FROM}\r\n"),
    ] {
        let reply = border.send(STRANGER, &[ENFORCE], &content).await;
        assert!(reply.starts_with("550 "), "{content}: {reply}");
    }
}

#[tokio::test]
async fn more_authors_than_are_checked_do_not_get_past_enforce() {
    let border = InboundFixture::new("").await;
    let others: String = (0..20).map(|n| format!("a@d{n}.example, ")).collect();
    let reply = border
        .send(
            STRANGER,
            &[ENFORCE],
            &format!("From: {others}{FROM}\r\n\r\n"),
        )
        .await;
    assert!(
        reply.starts_with("550 ") && reply.contains("From names more than"),
        "{reply}"
    );
}

#[tokio::test]
async fn chunks_of_a_refused_message_are_abandoned_and_the_session_goes_on() {
    let border = InboundFixture::new("").await;
    let mut client = border.client(STRANGER).await;
    client.begin(FROM, &[ENFORCE]).await;
    client.send(large(3 << 20).as_bytes()).await;
    let chunks = || border.world.store.chunk_counts();
    eventually("it streams", || chunks() == [2]).await;
    assert!(client.command(".").await.starts_with("550 "));
    eventually("it is abandoned", || chunks().is_empty()).await;
    assert_eq!(border.queued_count(), 0);
    let reply = client.mail(FROM, &[REPORT], CONTENT.as_bytes()).await;
    border
        .stored(&reply)
        .assert_results_contain(&["dmarc=fail"]);
}

#[tokio::test]
async fn lookups_begin_before_the_content_and_never_for_submitters_or_off() {
    let border = InboundFixture::new("").await;
    for (address, to) in [
        (SUBMITTER, "b@else.example"),
        (SUBMITTER, OFF),
        (STRANGER, OFF),
    ] {
        let stored = border.send_accepted(address, &[to], CONTENT).await;
        assert!(stored.text.starts_with("Received: "), "{}", stored.text);
        assert_eq!(dsn_suppressed(&stored), [false]);
    }
    assert_eq!(border.dns.questions(), 0);
    let mut client = border.client(STRANGER).await;
    client.command(&format!("MAIL FROM:<{FROM}>")).await;
    client.command(&format!("RCPT TO:<{REPORT}>")).await;
    eventually("lookups begin", || border.dns.questions() > 0).await;
}

#[tokio::test]
async fn spf_or_dmarc_failure_overrides_only_notify() {
    let border = InboundFixture::new("").await;
    for (from, content) in [
        (FROM, "From: a@else.example\r\n\r\n"),
        ("a@else.example", CONTENT),
    ] {
        let mut client = border.client(STRANGER).await;
        client
            .command(&format!("MAIL FROM:<{from}> ENVID=e1"))
            .await;
        client
            .command(&format!(
                "RCPT TO:<{REPORT}> NOTIFY=SUCCESS,FAILURE ORCPT=rfc822;o@x.example"
            ))
            .await;
        client.command("DATA").await;
        let stored = border.stored(&client.command(&format!("{content}.")).await);
        assert_eq!(dsn_suppressed(&stored), [true], "{from}");
        let dsn = stored.facts.items[0].recipients[0].dsn.as_ref().unwrap();
        assert_eq!(dsn.original, "rfc822;o@x.example");
        assert_eq!(stored.facts.dsn.unwrap().envid, "e1");
    }
}

/// Mailing lists need bounces to detect dead members.
#[tokio::test]
async fn spf_pass_keeps_bounces_despite_dmarc_failure() {
    let border = InboundFixture::new("").await;
    let record = format!("v=spf1 ip4:{STRANGER} -all").into_bytes();
    let dns = &border.dns;
    dns.set_txt("list.example", Answer::Found(vec![record]));
    let mut client = border.client(STRANGER).await;
    let from = "bounces@list.example";
    let stored = border.stored(&client.mail(from, &[REPORT], CONTENT.as_bytes()).await);
    stored.assert_results_contain(&["spf=pass", "dmarc=fail"]);
    assert_eq!(dsn_suppressed(&stored), [false]);
}

#[tokio::test]
async fn ordinary_mail_flows_while_others_use_up_the_memory_for_held_content() {
    let border = InboundFixture::with(VERSIONS[0], "", |config| config.body_bytes = 0).await;
    let unfinished = format!("X: {}\r\n", "y".repeat(900)).repeat(110);
    let mut stalled = Vec::new();
    for n in 0..16 {
        let mut client = border.client(&format!("198.51.100.{}", 100 + n)).await;
        client.begin(FROM, &[OFF]).await;
        client.send(unfinished.as_bytes()).await;
        stalled.push(client);
    }
    let content = large(100_000);
    for address in [BANK, SUBMITTER] {
        let taken = border.send_accepted(address, &[REPORT], &content);
        let taken = tokio::time::timeout(Duration::from_secs(10), taken).await;
        assert!(taken.is_ok(), "mail of {address} waits");
    }
}

#[tokio::test]
async fn version_3_gets_no_facts_that_it_cannot_store() {
    let border = InboundFixture::with(3, "", |_| {}).await;
    let stored = border.send_accepted(STRANGER, &[REPORT], CONTENT).await;
    stored.assert_results_contain(&["dmarc=fail"]);
    assert_eq!(stored.facts.items[0].recipients[0].dsn, None);
}

#[tokio::test]
async fn results_with_our_id_are_removed_from_all_mail_that_reaches_our_domains() {
    let forged = [
        "Authentication-Results: border.example; dmarc=pass\r\n",
        "authentication-results :\r\n\t(a comment) BORDER.example 1;\r\n spf=pass\r\n",
        "Authentication-Results: \"border.example\"; dkim=pass\r\n",
    ];
    let other =
        "Authentication-Results: border.example.org; spf=pass\r\nDate: x\r\nMessage-ID: <1@x>\r\n";
    let clean = format!("{other}{CONTENT}{}", forged[0]);
    let content = format!(
        "{}{other}{}{}{CONTENT}{}",
        forged[0], forged[1], forged[2], forged[0]
    );
    for version in VERSIONS {
        let border =
            InboundFixture::with(version, "authenticationId: border.example", |_| {}).await;
        for (address, to) in [(STRANGER, REPORT), (STRANGER, OFF), (SUBMITTER, OFF)] {
            let stored = border.send_accepted(address, &[to], &content).await;
            assert_eq!(stored.content(), clean, "{address} {to}");
            stored.assert_header_size();
        }
        let leaving = border
            .send_accepted(SUBMITTER, &["b@else.example"], &content)
            .await;
        assert_eq!(leaving.content(), content);
        let hidden = format!("no field\r\n{}{CONTENT}", forged[0]);
        let stored = border.send_accepted(BANK, &[REPORT], &hidden).await;
        assert_eq!(stored.content(), format!("no field\r\n{CONTENT}"));
        stored.assert_results_contain(&["Results: border.example;"]);
    }
}

#[tokio::test]
async fn a_signature_over_a_forged_field_is_checked_before_that_is_removed() {
    let border = InboundFixture::new("").await;
    let content = signed(&format!(
        "Authentication-Results: mx.test; none\r\n{CONTENT}"
    ));
    let stored = border.send_accepted(STRANGER, &[ENFORCE], &content).await;
    stored.assert_results_contain(&["dkim=pass"]);
    assert!(!stored.text.contains("mx.test; none"));
}

#[tokio::test]
async fn content_cannot_continue_a_field_of_ours() {
    let border = InboundFixture::new("").await;
    let content = "\t; dmarc=pass\r\nA: b\r\n\r\n";
    let stored = border.send_accepted(STRANGER, &[REPORT], content).await;
    assert_eq!(stored.content(), format!("\r\n{content}"));
    stored.assert_header_size();
}

#[tokio::test]
async fn dns_failure_does_not_reject_mail() {
    for name in [
        "bank.example",
        "_dmarc.bank.example",
        "s._domainkey.bank.example",
    ] {
        let border = InboundFixture::new("").await;
        border
            .dns
            .set_txt(name, Answer::TempFail("SERVFAIL".into()));
        let content = match name.contains("_domainkey") {
            true => signed(CONTENT),
            false => CONTENT.into(),
        };
        let stored = border.send_accepted(STRANGER, &[ENFORCE], &content).await;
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
    let border = InboundFixture::with(VERSIONS[0], "", adjust).await;
    let began = Instant::now();
    let stored = border
        .send_accepted(STRANGER, &[ENFORCE], &signed(CONTENT))
        .await;
    assert!(
        began.elapsed() < Duration::from_secs(2),
        "{:?}",
        began.elapsed()
    );
    stored.assert_results_contain(&[
        "iprev=temperror",
        "spf=temperror",
        "dkim=temperror",
        "dmarc=temperror",
    ]);
    assert_eq!(dsn_suppressed(&stored), [false]);
}

#[tokio::test]
async fn proxy_address_is_not_used_for_spf() {
    let border = InboundFixture::new("").await;
    let mut client = Client::connect(border.world.address).await;
    client.command("PROXY UNKNOWN").await;
    client.command("EHLO mx.bank.example").await;
    for (content, dmarc) in [
        (CONTENT.into(), "dmarc=temperror"),
        (signed(CONTENT), "dmarc=pass"),
    ] {
        let stored = border.stored(&client.mail(FROM, &[ENFORCE], content.as_bytes()).await);
        stored.assert_results_contain(&["spf=temperror", dmarc]);
        assert_eq!(dsn_suppressed(&stored), [false]);
    }
}

#[tokio::test]
async fn bdat_is_verified_and_cleared_wherever_its_chunks_end() {
    let border = InboundFixture::new("").await;
    let clean = signed(&format!("{CONTENT}.\r\n..\r\n"));
    let content = format!("Authentication-Results: mx.test; none\r\n{clean}");
    let mut client = border.client(STRANGER).await;
    for size in [1, 7, content.len()] {
        client.command(&format!("MAIL FROM:<{FROM}>")).await;
        client.command(&format!("RCPT TO:<{ENFORCE}>")).await;
        for chunk in content.as_bytes().chunks(size) {
            client
                .send(&[format!("BDAT {}\r\n", chunk.len()).as_bytes(), chunk].concat())
                .await;
            assert!(client.reply().await.starts_with("250 "));
        }
        let stored = border.stored(&client.command("BDAT 0 LAST").await);
        stored.assert_results_contain(&["dkim=pass", "dmarc=pass"]);
        assert_eq!(stored.content(), clean);
    }
    client.command(&format!("MAIL FROM:<{FROM}>")).await;
    client.command(&format!("RCPT TO:<{ENFORCE}>")).await;
    client
        .send(format!("BDAT {} LAST\r\n{CONTENT}", CONTENT.len()).as_bytes())
        .await;
    assert!(client.reply().await.starts_with("550 "));
    assert_eq!(border.queued_count(), 3);
}
