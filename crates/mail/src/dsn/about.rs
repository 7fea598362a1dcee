//! What a report says in its own header of the message that it is about.

use super::seven_bit;
use crate::header::HeaderScanner;
use crate::reply::truncate_utf8;

/// What the header block says of its message, as far as it can stand in another header.
#[derive(Debug, Default)]
pub(super) struct OriginalFields {
    pub(super) subject: Option<String>,
    pub(super) message_id: Option<String>,
}

impl OriginalFields {
    pub(super) fn read(header: &[u8]) -> OriginalFields {
        let mut scanner = HeaderScanner::default();
        if scanner.push(header).is_err() {
            return OriginalFields::default();
        }
        let summary = scanner.finish();
        let fits =
            |text: &String| !text.is_empty() && text.bytes().all(|b| (b' '..127).contains(&b));
        let is_id = |id: &String| id.starts_with('<') && id.ends_with('>') && !id.contains(' ');
        OriginalFields {
            subject: summary.subject.as_deref().and_then(reusable_subject),
            message_id: summary.message_id.filter(fits).filter(is_id),
        }
    }
}

/// Octets of a subject that a report repeats in its own.
const SUBJECT_BYTES_MAX: usize = 200;

/// A subject as it can stand in another header, cut where it is long. `None`: it is empty, or nobody knows what it says.
fn reusable_subject(subject: &str) -> Option<String> {
    let is_unknown = |c: char| c.is_control() || c == char::REPLACEMENT_CHARACTER;
    if subject.is_empty() || subject.contains(is_unknown) {
        return None;
    }
    let is_encoded = subject.contains("=?");
    let mut text = truncate_utf8(subject, SUBJECT_BYTES_MAX).to_owned();
    if text.len() < subject.len() {
        match text.rfind(' ') {
            Some(end) => text.truncate(end),
            // Half an encoded word says nothing.
            None if is_encoded => return None,
            None => {}
        }
        text.push_str(" ...");
    }
    match text.is_ascii() {
        true => Some(text),
        false => (!is_encoded).then(|| seven_bit::encoded_words(&text)),
    }
}
