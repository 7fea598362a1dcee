//! A next hop without 8BITMIME gets no 8-bit byte, except in signed or encrypted content.

use std::sync::Arc;

use mail_parser::MessageParser;
use message::mime::{ConversionAnalyzer, MimeRewriter, NESTING_DEPTH_MAX, NextHopSupport};
use proptest::prelude::*;
use proptest::sample::select;

const MULTIPART_MIXED_HEADER: &str = "Content-Type: multipart/mixed; boundary=b|";
const SIGNED_PART: &str = "--s|Content-Description: ü||signed ü |--s-inner|--s|";

fn convert_in_chunks(message: &[u8], piece: usize) -> Vec<u8> {
    let mut analyzer = ConversionAnalyzer::for_next_hop(NextHopSupport::default());
    message.chunks(piece).for_each(|one| analyzer.push(one));
    let plan = analyzer.finish();
    if !plan.changes_message() {
        return message.to_vec();
    }
    let mut rewriter = MimeRewriter::new(Arc::new(plan));
    let mut out: Vec<u8> = message
        .chunks(piece)
        .flat_map(|one| rewriter.push(one))
        .collect();
    out.extend(rewriter.finish());
    out
}

/// Converts `text` for a 7-bit next hop and checks that the result is independent of chunk size. In
/// the input and output, `|` stands for CRLF.
fn convert_for_next_hop(text: &str) -> String {
    let message = text.replace('|', "\r\n").into_bytes();
    let whole = convert_in_chunks(&message, usize::MAX);
    assert_eq!(convert_in_chunks(&message, 1), whole, "{text}");
    String::from_utf8(whole).unwrap().replace("\r\n", "|")
}

#[test]
fn text_stays_readable_whatever_its_header_claims() {
    let nested = |n| format!("Content-Type: multipart/mixed; boundary=b{n}x||--b{n}x|");
    for before in [
        "Content-Transfer-Encoding: 7bit||".to_owned(),
        "Content-Transfer-Encoding: x-unknown||".to_owned(),
        "Content-Type: text/plain; charset=utf-8|Content-Transfer-Encoding: quoted-printable (ü)||"
            .to_owned(),
        "Content-Type: text/plain|Content-Type: text/html||".to_owned(),
        "Content-Type: multipart/mixed||".to_owned(),
        "Content-Type: multipart/mixed; boundary=ü||--ü||".to_owned(),
        "Content-Type: multipart/mixed; boundary=b; boundary=c||--b||".to_owned(),
        "Content-Type: (mixed) multipart/mixed; boundary=b||--b||".to_owned(),
        "Content-Type: message/partial; id=1; number=1||".to_owned(),
        format!("{MULTIPART_MIXED_HEADER}|"),
        format!("{MULTIPART_MIXED_HEADER}Content-Transfer-Encoding: quoted-printable||--b||"),
        format!("{MULTIPART_MIXED_HEADER}|--b||--bc|"),
        format!("{MULTIPART_MIXED_HEADER}|--b||x|--b--|--b||"),
        (0..=NESTING_DEPTH_MAX).map(nested).collect::<String>() + "|",
    ] {
        let after =
            convert_for_next_hop(&format!("Subject: ü|{before}Ein großes Haus am See|--b--|"));
        assert!(after.is_ascii(), "{after}");
        let message = after.replace('|', "\r\n");
        let message = MessageParser::default().parse(&message).unwrap();
        assert_eq!(message.subject(), Some("ü"), "{after}");
        // Skip the case whose Content-Transfer-Encoding has a comment, which mail-parser does not
        // understand.
        let text = message.body_text(0).unwrap_or_default();
        assert!(text.contains("großes") || before.contains("(ü)"), "{after}");
    }
}

#[test]
fn header_lines_without_an_encoding_become_ascii() {
    assert_eq!(
        convert_for_next_hop("To: ü <ü@bücher.example>, \"ü\"@b.example||x|").replace("| ", " "),
        "To: =?utf-8?q?=C3=BC?= <%C3%BC@xn--bcher-kva.example>, \"%C3%BC\"@b.example||x|"
    );
    let mbox = |local| {
        format!("Content-Type: message/rfc822||From {local}@b Thu Dec 17 10:00:00 2026|To: a@b||x|")
    };
    assert_eq!(convert_for_next_hop(&mbox("ü")), mbox("??"));
}

#[test]
fn only_the_signed_part_of_a_signed_multipart_keeps_its_bytes() {
    let signed = format!(
        "Subject: ü|Content-Type: multipart/signed; boundary=s||ü|{SIGNED_PART}Content-Description: ü||ü|--s--|ü|"
    );
    for text in [
        format!("{MULTIPART_MIXED_HEADER}|--b||ü|--b|{signed}--b--|"),
        signed,
    ] {
        let after = convert_for_next_hop(&text);
        assert!(after.contains(SIGNED_PART), "{after}");
        assert!(after.replace(SIGNED_PART, "").is_ascii(), "{after}");
    }
    assert_eq!(
        convert_for_next_hop("Subject: ü|Content-Type: application/pkcs7-mime||ü|"),
        "Subject: =?utf-8?q?=C3=BC?=|Content-Type: application/pkcs7-mime||ü|"
    );
}

#[test]
fn a_broken_multipart_with_a_signed_part_is_not_turned_into_text() {
    let text = format!(
        "{MULTIPART_MIXED_HEADER}|--b||--bc|--b|Content-Type: Multipart/Signed; boundary=s||{SIGNED_PART}|x|--s--|--b--|"
    );
    assert_eq!(convert_for_next_hop(&text), text);
    let text = format!(
        "Content-Type: (x) multipart/signed; boundary=s||{SIGNED_PART}Content-Type: application/pgp-signature||x|--s--|"
    );
    assert_eq!(convert_for_next_hop(&text), text);
}

const MESSAGE_FRAGMENTS: &[&[u8]] = &[
    b"\r\n",
    b"\r\n\r\n",
    b"\r\n--b\r\n",
    b"\r\n--b--\r\n",
    b"\r\n--c\r\n",
    b"--b",
    b"\xfc",
    b" ",
    b"Content-Type: multipart/mixed; boundary=b",
    b"Content-Type: multipart/digest; boundary=c",
    b"Content-Type: multipart/mixed",
    b"Content-Type: message/rfc822",
    b"Content-Type: message/delivery-status",
    b"Content-Transfer-Encoding: base64",
    b"Content-Transfer-Encoding: x-uuencode",
    b"From \xfc Thu Dec 17 10:00:00 2026",
    b"To: \"\xfc\"@",
    b"To: <\xfc@",
    b"X: ",
];

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 2000,
        rng_seed: proptest::test_runner::RngSeed::Fixed(7),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn any_unsigned_message_becomes_ascii(
        pieces in proptest::collection::vec(select(MESSAGE_FRAGMENTS), 0..30),
        piece in 1..100_usize,
    ) {
        let after = convert_in_chunks(&pieces.concat(), piece);
        prop_assert!(after.is_ascii(), "{}", after.escape_ascii());
    }
}
