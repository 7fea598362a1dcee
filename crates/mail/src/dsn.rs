//! Delivery reports (RFC 3461 section 6, RFC 3462, RFC 3464, RFC 6533): a pure function of plain values.
//!
//! A report is 7-bit clean whatever it quotes, so that every hop takes it: a report that is refused is lost. Text that is not
//! ASCII, or has long lines, is quoted-printable; addresses that are not ASCII have the 7-bit form of RFC 6533. One thing cannot
//! be written so: the address that the report itself goes to. Where that is not ASCII, the report wants SMTPUTF8 of its next hops.

mod about;
mod seven_bit;

use std::fmt::Write;

use crate::limits::{DIAGNOSTIC_BYTES_MAX, RETURNED_HEADER_BYTES_MAX};
use crate::reply::{EnhancedCode, truncate_utf8};
use crate::time::date;
use about::OriginalFields;

/// What is reported of all its recipients.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DsnAction {
    /// They will not get it (RFC 3464 2.3.3).
    Failed,
    /// It is still being tried.
    Delayed,
    /// Another server has it, which does not tell more.
    Relayed,
}

/// One recipient.
#[derive(Clone, Debug)]
pub struct ReportedRecipient<'a> {
    /// As it stood in RCPT.
    pub address: &'a str,
    /// The address that the sender wrote to, with its type (ORCPT, decoded); empty: not known.
    pub original: &'a str,
    /// What happened, as a code. Of what failed, class 5 is the next hop's final word, and class 4 says that the time for trying
    /// was over (RFC 3463 section 2): who reads it must not take the address for a wrong one. Of what is delayed it is 4.
    pub status: EnhancedCode,
    /// Reply code and text of the next hop; `None`: it said nothing.
    pub reply: Option<(u16, &'a str)>,
    /// What happened, for people, where there is no reply.
    pub reason: &'a str,
    /// The host that was spoken to; `None`: none was reached.
    pub remote_host: Option<&'a str>,
    /// Last attempt, in milliseconds since the Unix epoch; `None`: there was none, or nobody knows when.
    pub last_attempt_millis: Option<u64>,
    /// For delayed: until when it is tried.
    pub will_retry_until_millis: Option<u64>,
}

/// What a report is made from.
#[derive(Clone, Debug)]
pub struct Dsn<'a> {
    /// What is reported.
    pub action: DsnAction,
    /// The name of who reports: a domain. The report comes from its postmaster.
    pub reporting_mta: &'a str,
    /// Makes the boundary and the Message-ID; the report's own ULID as text is right.
    pub id: &'a str,
    /// The instant of the report, in milliseconds since the Unix epoch.
    pub now_millis: u64,
    /// The return path of the message: never empty, for a report is never reported on.
    pub return_path: &'a str,
    /// The id under which the message was queued.
    pub queue_id: &'a str,
    /// When it came, in milliseconds since the Unix epoch.
    pub arrival_millis: u64,
    /// At least one.
    pub recipients: &'a [ReportedRecipient<'a>],
    /// The header block of the message, perhaps with its empty line; cut at [`RETURNED_HEADER_BYTES_MAX`].
    pub original_header: &'a [u8],
    /// What follows the header block, where the whole message is to come back. A message that is not of seven bits comes back without:
    /// its header says enough, and a report must reach its reader.
    pub original_content: Option<&'a [u8]>,
    /// The sender's own name for the mail (ENVID, decoded); empty: none.
    pub envelope_id: &'a str,
}

/// A composed report.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ComposedDsn {
    /// The whole message, with CRLF line ends.
    pub bytes: Vec<u8>,
    /// Octets of its header block with the empty line.
    pub header_size: usize,
    /// Header Message-ID with its angle brackets.
    pub message_id: String,
    /// It goes to an address that is not ASCII, which stands in its header; all else is of seven bits.
    pub smtputf8: bool,
}

impl Dsn<'_> {
    /// The whole message.
    pub fn compose(&self) -> ComposedDsn {
        let boundary = format!("=_{}", self.id);
        let message_id = format!("<{}@{}>", self.id, self.reporting_mta);
        let mut text = self.header(&boundary, &message_id);
        let header_size = text.len();
        let explained = self.human_readable_part();
        write_part(
            &mut text,
            &boundary,
            "Notification",
            TEXT,
            explained.as_bytes(),
        );
        self.write_status_part(&mut text, &boundary);
        let header = self.returned_header();
        let content = self.original_content.unwrap_or_default();
        let whole = [&header, &b"\r\n"[..], content].concat();
        match self.original_content.is_some() && seven_bit::is_seven_bit_clean(&whole) {
            true => write_part(&mut text, &boundary, "Message", MESSAGE, &whole),
            false => write_part(&mut text, &boundary, "Message header", HEADERS, &header),
        }
        let _ = write!(text, "--{boundary}--\r\n");
        ComposedDsn {
            bytes: text.into_bytes(),
            header_size,
            message_id,
            smtputf8: !self.return_path.is_ascii(),
        }
    }

    fn header(&self, boundary: &str, message_id: &str) -> String {
        let subject = match self.action {
            DsnAction::Failed => "Undelivered mail",
            DsnAction::Delayed => "Mail is delayed (nothing is to be done yet)",
            DsnAction::Relayed => "Mail was passed on",
        };
        let about = OriginalFields::read(self.original_header);
        let mut subject_field = String::new();
        let colon = if about.subject.is_some() { ":" } else { "" };
        let subject = format!("{subject}{colon}");
        let words = subject
            .split(' ')
            .chain(about.subject.iter().flat_map(|of| of.split(' ')));
        seven_bit::write_field(&mut subject_field, "Subject", words);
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
            to = one_line(self.return_path, usize::MAX),
            date = date(self.now_millis),
        );
        text
    }

    /// The part for people.
    fn human_readable_part(&self) -> String {
        let mut text = format!("This is the mail system at {}.\r\n\r\n", self.reporting_mta);
        text.push_str(match self.action {
            DsnAction::Failed => "Your message could not be delivered to the recipients below.\r\nIt will not be tried again.\r\n",
            DsnAction::Delayed => {
                "Your message could not be delivered yet to the recipients below.\r\nYou need not send it again: it is still \
                 being tried.\r\n"
            }
            DsnAction::Relayed => {
                "Your message was given to the next mail server for the recipients below.\r\nThat server does not say whether it arrives.\r\n"
            }
        });
        let _ = write!(
            text,
            "It was queued here as {} on\r\n{}, {} ago.\r\n",
            self.queue_id,
            date(self.arrival_millis),
            format_duration(self.now_millis.saturating_sub(self.arrival_millis))
        );
        for recipient in self.recipients {
            let address = crate::escape::line(recipient.address);
            let _ = write!(text, "\r\n<{address}>:\r\n");
            let detail = match recipient.reply {
                Some((code, detail)) => format!("{code} {detail}"),
                None => recipient.reason.to_owned(),
            };
            // Nobody is quoted who said nothing.
            if let (Some(host), Some(_)) = (recipient.remote_host, recipient.reply) {
                let _ = write!(text, "    {} said:\r\n", sanitize(host));
            }
            wrap(&mut text, &sanitize(&detail));
            if let Some(until) = recipient.will_retry_until_millis {
                let _ = write!(text, "    It is tried until {}.\r\n", date(until));
            }
        }
        let _ = write!(
            text,
            "\r\nIf this does not help you, ask postmaster@{}\r\nand send this report with your question.\r\n",
            self.reporting_mta
        );
        text
    }

    /// The part for programs (RFC 3464 section 2): ASCII by the way it is written.
    fn write_status_part(&self, text: &mut String, boundary: &str) {
        let _ = write!(
            text,
            "--{boundary}\r\nContent-Description: Delivery report\r\nContent-Type: message/delivery-status\r\n\
             Content-Transfer-Encoding: 7bit\r\n\r\nReporting-MTA: dns; {mta}\r\nX-Queue-ID: {id}\r\n\
             Arrival-Date: {arrival}\r\n",
            mta = self.reporting_mta,
            id = self.queue_id,
            arrival = date(self.arrival_millis),
        );
        if !self.envelope_id.is_empty() {
            let id = seven_bit::escape_non_ascii(&sanitize(self.envelope_id));
            seven_bit::write_field(text, "Original-Envelope-Id", id.split_whitespace());
        }
        for recipient in self.recipients {
            self.recipient_status(text, recipient);
        }
        text.push_str("\r\n");
    }

    /// RFC 3464 section 2.3.
    fn recipient_status(&self, text: &mut String, recipient: &ReportedRecipient<'_>) {
        let address = one_line(recipient.address, usize::MAX);
        // RFC 6533 section 3: the address type `utf-8` for what rfc822 cannot say.
        let (kind, address) = match address.is_ascii() {
            true => ("rfc822;", address),
            false => ("utf-8;", seven_bit::encode_address(&address)),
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
            let original =
                seven_bit::escape_non_ascii(&one_line(recipient.original, DIAGNOSTIC_BYTES_MAX));
            seven_bit::write_field(text, "Original-Recipient", original.split_whitespace());
        }
        seven_bit::write_field(text, "Final-Recipient", [kind, &address]);
        let _ = write!(text, "Action: {action}\r\nStatus: {status}\r\n");
        if let Some(host) = recipient.remote_host {
            let host = seven_bit::escape_non_ascii(&sanitize(host));
            seven_bit::write_field(text, "Remote-MTA", ["dns;", &host]);
        }
        // `smtp` only for what a next hop really said (RFC 3464 2.3.6).
        let diagnostic = match recipient.reply {
            Some((code, detail)) => format!("smtp; {code} {}", sanitize(detail)),
            None => format!("X-Postroad; {}", sanitize(recipient.reason)),
        };
        let diagnostic = seven_bit::escape_non_ascii(&diagnostic);
        seven_bit::write_field(text, "Diagnostic-Code", diagnostic.split_whitespace());
        if let Some(at) = recipient.last_attempt_millis {
            let _ = write!(text, "Last-Attempt-Date: {}\r\n", date(at));
        }
        if let (Some(until), DsnAction::Delayed) = (recipient.will_retry_until_millis, self.action)
        {
            let _ = write!(text, "Will-Retry-Until: {}\r\n", date(until));
        }
    }

    /// The header block as it may stand in a part: whole lines, without the empty line.
    fn returned_header(&self) -> Vec<u8> {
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

/// How long something took, in the largest unit that says it well.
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

/// Media type of text for people, and its charset where it is plain.
const TEXT: (&str, &str) = ("text/plain", "; charset=us-ascii");
/// Of a returned message.
const MESSAGE: (&str, &str) = ("message/rfc822", "");
/// Of returned header blocks (RFC 3462 section 2).
const HEADERS: (&str, &str) = ("text/rfc822-headers", "");

/// A part with text of whatever kind: as it is where every hop takes that, else quoted-printable. The boundary is in neither: what
/// is quoted was written before the report's id was drawn.
fn write_part(text: &mut String, boundary: &str, about: &str, kind: (&str, &str), content: &[u8]) {
    let plain = Some(content).filter(|content| seven_bit::is_seven_bit_clean(content));
    let plain = plain.and_then(|content| std::str::from_utf8(content).ok());
    let (kind, usual) = kind;
    let (charset, encoding) = match plain {
        Some(_) => (usual, "7bit"),
        None if std::str::from_utf8(content).is_ok() => ("; charset=utf-8", "quoted-printable"),
        // The octets as they came: nobody here knows what they mean.
        None => ("; charset=unknown-8bit", "quoted-printable"),
    };
    let _ = write!(
        text,
        "--{boundary}\r\nContent-Description: {about}\r\nContent-Type: {kind}{charset}\r\n\
         Content-Transfer-Encoding: {encoding}\r\n\r\n"
    );
    match plain {
        Some(content) => text.push_str(content),
        None => seven_bit::quoted_printable(content, text),
    }
    text.push_str("\r\n");
}

/// Without characters that would begin a line or a field.
fn one_line(text: &str, max: usize) -> String {
    truncate_utf8(text, max)
        .chars()
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect()
}

/// What somebody else said: one line of bounded length, which cannot reorder the text around it.
fn sanitize(text: &str) -> String {
    one_line(text, DIAGNOSTIC_BYTES_MAX).replace(crate::escape::is_unsafe, " ")
}

/// Indented lines of some 70 columns.
fn wrap(text: &mut String, detail: &str) {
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
