//! Composes delivery status notifications, or DSNs (RFC 3461 section 6, RFC 3462, RFC 3464,
//! RFC 6533), without I/O.
//!
//! A rejected DSN is lost, so DSNs are 7-bit clean and acceptable to every hop. Non-ASCII text and
//! long lines use quoted-printable, and non-ASCII addresses use the 7-bit form of RFC 6533. The
//! exception is the DSN's own recipient: if that address is not ASCII, the DSN requires SMTPUTF8.

mod original_fields;
mod seven_bit;

use std::fmt::Write;

use crate::limits::{DIAGNOSTIC_BYTES_MAX, RETURNED_HEADER_BYTES_MAX};
use crate::reply::{EnhancedCode, truncate_utf8};
use crate::time::format_rfc5322_date;
use original_fields::OriginalMessageFields;

/// The outcome that a DSN reports for all its recipients.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DsnAction {
    /// Delivery failed permanently (RFC 3464 2.3.3).
    Failed,
    /// Delivery is still being retried.
    Delayed,
    /// The message was relayed to a server that will not send DSNs.
    Relayed,
}

/// The per-recipient fields of a DSN.
#[derive(Clone, Debug)]
pub struct ReportedRecipient<'a> {
    /// The address as given in RCPT.
    pub address: &'a str,
    /// The original recipient with its address type (decoded ORCPT), or empty if unknown.
    pub original: &'a str,
    /// The status code. For failures, class 5 means the next hop rejected the recipient, and class
    /// 4 means retries expired (RFC 3463 section 2), which does not imply an invalid address.
    /// Delays use class 4.
    pub status: EnhancedCode,
    /// Reply code and text of the next hop, or `None` if there was no reply.
    pub reply: Option<(u16, &'a str)>,
    /// Human-readable cause, used when there is no reply.
    pub reason: &'a str,
    /// The host that was contacted, or `None` if none was reached.
    pub remote_host: Option<&'a str>,
    /// Time of the last attempt in milliseconds since the Unix epoch, or `None` if there was none
    /// or it is unknown.
    pub last_attempt_millis: Option<u64>,
    /// For delay notifications, the time at which retries end, in milliseconds since the Unix
    /// epoch.
    pub will_retry_until_millis: Option<u64>,
}

/// The input for composing a DSN.
#[derive(Clone, Debug)]
pub struct Dsn<'a> {
    /// The outcome to report.
    pub action: DsnAction,
    /// Domain of the reporting MTA. The DSN is sent from its postmaster.
    pub reporting_mta: &'a str,
    /// Unique ID for the MIME boundary and the Message-ID, normally the DSN's own ULID.
    pub id: &'a str,
    /// Creation time of the DSN, in milliseconds since the Unix epoch.
    pub now_millis: u64,
    /// Return path of the original message. Never empty, because DSNs never trigger DSNs.
    pub return_path: &'a str,
    /// The id under which the message was queued.
    pub queue_id: &'a str,
    /// Arrival time of the original message, in milliseconds since the Unix epoch.
    pub arrival_millis: u64,
    /// The recipients to report on. Never empty.
    pub recipients: &'a [ReportedRecipient<'a>],
    /// The original header block, optionally with its blank line. Truncated to
    /// [`RETURNED_HEADER_BYTES_MAX`].
    pub original_header: &'a [u8],
    /// The original body, if the full message should be returned. Omitted from the DSN unless it is
    /// 7-bit clean, so that the DSN stays deliverable.
    pub original_content: Option<&'a [u8]>,
    /// The sender's envelope ID (decoded ENVID), or empty if none.
    pub envelope_id: &'a str,
}

/// A composed DSN.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ComposedDsn {
    /// The whole message, with CRLF line ends.
    pub bytes: Vec<u8>,
    /// Size of the header block in bytes, including the blank line.
    pub header_size: usize,
    /// Header Message-ID with its angle brackets.
    pub message_id: String,
    /// Whether the DSN's recipient address is non-ASCII. That address appears in the header;
    /// everything else is 7-bit.
    pub smtputf8: bool,
}

impl Dsn<'_> {
    /// Builds the complete DSN message.
    pub fn compose(&self) -> ComposedDsn {
        let boundary = format!("=_{}", self.id);
        let message_id = format!("<{}@{}>", self.id, self.reporting_mta);
        let mut text = self.compose_header(&boundary, &message_id);
        let header_size = text.len();
        let explained = self.human_readable_part();
        write_mime_part(
            &mut text,
            &boundary,
            "Notification",
            TEXT_PART_TYPE,
            explained.as_bytes(),
        );
        self.write_status_part(&mut text, &boundary);
        let header = self.truncated_original_header();
        let content = self.original_content.unwrap_or_default();
        let whole = [&header, &b"\r\n"[..], content].concat();
        if self.original_content.is_some() && seven_bit::is_seven_bit_clean(&whole) {
            write_mime_part(&mut text, &boundary, "Message", MESSAGE_PART_TYPE, &whole)
        } else {
            write_mime_part(
                &mut text,
                &boundary,
                "Message header",
                HEADERS_PART_TYPE,
                &header,
            )
        }
        let _ = write!(text, "--{boundary}--\r\n");
        ComposedDsn {
            bytes: text.into_bytes(),
            header_size,
            message_id,
            smtputf8: !self.return_path.is_ascii(),
        }
    }

    fn compose_header(&self, boundary: &str, message_id: &str) -> String {
        let subject = match self.action {
            DsnAction::Failed => "Undelivered mail",
            DsnAction::Delayed => "Delayed mail (still being retried)",
            DsnAction::Relayed => "Mail relayed to the next server",
        };
        let about = OriginalMessageFields::from_header(self.original_header);
        let mut subject_field = String::new();
        let colon = if about.subject.is_some() { ":" } else { "" };
        let subject = format!("{subject}{colon}");
        let words = subject
            .split(' ')
            .chain(about.subject.iter().flat_map(|of| of.split(' ')));
        seven_bit::write_folded_field(&mut subject_field, "Subject", words);
        let answers = about.message_id.map_or_else(String::new, |id| {
            format!("In-Reply-To: {id}\r\nReferences: {id}\r\n")
        });
        let mut text = String::with_capacity(4096 + self.original_header.len());
        let _ = write!(
            text,
            "From: Mail Delivery System <postmaster@{mta}>\r\nTo: <{to}>\r\n{subject_field}Date: {date}\r\n\
             Message-ID: {message_id}\r\n{answers}Auto-Submitted: auto-replied\r\nMIME-Version: 1.0\r\n\
             Content-Type: multipart/report; report-type=delivery-status;\r\n\tboundary=\"{boundary}\"\r\n\r\n",
            mta = self.reporting_mta,
            to = truncate_to_single_line(self.return_path, usize::MAX),
            date = format_rfc5322_date(self.now_millis),
        );
        text
    }

    /// Builds the human-readable part.
    fn human_readable_part(&self) -> String {
        let mut text = format!("This is the mail system at {}.\r\n\r\n", self.reporting_mta);
        text.push_str(match self.action {
            DsnAction::Failed => {
                "Your message could not be delivered to the recipients below.\r\n\
                 No further delivery attempts will be made.\r\n"
            }
            DsnAction::Delayed => {
                "Your message has not yet been delivered to the recipients below.\r\nDelivery \
                 will be retried. You do not need to resend the message.\r\n"
            }
            DsnAction::Relayed => {
                "Your message was relayed to the next mail server for the recipients below.\r\n\
                 That server will not send a delivery confirmation.\r\n"
            }
        });
        let _ = write!(
            text,
            "The message was queued as {} on\r\n{}, {} ago.\r\n",
            self.queue_id,
            format_rfc5322_date(self.arrival_millis),
            format_duration(self.now_millis.saturating_sub(self.arrival_millis))
        );
        for recipient in self.recipients {
            let address = crate::escape::single_line(recipient.address);
            let _ = write!(text, "\r\n<{address}>:\r\n");
            let detail = match recipient.reply {
                Some((code, detail)) => format!("{code} {detail}"),
                None => recipient.reason.to_owned(),
            };
            // Name the remote host only if it replied.
            if let (Some(host), Some(_)) = (recipient.remote_host, recipient.reply) {
                let _ = write!(text, "    {} said:\r\n", sanitize_diagnostic(host));
            }
            append_wrapped_text(&mut text, &sanitize_diagnostic(&detail));
            if let Some(until) = recipient.will_retry_until_millis {
                let _ = write!(
                    text,
                    "    Delivery will be retried until {}.\r\n",
                    format_rfc5322_date(until)
                );
            }
        }
        let _ = write!(
            text,
            "\r\nFor further assistance, contact postmaster@{}\r\nand include this notification.\r\n",
            self.reporting_mta
        );
        text
    }

    /// Writes the machine-readable part (RFC 3464 section 2), which is always ASCII.
    fn write_status_part(&self, text: &mut String, boundary: &str) {
        let _ = write!(
            text,
            "--{boundary}\r\nContent-Description: Delivery report\r\nContent-Type: message/delivery-status\r\n\
             Content-Transfer-Encoding: 7bit\r\n\r\nReporting-MTA: dns; {mta}\r\nX-Queue-ID: {id}\r\n\
             Arrival-Date: {arrival}\r\n",
            mta = self.reporting_mta,
            id = self.queue_id,
            arrival = format_rfc5322_date(self.arrival_millis),
        );
        if !self.envelope_id.is_empty() {
            let id = seven_bit::escape_non_ascii(&sanitize_diagnostic(self.envelope_id));
            seven_bit::write_folded_field(text, "Original-Envelope-Id", id.split_whitespace());
        }
        for recipient in self.recipients {
            self.write_recipient_status(text, recipient);
        }
        text.push_str("\r\n");
    }

    /// Appends the per-recipient fields of the delivery status part (RFC 3464 section 2.3).
    fn write_recipient_status(&self, text: &mut String, recipient: &ReportedRecipient<'_>) {
        let address = truncate_to_single_line(recipient.address, usize::MAX);
        // RFC 6533 section 3: non-ASCII addresses use the address type `utf-8`.
        let (kind, address) = if address.is_ascii() {
            ("rfc822;", address)
        } else {
            ("utf-8;", seven_bit::encode_utf8_addr_xtext(&address))
        };
        let (action, class) = match self.action {
            DsnAction::Failed => ("failed", recipient.status.class),
            DsnAction::Delayed => ("delayed", 4),
            DsnAction::Relayed => ("relayed", 2),
        };
        let status = EnhancedCode {
            class,
            ..recipient.status
        };
        text.push_str("\r\n");
        if !recipient.original.is_empty() {
            let original = seven_bit::escape_non_ascii(&truncate_to_single_line(
                recipient.original,
                DIAGNOSTIC_BYTES_MAX,
            ));
            seven_bit::write_folded_field(text, "Original-Recipient", original.split_whitespace());
        }
        seven_bit::write_folded_field(text, "Final-Recipient", [kind, &address]);
        let _ = write!(text, "Action: {action}\r\nStatus: {status}\r\n");
        if let Some(host) = recipient.remote_host {
            let host = seven_bit::escape_non_ascii(&sanitize_diagnostic(host));
            seven_bit::write_folded_field(text, "Remote-MTA", ["dns;", &host]);
        }
        // The `smtp` type is only for actual replies from a next hop (RFC 3464 2.3.6).
        let diagnostic = match recipient.reply {
            Some((code, detail)) => format!("smtp; {code} {}", sanitize_diagnostic(detail)),
            None => format!("X-Postroad; {}", sanitize_diagnostic(recipient.reason)),
        };
        let diagnostic = seven_bit::escape_non_ascii(&diagnostic);
        seven_bit::write_folded_field(text, "Diagnostic-Code", diagnostic.split_whitespace());
        if let Some(at) = recipient.last_attempt_millis {
            let _ = write!(text, "Last-Attempt-Date: {}\r\n", format_rfc5322_date(at));
        }
        if let (Some(until), DsnAction::Delayed) = (recipient.will_retry_until_millis, self.action)
        {
            let _ = write!(text, "Will-Retry-Until: {}\r\n", format_rfc5322_date(until));
        }
    }

    /// Returns the original header block, truncated to whole lines and without the blank line.
    fn truncated_original_header(&self) -> Vec<u8> {
        let mut header = self.original_header;
        if header.len() > RETURNED_HEADER_BYTES_MAX {
            header = &header[..RETURNED_HEADER_BYTES_MAX];
            let end = memchr::memrchr(b'\n', header).map_or(0, |at| at + 1);
            header = &header[..end];
        }
        let mut out = header.trim_ascii_end().to_vec();
        if !out.is_empty() {
            out.extend_from_slice(b"\r\n");
        }
        out
    }
}

/// Formats a duration in minutes, hours or days.
fn format_duration(millis: u64) -> String {
    let minutes = millis / 60_000;
    let (count, unit) = match minutes {
        0 => return "less than a minute".to_owned(),
        1..120 => (minutes, "minute"),
        120..2880 => (minutes / 60, "hour"),
        _ => (minutes / 1440, "day"),
    };
    format!("{count} {unit}{}", if count == 1 { "" } else { "s" })
}

/// Media type and 7-bit charset parameter of the human-readable part.
const TEXT_PART_TYPE: (&str, &str) = ("text/plain", "; charset=us-ascii");
/// Media type of a returned message.
const MESSAGE_PART_TYPE: (&str, &str) = ("message/rfc822", "");
/// Media type of a returned header block (RFC 3462 section 2).
const HEADERS_PART_TYPE: (&str, &str) = ("text/rfc822-headers", "");

/// Writes a MIME part, verbatim if 7-bit clean and otherwise as quoted-printable. The boundary
/// cannot occur in the content, which predates the DSN's ID.
fn write_mime_part(
    text: &mut String,
    boundary: &str,
    description: &str,
    kind: (&str, &str),
    content: &[u8],
) {
    let plain = Some(content).filter(|content| seven_bit::is_seven_bit_clean(content));
    let plain = plain.and_then(|content| std::str::from_utf8(content).ok());
    let (kind, usual) = kind;
    let (charset, encoding) = match plain {
        Some(_) => (usual, "7bit"),
        None if std::str::from_utf8(content).is_ok() => ("; charset=utf-8", "quoted-printable"),
        // The charset is unknown, so preserve the raw bytes.
        None => ("; charset=unknown-8bit", "quoted-printable"),
    };
    let _ = write!(
        text,
        "--{boundary}\r\nContent-Description: {description}\r\nContent-Type: {kind}{charset}\r\n\
         Content-Transfer-Encoding: {encoding}\r\n\r\n"
    );
    match plain {
        Some(content) => text.push_str(content),
        None => text.push_str(&crate::mime::quoted_printable(content)),
    }
    text.push_str("\r\n");
}

/// Truncates `text` to `max` bytes and replaces control characters, which could start a new line or
/// field.
fn truncate_to_single_line(text: &str, max: usize) -> String {
    truncate_utf8(text, max)
        .chars()
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect()
}

/// Sanitizes untrusted text into one bounded line that cannot reorder the surrounding text.
fn sanitize_diagnostic(text: &str) -> String {
    truncate_to_single_line(text, DIAGNOSTIC_BYTES_MAX)
        .replace(crate::escape::is_unsafe_to_display, " ")
}

/// Appends text as indented lines of about 70 columns.
fn append_wrapped_text(text: &mut String, detail: &str) {
    let mut column = 0;
    for word in detail.split_whitespace() {
        if column == 0 || column + word.len() > 70 {
            text.push_str(if column == 0 { "    " } else { "\r\n    " });
            column = 4;
        } else {
            text.push(' ');
            column += 1;
        }
        text.push_str(word);
        column += word.len();
    }
    text.push_str("\r\n");
}

#[cfg(test)]
mod tests;
