//! Reads delivery status notifications (RFC 3464, RFC 6533) and feedback reports (RFC 5965). All that they say is a stranger's claim.

mod parts;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use events::{Feedback, Reason};
use mail::{EnhancedCode, Mailbox};

use parts::{Fields, Part, parts};

/// Octets that are read of a report. Its fields come before the returned message, which may be large.
pub const REPORT_OCTETS_MAX: usize = 256 * 1024;
/// Recipients, or quoted addresses, that are read of a report. An item has at most 100 recipients, and aliases add some.
const ADDRESSES_MAX: usize = 500;
/// Octets of a report's text in an event: as many as of a next hop's reply.
const TEXT_OCTETS_MAX: usize = 512;

const STATUS_TYPES: &[&str] = &["message/delivery-status", "message/global-delivery-status"];
const RETURNED_TYPES: &[&str] = &[
    "message/rfc822",
    "text/rfc822-headers",
    "message/rfc822-headers",
    "message/global",
    "message/global-headers",
];
/// Feedback types by which a recipient objects; `not-spam` and `auth-failure` are not among them.
const COMPLAINT_TYPES: &[&str] = &["abuse", "fraud", "virus", "other"];

/// What came back.
#[derive(PartialEq, Debug)]
pub(crate) enum Report {
    /// At least one recipient failed.
    Bounce(Vec<Failure>),
    Complaint(Complaint),
    /// An automatic reply, a notice of delay or success, or a bounce in free text.
    Other,
}

/// One failed recipient.
#[derive(PartialEq, Debug)]
pub(crate) struct Failure {
    /// The address that failed.
    pub(crate) recipient: Option<Mailbox>,
    /// The address before aliases and forwarding.
    pub(crate) original: Option<Mailbox>,
    pub(crate) detail: Feedback,
}

/// A recipient reported a message as unwanted.
#[derive(PartialEq, Debug)]
pub(crate) struct Complaint {
    /// Who complained, in lower case. Providers often redact them or leave them out, so they need
    /// not be valid addresses.
    pub(crate) recipients: Vec<String>,
    /// Addresses that may be the message's return path, the likeliest first.
    pub(crate) return_paths: Vec<Mailbox>,
    pub(crate) detail: Feedback,
}

impl Report {
    pub(crate) fn parse(message: &[u8]) -> Report {
        let parts = bounded_parts(message);
        let find = |types: &[&str]| {
            let part = parts
                .iter()
                .find(|part| types.contains(&part.media_type.as_str()));
            part.map(|part| part.text.trim_start())
        };
        if let Some(text) = find(&["message/feedback-report"]) {
            let returned = Fields::parse(find(RETURNED_TYPES).unwrap_or_default());
            return complaint(&Fields::parse(text), &returned);
        }
        find(STATUS_TYPES).map_or(Report::Other, bounce)
    }
}

/// The addresses that the body of a message mentions.
pub(crate) fn mentioned(message: &[u8]) -> Vec<Mailbox> {
    addresses_in(bounded_parts(message).iter().map(|part| part.text.as_str()))
}

fn bounded_parts(message: &[u8]) -> Vec<Part> {
    parts(&message[..message.len().min(REPORT_OCTETS_MAX)])
}

fn bounce(status: &str) -> Report {
    let reporter = one_line(untyped(Fields::parse(status).get("Reporting-MTA")));
    let groups = status.split("\n\n").take(ADDRESSES_MAX);
    let failures: Vec<Failure> = groups
        .map(|group| Fields::parse(group.trim_start()))
        .filter(|fields| keyword(fields.get("Action")) == "failed")
        .map(|fields| failure(&fields, reporter.clone()))
        .collect();
    match failures.is_empty() {
        true => Report::Other,
        false => Report::Bounce(failures),
    }
}

fn failure(fields: &Fields, reporter: Arc<str>) -> Failure {
    let text = one_line(untyped(fields.get("Diagnostic-Code")));
    let mut words = text.split([' ', '-']);
    let code: u16 = words.next().and_then(|word| word.parse().ok()).unwrap_or(0);
    let quoted = words.next().and_then(EnhancedCode::parse);
    let stated = EnhancedCode::parse(&keyword(fields.get("Status")));
    // Exim states 5.0.0 whatever the next host said.
    let status = stated
        .filter(|status| status.subject != 0)
        .or(quoted)
        .or(stated);
    let status = status.map(|status| status.to_string()).unwrap_or_default();
    let reason = match smtp::client::reason(code, &status, &text) {
        // The host gave up after temporary failures, which do not show that the address is wrong.
        Reason::UnknownRecipient if status.starts_with('4') || code / 100 == 4 => Reason::Other,
        reason => reason,
    };
    Failure {
        recipient: address(fields.get("Final-Recipient")),
        original: address(fields.get("Original-Recipient")),
        detail: Feedback {
            reporter,
            status: status.into(),
            text,
            reason: Some(reason),
        },
    }
}

fn complaint(fields: &Fields, returned: &Fields) -> Report {
    let feedback_type = keyword(fields.get("Feedback-Type"));
    if !COMPLAINT_TYPES.contains(&feedback_type.as_str()) {
        return Report::Other;
    }
    // To is no evidence: every recipient's copy has the same.
    let recipients = fields
        .each("Original-Rcpt-To")
        .chain(returned.each("Delivered-To"));
    // Received and Authentication-Results quote the return path too, as in `smtp.mailfrom=`.
    let anywhere = returned.all.iter().flat_map(|field| field.1.split('='));
    let stated = fields
        .each("Original-Mail-From")
        .chain(returned.each("Return-Path"));
    let reporter = match untyped(fields.get("Reporting-MTA")) {
        "" => fields.get("User-Agent"),
        host => host,
    };
    Report::Complaint(Complaint {
        recipients: recipients.take(ADDRESSES_MAX).map(complainant).collect(),
        return_paths: addresses_in(stated.chain(anywhere)),
        detail: Feedback {
            reporter: one_line(reporter),
            status: feedback_type.into(),
            ..Feedback::default()
        },
    })
}

fn complainant(value: &str) -> String {
    match address(value) {
        Some(mailbox) => mailbox.to_string().to_lowercase(),
        None => events::bare(untyped(value)).to_lowercase(),
    }
}

fn addresses_in<'a>(texts: impl Iterator<Item = &'a str>) -> Vec<Mailbox> {
    texts
        .flat_map(|text| text.split(|c: char| c.is_whitespace() || "<>()\",;:".contains(c)))
        .filter(|word| word.contains('@'))
        .take(ADDRESSES_MAX)
        .filter_map(|word| Mailbox::parse(word, true).ok())
        .collect()
}

/// Reads `rfc822; bob@else.example`, also without the type, in angle brackets or with a comment.
/// A value with two different addresses names neither.
fn address(value: &str) -> Option<Mailbox> {
    let text = unescape(untyped(value));
    let whole = Mailbox::parse(events::bare(&text), true).ok();
    whole.or_else(|| {
        let mut all = addresses_in(std::iter::once(text.as_str())).into_iter();
        all.next().filter(|first| all.all(|other| other == *first))
    })
}

/// Decodes `\x{F6}` (RFC 6533 section 3).
fn unescape(text: &str) -> String {
    let mut pieces = text.split("\\x{");
    let mut plain = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let (hex, rest) = piece.split_once('}').unwrap_or_default();
        let Some(character) = u32::from_str_radix(hex, 16).ok().and_then(char::from_u32) else {
            return text.to_owned();
        };
        plain.push(character);
        plain.push_str(rest);
    }
    plain
}

/// A value without its type, such as `dns;` or `smtp;`.
fn untyped(value: &str) -> &str {
    match value.split_once(';') {
        Some((name, rest)) if !name.trim().contains([' ', '"', '@']) => rest.trim(),
        _ => value.trim(),
    }
}

/// The first word in lower case, without a comment after it.
fn keyword(value: &str) -> String {
    let mut words = value.split(|c: char| c.is_whitespace() || c == '(');
    words.next().unwrap_or_default().to_ascii_lowercase()
}

/// Unfolded, without control characters, and cut.
fn one_line(value: &str) -> Arc<str> {
    let words = value.split(|c: char| c.is_whitespace() || c.is_control());
    let line = words
        .filter(|word| !word.is_empty())
        .collect::<Vec<_>>()
        .join(" ");
    line[..line.floor_char_boundary(TEXT_OCTETS_MAX)].into()
}
