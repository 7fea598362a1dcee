//! Conversion tests for real-world messages and for the limits.

use std::sync::Arc;

use mail_parser::MessageParser;
use message::mime::{
    BOUNDARY_BYTES_MAX, ConversionAnalyzer, ConversionPlan, MimeRewriter, NESTING_DEPTH_MAX,
    NextHopSupport,
};
use test_support::assert_linear_time;

const SUPPORTS_8BITMIME: NextHopSupport = NextHopSupport {
    eight_bit: true,
    utf8_header: false,
};
const SUPPORTS_8BITMIME_AND_UTF8: NextHopSupport = NextHopSupport {
    eight_bit: true,
    utf8_header: true,
};

fn build_conversion_plan(message: &[u8], support: NextHopSupport) -> ConversionPlan {
    let mut analyzer = ConversionAnalyzer::new(support);
    analyzer.push(message);
    analyzer.finish()
}

fn convert_for_next_hop(message: impl AsRef<[u8]>, support: NextHopSupport) -> String {
    let message = message.as_ref();
    let plan = build_conversion_plan(message, support);
    let mut out = message.to_vec();
    if plan.changes_message() {
        let mut rewriter = MimeRewriter::new(Arc::new(plan));
        out = rewriter.push(message);
        out.extend(rewriter.finish());
    }
    String::from_utf8(out).unwrap()
}

#[test]
fn text_is_encoded_once_and_labelled() {
    let text = "Subject: Gr\u{fc}\u{df}e\r\n\r\nWir w\u{fc}nschen allen ein gutes neues Jahr.\r\n";
    let after = "Subject: =?utf-8?q?Gr=C3=BC=C3=9Fe?=\r\nMIME-Version: 1.0\r\nContent-Type: text/plain; charset=utf-8\r\n\
                 Content-Transfer-Encoding: quoted-printable\r\n\r\nWir w=C3=BCnschen allen ein gutes neues Jahr.\r\n";
    assert_eq!(convert_for_next_hop(text, NextHopSupport::default()), after);
    assert_eq!(
        convert_for_next_hop(after, NextHopSupport::default()),
        after
    );
    // The message is unchanged for a next hop that accepts UTF-8.
    assert_eq!(convert_for_next_hop(text, SUPPORTS_8BITMIME_AND_UTF8), text);
    let latin = convert_for_next_hop(
        b"Subject: Gr\xfc\xdfe\r\nX: \xc3\xbc\r\n\r\nx\r\n",
        SUPPORTS_8BITMIME_AND_UTF8,
    );
    assert_eq!(
        latin,
        "Subject: =?utf-8?q?Gr=C3=BC=C3=9Fe?=\r\nX: \u{fc}\r\n\r\nx\r\n"
    );
    let half = "Subject: =?utf-8?q?Gr=C3=BC=C3=9Fe?=\r\n\r\nWir w\u{fc}nschen allen ein gutes neues Jahr.\r\n";
    assert_eq!(convert_for_next_hop(text, SUPPORTS_8BITMIME), half);

    let labelled = "MIME-Version: 1.0\r\ncontent-transfer-encoding: 8BIT\r\nContent-Type: text/plain; charset=\"UTF-8\"\r\n\r\nEin gro\u{df}es Haus\r\n";
    assert_eq!(
        convert_for_next_hop(labelled, NextHopSupport::default()),
        "MIME-Version: 1.0\r\nContent-Transfer-Encoding: quoted-printable\r\nContent-Type: text/plain; charset=\"UTF-8\"\r\n\r\nEin gro=C3=9Fes Haus\r\n"
    );
}

#[test]
fn missing_charset_is_detected_and_declared() {
    let declared = |message: &[u8]| {
        let after = convert_for_next_hop(message, NextHopSupport::default());
        let at = after.find("charset=").map(|at| at + 8);
        at.map(|at| {
            after[at..]
                .split("\r\n")
                .next()
                .unwrap_or_default()
                .to_owned()
        })
    };
    let utf8 = Some("utf-8".to_owned());
    let windows = Some("windows-1252".to_owned());
    assert_eq!(declared("X: y\r\n\r\n\u{fc}\r\n".as_bytes()), utf8);
    assert_eq!(declared(b"X: y\r\n\r\n\xfc\r\n"), windows);
    assert_eq!(
        declared(b"Content-Type: text/plain; charset=us-ascii\r\n\r\n\xfc\r\n"),
        windows
    );
    assert_eq!(
        declared(b"Content-Type: text/html\r\n\r\n<b>\xfc</b>\r\n"),
        windows
    );
    assert_eq!(
        declared(b"Content-Type: text/plain; charset=koi8-r\r\n\r\n\xfc\r\n"),
        Some("koi8-r".into())
    );
    // No charset is added if the HTML body declares its own.
    let html = b"Content-Type: text/html\r\n\r\n<meta Charset=koi8-r>\xfc\r\n";
    assert!(
        convert_for_next_hop(html, NextHopSupport::default())
            .starts_with("Content-Type: text/html\r\nMIME-Version")
    );
}

#[test]
fn shorter_encoding_is_chosen_per_part() {
    let chinese = "\u{4f60}\u{597d}".repeat(100);
    let text = format!(
        "Content-Type: multipart/mixed; boundary=b\r\nContent-Transfer-Encoding: 8bit\r\n\r\nf\u{fc}r alte Programme\r\n--b\r\n\r\nEin gro\u{df}es Haus am See\r\n\
         --b\r\nContent-Type: text/plain; charset=utf-8\r\n\r\n{chinese}\r\n--b\r\nContent-Transfer-Encoding: 8bit\r\n\r\nplain\r\n--b--\r\n"
    );
    let after = convert_for_next_hop(&text, NextHopSupport::default());
    let parts: Vec<&str> = after.split("--b").collect();
    assert!(
        parts[0].ends_with(
            "Content-Transfer-Encoding: 7bit\r\nMIME-Version: 1.0\r\n\r\nf??r alte Programme\r\n"
        ),
        "{after}"
    );
    assert!(
        parts[1].ends_with("quoted-printable\r\n\r\nEin gro=C3=9Fes Haus am See\r\n"),
        "{after}"
    );
    assert!(
        parts[2].contains("Encoding: base64\r\n\r\n5L2g5aW9"),
        "{after}"
    );
    assert_eq!(
        parts[3],
        "\r\nContent-Transfer-Encoding: 7bit\r\n\r\nplain\r\n"
    );
    assert_eq!(parts[4], "--\r\n");
}

/// The epilogue of the innermost of three nested multiparts is found, although the middle one has
/// no closing delimiter.
#[test]
fn epilogue_is_found_despite_unclosed_multipart() {
    let open = |b: &str| format!("Content-Type: multipart/mixed; boundary={b}\r\n\r\n--{b}\r\n");
    let text = format!(
        "{}{}{}\r\nx\r\n--z--\r\n\u{fc}\r\n--x--\r\n",
        open("x"),
        open("y"),
        open("z")
    );
    let after = convert_for_next_hop(text, NextHopSupport::default());
    assert!(after.ends_with("\r\n--z--\r\n??\r\n--x--\r\n"), "{after}");
}

/// A multipart without parts is encoded as text rather than masked, because a mail client that
/// finds no part displays the whole body.
#[test]
fn multipart_without_any_delimiter_becomes_text() {
    let text = |boundary| {
        format!(
            "Subject: \u{fc}\r\nContent-Type: multipart/mixed; boundary={boundary}\r\n\r\n\u{fc}\r\n--b\r\n\r\n\u{fc}\r\n--b--\r\n\u{fc}\r\n"
        )
    };
    let after = convert_for_next_hop(text("other"), NextHopSupport::default());
    assert!(
        after.ends_with("\r\n\r\n=C3=BC\r\n--b\r\n\r\n=C3=BC\r\n--b--\r\n=C3=BC\r\n"),
        "{after}"
    );
    let only_last = text("b").replace("--b\r\n\r\n", "");
    let after = convert_for_next_hop(&only_last, NextHopSupport::default());
    assert!(after.contains("\r\n\r\n=C3=BC\r\n"), "{after}");
    let after = convert_for_next_hop(text("b"), NextHopSupport::default());
    assert!(
        after.is_ascii() && after.ends_with("\r\n--b--\r\n??\r\n"),
        "{after}"
    );
}

#[test]
fn long_lines_are_encoded_for_every_next_hop() {
    let html = "<b>\u{fc}</b> ".repeat(1000);
    let text = format!("Content-Type: text/html; charset=utf-8\r\n\r\n{html}\r\n");
    for support in [
        NextHopSupport::default(),
        SUPPORTS_8BITMIME,
        SUPPORTS_8BITMIME_AND_UTF8,
    ] {
        let after = convert_for_next_hop(&text, support);
        assert!(after.split("\r\n").all(|line| line.len() <= 76));
        let message = MessageParser::default().parse(&after).unwrap();
        assert_eq!(message.body_html(0).unwrap(), format!("{html}\r\n"));
    }
    // A base64 body on a single long line, as some programs write it, is broken into short lines.
    let line = "QUJD".repeat(1000);
    let text = format!(
        "Content-Type: application/pdf\r\nContent-Transfer-Encoding: base64\r\n\r\n{line}\r\n"
    );
    let after = convert_for_next_hop(&text, SUPPORTS_8BITMIME_AND_UTF8);
    assert!(after.split("\r\n").all(|line| line.len() <= 76));
    let message = MessageParser::default().parse(&after).unwrap();
    assert_eq!(message.parts[0].contents(), "ABC".repeat(1000).as_bytes());
}

#[test]
fn signed_or_encrypted_content_is_unchanged() {
    let long = "\u{fc}".repeat(2000);
    for head in [
        "DKIM-Signature: v=1\r\nSubject: \u{fc}\r\n",
        "Content-Type: multipart/signed; boundary=s\r\n",
        "Content-Type: multipart/encrypted; boundary=s\r\n",
        "Content-Type: application/pkcs7-mime\r\n",
    ] {
        let sealed = format!("{head}\r\n--s\r\n\r\n{long}\r\n--s--");
        assert_eq!(
            convert_for_next_hop(&sealed, NextHopSupport::default()),
            sealed
        );
        // The signed or encrypted content also stays unchanged when nested in a message that is
        // converted.
        let is_message = head.starts_with("DKIM");
        let outer = if is_message {
            "Content-Type: message/rfc822\r\n\r\n"
        } else {
            ""
        };
        let text = format!(
            "Content-Type: multipart/mixed; boundary=b\r\nContent-Transfer-Encoding: 8bit\r\n\r\n--b\r\n\r\n\u{fc}\r\n--b\r\n{outer}{sealed}\r\n--b--\r\n"
        );
        let after = convert_for_next_hop(&text, NextHopSupport::default());
        assert!(
            after.contains(&format!("--b\r\n{outer}{sealed}\r\n--b--\r\n")),
            "{after}"
        );
        assert!(
            after.contains("Encoding: base64") && after.contains("Encoding: 8bit"),
            "{after}"
        );
    }
}

/// 8-bit bytes in uuencoded data become `?`, while the file name in the header is converted like
/// any other parameter. NUL is always encoded.
#[test]
fn uuencode_is_masked_and_nul_is_encoded() {
    let text = "Content-Transfer-Encoding: x-uuencode\r\nContent-Disposition: attachment; filename=\u{fc}\r\n\r\nbegin 600 \u{fc}\r\n";
    let after = convert_for_next_hop(text, NextHopSupport::default());
    assert!(
        after.contains("filename*=utf-8''%C3%BC\r\n\r\nbegin 600 ??\r\n"),
        "{after}"
    );
    assert_eq!(
        convert_for_next_hop(&after, NextHopSupport::default()),
        after
    );
    let after = convert_for_next_hop(
        "X: y\r\n\r\nNUL \0 in a text that nobody else needs to take\r\n",
        SUPPORTS_8BITMIME_AND_UTF8,
    );
    assert!(after.contains("NUL =00 in"), "{after}");
}

#[test]
fn a_message_within_a_message_is_converted_inside() {
    let text = "Content-Type: message/rfc822\r\nContent-Transfer-Encoding: 8bit\r\n\r\nSubject: \u{fc}\r\n\r\n\u{fc}\r\n";
    let after = convert_for_next_hop(text, NextHopSupport::default());
    assert!(after.starts_with("Content-Type: message/rfc822\r\nContent-Transfer-Encoding: 7bit\r\n\r\nSubject: =?utf-8?q?=C3=BC?=\r\n"), "{after}");
    assert!(
        after.ends_with("Content-Transfer-Encoding: quoted-printable\r\n\r\n=C3=BC\r\n"),
        "{after}"
    );
}

/// Conversion never creates a line that looks like a MIME delimiter. Otherwise a malware scanner
/// would see different parts than the mail client.
#[test]
fn no_line_becomes_a_delimiter() {
    for encoding in ["8bit", "quoted-printable", "base64"] {
        for before in (60..80).chain(960..1000) {
            let body = format!("\u{fc}--b\r\n{}--b--y\u{fc}--b", "x".repeat(before));
            let text = format!(
                "Content-Type: multipart/mixed; boundary=b\r\n\r\n--b\r\nContent-Transfer-Encoding: {encoding}\r\n\r\n{body}\r\n--b--\r\n"
            );
            let after = convert_for_next_hop(&text, NextHopSupport::default());
            assert!(after.is_ascii());
            assert_eq!(after.matches("\n--b").count(), 2, "{after}");
        }
    }
}

/// An attached message that starts with an mbox line keeps its header. Otherwise the header fields
/// would be encoded with the body and displayed.
#[test]
fn mbox_message_keeps_its_header() {
    let line = "From a@b.example Thu Dec 17 10:00:00 2026\r\n";
    let text = format!(
        "Content-Type: message/rfc822\r\n\r\n{line}Content-Type: text/plain; charset=utf-8\r\n\r\n\u{fc}\r\n"
    );
    let after = convert_for_next_hop(text, NextHopSupport::default());
    assert!(
        after.ends_with(&format!("\r\n\r\n{line}Content-Type: text/plain; charset=utf-8\r\nMIME-Version: 1.0\r\nContent-Transfer-Encoding: quoted-printable\r\n\r\n=C3=BC\r\n")),
        "{after}"
    );
}

#[test]
fn ambiguous_or_over_limit_messages_are_unchanged() {
    let nested = |depth: usize| -> String {
        let open = |n| format!("Content-Type: multipart/mixed; boundary=b{n}x\r\n\r\n--b{n}x\r\n");
        (0..depth).map(open).collect::<String>() + "\r\n\u{fc}\r\n"
    };
    let bounded = |bytes| {
        let boundary = "b".repeat(bytes);
        format!(
            "Content-Type: multipart/mixed; boundary={boundary}\r\n\r\n--{boundary}\r\n\r\n\u{fc}\r\n"
        )
    };
    let parts = |count| {
        format!(
            "Content-Type: multipart/mixed; boundary=b\r\n\r\n{}\r\n\u{fc}\r\n",
            "--b\r\n\r\n".repeat(count)
        )
    };
    let fields = |bytes: usize| format!("{}\r\n\u{fc}\r\n", "X: y\r\n".repeat(bytes / 6));
    let parameters = |count| {
        format!(
            "Content-Type: text/plain{}\r\n\r\n\u{fc}\r\n",
            ";\r\n a=b".repeat(count)
        )
    };
    let tiny_parts = |count| {
        format!(
            "Content-Type: multipart/mixed; boundary=b\r\n\r\n{}",
            "--b\r\n\r\n\u{fc}\r\n".repeat(count)
        )
    };
    let twice = |other: &str| {
        format!(
            "Content-Transfer-Encoding: 8bit\r\nContent-Transfer-Encoding: {other}\r\n\r\n\u{fc}\r\n"
        )
    };
    let behind = |more: &str| {
        format!(
            "Content-Type: multipart/mixed; boundary=b\r\n\r\n--b\r\n\r\n\u{fc}\r\n--b{more}\r\n\r\nx\r\n"
        )
    };
    for (text, changes) in [
        (nested(NESTING_DEPTH_MAX), true),
        (nested(NESTING_DEPTH_MAX + 1), false),
        (bounded(BOUNDARY_BYTES_MAX), true),
        (bounded(BOUNDARY_BYTES_MAX + 1), false),
        (parts(1000), true),
        (parts(message::mime::PARTS_PER_MESSAGE_MAX as usize), false),
        (fields(message::mime::HEADER_BYTES_MAX - 100), true),
        (fields(message::mime::HEADER_BYTES_MAX + 100), false),
        (parameters(message::mime::PARAMETERS_PER_FIELD_MAX), true),
        (
            parameters(message::mime::PARAMETERS_PER_FIELD_MAX + 1),
            false,
        ),
        (tiny_parts(300), true),
        (tiny_parts(1000), false),
        (twice("8bit"), true),
        (twice("base64"), false),
        (behind(""), true),
        (behind(" "), true),
        (behind("c"), false),
        (behind("--"), true),
        (behind("--\r\n--b--"), true),
        // A part that follows the closing delimiter makes the message ambiguous, so it is not
        // converted. Some programs end every part with a closing delimiter.
        (behind("--\r\n--b"), false),
    ] {
        let head = &text[..text.len().min(100)];
        assert_eq!(
            build_conversion_plan(text.as_bytes(), NextHopSupport::default()).changes_message(),
            changes,
            "{head}"
        );
    }
}

#[test]
fn missing_blank_line_before_body_is_added() {
    let after = convert_for_next_hop(
        "Received: by x\r\nSch\u{f6}n\r\nX: y\r\n",
        NextHopSupport::default(),
    );
    assert!(
        after.ends_with("quoted-printable\r\n\r\nSch=C3=B6n\r\nX: y\r\n"),
        "{after}"
    );
    // The blank line is also added for a nested message whose only line is unterminated.
    let after = convert_for_next_hop(
        "Content-Type: message/rfc822\r\n\u{fc}X: ",
        NextHopSupport::default(),
    );
    assert_eq!(
        convert_for_next_hop(&after, NextHopSupport::default()),
        after
    );
    assert!(after.starts_with("Content-Type: message/rfc822\r\n\r\nMIME-Version: 1.0\r\n"));
    let after = convert_for_next_hop(
        format!("{}\r\n", "\u{fc}".repeat(3000)),
        NextHopSupport::default(),
    );
    let message = MessageParser::default().parse(&after).unwrap();
    assert_eq!(
        message.body_text(0).unwrap().trim_end(),
        "\u{fc}".repeat(3000)
    );
}

/// Pathological inputs must not take quadratic time.
#[test]
fn time_is_linear_in_the_size() {
    const INPUT_BYTES: usize = 1 << 19;
    let check = |head: &str, one: &str, size, tail: &str| {
        assert_linear_time(&format!("{head:?} {one:?}"), size, |size| {
            let text = format!("{head}{}{tail}", one.repeat(size / one.len()));
            convert_for_next_hop(&text, NextHopSupport::default());
        });
    };
    let tree = "Content-Type: multipart/mixed; boundary=b\r\n\r\n--b\r\n\r\n\u{fc}\r\n";
    for one in [
        "--b\r\n",
        "--",
        "--\r\n",
        "\r",
        "\r\n-",
        "\u{fc}",
        "\r\n--b\r\nTo: \"<(\u{fc}",
        "=\u{fc}?=?",
        "--b\r\nx\r\n",
    ] {
        check(tree, one, INPUT_BYTES, "");
    }
    for one in ["\r", "\r ", "x", "x ", " ", "\r\n ", "From ", "From a Thu "] {
        let head = "Content-Type: message/rfc822\r\n\r\n\u{fc}: ";
        for head in [head, &head[..head.len() - 4]] {
            check(head, one, INPUT_BYTES, "");
        }
    }
    for one in [
        "<", "(", "\"", "\u{fc} ", "\u{fc},", "=?", "(\u{fc}", "\u{fc}<", ";\u{fc}=", "\u{fc}@",
    ] {
        for name in ["Subject", "To", "Content-Disposition", "References"] {
            check(&format!("{name}: \u{fc}"), one, 50_000, "\r\n\r\nx\r\n");
        }
    }
    // Each repeated Content-Type field is compared with the first one, which is very long here.
    assert_linear_time("repeated field", 250_000, |size| {
        let (padding, repeated) = (" ".repeat(size), "Content-Type:\r\n".repeat(size * 8 / 125));
        let text = format!("Content-Type:{padding}\r\n{repeated}\r\n\u{fc}\r\n");
        convert_for_next_hop(&text, NextHopSupport::default());
    });
}
