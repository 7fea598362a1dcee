//! Finds the end of a header block and removes forged `Authentication-Results` fields that claim to
//! be ours. No I/O.

use memchr::{memmem, memrchr};
use message::header::{HeaderScanner, HeaderSummary, fields};
use message::limits::HEADER_BYTES_MAX;

const RESULTS: &[u8] = b"authentication-results";

/// Returns the length of the header block including its empty line, or `None` if more data is
/// needed. An earlier call already scanned the first `searched` bytes.
///
/// An invalid field line does not end the block, because some parsers continue past it. If there is
/// no empty line that all parsers would agree on, one is inserted.
pub(crate) fn end_of_header(content: &mut Vec<u8>, searched: usize) -> Option<usize> {
    // Such a line would continue the field that we put before it (RFC 5322 section 2.2.3).
    if is_continuation_line(content) {
        return Some(insert_empty_line(content, 0));
    }
    if content.starts_with(b"\r\n") {
        return Some(2);
    }
    let from = searched.saturating_sub(2);
    if let Some(at) = memmem::find(&content[from..], b"\n\r\n") {
        return Some(from + at + 3);
    }
    if content.len() <= HEADER_BYTES_MAX {
        return None;
    }
    // A header this large would be rejected, so the body must have started without an empty line.
    let lines = memrchr(b'\n', content).map_or(0, |at| at + 1);
    let end = summary(&content[..lines]).size;
    Some(insert_empty_line(content, end))
}

fn insert_empty_line(content: &mut Vec<u8>, at: usize) -> usize {
    content.splice(at..at, *b"\r\n");
    at + 2
}

/// Whether `text` begins with a line that continues a field.
pub(crate) fn is_continuation_line(text: &[u8]) -> bool {
    matches!(text.first(), Some(b' ' | b'\t'))
}

/// Removes `Authentication-Results` fields that carry `id` (RFC 8601 section 5). Returns the new
/// block and the number removed, or `None` if there are none.
pub(crate) fn without_forged(block: &[u8], id: &str) -> Option<(Vec<u8>, u64)> {
    let (mut kept, mut removed) = (Vec::new(), 0);
    let (mut at, mut copied) = (0, 0);
    for field in fields(block) {
        if field.is(RESULTS) && auth::claims_authserv_id(field.value, id) {
            kept.extend_from_slice(&block[copied..at]);
            copied = at + field.whole.len();
            removed += 1;
        }
        at += field.whole.len();
    }
    (removed > 0).then(|| {
        kept.extend_from_slice(&block[copied..]);
        (kept, removed)
    })
}

/// Recomputes the summary of a header block that was modified after the session parsed it.
pub(crate) fn summary(block: &[u8]) -> HeaderSummary {
    let mut scanner = HeaderScanner::new(usize::MAX);
    // Cannot fail with an unlimited size.
    let _ = scanner.push(block);
    scanner.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the header block found when `content` arrives in `piece`-byte pieces.
    fn block(content: &str, piece: usize) -> Option<String> {
        let mut received = Vec::new();
        content.as_bytes().chunks(piece).find_map(|piece| {
            let searched = received.len();
            received.extend_from_slice(piece);
            let end = end_of_header(&mut received, searched)?;
            String::from_utf8(received[..end].to_vec()).ok()
        })
    }

    #[test]
    fn header_end_is_independent_of_packet_boundaries() {
        for (content, expected) in [
            ("A: b\r\n\r\ntext\r\n\r\n", Some("A: b\r\n\r\n")),
            ("\r\nA: b\r\n\r\n", Some("\r\n")),
            ("\t; dmarc=pass\r\nA: b\r\n\r\n", Some("\r\n")),
            ("x\r\nA: b\r\n \r\n\r\ny", Some("x\r\nA: b\r\n \r\n\r\n")),
            ("A: b\r\n", None),
        ] {
            for piece in 1..=content.len() {
                assert_eq!(block(content, piece).as_deref(), expected, "{piece}");
            }
        }
    }

    #[test]
    fn a_long_text_without_an_empty_line_gets_one_behind_the_last_field() {
        let content = format!("A: b\r\n{}", "some text\r\n".repeat(HEADER_BYTES_MAX / 8));
        assert_eq!(block(&content, 1000).as_deref(), Some("A: b\r\n\r\n"));
    }
}
