//! Reads composed messages back with an independent parser.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use mail_parser::{Message, MessageParser, MessagePart, MimeHeaders, PartType};
use message::author::AuthorAddresses;
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};

use super::*;
use crate::testing::{CONTEXT, content};
use crate::{Address, ApiError};

fn address(text: &str) -> Address {
    Address::parse(text, "address").unwrap()
}

fn draft() -> Draft {
    let mut draft = Draft::new(address("shop@shop.example"));
    draft.to.push(address("ada@example.org"));
    draft
}

fn text_body(text: &str) -> Body<'_> {
    Body {
        text: Some(text),
        ..Body::default()
    }
}

fn with_attachment(attachment: Attachment<'_>) -> Body<'_> {
    Body {
        attachments: vec![attachment],
        ..text_body("See the file.")
    }
}

/// Composes a message and checks that SMTP can carry it unchanged.
fn compose(draft: Draft, body: &Body<'_>) -> Result<Vec<u8>, ApiError> {
    let raw = content(&draft.compose(&body.encode(&CONTEXT)?)?);
    for line in raw.split_inclusive(|byte| *byte == b'\n') {
        let line = line.strip_suffix(b"\r\n").expect("lines end with CRLF");
        assert!(line.len() <= 998, "a line has {} bytes", line.len());
        assert!(!line.contains(&b'\r') && !line.contains(&0));
    }
    Ok(raw)
}

fn parse(raw: &[u8]) -> Message<'_> {
    MessageParser::default().parse(raw).unwrap()
}

fn field_names<'a>(part: &'a MessagePart<'_>) -> Vec<&'a str> {
    part.headers.iter().map(|header| header.name()).collect()
}

/// Describes the MIME tree, as in `mixed(plain pdf)`.
fn outline(message: &Message<'_>, index: usize) -> String {
    let part = &message.parts[index];
    let subtype = part.content_type().unwrap().subtype().unwrap();
    let PartType::Multipart(children) = &part.body else {
        return subtype.to_owned();
    };
    let children = children.iter().map(|it| outline(message, *it as usize));
    format!("{subtype}({})", children.collect::<Vec<_>>().join(" "))
}

#[test]
fn only_the_needed_multiparts_are_written() {
    let file = |name, content_id: Option<&'static str>| Attachment {
        filename: Some(name),
        content_id,
        inline: content_id.is_some(),
        ..Attachment::new(AttachmentData::Bytes(b"\x00\xff"), "file")
    };
    let (logo, invoice) = (file("logo.png", Some("logo")), file("invoice.PDF", None));
    let both = vec![invoice.clone(), logo.clone()];
    for (text, html, attachments, expected) in [
        (Some("a"), None, vec![], "plain"),
        (Some(""), Some("b"), vec![], "html"),
        (Some("a"), Some("b"), vec![], "alternative(plain html)"),
        (None, Some("b"), vec![logo.clone()], "related(html png)"),
        (Some("a"), None, vec![logo], "mixed(plain png)"),
        (None, None, vec![invoice], "mixed(pdf)"),
        (
            Some("a"),
            Some("b"),
            both,
            "mixed(alternative(plain related(html png)) pdf)",
        ),
    ] {
        let body = Body {
            text,
            html,
            attachments,
            ..Body::default()
        };
        let raw = compose(draft(), &body).unwrap();
        assert_eq!(outline(&parse(&raw), 0), expected);
    }
}

#[test]
fn a_calendar_comes_last_and_declares_its_method() {
    let alternative = |content_type, text| Alternative {
        content_type,
        text,
        field: String::new(),
    };
    let body = Body {
        html: Some("b"),
        alternatives: vec![
            alternative("text/calendar", "BEGIN:VCALENDAR\r\nMETHOD:REQUEST\r\n"),
            alternative("text/x-amp-html", "c"),
        ],
        ..text_body("a")
    };
    let raw = compose(draft(), &body).unwrap();
    let message = parse(&raw);
    let expected = "alternative(plain x-amp-html html calendar)";
    assert_eq!(outline(&message, 0), expected);
    let content_type = message.parts[4].content_type().unwrap();
    assert_eq!(content_type.attribute("method"), Some("REQUEST"));
    assert_eq!(content_type.attribute("charset"), Some("utf-8"));
}

#[test]
fn text_gets_the_shortest_safe_encoding() {
    for (text, encoding) in [
        ("a\n".repeat(10) + &"x".repeat(998), "7bit"),
        ("x".repeat(999), "quoted-printable"),
        (
            "Viele Grüße aus dem Laden an der Ecke".into(),
            "quoted-printable",
        ),
        ("ご注文ありがとうございます".into(), "base64"),
    ] {
        let raw = compose(draft(), &text_body(&text)).unwrap();
        let found = parse(&raw).content_transfer_encoding().map(str::to_owned);
        assert_eq!(found.as_deref(), Some(encoding));
    }
}

#[test]
fn blind_copies_appear_only_in_the_envelope() {
    let mut draft = Draft::new(address("shop@shop.example"));
    draft.bcc = ["ü@bücher.example", "x@y.example", "x@Y.example"]
        .map(address)
        .into();
    let body = text_body("a").encode(&CONTEXT).unwrap();
    let outgoing = draft.compose(&body).unwrap();
    let recipients = outgoing.recipients.iter().map(|it| it.mailbox.to_string());
    let expected = ["ü@xn--bcher-kva.example", "x@y.example"];
    assert_eq!(recipients.collect::<Vec<_>>(), expected);
    let header = "From: shop@shop.example\r\nTo: undisclosed-recipients:;\r\n";
    assert_eq!(outgoing.content[0], header);
}

#[test]
fn messages_share_their_body() {
    let file = vec![7; 100_000];
    let body = with_attachment(Attachment::new(AttachmentData::Bytes(&file), "file"));
    let body = body.encode(&CONTEXT).unwrap();
    let [first, second] = [(); 2].map(|()| draft().compose(&body).unwrap());
    assert!(first.content[0].len() < 100 && first.size() > 133_000);
    for (one, other) in first.content.iter().zip(&second.content).skip(1) {
        assert_eq!(one.as_ptr(), other.as_ptr());
    }
}

#[test]
fn an_attached_message_keeps_its_bytes() {
    for (inner, subtype) in [
        ("Subject: a\r\n\r\nGrüße\r\n", "rfc822"),
        ("Subject: a\n\nb\n", "octet-stream"),
        (&format!("Subject: {}\r\n", "a".repeat(999)), "octet-stream"),
    ] {
        let encoded = STANDARD.encode(inner);
        let body = with_attachment(Attachment {
            content_type: Some("message/rfc822"),
            ..Attachment::new(AttachmentData::Base64(&encoded), "file")
        });
        let raw = compose(draft(), &body).unwrap();
        let message = parse(&raw);
        assert_eq!(outline(&message, 0), format!("mixed(plain {subtype})"));
        assert_eq!(message.parts[2].contents(), inner.as_bytes());
    }
}

#[test]
fn encoded_words_pass_only_where_the_client_writes_header_syntax() {
    let encoded = "=?utf-8?q?J=C3=BCrgen?=";
    let mut literal = Draft::new(Address::new(Some(encoded), "a@b.example", "from").unwrap());
    literal.set_subject(encoded, "subject").unwrap();
    let mut decoded = Draft::new(address(&format!("{encoded} <a@b.example>")));
    decoded.set_encoded_subject(encoded, "subject").unwrap();
    for (mut draft, expected) in [(literal, encoded), (decoded, "Jürgen")] {
        draft.to.push(address("c@d.example"));
        let raw = compose(draft, &text_body("a")).unwrap();
        let message = parse(&raw);
        assert_eq!(message.subject(), Some(expected));
        let from = message.from().unwrap().first().unwrap();
        assert_eq!(from.name(), Some(expected));
    }
}

#[test]
fn custom_headers_cannot_replace_others() {
    let mut draft = draft();
    for name in ["Message-ID", "Content-Language", "X-Tag", "X-Tag"] {
        draft.add_header(name, "<a@b>", "headers").unwrap();
    }
    let names = "BCC from Subject Content-Type Resent-To X-Postroad-Tag message-id Bcc:x ü";
    for name in names.split(' ').chain(["", "Bcc ", " Bcc", "X\nBcc"]) {
        assert!(draft.add_header(name, "a", "headers").is_err(), "{name:?}");
    }
}

#[test]
fn invalid_base64_is_refused() {
    for text in ["A", "AAAAA", "AA=A", "AA=", "AAAA=", "AA-_", "AAü", "="] {
        let body = with_attachment(Attachment::new(AttachmentData::Base64(text), "file"));
        let error = body.encode(&CONTEXT).unwrap_err();
        assert_eq!(error.field.as_deref(), Some("file"), "{text}");
    }
}

/// Fragments that have a meaning in headers, mixed with any characters and with long runs.
fn tricky_line() -> impl Strategy<Value = String> {
    let fragments = [
        " ",
        "  ",
        "\"",
        "\\",
        "<",
        ">",
        ",",
        ";",
        ":",
        "(",
        ")",
        "@",
        "=?",
        "?=",
        "%41",
        "'",
        "_",
        "=?utf-8?q?=0D=0ABcc:_x?=",
        "word",
        "Grüße",
        "注文",
        "😀",
        ".",
        "--",
        "=",
    ];
    let fragment = prop_oneof![
        24 => proptest::sample::select(fragments.to_vec()).prop_map(str::to_owned),
        4 => proptest::char::range('\u{a1}', '\u{2fff}').prop_map(String::from),
        1 => (60..1100_usize).prop_map(|count| "x".repeat(count)),
        1 => (10..200_usize).prop_map(|count| "word ".repeat(count)),
    ];
    proptest::collection::vec(fragment, 0..8).prop_map(|all| all.concat())
}

/// Like `tricky_line`, but sometimes with line breaks and other control characters.
fn tricky_text() -> impl Strategy<Value = String> {
    let breaks = ["\r\n", "\n", "\r", "\r\nBcc: x@y", "\n\n", "\0", "\u{85}"];
    let broken = (tricky_line(), proptest::sample::select(breaks.to_vec()));
    let broken = proptest::collection::vec(broken.prop_map(|(line, end)| line + end), 1..4);
    prop_oneof![
        3 => tricky_line(),
        1 => (broken, tricky_line()).prop_map(|(lines, last)| lines.concat() + &last),
    ]
}

fn is_usable(text: &str, bytes_max: usize) -> bool {
    text.len() <= bytes_max && !text.contains(char::is_control)
}

proptest! {
    #![proptest_config(Config {
        cases: 300,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..Config::default()
    })]

    #[test]
    fn a_subject_round_trips_or_is_refused(subject in tricky_text()) {
        let mut draft = draft();
        let accepted = draft.set_subject(&subject, "subject").is_ok();
        prop_assert_eq!(accepted, is_usable(&subject, 4096));
        if accepted {
            let raw = compose(draft, &text_body("a")).unwrap();
            let message = parse(&raw);
            prop_assert!(raw.is_ascii());
            prop_assert_eq!(message.subject().unwrap_or_default(), &subject);
            prop_assert_eq!(message.headers().len(), 6);
        }
    }

    #[test]
    fn a_display_name_round_trips_or_is_refused(name in tricky_text()) {
        let named = Address::new(Some(&name), "a@b.example", "from");
        prop_assert_eq!(named.is_ok(), is_usable(&name, 1024));
        if let Ok(named) = named {
            let mut draft = Draft::new(named.clone());
            draft.to = vec![named.clone(), named.clone()];
            let raw = compose(draft, &text_body("a")).unwrap();
            let authors = AuthorAddresses::from_header(&raw).unwrap();
            prop_assert_eq!(authors.from, [named.mailbox]);
            let message = parse(&raw);
            prop_assert_eq!(message.headers().len(), 5);
            let to = message.to().unwrap().iter();
            let to: Vec<_> = to.map(|it| (it.name().unwrap_or_default(), it.address())).collect();
            prop_assert_eq!(to, [(name.trim_ascii(), Some("a@b.example")); 2]);
        }
    }

    #[test]
    fn a_parsed_address_stays_one_address(name in tricky_text()) {
        if let Ok(parsed) = Address::parse(&format!("{name} <a@b.example>"), "from") {
            let mut draft = draft();
            draft.from = parsed.clone();
            let raw = compose(draft, &text_body("a")).unwrap();
            prop_assert_eq!(AuthorAddresses::from_header(&raw).unwrap().from, [parsed.mailbox]);
            prop_assert_eq!(parse(&raw).headers().len(), 5);
        }
    }

    #[test]
    fn a_custom_header_adds_one_field(
        name in proptest::sample::select(vec!["X-Note", "References", "List-Id", "Comments"]),
        value in tricky_text(),
    ) {
        let mut draft = draft();
        if draft.add_header(name, &value, "headers").is_ok() {
            let raw = compose(draft, &text_body("a")).unwrap();
            let message = parse(&raw);
            prop_assert!(raw.is_ascii());
            prop_assert_eq!(message.headers().len(), 6);
            if value.is_ascii() && value.len() < 900 {
                prop_assert_eq!(message.header_raw(name).unwrap().trim(), value.trim());
            }
        } else {
            prop_assert!(!is_usable(&value, 800));
        }
    }

    #[test]
    fn a_file_name_round_trips_or_is_refused(name in tricky_text()) {
        let body = with_attachment(Attachment {
            filename: Some(&name),
            ..Attachment::new(AttachmentData::Bytes(b"a"), "file")
        });
        let raw = compose(draft(), &body);
        prop_assert_eq!(raw.is_ok(), is_usable(&name, 1024));
        if let Ok(raw) = raw {
            let message = parse(&raw);
            prop_assert_eq!(message.parts[2].attachment_name().unwrap_or_default(), &name);
            prop_assert_eq!(message.parts[2].headers.len(), 3);
        }
    }

    #[test]
    fn other_fields_of_a_part_add_no_field(text in tricky_text(), which in 0..3) {
        let content_type = format!("text/csv; note={text}");
        let body = with_attachment(Attachment {
            content_type: (which == 0).then_some(content_type.as_str()),
            content_id: Some(if which == 1 && !text.is_empty() { text.as_str() } else { "a" }),
            description: Some(if which == 2 && !text.is_empty() { text.as_str() } else { "a" }),
            ..Attachment::new(AttachmentData::Bytes(b"a"), "file")
        });
        if let Ok(raw) = compose(draft(), &body) {
            let message = parse(&raw);
            let expected = ["Type", "Disposition", "ID", "Description", "Transfer-Encoding"];
            let expected = expected.map(|name| format!("Content-{name}"));
            prop_assert_eq!(field_names(&message.parts[2]), expected);
        }
    }

    #[test]
    fn text_round_trips_except_for_line_endings(text in tricky_text(), html in tricky_text()) {
        // The dot keeps the text from being empty, which would leave its part out.
        let [text, html] = [text, html].map(|it| it + ".");
        let raw = compose(draft(), &Body { html: Some(&html), ..text_body(&text) }).unwrap();
        let message = parse(&raw);
        prop_assert!(raw.is_ascii());
        prop_assert_eq!(message.parts.len(), 3);
        for (part, sent) in message.parts[1..].iter().zip([&text, &html]) {
            let expected = sent.replace("\r\n", "\n").replace('\n', "\r\n");
            prop_assert_eq!(part.text_contents().unwrap(), expected);
        }
    }

    #[test]
    fn attachments_keep_their_bytes(
        file in proptest::collection::vec(any::<u8>(), 0..300),
        width in 1..100_usize,
        padded in any::<bool>(),
    ) {
        let encoded = STANDARD.encode(&file);
        let encoded = if padded { encoded.as_str() } else { encoded.trim_end_matches('=') };
        let lines: Vec<&[u8]> = encoded.as_bytes().chunks(width).collect();
        let wrapped = String::from_utf8(lines.join(&b'\n')).unwrap();
        prop_assert_eq!(&decode_base64(&wrapped).unwrap(), &file);
        let [rewrapped, direct] = [AttachmentData::Base64(&wrapped), AttachmentData::Bytes(&file)]
            .map(|data| compose(draft(), &with_attachment(Attachment::new(data, "file"))).unwrap());
        prop_assert_eq!(&rewrapped, &direct);
        let message = parse(&direct);
        prop_assert_eq!(message.parts[2].contents(), &file);
    }
}
