//! Fields of the original message that a DSN repeats in its own header.

use super::seven_bit;
use crate::header::HeaderScanner;
use crate::reply::truncate_utf8;

/// The original Subject and Message-ID, if they are safe to repeat in the DSN's header.
#[derive(Debug, Default)]
pub(super) struct OriginalMessageFields {
    pub(super) subject: Option<String>,
    pub(super) message_id: Option<String>,
}

impl OriginalMessageFields {
    pub(super) fn from_header(header: &[u8]) -> OriginalMessageFields {
        let mut scanner = HeaderScanner::default();
        if scanner.push(header).is_err() {
            return OriginalMessageFields::default();
        }
        let summary = scanner.finish();
        let fits =
            |text: &String| !text.is_empty() && text.bytes().all(|b| (b' '..127).contains(&b));
        let is_id = |id: &String| id.starts_with('<') && id.ends_with('>') && !id.contains(' ');
        OriginalMessageFields {
            subject: summary.subject.as_deref().and_then(subject_for_dsn_header),
            message_id: summary.message_id.filter(fits).filter(is_id),
        }
    }
}

/// Maximum bytes of the original subject repeated in the DSN's subject.
const SUBJECT_BYTES_MAX: usize = 200;

/// Truncates and encodes a subject for reuse in the DSN's header. Returns `None` if it is empty or
/// cannot be represented.
fn subject_for_dsn_header(subject: &str) -> Option<String> {
    let is_unknown = |c: char| c.is_control() || c == char::REPLACEMENT_CHARACTER;
    if subject.is_empty() || subject.contains(is_unknown) {
        return None;
    }
    let is_encoded = subject.contains("=?");
    let mut text = truncate_utf8(subject, SUBJECT_BYTES_MAX).to_owned();
    if text.len() < subject.len() {
        match text.rfind(' ') {
            Some(end) => text.truncate(end),
            // A truncated encoded word cannot be decoded.
            None if is_encoded => return None,
            None => {}
        }
        text.push_str(" ...");
    }
    if text.is_ascii() {
        Some(text)
    } else {
        (!is_encoded).then(|| seven_bit::to_encoded_words(&text))
    }
}
