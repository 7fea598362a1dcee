//! Tests the events produced by bounces and complaints that do not follow RFC 3464 or RFC 5965.

use events::{Event, EventDetail, EventKind, Reason};
use message::Mailbox;
use message::feedback::return_path_field;

use crate::original::OriginalEnvelope;
use crate::report::Report;

const MAILER_DAEMON_HEADER: &str =
    "From: MAILER-DAEMON@gate.else.example\nSubject: Returned mail\n";

/// Returns the events that the bounce or complaint `report` produces for a message to `recipients`.
pub(crate) fn events_for_report(report: &[u8], recipients: &[String]) -> Vec<Event> {
    let accepted = recipients.iter().map(|recipient| Event {
        kind: EventKind::Accepted,
        recipient: recipient.as_str().into(),
        ..Event::default()
    });
    OriginalEnvelope::new(accepted.collect(), 0).events_for_report(&Report::parse(report))
}

pub(crate) fn bounce_reason(event: &Event) -> Option<Reason> {
    match &event.detail {
        EventDetail::Feedback(detail) => detail.reason,
        _ => None,
    }
}

/// Formats the events that `report` produces, such as `bob=mailbox carol=complained`, for a message
/// to these users of `else.example`.
fn summarize_events(report: &str, users: &[&str]) -> String {
    let recipients: Vec<String> = users
        .iter()
        .map(|user| format!("{user}@else.example"))
        .collect();
    let show = |event: &Event| {
        let class = bounce_reason(event).map_or(event.kind.as_str(), Reason::as_str);
        event
            .recipient
            .replace("@else.example", &format!("={class}"))
    };
    let report = report.replace('\n', "\r\n");
    let shown: Vec<String> = events_for_report(report.as_bytes(), &recipients)
        .iter()
        .map(show)
        .collect();
    shown.join(" ")
}

fn assert_outcomes(header: &str, table: &[(&str, &str)]) {
    for (body, expected) in table {
        let found = summarize_events(&format!("{header}\n{body}"), &["bob", "carol", "dave"]);
        assert_eq!(found, *expected, "{body}");
    }
}

#[test]
fn diagnostic_takes_precedence_over_status() {
    for (status, diagnostic, expected) in [
        ("5.1.1", "550 5.7.1 IP address blacklisted", "reputation"),
        (
            "5.1.3",
            "553 http://www.spamhaus.org/query/bl?ip=192.0.2.7",
            "reputation",
        ),
        ("5.1.1", "550 user is over quota", "mailbox"),
        ("5.1.1", "550 Not today", "other"),
        (
            "5.1.1",
            "550 5.1.1 <eve@forward.example>... User unknown",
            "other",
        ),
        ("5.2.0", "550 Unknown user", "other"),
        (
            "5.1.351",
            "550 5.1.351 unknown recipient or mailbox unavailable -> 550 No",
            "other",
        ),
        (
            "5.0.0",
            "5.1.0 - Unknown address error 550-'5.2.2 No room'",
            "mailbox",
        ),
        ("5.0.0", "552 Mailbox full", "mailbox"),
        ("5.0.0", "550 #5.1.0 Address rejected.", "unknown_recipient"),
        (
            "5.5.0",
            "550 Requested action not taken: mailbox unavailable",
            "unknown_recipient",
        ),
        (
            "5.4.1",
            "550 5.4.1 Recipient address rejected: Access denied",
            "unknown_recipient",
        ),
        (
            "5.1.1",
            "550 No such user; ask postmaster@else.example",
            "unknown_recipient",
        ),
    ] {
        let report = format!(
            "Content-Type: message/delivery-status\n\nFinal-Recipient: rfc822; bob@else.example\n\
             Action: failed\nStatus: {status}\nDiagnostic-Code: smtp; {diagnostic}\n"
        );
        assert_eq!(
            summarize_events(&report, &["bob"]),
            format!("bob={expected}"),
            "{diagnostic}"
        );
    }
}

#[test]
fn broken_status_fields_lose_no_recipient() {
    let table = [
        (
            "Final-Recipient: rfc822; bob@else.example\nAction: failed\nStatus: 5.1.1\n\
             Final-Recipient: rfc822; carol@else.example\nAction: failed\nStatus: 5.2.2\n\
             Final-Recipient: rfc822; dave@else.example\nAction: delayed\nStatus: 4.4.1\n",
            "bob=unknown_recipient carol=mailbox",
        ),
        (
            "Action : failed\n\nStatus : 5.2.2\n\nFinal-Recipient : rfc/822;bob@else.example\n",
            "bob=mailbox",
        ),
        (
            "Final-Recipient: rfc822; bob@else.example\nDiagnostic-Code: smtp; 550-Sorry\n\
             550 over quota\nStatus: 5.0.0\n \nFinal-Recipient: <carol@else.example>\nStatus: 5.1.1\n",
            "bob=mailbox carol=unknown_recipient",
        ),
        (
            "Final-Recipient: rfc822; bob@else.example\n\nAction: failed\n\nStatus: 5.1.1\n\n\
             Diagnostic-Code: smtp; 550 over quota\n",
            "bob=mailbox",
        ),
        (
            "Original-Recipient: <bob@else.example>\nAction: failed\nDiagnostic-Code: 550 No such user",
            "bob=unknown_recipient",
        ),
    ];
    for media_type in [
        "message/delivery-status",
        "text/plain",
        "multipart/report; boundary=x",
    ] {
        assert_outcomes(&format!("Content-Type: {media_type}\n"), &table);
    }
}

#[test]
fn free_text_recipients_get_adjacent_diagnostic() {
    assert_outcomes(
        MAILER_DAEMON_HEADER,
        &[
            (
                "<Bob@else.example>:\n192.0.2.9 said: 550 5.1.1 User\n unknown\n\n\
                 <carol@else.example>:\nThe mailbox is full.\n",
                "bob=unknown_recipient carol=mailbox",
            ),
            (
                "Your message\n  To: bob@else.example,\n   dave@else.example\n\
                 failed with 552 5.2.2 Sorry\nfor carol@else.example.\n",
                "carol=mailbox",
            ),
            (
                "bob@else.example... No such user\n\n--- Original message ---\nHi dave@else.example",
                "bob=unknown_recipient",
            ),
            (
                "--- Fatal errors ---\n<bob@else.example>\n\
                 --- Transient non-fatal errors ---\n<dave@else.example>\n",
                "bob=other",
            ),
            (
                "552 Over quota\n\n  bob@else.example\n  carol@else.example\n",
                "bob=mailbox carol=mailbox",
            ),
            (
                "You need to resend it.\n\nbob@else.example: 552 Over quota\n",
                "bob=mailbox",
            ),
            ("eve@else.example: 550 5.1.1 User unknown\n", ""),
        ],
    );
    assert_outcomes(
        "X-Failed-Recipients: bob@else.example\n",
        &[("Ei toimitettu.\n", "bob=other")],
    );
    assert_outcomes(
        &format!("{MAILER_DAEMON_HEADER}Content-Type: text/html\n"),
        &[(
            "<p>&lt;bob@else.example&gt;: 550 No such user</p>",
            "bob=unknown_recipient",
        )],
    );
}

#[test]
fn free_text_that_may_be_about_a_valid_address_does_not_suppress() {
    assert_outcomes(
        MAILER_DAEMON_HEADER,
        &[
            (
                "<<< 550 Access denied\n550 5.1.1 <bob@else.example>... User unknown\n",
                "bob=policy",
            ),
            (
                "bob@else.example\n  error after MAIL FROM:<a@b.example>:\n  550 5.1.1 User unknown\n",
                "bob=other",
            ),
            (
                "eve@forward.example\n  (for bob@else.example)\n  550 5.1.1 User unknown\n",
                "bob=other",
            ),
            (
                "bob@else.example\n  error after end of data: 550 Unknown user\n",
                "bob=other",
            ),
            (
                "550 User unknown\n\n  bob@else.example\n  carol@else.example\n",
                "bob=other carol=other",
            ),
            (
                "550 User unknown\n bob@else.example\n552 Full\n carol@else.example\n\
                 550 User unknown\n dave@else.example\n",
                "bob=other carol=other dave=other",
            ),
            ("bob@else.example: 450 4.1.1 User unknown\n", "bob=other"),
        ],
    );
}

#[test]
fn bounce_without_address_matches_only_sole_recipient() {
    let report =
        format!("{MAILER_DAEMON_HEADER}\nYour message could not be delivered: user unknown.\n");
    assert_eq!(summarize_events(&report, &["bob"]), "bob=other");
    assert_eq!(summarize_events(&report, &["bob", "carol"]), "");
    assert_eq!(
        summarize_events(&format!("{report}eve@else.example\n"), &["bob"]),
        ""
    );
}

#[test]
fn automatic_replies_and_delays_make_no_event() {
    for report in [
        "From: bob@else.example\nSubject: Away\n\nI am away. Call 555 0100 or bob@else.example.",
        "From: bob@else.example\nSubject: Away\n\nI could not be reached. Room 550 has my mail.",
        "From: desk@else.example\nSubject: Automatic reply: Payment failed\n\n\
         bob@else.example can not be reached today.",
        "From: desk@else.example\nSubject: Ticket 7\n\nIf your parcel was not delivered, ask bob@else.example.",
        "From: postmaster@else.example\nSubject: Delivery failure\n\n\
         bob@else.example: 451 later\nThe message will be\nretried for two days.",
        "From: postmaster@else.example\nSubject: Warning: undelivered\n\nbob@else.example: 451 later",
        "From: desk@else.example\nSubject: [7] Payment failed\n\nThanks.\n\n--- Original message ---\n",
        "From: desk@else.example\nSubject: [7] Payment failed\n\nThanks.\n1 Main St, Suite 400",
        "From: postmaster@else.example\nSubject: Undelivered\n\n\
         bob@else.example: we will keep trying for two days before giving up.",
        "From: postmaster@else.example\nSubject: Relayed\n\nSent to bob@else.example.\n\nReceived: by a",
    ] {
        assert_eq!(summarize_events(report, &["bob"]), "", "{report}");
    }
}

#[test]
fn both_outlook_complaint_formats_identify_the_message() {
    let signed = Mailbox::parse("pr1-token@bounces.shop.example", false).unwrap();
    let field = return_path_field(&signed).replace('\r', "");
    assert!(!field.contains('@'));
    let message = |parts: &str, recipient: &str| {
        format!(
            "From: staff@outlook.example\nContent-Type: multipart/mixed; boundary=b\n\n{parts}--b\n\
             Content-Type: message/rfc822\n\n{recipient}Return-Path: <redacted>\n{field}\nHi\n--b--\n"
        )
    };
    let older = message("", "X-HmXmrOriginalRecipient: <bob@else.example>\n");
    let newer = message(
        "--b\nContent-Type: message/feedback-report\n\nFeedback-Type: abuse\n",
        "",
    );
    for report in [&older, &newer] {
        let Report::Complaint(complaint) = Report::parse(report.as_bytes()) else {
            panic!("not a complaint: {report}")
        };
        assert_eq!(complaint.return_paths[0], signed);
        assert_eq!(summarize_events(report, &["bob"]), "bob=complained");
    }
    assert_eq!(
        summarize_events(&older, &["bob", "carol"]),
        "bob=complained"
    );
    assert_eq!(summarize_events(&message("", ""), &["bob"]), "");
}
