//! Property tests: an independent parser finds the same content in any MIME tree before and after
//! conversion.

use std::sync::Arc;

use mail_parser::{Addr, HeaderValue, MessageParser, MimeHeaders, PartType};
use message::mime::{
    ConversionAnalyzer, ConversionPlan, LINE_BYTES_MAX, MimeRewriter, NextHopSupport,
};
use proptest::prelude::*;

fn build_conversion_plan(message: &[u8], support: NextHopSupport, piece: usize) -> ConversionPlan {
    let mut analyzer = ConversionAnalyzer::new(support);
    message.chunks(piece).for_each(|one| analyzer.push(one));
    analyzer.finish()
}

fn convert_in_chunks(message: &[u8], support: NextHopSupport, piece: usize) -> Vec<u8> {
    let plan = build_conversion_plan(message, support, piece);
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

/// Converts for a next hop without 8BITMIME or SMTPUTF8.
fn to_seven_bit(message: &[u8]) -> Vec<u8> {
    convert_in_chunks(message, NextHopSupport::default(), usize::MAX)
}

fn collapse_whitespace(text: &str) -> String {
    text.split_ascii_whitespace().collect::<Vec<_>>().join(" ")
}

/// Collects everything that a mail client displays of an entity. Multiparts are split here, because
/// mail-parser misparses some valid trees.
fn collect_displayed_content(entity: &[u8], found: &mut Vec<String>) {
    // Prepend a field, because mail-parser fails on a part without any.
    let entity = &[b"X-Part: x\r\n", entity].concat()[..];
    let message = MessageParser::default()
        .parse_headers(entity)
        .expect("fields");
    let part = &message.parts[0];
    for header in &part.headers {
        let name = header.name.as_str().to_ascii_lowercase();
        let value = match &header.value {
            HeaderValue::Text(text) => collapse_whitespace(text),
            HeaderValue::Address(list) => {
                let text = |one: Option<&str>| collapse_whitespace(one.unwrap_or_default());
                let one =
                    |one: &Addr<'_>| format!("{} <{}>", text(one.name()), text(one.address()));
                list.iter().map(one).collect()
            }
            _ => continue,
        };
        // These fields only describe the encoding, so they may differ.
        if !["mime-version", "content-transfer-encoding"].contains(&&*name) {
            found.push(format!("{name}: {value}"));
        }
    }
    found.push(format!("file {:?}", part.attachment_name()));
    let kind = part.content_type();
    let body = entity.windows(4).position(|w| w == b"\r\n\r\n");
    let body = &entity[body.expect("an empty line") + 2..];
    if let Some(boundary) = kind.and_then(|kind| kind.attribute("boundary")) {
        let delimiter = format!("\r\n--{boundary}");
        let mut rest = body;
        while let Some(at) = memchr::memmem::find(rest, delimiter.as_bytes()) {
            rest = &rest[at + delimiter.len()..];
            if rest.starts_with(b"--") {
                break;
            }
            let end = memchr::memmem::find(rest, delimiter.as_bytes()).expect("it is closed");
            found.push("part".into());
            collect_displayed_content(&rest[2..end], found);
        }
        found.push("end".into());
    } else if kind.is_some_and(|kind| kind.ctype() == "message") {
        collect_displayed_content(&body[2..], found);
    } else {
        let message = MessageParser::default().parse(entity).expect("a part");
        found.push(match &message.parts[0].body {
            PartType::Text(text) | PartType::Html(text) => text.trim_end().to_owned(),
            _ => message.parts[0].contents().escape_ascii().to_string(),
        });
    }
}

fn displayed_content(message: &[u8]) -> Vec<String> {
    let mut found = Vec::new();
    collect_displayed_content(message, &mut found);
    found
}

#[derive(Clone, Debug)]
enum MimeTree {
    Leaf { head: String, body: Vec<u8> },
    Parts(Vec<MimeTree>),
    Message(Box<MimeTree>),
}

impl MimeTree {
    /// Serializes the tree. Boundaries are numbered so that none contains another.
    fn write(&self, number: &mut u32, out: &mut Vec<u8>) {
        match self {
            MimeTree::Leaf { head, body } => {
                out.extend_from_slice(head.as_bytes());
                out.extend_from_slice(b"\r\n");
                out.extend_from_slice(body);
            }
            MimeTree::Parts(parts) => {
                *number += 1;
                let boundary = format!("=_{number}_");
                out.extend_from_slice(
                    format!("Content-Type: multipart/mixed; boundary=\"{boundary}\"\r\n\r\n")
                        .as_bytes(),
                );
                for part in parts {
                    out.extend_from_slice(format!("\r\n--{boundary}\r\n").as_bytes());
                    part.write(number, out);
                }
                out.extend_from_slice(format!("\r\n--{boundary}--\r\n").as_bytes());
            }
            MimeTree::Message(inner) => {
                out.extend_from_slice(
                    b"Content-Type: message/rfc822\r\nContent-Transfer-Encoding: 8bit\r\n\r\n",
                );
                out.extend_from_slice("Subject: inner \u{fc}\r\n".as_bytes());
                inner.write(number, out);
            }
        }
    }
}

/// Generates a text part's header and body, with or without a charset.
fn any_text_part() -> impl Strategy<Value = (String, Vec<u8>)> {
    let words = prop_oneof![
        Just("\r\n".to_owned()),
        Just("--".to_owned()),
        Just(" ".to_owned()),
        Just("=20=".to_owned()),
        Just("word ".repeat(300)),
        Just("x".repeat(1500)),
        "[a-z =.\u{e4}\u{f6}\u{fc}\u{20ac}\u{4f60}]{0,40}",
    ];
    let lines = proptest::collection::vec(words, 0..8).prop_map(|words| words.concat());
    let charset = prop_oneof![Just(None), Just(Some("utf-8")), Just(Some("iso-8859-1"))];
    (lines, charset, any::<bool>()).prop_map(|(text, charset, html)| {
        let kind = if html { "html" } else { "plain" };
        let (head, body) = match charset {
            None => (String::new(), text.into_bytes()),
            Some("utf-8") => (
                format!("Content-Type: text/{kind}; charset=utf-8\r\n"),
                text.into_bytes(),
            ),
            Some(other) => {
                let latin = text
                    .chars()
                    .map(|c| u8::try_from(u32::from(c)).unwrap_or(b'?'));
                (
                    format!("Content-Type: text/{kind}; charset=\"{other}\"\r\n"),
                    latin.collect(),
                )
            }
        };
        (head, body)
    })
}

fn any_leaf_part() -> impl Strategy<Value = MimeTree> {
    let binary = proptest::collection::vec(1..=255_u8, 0..300);
    let binary = binary.prop_map(|bytes| {
        let bytes = bytes
            .into_iter()
            .filter(|b| !matches!(b, b'\r' | b'\n' | b'-'));
        let head = "Content-Type: application/pdf\r\n\
            Content-Disposition: attachment; filename=\"\u{dc}bersicht 1.pdf\"\r\n";
        (head.to_owned(), bytes.collect())
    });
    prop_oneof![3 => any_text_part(), 1 => binary]
        .prop_map(|(head, body)| MimeTree::Leaf { head, body })
}

fn any_mime_tree() -> impl Strategy<Value = MimeTree> {
    any_leaf_part().prop_recursive(4, 16, 4, |inner| {
        prop_oneof![
            proptest::collection::vec(inner.clone(), 1..4).prop_map(MimeTree::Parts),
            inner.prop_map(|one| MimeTree::Message(Box::new(one))),
        ]
    })
}

fn config() -> ProptestConfig {
    ProptestConfig {
        cases: 200,
        // Use a fixed seed so that runs are reproducible. Add any failing case as a regular test.
        rng_seed: proptest::test_runner::RngSeed::Fixed(16),
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn conversion_preserves_displayed_content(
        tree in any_mime_tree(),
        subject in "[a-z =?_.,\u{e4}\u{20ac}\u{4f60}]{1,90}",
        name in "[a-z\u{e4}\u{4f60}]{1,20}( [a-z\u{e4}.]{1,9}){0,3}",
        piece in 1..3000_usize,
    ) {
        let mut message = format!("From: \"{name}\" <a@b.example>\r\nTo: c@d.example\r\nSubject: {subject}\r\n").into_bytes();
        tree.write(&mut 0, &mut message);
        message.extend_from_slice(b"\r\n");

        let after = to_seven_bit(&message);
        prop_assert!(after.is_ascii());
        for line in after.split(|b| *b == b'\n') {
            prop_assert!(line.len() <= LINE_BYTES_MAX + 1);
        }
        prop_assert_eq!(displayed_content(&after), displayed_content(&message), "{}", String::from_utf8_lossy(&after));
        prop_assert!(to_seven_bit(&after) == after, "converting twice gives something else");
        prop_assert!(convert_in_chunks(&message, NextHopSupport::default(), piece) == after, "pieces of {piece} octets give something else");
    }

    #[test]
    fn conversion_is_idempotent_and_chunk_independent(
        pieces in proptest::collection::vec(prop_oneof![
            Just(&b"\r\n"[..]), Just(&b"--b"[..]), Just(&b"--b--"[..]), Just(&b"--c"[..]), Just(&b"\xfc"[..]), Just(&b" "[..]), Just(&b"\r"[..]),
            Just(&b"Content-Type: multipart/mixed; boundary=b\r\n"[..]), Just(&b"Content-Type: multipart/digest; boundary=c\r\n"[..]),
            Just(&b"Content-Type: message/rfc822\r\n"[..]), Just(&b"Content-Transfer-Encoding: base64\r\n"[..]), Just(&b"X: "[..]),
            Just(&b"Subject: =?utf-8?q?\xfc"[..]), Just(&b"To: \"<("[..]), Just(&b"\n"[..]), Just(&b"\0"[..]), Just(&[b'x'; 1100][..]),
        ], 0..40),
        piece in 1..50_usize,
    ) {
        let message = pieces.concat();
        let after = to_seven_bit(&message);
        prop_assert!(convert_in_chunks(&message, NextHopSupport::default(), piece) == after);
        prop_assert!(to_seven_bit(&after) == after);
    }
}
