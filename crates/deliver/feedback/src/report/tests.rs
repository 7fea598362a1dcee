//! Tests the parser on hand-written bounces and complaints in the formats of common servers.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const POSTFIX_BOUNCE_PART: &str = "Content-Description: Delivery report
Content-Type: message/delivery-status

Reporting-MTA: dns; mx.else.example
X-Postfix-Queue-ID: 4F2A1

Final-Recipient: rfc822; bob@else.example
Original-Recipient: rfc822;bob@else.example
Action: failed
Status: 5.1.1
Diagnostic-Code: X-Postfix; unknown user:
    \"bob\"

Final-Recipient: rfc822; slow@else.example
Action: delayed
Status: 4.4.1
";
const EXIM_BOUNCE_PART: &str = "Content-type: message/delivery-status

Reporting-MTA: dns; mx.else.example

Action: failed
Final-Recipient: rfc822;bob@else.example
Status: 5.0.0
Diagnostic-Code: smtp; 550-5.2.2 over quota
";
const EXCHANGE_BOUNCE_PARTS: &str = "Content-Type: multipart/alternative; differences=Content-Type;
\tboundary=\"outer-2\"

--outer-2
Content-Type: text/html

<p>Not delivered.</p>
--outer-2--
--outer
Content-Type: message/delivery-status

Reporting-MTA: dns;mx.else.example

Final-recipient: RFC822;<Bob@ELSE.example>
Action: Failed
Status: 5.1.10
Diagnostic-Code: smtp;550 5.1.10 RESOLVER.ADR.RecipientNotFound; Recipient not found
";
const GMAIL_BOUNCE_PARTS: &str = "Content-Type: multipart/related; boundary=inner

--inner
Content-Type: image/png
Content-Transfer-Encoding: base64

iVBORw0KGgo=
--inner--
--outer
Content-Type: message/delivery-status


Reporting-MTA: dns; mx.else.example


Final-Recipient: rfc822; bob@else.example (Bob)
Action: failed (gave up)
Status: 4.1.1 (temporary)
Diagnostic-Code: smtp; 450 4.1.1 user unknown
";
const UTF8_BOUNCE_PART: &str = "Content-Type: message/global-delivery-status
Content-Transfer-Encoding: quoted-printable

Reporting-MTA: dns; mx.else.example

Final-Recipient: utf-8; j\\x{F6}rg@b=C3=BCcher.example
Action: failed
Status: 5.1.1
";
const ARF_COMPLAINT_PART: &str = "Content-Type: message/feedback-report

Feedback-Type: Abuse
User-Agent: Loop/1.0
Version: 1
Original-Mail-From: <first@b.example>
Original-Rcpt-To: <bob@else.example>
Original-Rcpt-To: redacted
";

fn wrap_in_multipart_report(middle: &str) -> String {
    let text = format!(
        "Content-Type: multipart/report;\n\tboundary=\"outer\"\n\n--outer\n\nThis is a report.\n--outer\n{middle}\n--outer\n\
         Content-Type: message/rfc822\n\nAuthentication-Results: mx; spf=pass smtp.mailfrom=third@b.example;\n\
         Return-Path: <second@b.example>\nFrom: Ann <ann@shop.example>\nTo: carol@else.example\n\nHello\n--outer--\n"
    );
    text.replace('\n', "\r\n")
}

fn parse(middle: &str) -> Report {
    Report::parse(wrap_in_multipart_report(middle).as_bytes())
}

fn mailbox(text: &str) -> Mailbox {
    Mailbox::parse(text, true).unwrap()
}

#[test]
fn failures_of_common_servers_are_read() {
    let (bob, unknown) = ("bob@else.example", Reason::UnknownRecipient);
    for (sample, recipient, status, reason) in [
        (POSTFIX_BOUNCE_PART, bob, "5.1.1", unknown),
        (EXIM_BOUNCE_PART, bob, "5.2.2", Reason::Mailbox),
        (EXCHANGE_BOUNCE_PARTS, "Bob@else.example", "5.1.10", unknown),
        (GMAIL_BOUNCE_PARTS, bob, "4.1.1", Reason::Other),
        (UTF8_BOUNCE_PART, "jörg@bücher.example", "5.1.1", unknown),
    ] {
        let Report::Bounce(Bounce { failures, .. }) = parse(sample) else {
            panic!("{sample}")
        };
        assert_eq!(failures.len(), 1, "{sample}");
        assert_eq!(failures[0].recipient, Some(mailbox(recipient)));
        let detail = &failures[0].detail;
        assert_eq!((&*detail.status, detail.reason), (status, Some(reason)));
        assert_eq!(&*detail.reporter, "mx.else.example");
    }
}

#[test]
fn base64_and_large_returned_message_parse_identically() {
    let (header, body) = POSTFIX_BOUNCE_PART.split_once("\n\n").unwrap();
    let body = data_encoding::BASE64_MIME
        .encode(body.as_bytes())
        .replace('\r', "");
    let encoded = format!("{header}\nContent-Transfer-Encoding: BASE64\n\n{body}");
    assert_eq!(parse(&encoded), parse(POSTFIX_BOUNCE_PART));
    let large = wrap_in_multipart_report(POSTFIX_BOUNCE_PART)
        .replace("Hello", &"x".repeat(REPORT_BYTES_MAX));
    assert_eq!(Report::parse(large.as_bytes()), parse(POSTFIX_BOUNCE_PART));
}

#[test]
fn a_complaint_gives_recipients_and_return_paths() {
    let Report::Complaint(found) = parse(ARF_COMPLAINT_PART) else {
        panic!("it is no complaint")
    };
    assert_eq!(found.recipients, ["bob@else.example", "redacted"]);
    let paths = ["first@b.example", "second@b.example", "third@b.example"];
    assert_eq!(found.return_paths[..3], paths.map(mailbox));
    assert_eq!(
        (&*found.detail.status, &*found.detail.reporter),
        ("abuse", "Loop/1.0")
    );
}

/// Covers complaints that the ARF parser of `mail-auth` would drop in part or entirely.
#[test]
fn complaints_keep_every_recipient_and_feedback_type() {
    let both = &["bob@else.example", "redacted"][..];
    let opt_out = ARF_COMPLAINT_PART
        .replace("Abuse", "opt-out")
        .replace("Original-Rcpt-To", "Removal-Recipient");
    for (report, status) in [
        (ARF_COMPLAINT_PART.to_owned(), "abuse"),
        (
            ARF_COMPLAINT_PART.replace("Abuse", "abuse (spam button)"),
            "abuse",
        ),
        (opt_out, "opt-out"),
    ] {
        let Report::Complaint(found) = parse(&report) else {
            panic!("not a complaint: {report}")
        };
        assert_eq!(found.recipients, both, "{report}");
        assert_eq!(&*found.detail.status, status);
    }
}

/// Fails when `mail-auth` is upgraded, as a reminder to recheck the gaps in its ARF parser. No test
/// can call that parser directly, because its `report` feature is disabled.
#[test]
fn arf_gaps_were_checked_against_the_locked_mail_auth() {
    let lock = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../Cargo.lock");
    let lock = std::fs::read_to_string(lock).unwrap();
    assert!(
        lock.contains("name = \"mail-auth\"\nversion = \"0.13.3\"\n"),
        "check whether `Feedback::parse_arf` still has the gaps listed in report/mod.rs"
    );
}

#[test]
fn address_in_display_name_or_comment_is_not_the_recipient() {
    for value in [
        "rfc822; (bob@else.example) eve@else.example",
        "rfc822; \"bob@else.example\" <eve@else.example>",
    ] {
        assert_eq!(parse_address_field(value), None, "{value}");
    }
    let twice = parse_address_field("rfc822; bob@else.example <bob@else.example>");
    assert_eq!(twice, Some(mailbox("bob@else.example")));
}

#[test]
fn other_mail_is_neither_bounce_nor_complaint() {
    for middle in [
        EXIM_BOUNCE_PART.replace("failed", "delayed"),
        EXIM_BOUNCE_PART.replace("failed", "delivered"),
        ARF_COMPLAINT_PART.replace("Abuse", "not-spam"),
        ARF_COMPLAINT_PART.replace("Abuse", "auth-failure"),
        format!("Content-Type: message/rfc822\n\n{EXIM_BOUNCE_PART}"),
        format!(
            "\n{}\n--outer\n{EXIM_BOUNCE_PART}",
            "x".repeat(REPORT_BYTES_MAX)
        ),
        "Content-Type: message/rfc822\n\n".repeat(8_000),
    ] {
        assert_eq!(parse(&middle), Report::Other, "{middle:.300}");
    }
}

#[test]
fn damaged_reports_give_bounded_plain_text() {
    let samples = [
        POSTFIX_BOUNCE_PART,
        EXIM_BOUNCE_PART,
        EXCHANGE_BOUNCE_PARTS,
        GMAIL_BOUNCE_PARTS,
        UTF8_BOUNCE_PART,
        ARF_COMPLAINT_PART,
    ]
    .map(wrap_in_multipart_report);
    let long = "é".repeat(400);
    let pieces = [
        "\n",
        "\n\n",
        "\x1b",
        ";",
        "\"",
        "=",
        "=?",
        "\\x{",
        "--outer\n",
        long.as_str(),
    ];
    let mut read = 0;
    for seed in 0..5_000 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut bytes = samples[random.random_range(0..samples.len())]
            .clone()
            .into_bytes();
        for _ in 0..4 {
            let at = random.random_range(0..bytes.len());
            let piece = pieces[random.random_range(0..pieces.len())].as_bytes();
            match random.random_range(0..10u8) {
                0 => bytes.truncate(at + 1),
                1..=4 => bytes[at] = random.random(),
                _ => bytes = [&bytes[..at], piece, &bytes[at..]].concat(),
            }
        }
        let details: Vec<BounceOrComplaint> = match Report::parse(&bytes) {
            Report::Bounce(bounce) => {
                let bob = "bob@else.example";
                let in_text = bounce.failures_in_text(&[bob].into(), Some(bob));
                let listed = bounce.failures.into_iter().map(|one| one.detail);
                listed.chain(in_text.into_iter().map(|one| one.1)).collect()
            }
            Report::Complaint(complaint) => vec![complaint.detail],
            Report::Other => Vec::new(),
        };
        read += details.len();
        for text in details
            .iter()
            .flat_map(|one| [&one.reporter, &one.status, &one.text])
        {
            assert!(
                text.len() <= TEXT_BYTES_MAX && !text.contains(char::is_control),
                "seed {seed}"
            );
        }
    }
    assert!(read > 300, "only {read} reports were still readable");
}
