//! DANE (RFC 7672) and MTA-STS (RFC 8461) towards Postfix and Exim, with a zone that Knot signs and
//! unbound validates.
//!
//! In each situation, both Postroad and a reference Postfix with DANE and
//! `postfix-mta-sts-resolver` send a message to each receiver. The receiver's mailbox shows whether
//! it arrived and whether TLS was used.

#[path = "outbound_tls/internet.rs"]
mod internet;
#[path = "outbound_tls/receivers.rs"]
mod receivers;
#[path = "outbound_tls/senders.rs"]
mod senders;
#[path = "outbound_tls/situations.rs"]
mod situations;

use anyhow::{Context, Result, ensure};
use harness::needs::has_programs;
use harness::netns::NetworkNamespace;

use super::next_hops::MailServerKind;
use internet::IsolatedTestNetwork;
use receivers::ReceivingServers;
use senders::{SendingMta, SendingServers};
use situations::{TlsDeliveryOutcome, TlsScenario, TlsaRecordSetup};

/// One test case: a TLS policy and certificate setup, at one receiving server.
struct TlsTestCase {
    situation: TlsScenario,
    server: MailServerKind,
    /// The case's unique name, built from the server's name and the setup's label.
    name: String,
    domain: String,
    /// The domain's only MX host, and its address.
    host: String,
    address: String,
}

impl TlsTestCase {
    fn for_each_server(situations: &[TlsScenario]) -> Vec<TlsTestCase> {
        let mut all = Vec::new();
        for (number, situation) in (1..).zip(situations) {
            for (network, server) in [(1, MailServerKind::Postfix), (2, MailServerKind::Exim)] {
                let name = format!(
                    "{}-{}",
                    server.display_name().to_lowercase(),
                    situation.label
                );
                let domain = format!("{name}.{}", situation.zone);
                all.push(TlsTestCase {
                    situation: *situation,
                    server,
                    name,
                    host: format!("mx.in.{domain}"),
                    domain,
                    address: format!("192.168.{network}.{number}"),
                });
            }
        }
        all
    }

    /// Returns the mailbox name for mail from `sender`. Each sender has its own mailbox in each
    /// case.
    fn mailbox_name(&self, sender: SendingMta) -> String {
        format!("{sender:?}-{}", self.name).to_lowercase()
    }
}

/// Returns the expected result of `posttls-finger`. It sends no mail, so it cannot show whether
/// mail would go unverified.
fn expected_posttls_finger_result(situation: &TlsScenario) -> &'static str {
    match situation.verdict {
        TlsDeliveryOutcome::Verified => "verified",
        _ if situation.tlsa == TlsaRecordSetup::Bogus => "lookup error",
        _ if situation.certificate.is_none() => "no TLS",
        _ => "not verified",
    }
}

fn compare_postroad_with_postfix(situations: &[TlsScenario], with_finger: bool) -> Result<()> {
    let programs = [
        "knotd",
        "unbound",
        "posttls-finger",
        "mta-sts-daemon",
        "python3",
    ];
    if !(NetworkNamespace::is_possible() && has_programs(&programs)) {
        return Ok(());
    }
    let cases = TlsTestCase::for_each_server(situations);
    let internet = IsolatedTestNetwork::start(&cases)?;
    let receivers = ReceivingServers::start(&internet, &cases)?;
    let senders = SendingServers::start(&internet)?;
    let logs = || internet.logs() + &senders.relay.log_tail();
    senders
        .submit_test_messages(&internet, &cases)
        .with_context(logs)?;
    let heading = if with_finger { "posttls-finger" } else { "" };
    let mut table = format!(
        "{:20}{:10}{:11}{:11}{heading:16}our reply\n",
        "situation", "receiver", "Postroad", "Postfix"
    );
    let mut wrong = Vec::new();
    for case in &cases {
        let situation = &case.situation;
        let verdict = |sender| {
            let attempt = senders
                .wait_for_first_attempt(sender, case)
                .with_context(logs)?;
            let verdict = receivers.delivery_outcome(case, sender, &attempt)?;
            anyhow::Ok((verdict, attempt))
        };
        let (ours, attempt) = verdict(SendingMta::Postroad)?;
        let (theirs, their_attempt) = verdict(SendingMta::Postfix)?;
        let mut finger = "";
        if with_finger {
            finger = senders.run_posttls_finger(&internet, case)?;
        }
        // A deferral counts only if TLS policy caused it, not a receiver that is down.
        let by_policy = ["4.7.4", "4.7.5"].map(|code| attempt.reply.contains(code));
        if ours != situation.verdict
            || theirs != situation.postfix.unwrap_or(situation.verdict)
            || (ours == TlsDeliveryOutcome::Waits && !by_policy.contains(&true))
            || (with_finger && finger != expected_posttls_finger_result(situation))
        {
            let (name, expected) = (&case.name, situation.verdict);
            wrong.push(format!(
                "{name}: {expected:?} was expected\n  {attempt:?}\n  {their_attempt:?}"
            ));
        }
        table += &format!(
            "{:20}{:10}{:11}{:11}{finger:16}{}\n",
            situation.label,
            case.server.display_name(),
            format!("{ours:?}"),
            format!("{theirs:?}"),
            attempt.reply
        );
    }
    println!("{table}");
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    Ok(())
}

#[test]
#[ignore = "needs the packages knot, unbound and postfix-mta-sts-resolver, and fetches Exim from Debian's packages"]
fn dane_outcomes_match_postfix_and_posttls_finger() -> Result<()> {
    compare_postroad_with_postfix(&situations::dane_scenarios(), true)
}

#[test]
#[ignore = "needs the packages knot, unbound and postfix-mta-sts-resolver, and fetches Exim from Debian's packages"]
fn mta_sts_outcomes_match_postfix_with_its_resolver() -> Result<()> {
    compare_postroad_with_postfix(&situations::mta_sts_scenarios(), false)
}
