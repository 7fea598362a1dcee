//! Tests for a transaction that reaches the milters stage by stage, with pauses in between.

use message::Reply;
use milter::{FailurePolicy, IdleConnections, MilterChain, Verdict};

use crate::scripted::{
    SAMPLE_MESSAGE, ScriptAction, ScriptedMilter, command_letters, mailbox, milter_packet,
    new_chain, run_chain_on_message, sample_recipients, sample_session, send_content,
};

fn responding(step: &'static str, letter: u8) -> ScriptedMilter {
    ScriptedMilter::default().with_response(step, &[milter_packet(letter, "")])
}

/// A milter that answers `step` and then closes the connection, as after an idle timeout.
fn closing_after(step: &'static str) -> ScriptedMilter {
    let answer = ScriptAction::Send(milter_packet(b'c', ""));
    ScriptedMilter::default().with_actions(step, vec![answer, ScriptAction::Close])
}

#[tokio::test]
async fn a_refused_recipient_costs_only_itself_and_later_milters_do_not_see_it() {
    for (letter, reply) in [
        (b'r', Reply::filter_rejected()),
        (b't', Reply::filter_deferred()),
    ] {
        let (first, mut first_saw) = responding("R<b@", letter).start().await;
        let (second, mut second_saw) = ScriptedMilter::default().start().await;
        let (mut chain, [b, c]) = (new_chain(&[first, second]), sample_recipients());
        chain.check_sender().await.unwrap();
        assert_eq!(chain.check_recipient(&b).await.unwrap_err().reply, reply);
        assert_eq!(chain.refusal(), None);
        chain.check_recipient(&c).await.unwrap();
        let filtered = send_content(chain, &[c], SAMPLE_MESSAGE).await;
        assert_eq!(filtered.verdict, Verdict::Accept);
        let first_saw = first_saw.recv().await.unwrap();
        assert_eq!(command_letters(&first_saw), "OCHMRRTLLNBEQ");
        let second_saw = second_saw.recv().await.unwrap();
        assert_eq!(command_letters(&second_saw), "OCHMRTLLNBEQ");
    }
}

#[tokio::test]
async fn the_content_comes_without_a_recipient_that_a_later_milter_refused() {
    let (first, mut first_saw) = ScriptedMilter::default().start().await;
    let (second, _) = responding("R<b@", b'r').start().await;
    run_chain_on_message(&[first, second], SAMPLE_MESSAGE).await;
    let aborted = first_saw.recv().await.unwrap();
    assert_eq!(command_letters(&aborted), "OCHMRRAQ");
    let replayed = first_saw.recv().await.unwrap();
    assert_eq!(command_letters(&replayed), "OCHMRTLLNBEQ");
    assert!(replayed.contains(&"R<c@example.org>|".into()));
}

#[tokio::test]
async fn an_invalid_address_does_not_void_a_rejection() {
    let packets = [milter_packet(b'+', "<spam>\0"), milter_packet(b'r', "")];
    let script = ScriptedMilter::default().with_response("E", &packets);
    let (mut milter, _) = script.start().await;
    milter.on_failure = FailurePolicy::Accept;
    let filtered = run_chain_on_message(&[milter], SAMPLE_MESSAGE).await;
    assert_eq!(filtered.verdict, Verdict::Refuse(Reply::filter_rejected()));
}

#[tokio::test]
async fn accept_discard_and_skip_at_a_recipient_apply_to_the_rest() {
    for (letter, verdict, first_letters, second_letters) in [
        (b'a', Verdict::Accept, "OCHMRQ", "OCHMRRTLLNBEQ"),
        (b'd', Verdict::Discard, "OCHMRQ", "OCHMAQ"),
        (b's', Verdict::Accept, "OCHMRTLLNBEQ", "OCHMRRTLLNBEQ"),
    ] {
        let (first, mut first_saw) = responding("R", letter).start().await;
        let (second, mut second_saw) = ScriptedMilter::default().start().await;
        let filtered = run_chain_on_message(&[first, second], SAMPLE_MESSAGE).await;
        assert_eq!(filtered.verdict, verdict);
        let first_saw = first_saw.recv().await.unwrap();
        assert_eq!(command_letters(&first_saw), first_letters);
        let second_saw = second_saw.recv().await.unwrap();
        assert_eq!(command_letters(&second_saw), second_letters);
    }
}

#[tokio::test]
async fn a_failure_at_a_recipient_applies_to_the_whole_message() {
    let (unavailable, failed) = (Reply::filter_unavailable(), Reply::filter_failed());
    for (on_failure, verdict) in [
        (FailurePolicy::Defer, Verdict::Refuse(unavailable)),
        (FailurePolicy::Reject, Verdict::Refuse(failed)),
        (FailurePolicy::Accept, Verdict::Accept),
        (
            FailurePolicy::Hold,
            Verdict::Hold("milter one failed".into()),
        ),
    ] {
        let (mut milter, _) = responding("R<c@", b'?').start().await;
        milter.on_failure = on_failure;
        let (mut chain, [b, c]) = (new_chain(&[milter]), sample_recipients());
        chain.check_sender().await.unwrap();
        chain.check_recipient(&b).await.unwrap();
        for recipient in [c, mailbox("d@example.org")] {
            let refused = chain.check_recipient(&recipient).await.is_err();
            assert_eq!(refused, matches!(verdict, Verdict::Refuse(_)));
        }
        let filtered = send_content(chain, &[b], SAMPLE_MESSAGE).await;
        assert_eq!((filtered.verdict, filtered.runs.len()), (verdict, 1));
    }
}

#[tokio::test]
async fn a_connection_closed_during_a_pause_does_not_bypass_the_milter() {
    for (step, expected) in [
        ("M", &["OCHM", "OCHMRRTLLNBEQ"][..]),
        ("R<b@", &["OCHMR", "OCHMRAQ", "OCHMRRTLLNBEQ"]),
        ("R<c@", &["OCHMRR", "OCHMRRTLLNBEQ"]),
        ("N", &["OCHMRRTLLN", "OCHMRRTLLNBEQ"]),
    ] {
        let scripts = vec![closing_after(step), responding("E", b'r')];
        let (mut milter, mut connections) = ScriptedMilter::start_sequence(scripts).await;
        milter.on_failure = FailurePolicy::Accept;
        let filtered = run_chain_on_message(&[milter], SAMPLE_MESSAGE).await;
        assert_eq!(filtered.verdict, Verdict::Refuse(Reply::filter_rejected()));
        for letters in expected {
            let received = connections.recv().await.unwrap();
            assert_eq!(command_letters(&received), *letters, "{step}");
        }
    }
}

#[tokio::test]
async fn a_recipient_refused_only_in_the_replay_defers_the_message() {
    let scripts = vec![closing_after("R<c@"), responding("R<c@", b'r')];
    let (milter, _) = ScriptedMilter::start_sequence(scripts).await;
    let filtered = run_chain_on_message(&[milter], SAMPLE_MESSAGE).await;
    assert_eq!(filtered.runs[0].metric_label(), "defer");
}

#[tokio::test]
async fn the_connection_that_is_idle_longest_is_closed_and_its_message_still_filtered() {
    let (milter, mut connections) = responding("E", b'd').start().await;
    let (idle, recipients) = (IdleConnections::new(2), sample_recipients());
    let mut chains = Vec::new();
    for helo in ["first", "second", "third"] {
        let mut session = sample_session();
        session.helo = helo.into();
        let mut chain = MilterChain::new(vec![milter.clone()], session, idle.clone());
        chain.check_sender().await.unwrap();
        for recipient in &recipients {
            chain.check_recipient(recipient).await.unwrap();
        }
        chains.push(chain);
    }
    let evicted = connections.recv().await.unwrap();
    assert!(evicted.contains(&"Hfirst|".into()), "{evicted:?}");
    assert_eq!(command_letters(&evicted), "OCHMRRAQ");
    for chain in chains {
        let filtered = send_content(chain, &recipients, SAMPLE_MESSAGE).await;
        assert_eq!(filtered.verdict, Verdict::Discard);
        let received = connections.recv().await.unwrap();
        assert_eq!(command_letters(&received), "OCHMRRTLLNBEQ");
    }
}
