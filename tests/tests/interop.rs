//! Interoperability tests with a real Postfix as both the client and the next hop.
//!
//! They need root, because each Postfix has its own config and queue.

#[path = "interop/api_relay.rs"]
mod api_relay;
#[path = "interop/authors.rs"]
mod authors;
#[path = "interop/chunking.rs"]
mod chunking;
#[path = "interop/clients.rs"]
mod clients;
#[path = "interop/conversion.rs"]
mod conversion;
#[path = "interop/cost.rs"]
mod cost;

#[path = "interop/exim.rs"]
mod exim;
#[path = "interop/forms.rs"]
mod forms;
#[path = "interop/forwarding.rs"]
mod forwarding;
#[path = "interop/late_bounces.rs"]
mod late_bounces;
#[path = "interop/logins.rs"]
mod logins;
#[path = "interop/next_hops.rs"]
mod next_hops;
#[path = "interop/openapi.rs"]
mod openapi;
#[path = "interop/outbound_tls.rs"]
mod outbound_tls;
#[path = "interop/postfix_import.rs"]
mod postfix_import;
#[path = "interop/recording_hop.rs"]
mod recording_hop;
#[path = "interop/relay.rs"]
mod relay;
#[path = "interop/report.rs"]
mod report;
#[path = "interop/rspamd.rs"]
mod rspamd;
#[path = "interop/sdks.rs"]
mod sdks;
#[path = "interop/settings.rs"]
mod settings;
#[path = "interop/signatures.rs"]
mod signatures;
#[path = "interop/site.rs"]
mod site;
#[path = "interop/smart_hosts.rs"]
mod smart_hosts;
#[path = "interop/verification.rs"]
mod verification;
#[path = "interop/verifiers.rs"]
mod verifiers;
#[path = "interop/world.rs"]
mod world;

use anyhow::{Context, Result, ensure};
use harness::needs::has_programs;
use harness::postfix::has_postfix;
use harness::smtp::SmtpSession;
use harness::wait::poll_until;
use report::Dsn;
use world::{TestEnv, TestEnvOptions};

/// Runs a test in a new environment, unless the machine lacks what it needs.
fn with_test_env(spec: TestEnvOptions, test: impl FnOnce(&mut TestEnv) -> Result<()>) {
    if !(has_postfix() && has_programs(&["aiosmtpd", "openssl", "python3", "swaks"])) {
        return;
    }
    let outcome = TestEnv::start(spec).and_then(|mut world| {
        test(&mut world).with_context(|| format!("in this world:\n{}", world.logs()))
    });
    if let Err(error) = outcome {
        panic!("{error:#}");
    }
}

/// Returns content that relays tend to alter: leading dots, trailing spaces, a long line and 8-bit
/// bytes.
fn fragile_message(subject: &str) -> Vec<u8> {
    let mut text = format!(
        "From: Sender <sender@origin.test>\nTo: alice@example.com\nSubject: {subject}\n\
         Date: Thu, 01 Jan 2026 00:00:00 +0000\nMessage-ID: <{subject}@origin.test>\nMIME-Version: 1.0\n\
         Content-Type: text/plain; charset=utf-8\nContent-Transfer-Encoding: 8bit\n\n\
         .\n..\n.dot\nspaces at the end  \n\ttab\n\nGr\u{fc}\u{df}e, \u{65e5}\u{672c}\nFrom here\n"
    );
    text.push_str(&"long ".repeat(190));
    text.push_str("\nlast line\n");
    text.into_bytes()
}

#[test]
fn swaks_message_arrives_unchanged() {
    with_test_env(TestEnvOptions::default(), |world| {
        let sent = fragile_message("octets");
        world.send_with_swaks(
            world.relay_address(),
            "sender@origin.test",
            "alice@example.com",
            &sent,
        )?;
        let got = world.wait_for_messages("alice", 1)?.remove(0);
        let text = String::from_utf8_lossy(&got).into_owned();
        ensure!(got.ends_with(&sent), "the content was changed:\n{text}");
        let before = &text[..text.len() - sent.len()];
        ensure!(
            before.contains("Return-Path: <sender@origin.test>"),
            "{before}"
        );
        let ours = before
            .find("by postroad.test")
            .context("our trace field is missing")?;
        ensure!(
            before.matches("Received: ").count() == 2 && before[ours..].contains(" with ESMTP"),
            "one trace field each of Postfix and of us was expected:\n{before}"
        );
        Ok(())
    });
}

#[test]
fn connections_from_and_to_postfix_are_reused() {
    const MESSAGE_COUNT: usize = 60;
    with_test_env(TestEnvOptions::default(), |world| {
        world.send_with_smtp_source(world.client_postfix(), MESSAGE_COUNT)?;
        world.wait_for_messages("alice", MESSAGE_COUNT)?;
        let front = world.client_postfix_log();
        ensure!(
            front.contains("conn_use="),
            "Postfix used no connection to us twice:\n{front}"
        );
        // Postfix logs one `connect from` line for each of the relay's connections.
        let back = world.next_hop_log();
        let connections = back.matches(": connect from").count();
        ensure!(
            connections < MESSAGE_COUNT / 2,
            "{connections} connections for {MESSAGE_COUNT} messages:\n{back}"
        );
        Ok(())
    });
}

#[test]
fn eight_bit_body_and_utf8_addresses_are_relayed() {
    with_test_env(TestEnvOptions::default(), |world| {
        let mut dialogue = SmtpSession::open(world.client_postfix())?;
        let offered = dialogue.send_command("EHLO client.test")?;
        ensure!(
            offered.contains("SMTPUTF8"),
            "this Postfix has no SMTPUTF8: {offered}"
        );
        dialogue.expect(
            "MAIL FROM:<gr\u{fc}\u{df}e@origin.test> BODY=8BITMIME SMTPUTF8",
            250,
        )?;
        dialogue.expect("RCPT TO:<j\u{f6}rg@example.com>", 250)?;
        let mut sent = "Subject: Gr\u{fc}\u{df}e\nFrom: gr\u{fc}\u{df}e@origin.test\n\
             To: j\u{f6}rg@example.com\nDate: Thu, 01 Jan 2026 00:00:00 +0000\n\
             Message-ID: <utf8@origin.test>\nContent-Transfer-Encoding: 8bit\n\n"
            .to_owned()
            .into_bytes();
        // Invalid UTF-8, which 8BITMIME allows in a body.
        sent.extend([b'8', 0xe9, 0xff, 0x80, b'\n']);
        dialogue.send_content(&sent)?;
        dialogue.expect("QUIT", 221)?;
        let got = world.wait_for_messages("joerg", 1)?.remove(0);
        let text = String::from_utf8_lossy(&got).into_owned();
        ensure!(got.ends_with(&sent), "the content was changed:\n{text}");
        ensure!(
            text.contains("Return-Path: <gr\u{fc}\u{df}e@origin.test>"),
            "{text}"
        );
        // RFC 6531 section 4.3: the `Received` field's protocol indicates SMTPUTF8.
        ensure!(
            text.contains("with UTF8SMTP"),
            "our trace field lacks UTF8SMTP:\n{text}"
        );
        Ok(())
    });
}

#[test]
fn one_rejected_recipient_of_many_is_bounced() {
    with_test_env(TestEnvOptions::default(), |world| {
        let mut dialogue = SmtpSession::open(world.relay_address())?;
        dialogue.expect("EHLO client.test", 250)?;
        dialogue.expect("MAIL FROM:<sender@origin.test>", 250)?;
        for n in 0..40 {
            dialogue.expect(&format!("RCPT TO:<user{n}@example.com>"), 250)?;
        }
        dialogue.expect("RCPT TO:<nobody@example.com>", 250)?;
        dialogue.send_content(&fragile_message("refused"))?;
        dialogue.expect("QUIT", 221)?;
        // Postfix writes one file for each recipient, all of them into one mailbox here.
        world.wait_for_messages("users", 40)?;
        let got = world.wait_for_messages("sender", 1)?.remove(0);
        let report = Dsn::parse(&got)?;
        ensure!(
            report.return_path == "<>",
            "return path {}",
            report.return_path
        );
        report.expect_field("Reporting-MTA", "dns; postroad.test")?;
        report.expect_field("Final-Recipient", "rfc822; nobody@example.com")?;
        report.expect_field("Action", "failed")?;
        report.expect_field("Status", "5.1.1")?;
        report.expect_field("Diagnostic-Code", "smtp; 550 ")?;
        ensure!(
            report.recipients == 1,
            "{} recipients reported",
            report.recipients
        );
        ensure!(
            report
                .original
                .contains("Message-ID: <refused@origin.test>"),
            "the report does not quote the message: {}",
            report.original
        );
        Ok(())
    });
}

#[test]
fn oversized_message_is_rejected_at_edge_or_bounced() {
    let spec = TestEnvOptions {
        edge_size_limit: Some("256Ki"),
        next_hop_size_limit: Some(100_000),
        ..TestEnvOptions::default()
    };
    with_test_env(spec, |world| {
        let mut dialogue = SmtpSession::open(world.relay_address())?;
        let offered = dialogue.send_command("EHLO client.test")?;
        ensure!(offered.contains("SIZE 262144"), "{offered}");
        let refusal = dialogue.send_command("MAIL FROM:<sender@origin.test> SIZE=262145")?;
        ensure!(refusal.starts_with("552 5.3.4"), "{refusal}");
        dialogue.expect("QUIT", 221)?;
        // Postfix sees the limit in the EHLO reply and bounces the message without sending it.
        let mut large = fragile_message("large");
        large.extend(b"0123456789\n".repeat(30_000));
        world.send_with_swaks(
            world.client_postfix(),
            "sender@front.test",
            "alice@example.com",
            &large,
        )?;
        let expected = "exceeds size limit";
        ensure!(
            poll_until(|| world.client_postfix_log().contains(expected)),
            "Postfix did not find it too large for us"
        );
        // Small enough for the edge, but too large for the next hop.
        let mut medium = fragile_message("medium");
        medium.extend(b"0123456789\n".repeat(15_000));
        world.send_with_swaks(
            world.relay_address(),
            "sender@origin.test",
            "alice@example.com",
            &medium,
        )?;
        let got = world.wait_for_messages("sender", 1)?.remove(0);
        let report = Dsn::parse(&got)?;
        report.expect_field("Final-Recipient", "rfc822; alice@example.com")?;
        report.expect_field("Action", "failed")?;
        report.expect_field("Status", "5.3.4")?;
        Ok(())
    });
}

#[test]
fn greylisted_message_is_deferred_and_delivered_on_retry() {
    with_test_env(TestEnvOptions::default(), |world| {
        let sent = fragile_message("grey");
        world.send_with_swaks(
            world.relay_address(),
            "sender@origin.test",
            "grey@example.com",
            &sent,
        )?;
        ensure!(
            poll_until(|| world
                .relay
                .run(&["queue", "list", "--state", "waiting", "-o", "json"])
                .is_ok_and(|list| list.contains("Greylisted"))),
            "it does not wait for its next attempt with Postfix's words: {:?}",
            world.relay.run(&["queue", "list", "-o", "json"])
        );
        ensure!(
            world.message_count("alice") == 0,
            "it was delivered all the same"
        );
        world.lift_greylisting()?;
        // Each Postfix process reads its tables only once, so wait until the relay closes its idle
        // connection. Expect two disconnects, because the first was the test's own.
        ensure!(
            poll_until(|| world.next_hop_log().matches(": disconnect from").count() >= 2),
            "an idle connection stays open"
        );
        world
            .relay
            .run(&["queue", "retry", "--recipient", "grey@example.com", "--yes"])?;
        let got = world.wait_for_messages("alice", 1)?.remove(0);
        ensure!(got.ends_with(&sent), "the content was changed");
        ensure!(
            poll_until(|| world
                .relay
                .run(&["queue", "list"])
                .is_ok_and(|list| !list.contains("grey@"))),
            "it is still in the queue"
        );
        Ok(())
    });
}
