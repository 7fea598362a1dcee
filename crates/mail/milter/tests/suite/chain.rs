//! Tests for chains of several milters, and for milters that fail.

use std::time::Duration;

use message::Reply;
use milter::limits::ENVELOPE_CHANGES_MAX;
use milter::{Error, FailurePolicy, Verdict};
use tokio::net::UnixListener;

use crate::scripted::{
    BODY_BYTES_MAX, SAMPLE_MESSAGE, ScriptAction, ScriptedMilter, message_text, milter_config_for,
    milter_packet, negotiation_packet, run_chain_on_message,
};

fn script_adding_field(field: &str) -> ScriptedMilter {
    ScriptedMilter::default()
        .with_response("E", &[milter_packet(b'h', field), milter_packet(b'a', "")])
}

#[tokio::test]
async fn later_milter_sees_earlier_changes_over_unix_socket() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("milter");
    let listener = UnixListener::bind(&path).unwrap();
    let serve = async move {
        script_adding_field("B\0b\0")
            .serve_connection(listener.accept().await.unwrap().0)
            .await
    };
    let received = tokio::spawn(serve);
    let first = script_adding_field("A\0a\0").start().await.0;
    let second = milter_config_for(&format!("unix:{}", path.display()));
    let filtered = run_chain_on_message(&[first, second], "X: y\r\n\r\n").await;
    assert_eq!(
        message_text(&filtered.message),
        "X: y\r\nA: a\r\nB: b\r\n\r\n"
    );
    assert!(received.await.unwrap().contains(&"LA|a|".into()));
}

#[tokio::test]
async fn quarantine_continues_chain_and_rejection_ends_it() {
    let holds = ScriptedMilter::default().with_response(
        "E",
        &[milter_packet(b'q', "a\nvirus\0"), milter_packet(b'a', "")],
    );
    let chain = [
        holds.clone().start().await.0,
        script_adding_field("A\0a\0").start().await.0,
    ];
    let filtered = run_chain_on_message(&chain, SAMPLE_MESSAGE).await;
    let reason = "quarantined by milter one: a virus";
    assert_eq!(filtered.verdict, Verdict::Hold(reason.into()));
    assert!(filtered.changed);

    let rejects = ScriptedMilter::default().with_response("E", &[milter_packet(b'r', "")]);
    let mut chain = Vec::new();
    for script in [holds, rejects, ScriptedMilter::default()] {
        chain.push(script.start().await.0);
    }
    let filtered = run_chain_on_message(&chain, SAMPLE_MESSAGE).await;
    assert_eq!(filtered.verdict, Verdict::Refuse(Reply::filter_rejected()));
    let words: Vec<_> = filtered.runs.iter().map(|run| run.metric_label()).collect();
    assert_eq!(words, ["hold", "reject"]);
}

#[tokio::test]
async fn failure_policy_applies_to_unreachable_milter() {
    let folder = tempfile::tempdir().unwrap();
    for (on_failure, verdict, goes_on) in [
        (
            FailurePolicy::Defer,
            Verdict::Refuse(Reply::filter_unavailable()),
            false,
        ),
        (
            FailurePolicy::Reject,
            Verdict::Refuse(Reply::filter_failed()),
            false,
        ),
        (FailurePolicy::Accept, Verdict::Accept, true),
        (
            FailurePolicy::Hold,
            Verdict::Hold("milter one failed".into()),
            true,
        ),
    ] {
        let mut away = milter_config_for(&format!("unix:{}/none", folder.path().display()));
        away.on_failure = on_failure;
        let filtered = run_chain_on_message(
            &[away, script_adding_field("A\0a\0").start().await.0],
            SAMPLE_MESSAGE,
        )
        .await;
        assert!(matches!(filtered.runs[0].result, Err(Error::Connect(..))));
        assert_eq!((filtered.verdict, filtered.changed), (verdict, goes_on));
    }
}

#[tokio::test]
async fn a_milter_that_breaks_the_protocol_changes_nothing() {
    let at = |step, sent: Vec<u8>| ScriptedMilter::default().with_response(step, &[sent]);
    let at_end = |sent: Vec<u8>| {
        at(
            "E",
            [
                milter_packet(b'h', "A\0a\0"),
                milter_packet(b'e', "<>\0"),
                sent,
                milter_packet(b'a', ""),
            ]
            .concat(),
        )
    };
    let long = |length| milter_packet(b'h', format!("X\0{}\0", "x".repeat(length)));
    let half = milter_packet(b'b', vec![b'\n'; BODY_BYTES_MAX as usize / 2 + 1]);
    let leaves = vec![
        ScriptAction::Send(milter_packet(b'h', "A\0a\0")),
        ScriptAction::Close,
    ];
    for (script, error) in [
        (
            ScriptedMilter::default().with_actions("O", vec![ScriptAction::Close]),
            "during negotiation",
        ),
        (
            ScriptedMilter::default().with_actions("E", leaves),
            "before returning a result",
        ),
        (at("O", negotiation_packet(1, 0, b"")), "version 1"),
        (
            at("O", milter_packet(b'a', "")),
            "unexpected response to option negotiation",
        ),
        (at("O", milter_packet(b'O', "\0\0")), "truncated packet"),
        (at("O", b"220 mx.example.org ESMTP\r\n".into()), "oversized"),
        (at("M", milter_packet(b'h', "A\0a\0")), "before the end"),
        (at_end(vec![0; 4]), "empty packet"),
        (at_end(milter_packet(b'?', "")), "unknown packet type"),
        (at_end(milter_packet(b'h', "A\0a")), "unterminated string"),
        (
            at_end(milter_packet(b'h', "A: a\r\nB\0b\0")),
            "invalid header name",
        ),
        (at_end(milter_packet(b'y', "250 ok\0")), "not 4xx or 5xx"),
        (at("R", milter_packet(b'e', "<>\0")), "before the end"),
        (
            at_end(milter_packet(b'+', "x@example.org\0").repeat(ENVELOPE_CHANGES_MAX)),
            "envelope changes",
        ),
        (at_end(long(70_000)), "new headers"),
        (at_end(long(600_000).repeat(2)), "header changes"),
        (at_end(b"\x7f\0\0\0b".into()), "a body"),
        (at_end(half.repeat(2)), "a body"),
        (at_end(half.clone()), "a body"),
    ] {
        let (filtered, _) = script.filter_message(SAMPLE_MESSAGE).await;
        let message = filtered.runs[0].result.as_ref().unwrap_err().to_string();
        assert!(message.contains(error), "{message}: not {error}");
        assert_eq!(
            filtered.verdict,
            Verdict::Refuse(Reply::filter_unavailable())
        );
        assert_eq!(message_text(&filtered.message), SAMPLE_MESSAGE);
        assert_eq!(filtered.envelope_changes, []);
    }
}

#[tokio::test]
async fn only_progress_packets_extend_the_timeout() {
    const MILTER_TIMEOUT: Duration = Duration::from_secs(5);
    let slowly = |sent: Vec<u8>| async move {
        let step = [
            ScriptAction::Sleep(MILTER_TIMEOUT / 10),
            ScriptAction::Send(sent),
        ];
        let acts = step.iter().cycle().take(30).cloned();
        let acts = acts
            .chain([ScriptAction::Send(milter_packet(b'a', ""))])
            .collect();
        let (mut milter, _) = ScriptedMilter::default()
            .with_actions("E", acts)
            .start()
            .await;
        milter.timeout = MILTER_TIMEOUT;
        run_chain_on_message(&[milter], SAMPLE_MESSAGE)
            .await
            .runs
            .remove(0)
            .result
    };
    let (patient, silent, busy) = tokio::join!(
        slowly(milter_packet(b'p', "")),
        slowly(Vec::new()),
        slowly(milter_packet(b'h', "A\0a\0"))
    );
    assert_eq!(patient.unwrap(), Verdict::Accept);
    assert!(matches!(silent, Err(Error::TimedOut(_))), "{silent:?}");
    assert!(matches!(busy, Err(Error::TimedOut(_))), "{busy:?}");
}

#[tokio::test]
async fn milter_that_stops_reading_times_out() {
    let stalls = vec![
        ScriptAction::Send(negotiation_packet(6, 0xf_f080, b"")),
        ScriptAction::Sleep(Duration::from_secs(60)),
    ];
    let (mut milter, _) = ScriptedMilter::default()
        .with_actions("O", stalls)
        .start()
        .await;
    milter.timeout = Duration::from_millis(300);
    let filtered = run_chain_on_message(&[milter], &"a line\r\n".repeat(3_000_000)).await;
    assert!(matches!(filtered.runs[0].result, Err(Error::TimedOut(_))));
}
