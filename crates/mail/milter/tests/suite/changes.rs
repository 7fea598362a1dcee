//! Tests for the changes that a milter makes to a message.

use bytes::Bytes;
use message::{DsnNotifyFlags, RecipientDsnParams, ReversePath};
use milter::{EnvelopeChange, Message, MessageChange, Verdict};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use crate::scripted::{ScriptedMilter, mailbox, message_text, milter_packet, packet_with_number};

async fn apply_milter_changes(content: &str, changes: &[Vec<u8>]) -> String {
    let script =
        ScriptedMilter::default().with_response("E", &[changes.concat(), milter_packet(b'c', "")]);
    let (filtered, _) = script.filter_message(content).await;
    assert_eq!(filtered.verdict, Verdict::Accept, "{:?}", filtered.runs);
    assert!(filtered.changed);
    message_text(&filtered.message)
}

#[tokio::test]
async fn fields_are_added_inserted_changed_and_deleted() {
    let content = "A: 1\r\nB :x\r\n y\r\na: 2\r\nA: 3\r\n\r\nA: body\r\n";
    let changes = [
        milter_packet(b'h', "Last\0one\ntwo\0"),
        packet_with_number(b'i', 0, "First\0f\0"),
        packet_with_number(b'm', 2, "A\0second\0"),
        packet_with_number(b'm', 1, "a\0\0"),
        packet_with_number(b'm', 9, "A\0\0"),
        packet_with_number(b'm', 1, "New\0n\0"),
        packet_with_number(b'i', 2, "C\0c\0"),
    ];
    assert_eq!(
        apply_milter_changes(content, &changes).await,
        "First: f\r\nB :x\r\n y\r\nC: c\r\nA: second\r\nA: 3\r\nLast: one\r\n\ttwo\r\nNew: n\r\n\r\nA: body\r\n"
    );
}

#[tokio::test]
async fn a_body_is_replaced_from_parts_or_from_one_large_packet() {
    let parts = [
        milter_packet(b'b', "a\r"),
        milter_packet(b'b', "\nb\n.\nc\rd"),
    ];
    let content = "X: y\r\n\r\nold\r\n";
    let expected = "X: y\r\n\r\na\r\nb\r\n.\r\nc d\r\n";
    assert_eq!(apply_milter_changes(content, &parts).await, expected);
    let large = "a line\r\n".repeat(300_000);
    assert!(
        apply_milter_changes(content, &[milter_packet(b'b', &large)]).await
            == format!("X: y\r\n\r\n{large}")
    );
}

#[tokio::test]
async fn added_field_does_not_absorb_headerless_body() {
    let added = apply_milter_changes(" indented\r\n", &[milter_packet(b'h', "X\0y\0")]).await;
    assert_eq!(added, "X: y\r\n\r\n indented\r\n");
}

#[tokio::test]
async fn every_field_of_the_largest_header_can_be_deleted() {
    let count = message::limits::HEADER_BYTES_MAX / "X:\r\n".len() - 1;
    let content = format!("{}\r\n", "X:\r\n".repeat(count));
    let unheard = crate::scripted::negotiation_packet(6, 0x20, b"");
    let deletions = (1..=count as u32)
        .rev()
        .map(|n| packet_with_number(b'm', n, "X\0\0"));
    let packets: Vec<_> = deletions.chain([milter_packet(b'a', "")]).collect();
    let script = ScriptedMilter::default()
        .with_response("O", &[unheard])
        .with_response("E", &packets);
    assert_eq!(
        message_text(&script.filter_message(&content).await.0.message),
        "\r\n"
    );
}

#[tokio::test]
async fn envelope_changes_are_parsed_in_order() {
    let packets = [
        milter_packet(b'e', "<>\0"),
        milter_packet(b'e', "new@example.com\0RET=HDRS\0"),
        milter_packet(b'-', "<b@EXAMPLE.org>\0"),
        milter_packet(b'-', "no address\0"),
        milter_packet(b'+', " <zoë@example.org>\0"),
        milter_packet(
            b'2',
            "<d@example.org>\0notify=NEVER X ORCPT=rfc822;e@example.org\0",
        ),
        milter_packet(b'2', "<f@example.org>\0NOTIFY=OFTEN ORCPT=\0"),
        milter_packet(b'+', "<>\0"),
        milter_packet(b'e', "<a@example.org>\r\nRSET\0"),
        milter_packet(b'a', ""),
    ];
    let script = ScriptedMilter::default().with_response("E", &packets);
    let (filtered, _) = script.filter_message("X: y\r\n\r\n").await;
    let dsn = RecipientDsnParams {
        notify: Some(DsnNotifyFlags::default()),
        original: "rfc822;e@example.org".into(),
    };
    let expected = [
        EnvelopeChange::Sender(ReversePath::Null),
        EnvelopeChange::Sender(ReversePath::Mailbox(mailbox("new@example.com"))),
        EnvelopeChange::DeleteRecipient(mailbox("b@example.org")),
        EnvelopeChange::AddRecipient(mailbox("zoë@example.org"), RecipientDsnParams::default()),
        EnvelopeChange::AddRecipient(mailbox("d@example.org"), dsn),
        EnvelopeChange::AddRecipient(mailbox("f@example.org"), RecipientDsnParams::default()),
        EnvelopeChange::InvalidAddress("<>".into()),
        EnvelopeChange::InvalidAddress("<a@example.org>  RSET".into()),
    ];
    assert_eq!(filtered.envelope_changes, expected);
    assert!(!filtered.changed);
}

fn has_only_crlf_line_endings(text: &str) -> bool {
    !text.replace("\r\n", "").contains(['\r', '\n']) && text.ends_with("\r\n")
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 2000,
        rng_seed: RngSeed::Fixed(6),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn values_cannot_inject_fields_or_bare_line_endings(value in "[\r\n \t.a:]{0,12}", body in "[\r\n.a]{0,12}") {
        let add = MessageChange::Insert { index: 0, name: "X".into(), value: value.into() };
        let message = Message::new("Y: z\r\n\r\n".into()).apply_changes(&[add, MessageChange::Body(body.into())]).unwrap();
        prop_assert!(has_only_crlf_line_endings(&message_text(&message)));
        prop_assert_eq!(&Message::new(message_text(&message).into()), &message);
        let without = message.apply_changes(&[MessageChange::Delete { occurrence: 1, name: "X".into() }]).unwrap();
        prop_assert_eq!(&without.header()[..], b"Y: z\r\n\r\n");
    }

    #[test]
    fn header_changes_match_a_list_model(steps in vec((0..4_u8, 1..6_u32, "[ab]"), 1..20)) {
        let mut list = vec!["a:x\r\n".to_owned(), "b:x\r\n".into(), "a:y\r\n".into()];
        let message = Message::new(format!("{}\r\n", list.concat()).into());
        let mut changes = Vec::new();
        for (step, (kind, number, name)) in steps.into_iter().enumerate() {
            let field = format!("{name}:{step}\r\n");
            let found = (0..list.len())
                .filter(|at| list[*at].starts_with(&name))
                .nth(number as usize - 1);
            match (kind, found) {
                (0, _) | (2, None) => list.push(field),
                (1, _) => list.insert(list.len().min(number as usize - 1), field),
                (2, Some(at)) => list[at] = field,
                (_, Some(at)) => drop(list.remove(at)),
                (_, None) => {}
            }
            let (name, value) = (Bytes::from(name), Bytes::from(step.to_string()));
            changes.push(match kind {
                0 => MessageChange::Add { name, value },
                1 => MessageChange::Insert { index: number - 1, name, value },
                2 => MessageChange::Replace { occurrence: number, name, value },
                _ => MessageChange::Delete { occurrence: number, name },
            });
        }
        prop_assert_eq!(message_text(&message.apply_changes(&changes).unwrap()), format!("{}\r\n", list.concat()));
    }
}
