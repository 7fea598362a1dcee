//! Checks a message for mistakes that get it refused, filed as spam or displayed wrongly.
//!
//! [`check_message`] is a pure function, linear in the size of the message. [`verify_signatures`]
//! adds the one check that needs the DNS. Both accept a message as it was sent or as it was saved:
//! with LF line ends, a byte order mark or a leading mbox line.

mod bulk;
mod content;
mod dkim;
mod finding;
mod header;
mod message;
mod rspamd;

pub use dkim::{SignatureFindings, verify_signatures};
pub use finding::{Finding, Severity};

use message::Message;

/// Runs every check that needs no network. Findings of one check are adjacent.
pub fn check_message(message: &[u8]) -> Vec<Finding> {
    let bytes = message::normalize_saved_message(message);
    let message = match Message::parse(&bytes) {
        Ok(message) => message,
        Err(finding) => return vec![finding],
    };
    let signatures = auth::dkim::inspect_signatures(message.header, message.body);
    let parts = ::message::mime::MessageParts::parse(&bytes);

    let mut findings = header::check_syntax(&message, &bytes);
    findings.extend(header::check_duplicates(&message));
    findings.push(header::check_from(&message));
    findings.push(header::check_date(&message));
    findings.push(header::check_message_id(&message));
    findings.push(header::check_line_length(&bytes));
    findings.extend(content::check_structure(&message, parts.as_ref()));
    let leaves = parts.map(|parts| parts.leaves).unwrap_or_default();
    findings.extend(content::check_encodings(&message, &leaves));
    findings.extend(content::check_text_part(&leaves));
    findings.extend(content::check_gmail_clipping(&leaves));
    findings.extend(dkim::check_signatures(&message, &signatures));
    findings.extend(dkim::check_alignment(&message, &signatures));
    findings.push(bulk::check_unsubscribe(&message, &signatures));
    findings.push(bulk::check_authentication(&message, &signatures));
    findings.extend(rspamd::check_spam_verdict(&message));
    findings
}
