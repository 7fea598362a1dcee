//! Parses bounces and complaints. All of their content is untrusted.
//!
//! A bounce has status fields (`status`), human-readable text (`notice`), or both.
//!
//! Complaints (ARF, RFC 5965) are not parsed with `mail-auth`. Version 0.13.3 keeps only the last
//! `Original-Rcpt-To`, and drops `opt-out` reports, `Removal-Recipient` and a feedback type
//! followed by a comment. Its `report` feature would also add an XML parser and a ZIP
//! library.

mod diagnostic;
mod notice;
mod parts;
mod status;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;

use events::{BounceOrComplaint, Reason};
use message::Mailbox;
use message::feedback::{RETURN_PATH_FIELD, parse_return_path_field};

use notice::BounceText;
use parts::{HeaderFields, MimePart};
use status::ReportedOutcome;

/// Maximum bytes parsed of a bounce or complaint. Its own fields precede the returned message,
/// which may be large.
pub const REPORT_BYTES_MAX: usize = 256 * 1024;
/// Maximum recipients or quoted addresses read per bounce or complaint. A queue item has at most
/// 100 recipients, and aliases add some.
const ADDRESSES_PER_REPORT_MAX: usize = 500;
/// Maximum bytes of bounce or complaint text stored in an event. Same as the limit for a next hop's
/// reply.
const TEXT_BYTES_MAX: usize = 512;

const DELIVERY_STATUS_MEDIA_TYPES: &[&str] =
    &["message/delivery-status", "message/global-delivery-status"];
const RETURNED_MESSAGE_MEDIA_TYPES: &[&str] = &[
    "message/rfc822",
    "text/rfc822-headers",
    "message/rfc822-headers",
    "message/global",
    "message/global-headers",
];
/// Feedback types that count as complaints. Excludes `not-spam` and `auth-failure`.
const COMPLAINT_FEEDBACK_TYPES: &[&str] = &["abuse", "fraud", "virus", "opt-out", "other"];
/// Header field that Outlook.com adds to the message attached to a complaint. Nothing else
/// identifies its older complaint format.
const OUTLOOK_RECIPIENT_FIELD: &str = "X-HmXmrOriginalRecipient";

/// A parsed message received at a feedback address.
#[derive(PartialEq, Debug)]
pub(crate) enum Report {
    /// At least one recipient failed.
    Bounce(Bounce),
    Complaint(Complaint),
    /// An automatic reply, or a notification of delay or success.
    Other,
}

/// A parsed bounce.
#[derive(PartialEq, Debug, Default)]
pub(crate) struct Bounce {
    /// The failures listed in the status fields.
    pub(crate) failures: Vec<Failure>,
    /// The human-readable text. `None` if it may also name recipients that did not fail.
    notice: Option<BounceText>,
}

impl Bounce {
    /// Returns the failures of `recipients` that the free text reports, by lower-case address.
    /// `sole` is the message's only recipient, assumed to have failed if the bounce names no
    /// address.
    pub(crate) fn failures_in_text(
        &self,
        recipients: &BTreeSet<&str>,
        sole: Option<&str>,
    ) -> Vec<(String, BounceOrComplaint)> {
        let Some(notice) = &self.notice else {
            return Vec::new();
        };
        let has_address = |one: &Failure| one.recipient.is_some() || one.original.is_some();
        let names_others = self.failures.iter().any(has_address)
            || notice.lists_other_failed_addresses(recipients);
        let mut found = notice.failures_for_recipients(recipients);
        // If the bounce also names another address, that one may be the nonexistent mailbox behind
        // an alias or a forward. Do not suppress the recipient then.
        let mut is_doubtful = names_others;
        if let Some(sole) = sole.filter(|_| found.is_empty() && !names_others) {
            found.push((sole.to_owned(), notice.failure_from_whole_text(sole)));
            is_doubtful = true;
        }
        found.retain(|(address, _)| !notice.is_written_by(address));
        if is_doubtful {
            found
                .iter_mut()
                .for_each(|(_, detail)| exempt_from_suppression(detail));
        }
        found
    }
}

/// Keeps a failure from counting towards suppression.
pub(crate) fn exempt_from_suppression(detail: &mut BounceOrComplaint) {
    if detail.reason == Some(Reason::UnknownRecipient) {
        detail.reason = Some(Reason::Other);
    }
}

/// One failed recipient.
#[derive(PartialEq, Debug)]
pub(crate) struct Failure {
    /// The address that failed.
    pub(crate) recipient: Option<Mailbox>,
    /// The address before aliases and forwarding.
    pub(crate) original: Option<Mailbox>,
    pub(crate) detail: BounceOrComplaint,
}

/// A recipient reported a message as unwanted.
#[derive(PartialEq, Debug)]
pub(crate) struct Complaint {
    /// The complaining recipients, in lower case. Providers often redact or omit them, so they may
    /// be invalid addresses.
    pub(crate) recipients: Vec<String>,
    /// Addresses that may be the message's return path, the likeliest first.
    pub(crate) return_paths: Vec<Mailbox>,
    pub(crate) detail: BounceOrComplaint,
}

impl Report {
    pub(crate) fn parse(message: &[u8]) -> Report {
        let (header, parts) = split_truncated_message(message);
        let find = |types: &[&str]| {
            let part = parts
                .iter()
                .find(|part| types.contains(&part.media_type.as_str()));
            part.map(|part| part.text.trim_start())
        };
        let returned = find(RETURNED_MESSAGE_MEDIA_TYPES);
        let returned_header = HeaderFields::parse(returned.unwrap_or_default());
        if let Some(text) = find(&["message/feedback-report"]) {
            return parse_complaint(&HeaderFields::parse(text), &returned_header);
        }
        let status = find(DELIVERY_STATUS_MEDIA_TYPES);
        let notice = BounceText::new(&header, &parts, returned.is_some());
        match parse_bounce(status, notice) {
            Report::Other
                if status.is_none() && !returned_header.get(OUTLOOK_RECIPIENT_FIELD).is_empty() =>
            {
                let fields = HeaderFields::parse("Feedback-Type: abuse\nUser-Agent: Outlook.com");
                parse_complaint(&fields, &returned_header)
            }
            report => report,
        }
    }
}

/// Returns the email addresses that appear in the body of `message`.
pub(crate) fn mentioned_addresses(message: &[u8]) -> Vec<Mailbox> {
    let (_, parts) = split_truncated_message(message);
    find_mailboxes(parts.iter().map(|part| part.text.as_str()))
}

fn split_truncated_message(message: &[u8]) -> (HeaderFields, Vec<MimePart>) {
    parts::split_into_mime_parts(&message[..message.len().min(REPORT_BYTES_MAX)])
}

fn parse_bounce(status: Option<&str>, notice: BounceText) -> Report {
    // Some servers and gateways put the status fields into the text.
    let status = match status {
        Some(text) => status::parse(text),
        None => status::parse_in_text(notice.text()),
    };
    let has = |outcome| status.recipients.iter().any(|one| one.outcome() == outcome);
    let is_bounce = has(ReportedOutcome::Failed)
        || !has(ReportedOutcome::NotFailed) && notice.reports_failure();
    if !is_bounce {
        return Report::Other;
    }
    Report::Bounce(Bounce {
        failures: status.failed_recipients(&notice),
        notice: (!has(ReportedOutcome::NotFailed)).then_some(notice),
    })
}

fn parse_complaint(fields: &HeaderFields, returned: &HeaderFields) -> Report {
    let feedback_type = first_word_lowercase(fields.get("Feedback-Type"));
    if !COMPLAINT_FEEDBACK_TYPES.contains(&feedback_type.as_str()) {
        return Report::Other;
    }
    // Ignore the To field: it is the same in every recipient's copy.
    let recipients = fields
        .get_all("Original-Rcpt-To")
        .chain(fields.get_all("Removal-Recipient"))
        .chain(returned.get_all(OUTLOOK_RECIPIENT_FIELD))
        .chain(returned.get_all("Delivered-To"));
    // Received and Authentication-Results quote the return path too, as in `smtp.mailfrom=`.
    let anywhere = returned.all.iter().flat_map(|field| field.1.split('='));
    let stated = fields
        .get_all("Original-Mail-From")
        .chain(returned.get_all("Return-Path"));
    let reporter = match strip_type_prefix(fields.get("Reporting-MTA")) {
        "" => fields.get("User-Agent"),
        host => host,
    };
    let repeated = returned
        .get_all(RETURN_PATH_FIELD)
        .filter_map(parse_return_path_field);
    let return_paths = repeated.chain(find_mailboxes(stated.chain(anywhere)));
    Report::Complaint(Complaint {
        recipients: recipients
            .take(ADDRESSES_PER_REPORT_MAX)
            .map(normalize_complainant_address)
            .collect(),
        return_paths: return_paths.take(ADDRESSES_PER_REPORT_MAX).collect(),
        detail: BounceOrComplaint {
            reporter: to_truncated_line(reporter),
            status: feedback_type.into(),
            ..BounceOrComplaint::default()
        },
    })
}

fn normalize_complainant_address(value: &str) -> String {
    match parse_address_field(value) {
        Some(mailbox) => mailbox.to_string().to_lowercase(),
        None => events::trim_angle_brackets(strip_type_prefix(value)).to_lowercase(),
    }
}

fn find_mailboxes<'a>(texts: impl Iterator<Item = &'a str>) -> Vec<Mailbox> {
    texts
        .flat_map(|text| text.split(|c: char| c.is_whitespace() || "<>()\",;:".contains(c)))
        .filter(|word| word.contains('@'))
        .take(ADDRESSES_PER_REPORT_MAX)
        .filter_map(|word| Mailbox::parse(word, true).ok())
        .collect()
}

/// Parses `rfc822; bob@else.example`, also without the type, in angle brackets or with a comment.
/// Returns `None` if the value has two different addresses.
fn parse_address_field(value: &str) -> Option<Mailbox> {
    let text = decode_unicode_escapes(strip_type_prefix(value));
    let whole = Mailbox::parse(events::trim_angle_brackets(&text), true).ok();
    whole.or_else(|| {
        let mut all = find_mailboxes(std::iter::once(text.as_str())).into_iter();
        all.next().filter(|first| all.all(|other| other == *first))
    })
}

/// Decodes `\x{F6}` (RFC 6533 section 3).
fn decode_unicode_escapes(text: &str) -> String {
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

/// Strips a type prefix such as `dns;` or `smtp;`.
fn strip_type_prefix(value: &str) -> &str {
    match value.split_once(';') {
        Some((name, rest)) if !name.trim().contains([' ', '"', '@']) => rest.trim(),
        _ => value.trim(),
    }
}

/// Returns the first word of `value` in lower case, without any comment that follows it.
fn first_word_lowercase(value: &str) -> String {
    let mut words = value.split(|c: char| c.is_whitespace() || c == '(');
    words.next().unwrap_or_default().to_ascii_lowercase()
}

/// Unfolds `value`, removes control characters and truncates it.
fn to_truncated_line(value: &str) -> Arc<str> {
    let words = value.split(|c: char| c.is_whitespace() || c.is_control());
    let line = words
        .filter(|word| !word.is_empty())
        .collect::<Vec<_>>()
        .join(" ");
    line[..line.floor_char_boundary(TEXT_BYTES_MAX)].into()
}
