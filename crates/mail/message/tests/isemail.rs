//! Addresses as SMTP paths: what RFC 5321 allows is accepted, and what is valid only in a header is
//! refused. The public cases are Dominic Sayers' isemail suite.

use message::Mailbox;

/// Returns the text of the XML element `name` in one test case, or an empty string if there is
/// none.
fn xml_element_text<'a>(case: &'a str, name: &str) -> &'a str {
    let (open, close) = (format!("<{name}>"), format!("</{name}>"));
    case.split_once(&open)
        .and_then(|(_, rest)| rest.split_once(&close))
        .map_or("", |(text, _)| text)
}

/// Decodes XML entities, and control characters, which the suite writes as U+2400 and above because
/// XML forbids them.
fn any_text_part(xml: &str) -> String {
    let mut out = String::new();
    let mut rest = xml;
    while let Some((before, entity)) = rest.split_once('&') {
        let (name, after) = entity.split_once(';').unwrap();
        out.push_str(before);
        out.push(match name {
            "amp" => '&',
            "lt" => '<',
            "gt" => '>',
            "quot" => '"',
            _ => {
                let hex = name
                    .strip_prefix("#x")
                    .unwrap_or_else(|| panic!("entity {name}"));
                char::from_u32(u32::from_str_radix(hex, 16).unwrap()).unwrap()
            }
        });
        rest = after;
    }
    out.push_str(rest);
    out.chars()
        .map(|c| match c {
            '\u{2400}'..='\u{241f}' => char::from_u32(c as u32 - 0x2400).unwrap(),
            c => c,
        })
        .collect()
}

/// Nonstandard addresses that are accepted because they occur in practice.
const ACCEPTED_NONSTANDARD_ADDRESSES: [&str; 3] =
    [".test@iana.org", "test.@iana.org", "test@iana.org."];

#[test]
fn paths_follow_the_smtp_grammar() {
    for (address, valid) in [
        ("ann@shop.example", true),
        ("ann+orders/2=x@mail.shop.example", true),
        (r#""ann \"b\" lee"@shop.example"#, true),
        ("ann@[192.0.2.25]", true),
        ("ann@[IPv6:2001:db8::25]", true),
        ("ann", false),
        ("@shop.example", false),
        ("ann lee@shop.example", false),
        (r#""ann@shop.example"#, false),
        ("ann@-shop.example", false),
        ("ann@shop..example", false),
        ("ann@[192.0.2.256]", false),
        ("ann@[IPv6:2001::db8::25]", false),
        ("ann\r\n@shop.example", false),
    ] {
        let parsed = Mailbox::parse(address, true);
        assert_eq!(parsed.is_ok(), valid, "{address:?}: {parsed:?}");
    }
}

#[test]
fn isemail_suite_passes() {
    let Some(suite) = public_suites::read("isemail-tests.xml") else {
        return;
    };
    let (mut taken, mut refused, mut wrong) = (0, 0, Vec::new());
    for case in suite.split("<test id=").skip(1) {
        let (category, diagnosis) = (
            xml_element_text(case, "category"),
            xml_element_text(case, "diagnosis"),
        );
        let expected = match category {
            // Local parts longer than 64 bytes are accepted, because that is only the minimum that
            // RFC 5321 requires. See `limits::MAILBOX_BYTES_MAX`.
            _ if diagnosis == "ISEMAIL_RFC5322_LOCAL_TOOLONG" => true,
            _ if ACCEPTED_NONSTANDARD_ADDRESSES.contains(&xml_element_text(case, "address")) => {
                true
            }
            "ISEMAIL_VALID_CATEGORY" | "ISEMAIL_RFC5321" | "ISEMAIL_DNSWARN" => true,
            "ISEMAIL_ERR" | "ISEMAIL_RFC5322" => false,
            // Skip cases about comments and folding, which do not apply to SMTP.
            _ => continue,
        };
        let address = any_text_part(xml_element_text(case, "address"));
        let result = Mailbox::parse(&address, true);
        if expected {
            taken += 1
        } else {
            refused += 1
        }
        if result.is_ok() != expected {
            wrong.push(format!("{diagnosis} {address:?}: {result:?}"));
        }
        if let Ok(mailbox) = result {
            let printed = mailbox.to_string();
            assert_eq!(
                Mailbox::parse(&printed, true),
                Ok(mailbox),
                "the canonical form is stable"
            );
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(taken > 30 && refused > 80, "{taken} {refused}");
}
