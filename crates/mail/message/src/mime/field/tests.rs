//! Tests that an independent parser reads header fields the same before and after conversion.

use mail_parser::{Address, HeaderValue, MessageParser, MimeHeaders};

use crate::header::split_fields;
use crate::mime::LINE_BYTES_MAX;

fn rewrite_field(field: &[u8]) -> String {
    let mut out = Vec::new();
    split_fields(field).for_each(|one| super::rewrite_to_seven_bit(one, false, &mut out));
    let text = String::from_utf8(out).unwrap();
    for line in text.split("\r\n") {
        assert!(line.len() <= LINE_BYTES_MAX, "{text}");
    }
    text
}

/// Parses a header field with mail-parser and returns its text, or its display names and addresses.
fn parse_field_values(field: &[u8]) -> Vec<String> {
    let message = [field, b"\r\nx\r\n"].concat();
    let message = MessageParser::default().parse(&message).unwrap();
    let one = message.headers().first().unwrap();
    let part = |addr: &mail_parser::Addr<'_>| {
        [addr.name.as_deref(), addr.address.as_deref()]
            .map(|one| one.unwrap_or_default().to_owned())
    };
    match &one.value {
        HeaderValue::Text(text) => vec![text.to_string()],
        HeaderValue::Address(Address::List(list)) => list.iter().flat_map(part).collect(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn conversion_preserves_text_and_display_names() {
    let long = "\u{4f60}\u{597d}".repeat(100);
    for field in [
        "Subject: Gr\u{fc}\u{df}e\r\n",
        "Subject:Gr\u{fc}\u{df}e aus  \u{d6}sterreich, und mehr\r\n",
        "Subject: =?utf-8?q?=C3=BC?= \u{fc} =?utf-8?q?=C3=BC?= x \u{fc} \u{fc}\r\n",
        "Subject: Re: \u{fc}\r\n\tfolded\r\n \u{fc} again\r\n",
        &format!("Subject: {long}\r\n"),
        &format!("Subject: {}\r\n", "x".repeat(3000)),
        &format!("Subject: {}\r\n", "words and more ".repeat(300).trim_end()),
        &format!("Subject: =?utf-8?q?{}?=\r\n", "=C3=BC_".repeat(300)),
        "From: J\u{fc}rgen M\u{fc}ller <a@b.example>\r\n",
        "From: \"M\u{fc}ller, J\u{fc}rgen (\\\"J\\\")\" <a@b.example>\r\n",
        "From: \"M\u{fc}ller\"<a@b.example>\r\n",
        "To: \"Plain, Name\" <a@b.example>, J\u{fc}rgen <c@d.example>, e@f.example\r\n",
        "Cc: a@b.example (J\u{fc}rgen)\r\n",
    ] {
        let after = rewrite_field(field.as_bytes());
        assert!(after.is_ascii(), "{after}");
        assert_eq!(
            parse_field_values(after.as_bytes()),
            parse_field_values(field.as_bytes()),
            "{after}"
        );
        for line in after.split("\r\n").filter(|_| field.len() < 500) {
            assert!(line.len() <= 76, "{after}");
        }
    }
}

#[test]
fn machine_readable_fields_are_split_not_encoded() {
    let key = format!(
        "Autocrypt: addr=a@b.example; keydata={}\r\n",
        "QUJD".repeat(900)
    );
    let after = rewrite_field(key.as_bytes());
    assert_eq!(
        after.replace([' ', '\r', '\n'], ""),
        key.replace([' ', '\r', '\n'], "")
    );
    // An invalid encoded word is not treated as encoded, even in a subject.
    let odd = format!("Subject: =?utf-8?x?{}?=\r\n", "x".repeat(2000));
    assert!(rewrite_field(odd.as_bytes()).starts_with("Subject: =?utf-8?x?xxx"));
    let one = format!("=?utf-8?b?{}?=", "QUJD".repeat(200));
    let several = format!("Subject: {one}{one} {one} =?utf-8?q?x?= =?utf-8?q?\u{fc}?=\r\n");
    let after = rewrite_field(several.as_bytes());
    assert_eq!(
        parse_field_values(after.as_bytes()),
        ["ABC".repeat(600) + "x\u{fc}"]
    );
    let whole = format!("Subject: =?utf-8?B?{}w7w?=\r\n", "QUJD".repeat(600));
    let after = rewrite_field(whole.as_bytes());
    assert_eq!(
        parse_field_values(after.as_bytes()),
        ["ABC".repeat(600) + "\u{fc}"]
    );
}

#[test]
fn undeclared_charset_is_utf8_or_windows_1252() {
    let after = rewrite_field(b"Subject: \x80 f\xfcr Gr\xfc\xdfe\r\n");
    assert_eq!(
        parse_field_values(after.as_bytes()),
        ["\u{20ac} f\u{fc}r Gr\u{fc}\u{df}e"]
    );
    let after = rewrite_field(b"From: M\xfcller <a@b.example>\r\n");
    assert_eq!(
        parse_field_values(after.as_bytes()),
        ["M\u{fc}ller", "a@b.example"]
    );
}

#[test]
fn address_without_ascii_form_is_unchanged() {
    for (field, expected) in [
        (
            "To: J\u{fc}rgen <a@b\u{fc}cher.example>\r\n",
            "To: =?utf-8?q?J=C3=BCrgen?= <a@xn--bcher-kva.example>\r\n",
        ),
        (
            "To: a@b\u{fc}cher.example\r\n",
            "To: a@xn--bcher-kva.example\r\n",
        ),
        (
            "To: X <j\u{fc}rgen@b.example>\r\n",
            "To: X <j\u{fc}rgen@b.example>\r\n",
        ),
        (
            "To: \"j\u{fc} x\"@b.example\r\n",
            "To: \"j\u{fc} x\"@b.example\r\n",
        ),
        (
            "Message-ID: <1@b\u{fc}cher.example>\r\n",
            "Message-ID: <1@b%C3%BCcher.example>\r\n",
        ),
        (
            "List-Unsubscribe:\r\n <https://b.example/\u{fc}>\r\n",
            "List-Unsubscribe: <https://b.example/%C3%BC>\r\n",
        ),
    ] {
        assert_eq!(rewrite_field(field.as_bytes()), expected);
    }
    let many = format!("To: {}\r\n", vec!["someone@b.example"; 300].join(","));
    let after = rewrite_field(many.as_bytes());
    assert_eq!(
        parse_field_values(after.as_bytes()),
        parse_field_values(many.as_bytes())
    );
    let ids = format!("References: {}\r\n", "<1@b.example>".repeat(300));
    assert_eq!(
        rewrite_field(ids.as_bytes())
            .matches("<1@b.example>")
            .count(),
        300
    );
}

#[test]
fn conversion_preserves_parameters() {
    let long = format!("{}.pdf", "\u{dc}bersicht ".repeat(40));
    for (name, value) in [
        ("filename", "\u{dc}bersicht.pdf"),
        ("filename", "a \u{201e}b\u{201c}; c=d.pdf"),
        ("filename", &long),
        ("name", "\u{4f60}.txt"),
    ] {
        let field = format!("Content-Type: application/pdf; x=y;\r\n\t{name}=\"{value}\"\r\n");
        let after = rewrite_field(field.as_bytes());
        assert!(after.is_ascii(), "{after}");
        let message = format!("{after}\r\nx\r\n");
        let message = MessageParser::default().parse(&message).unwrap();
        let found = message.parts[0].content_type().unwrap();
        assert_eq!(found.attribute(name), Some(value), "{after}");
        assert_eq!(
            (found.ctype(), found.attribute("x")),
            ("application", Some("y"))
        );
    }
    let name = |field: &str| {
        let message = format!("{}\r\nx\r\n", rewrite_field(field.as_bytes()));
        let message = MessageParser::default().parse(&message).unwrap();
        message.parts[0].attachment_name().map(str::to_owned)
    };
    for field in [
        "Content-Disposition: attachment; filename=\u{dc}bersicht (1).pdf\r\n",
        "Content-Type: application/pdf; name*0=\"\u{dc}ber\";\r\n name*1=\"sicht (1)\"; name*2=.pdf\r\n",
        "Content-Type: application/pdf; x=\"y\"\r\n name=\"\u{dc}bersicht (1).pdf\"\r\n",
        "Content-Type: application/pdf; name*1=\"bersicht (1).pdf\"; name*0=\"\u{dc}\"\r\n",
    ] {
        assert_eq!(
            name(field).as_deref(),
            Some("\u{dc}bersicht (1).pdf"),
            "{field}"
        );
    }
    assert_eq!(
        rewrite_field("Content-Type: multipart/mixed; boundary=\"b\" name=\u{fc}\r\n".as_bytes()),
        "Content-Type: multipart/mixed; boundary=\"b\"; name*=utf-8''%C3%BC\r\n"
    );
    let both =
        "Content-Disposition: attachment; filename=\"\u{fc}.txt\"; filename*=utf-8''%C3%BC.txt\r\n";
    assert_eq!(
        rewrite_field(both.as_bytes()),
        "Content-Disposition: attachment; filename=\"%C3%BC.txt\";\r\n filename*=utf-8''%C3%BC.txt\r\n"
    );
}

#[test]
fn a_long_parameter_name_is_not_repeated() {
    let (name, value) = ("n".repeat(500), "\u{fc}".repeat(2000));
    for parameters in [
        format!("{name}=\"{value}\""),
        format!("{name}*0=\"{value}\"; {name}*1=x"),
    ] {
        let after = rewrite_field(format!("Content-Type: text/plain; {parameters}\r\n").as_bytes());
        assert!(after.is_ascii());
        assert_eq!(
            after.matches(&name).count(),
            parameters.matches(&name).count()
        );
    }
}

#[test]
fn invalid_continuation_name_keeps_other_parameters() {
    for name in ["", "\u{fc}"] {
        let field = format!("Content-Type: multipart/mixed; boundary=b; {name}*0=\u{fc}\r\n");
        let after = rewrite_field(field.as_bytes());
        assert!(
            after.is_ascii() && after.contains("; boundary=b;"),
            "{after}"
        );
    }
}

mod any {
    use proptest::prelude::*;

    use super::{parse_field_values, rewrite_field};

    /// Normalizes spaces between words, which mail-parser keeps or drops by its own rules.
    fn normalize_word_spacing(texts: &[String], space: &str) -> Vec<String> {
        let one = |text: &String| {
            text.split_ascii_whitespace()
                .collect::<Vec<_>>()
                .join(space)
        };
        texts.iter().map(one).collect()
    }

    fn config() -> ProptestConfig {
        ProptestConfig {
            cases: 3000,
            rng_seed: proptest::test_runner::RngSeed::Fixed(16),
            failure_persistence: None,
            ..ProptestConfig::default()
        }
    }

    fn any_word() -> impl Strategy<Value = String> {
        prop_oneof![
            Just("J\u{fc}rgen".to_owned()),
            Just("\u{4f60}\u{597d}".to_owned()),
            Just("Plain".to_owned()),
            Just("O'Neil".to_owned()),
            Just("=?utf-8?q?=C3=BC?=".to_owned()),
            Just("=?utf-8?b?w7w=?=".to_owned()),
            Just("=?iso-8859-1?Q?M=FCller?=".to_owned()),
            Just("\"M\u{fc}ller, J.\"".to_owned()),
            Just("\"Plain, Name\"".to_owned()),
            Just("\"a \\\"\u{fc}\\\" b\"".to_owned()),
            Just("x".repeat(70)),
            Just("\u{fc}".repeat(70)),
            Just("=?x".to_owned()),
            Just("=?utf-8?q?=C3=BC?==?utf-8?q?=C3=BC?=".to_owned()),
            Just("\u{fc}_=20?=".to_owned()),
            Just("(\u{fc}n (\u{e4}) x)".to_owned()),
            Just("(plain)".to_owned()),
            Just("&".to_owned()),
            Just("\u{fc}.".to_owned()),
            Just(format!("=?utf-8?q?{}?=", "=C3=BC".repeat(150))),
            Just(format!("\"{}\"", "word ".repeat(250))),
            Just(format!("\"{}\"", "word".repeat(250))),
        ]
    }

    fn any_display_name() -> impl Strategy<Value = String> {
        let space =
            prop_oneof![4 => Just(" "), 1 => Just("\r\n "), 1 => Just("  "), 1 => Just("\r\n\t")];
        proptest::collection::vec((any_word(), space), 0..5)
            .prop_map(|all| all.into_iter().map(|(word, space)| word + space).collect())
    }

    proptest! {
        #![proptest_config(config())]

        #[test]
        fn conversion_preserves_any_address_list(
            names in proptest::collection::vec(any_display_name(), 1..4)
        ) {
            let all: Vec<String> = names
                .iter()
                .map(|name| format!("{name}<a@b.example>"))
                .collect();
            let field = format!("To: {}\r\n", all.join(", "));
            let after = rewrite_field(field.as_bytes());
            prop_assert!(after.is_ascii());
            prop_assert_eq!(
                normalize_word_spacing(&parse_field_values(after.as_bytes()), ""),
                normalize_word_spacing(&parse_field_values(field.as_bytes()), ""),
                "{}\n{}",
                field,
                after
            );
        }

        #[test]
        fn conversion_preserves_any_subject(text in any_display_name()) {
            let field = format!("Subject: {text}x\r\n");
            let after = rewrite_field(field.as_bytes());
            prop_assert!(after.is_ascii());
            prop_assert_eq!(normalize_word_spacing(&parse_field_values(after.as_bytes()), " "), normalize_word_spacing(&parse_field_values(field.as_bytes()), " "), "{}\n{}", field, after);
        }
    }
}
