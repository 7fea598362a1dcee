//! Tests for the packets sent to one milter and the handling of its responses.

use bytes::Bytes;
use message::Reply;
use milter::limits::FIELD_BYTES_MAX;
use milter::{ConversationState, Message, MilterConversation, NextIoAction, Stage, Verdict};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use crate::scripted::{
    SAMPLE_MESSAGE, ScriptedMilter, command_letters, message_text, milter_packet,
    negotiation_packet, packet_with_number, sample_recipients, sample_session,
};

#[tokio::test]
async fn milter_receives_the_whole_session() {
    let (filtered, received) = ScriptedMilter::default()
        .filter_message(SAMPLE_MESSAGE)
        .await;
    let expected = [
        "O[0, 0, 0, 6, 0, 0, 1, ff, 0, 1f, ff, ff]",
        "DCj|mx.example.org|v|Postroad|_|unknown [192.0.2.1]|{daemon_name}|smtp|{client_addr}|192.0.2.1|\
         {client_port}|16706|{client_name}|unknown|{client_ptr}|unknown|",
        "C[192.0.2.1]|4AB192.0.2.1|",
        "DH{tls_version}|TLSv1.3|{cipher}|CIPHER|",
        "Hc.example|",
        "DM{auth_authen}|ann|{auth_type}|PLAIN|{mail_addr}|a@example.com|{mail_host}|example.com|{mail_mailer}|smtp|",
        "M<a@example.com>|",
        "DR{rcpt_addr}|b@example.org|{rcpt_host}|example.org|{rcpt_mailer}|smtp|",
        "R<b@example.org>|",
        "DR{rcpt_addr}|c@example.org|{rcpt_host}|example.org|{rcpt_mailer}|smtp|",
        "R<c@example.org>|",
        "DTi|ID|",
        "T",
        "LFrom|a@example.com|",
        "LSubject| two\n\tlines|",
        "DNi|ID|",
        "N",
        "Bhello\r\n",
        "DEi|ID|",
        "E",
        "Q",
    ];
    assert_eq!(received, expected);
    assert_eq!(
        (filtered.verdict, filtered.changed),
        (Verdict::Accept, false)
    );
    assert_eq!(message_text(&filtered.message), SAMPLE_MESSAGE);
}

/// A header field that exceeds the packet size rejects the message. It must not count as a milter
/// failure, which `onFailure: Accept` would let through.
#[tokio::test]
async fn field_larger_than_a_packet_is_rejected() {
    let content = |length: usize| format!("X:{}\r\n{SAMPLE_MESSAGE}", "a".repeat(length - 4));
    let (filtered, _) = ScriptedMilter::default()
        .filter_message(&content(FIELD_BYTES_MAX))
        .await;
    assert_eq!(filtered.verdict, Verdict::Accept);

    let larger = content(FIELD_BYTES_MAX + 1);
    let (filtered, received) = ScriptedMilter::default().filter_message(&larger).await;
    let text = "a message header is longer than 65535 bytes";
    let reply = Reply::header_too_large().with_detail(text);
    assert_eq!(filtered.verdict, Verdict::Refuse(reply));
    assert_eq!(command_letters(&received), "OCHMRRTQ");

    let without_fields =
        ScriptedMilter::default().with_response("O", &[negotiation_packet(6, 0x20, b"")]);
    let (filtered, _) = without_fields.filter_message(&larger).await;
    assert_eq!(filtered.verdict, Verdict::Accept);
}

#[tokio::test]
async fn negotiated_options_skip_steps_and_replies() {
    let with = |version, options| {
        ScriptedMilter::default().with_response("O", &[negotiation_packet(version, options, b"")])
    };
    assert_eq!(
        command_letters(&with(2, 0).filter_message(SAMPLE_MESSAGE).await.1),
        "OCHMRRLLNBEQ"
    );
    let unwanted = [
        (0x01, 'C'),
        (0x02, 'H'),
        (0x04, 'M'),
        (0x08, 'R'),
        (0x10, 'B'),
        (0x20, 'L'),
        (0x40, 'N'),
        (0x200, 'T'),
    ];
    for (option, letter) in unwanted {
        let (_, received) = with(6, option).filter_message(SAMPLE_MESSAGE).await;
        assert_eq!(
            command_letters(&received),
            "OCHMRRTLLNBEQ".replace(letter, "")
        );
        assert!(
            received
                .iter()
                .any(|packet| packet.contains("{auth_authen}"))
        );
    }
    let unanswered = [
        (0x80, "L"),
        (0x1000, "C"),
        (0x2000, "H"),
        (0x4000, "M"),
        (0x8000, "R"),
        (0x1_0000, "T"),
        (0x4_0000, "N"),
        (0x8_0000, "B"),
    ];
    for (option, letter) in unanswered {
        let script = with(6, option)
            .with_response(letter, &[])
            .with_response("E", &[milter_packet(b'd', "")]);
        let (filtered, received) = script.filter_message(SAMPLE_MESSAGE).await;
        assert_eq!(command_letters(&received), "OCHMRRTLLNBEQ");
        assert_eq!(filtered.verdict, Verdict::Discard);
    }
}

#[tokio::test]
async fn a_milter_gets_the_macros_that_it_asks_for() {
    let asked = negotiation_packet(6, 0, b"\0\0\0\x05{auth_authen}, {nothing} {j} {j}\0");
    let (_, received) = ScriptedMilter::default()
        .with_response("O", &[asked])
        .filter_message(SAMPLE_MESSAGE)
        .await;
    assert!(received.contains(&"DE{auth_authen}|ann|{j}|mx.example.org|i|ID|".into()));
}

#[tokio::test]
async fn every_protocol_version_gets_the_queue_id() {
    for (version, expected) in [(2, "E"), (4, "TE"), (6, "TNE")] {
        let script =
            ScriptedMilter::default().with_response("O", &[negotiation_packet(version, 0, b"")]);
        let (_, received) = script.filter_message(SAMPLE_MESSAGE).await;
        let steps = received.iter();
        let steps = steps.filter_map(|packet| packet.strip_prefix('D')?.strip_suffix("i|ID|"));
        assert_eq!(steps.collect::<String>(), expected);
    }
}

#[tokio::test]
async fn leading_space_option_is_honored() {
    for (options, heard_as, added) in [
        (0, "LFrom|a@example.com|", "X: y\r\n"),
        (0x10_0000, "LFrom| a@example.com|", "X:y\r\n"),
    ] {
        let script =
            ScriptedMilter::default().with_response("O", &[negotiation_packet(6, options, b"")]);
        let script = script.with_response(
            "E",
            &[
                packet_with_number(b'i', 0, "X\0y\0"),
                milter_packet(b'a', ""),
            ],
        );
        let (filtered, received) = script.filter_message(SAMPLE_MESSAGE).await;
        assert!(received.contains(&heard_as.into()), "{received:?}");
        assert_eq!(
            message_text(&filtered.message),
            format!("{added}{SAMPLE_MESSAGE}")
        );
    }
}

#[tokio::test]
async fn body_is_sent_in_packets_until_skip() {
    let body = "a line\r\n".repeat(20_000);
    let content = format!("X: a\0b\r\n\r\n{body}");
    let (_, received) = ScriptedMilter::default().filter_message(&content).await;
    let parts: Vec<&str> = received
        .iter()
        .filter_map(|p| p.strip_prefix('B'))
        .collect();
    assert!(parts.len() == 3 && parts[0].len() == 65_535 && parts.concat() == body);
    assert!(received.contains(&"LX|a b|".into()));
    let skips = ScriptedMilter::default().with_response("B", &[milter_packet(b's', "")]);
    assert_eq!(
        command_letters(&skips.filter_message(&content).await.1),
        "OCHMRRTLNBEQ"
    );
    assert_eq!(
        command_letters(&ScriptedMilter::default().filter_message("").await.1),
        "OCHMRRTNEQ"
    );
}

#[tokio::test]
async fn a_verdict_may_come_at_any_step() {
    for step in ["C", "H", "M", "T", "L", "N", "B", "E"] {
        for (letter, verdict) in [
            (b'a', Verdict::Accept),
            (b'd', Verdict::Discard),
            (b'r', Verdict::Refuse(Reply::filter_rejected())),
            (b't', Verdict::Refuse(Reply::filter_deferred())),
        ] {
            let script =
                ScriptedMilter::default().with_response(step, &[milter_packet(letter, "")]);
            let (filtered, received) = script.filter_message(SAMPLE_MESSAGE).await;
            assert_eq!(filtered.verdict, verdict);
            assert!(command_letters(&received).ends_with(&format!("{step}Q")));
        }
    }
}

async fn smtp_reply_for(step: &'static str, milter_reply: &str) -> String {
    let script =
        ScriptedMilter::default().with_response(step, &[milter_packet(b'y', milter_reply)]);
    match script.filter_message(SAMPLE_MESSAGE).await.0.verdict {
        Verdict::Refuse(reply) => String::from_utf8(reply.to_bytes()).unwrap(),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn custom_reply_is_sanitized_and_forwarded() {
    for (milter_reply, received) in [
        ("554 5.7.0 100%% spam\0", "554 5.7.0 100% spam\r\n"),
        (
            "451-4.3.2 a\r\n451 4.3.2 b\0",
            "451-4.3.2 a\r\n451 4.3.2 b\r\n",
        ),
        ("550 4.1.1 ü\rx", "550 5.7.1 ?? x\r\n"),
        ("550 no\n250 ok\0", "550-5.7.1 no\r\n550 5.7.1 ok\r\n"),
        (
            "450\0",
            "450 4.7.1 deferred by a mail filter, try again later\r\n",
        ),
        ("5 no\0", "550 5.7.1 rejected by a mail filter\r\n"),
    ] {
        assert_eq!(smtp_reply_for("E", milter_reply).await, received);
    }
}

/// Feeds `input` in chunks of `piece` bytes and returns how the conversation ends, or `None` if it
/// needs more input.
fn conversation_outcome(input: &[u8], piece: usize) -> Option<String> {
    let (session, [recipient, _]) = (sample_session(), sample_recipients());
    let content = Stage::Content {
        queue_id: "ID",
        message: &Message::new(Bytes::from(SAMPLE_MESSAGE)),
        body_bytes_max: 100,
    };
    let (mut state, mut pieces) = (ConversationState::default(), input.chunks(piece));
    for stage in [Stage::Sender, Stage::Recipient(&recipient), content] {
        let mut conversation = MilterConversation::new(&mut state, &session, stage);
        loop {
            match conversation.next_action() {
                Ok(NextIoAction::Write(_) | NextIoAction::Progress) => {}
                Ok(NextIoAction::Read) => conversation.feed(pieces.next()?),
                Ok(NextIoAction::Continue) => break,
                end => return Some(format!("{end:?}")),
            }
        }
    }
    panic!("the content stage ended without a verdict");
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 2000,
        rng_seed: RngSeed::Fixed(6),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn result_is_independent_of_chunking(
        options in prop_oneof![Just(0xf_f080), 0..0x20_0000_u32],
        packets in vec(("[Ocspadrtyqhimbe+2x-]", "[\\x00\\x00\\x015a\r\n]{0,12}"), 0..8),
        piece in 1..20_usize,
    ) {
        let mut input = negotiation_packet(6, options, b"");
        input.extend(
            packets
                .iter()
                .flat_map(|(letter, data)| milter_packet(letter.as_bytes()[0], data)),
        );
        prop_assert_eq!(
            conversation_outcome(&input, piece),
            conversation_outcome(&input, input.len())
        );
    }
}
