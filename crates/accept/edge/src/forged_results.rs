//! Finds the end of a header block and removes forged `Authentication-Results` fields that claim to
//! be ours. No I/O.

use memchr::{memmem, memrchr};
use message::header::{HeaderScanner, HeaderSummary, split_fields};
use message::limits::HEADER_BYTES_MAX;

const AUTH_RESULTS_FIELD_NAME: &[u8] = b"authentication-results";

/// Returns the length of the header block including its empty line, or `None` if more data is
/// needed. An earlier call already scanned the first `searched` bytes.
///
/// An invalid field line does not end the block, because some parsers continue past it. If there is
/// no empty line that all parsers would agree on, one is inserted.
pub(crate) fn end_of_header(content: &mut Vec<u8>, searched: usize) -> Option<usize> {
    // A leading continuation line would extend the header field that we prepend (RFC 5322 section
    // 2.2.3), so treat the header block as empty.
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
    let end = summarize_header(&content[..lines]).size;
    Some(insert_empty_line(content, end))
}

fn insert_empty_line(content: &mut Vec<u8>, at: usize) -> usize {
    content.splice(at..at, *b"\r\n");
    at + 2
}

/// Returns true if `text` starts with a space or tab, which marks the continuation line of a folded
/// header field.
pub(crate) fn is_continuation_line(text: &[u8]) -> bool {
    matches!(text.first(), Some(b' ' | b'\t'))
}

/// Removes `Authentication-Results` fields that carry `id` (RFC 8601 section 5). Returns the new
/// block and the number removed, or `None` if there are none.
pub(crate) fn strip_forged_results(block: &[u8], id: &str) -> Option<(Vec<u8>, u64)> {
    let (mut kept, mut removed) = (Vec::new(), 0);
    let (mut at, mut copied) = (0, 0);
    for field in split_fields(block) {
        if field.has_name(AUTH_RESULTS_FIELD_NAME) && auth::claims_authserv_id(field.value, id) {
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
pub(crate) fn summarize_header(block: &[u8]) -> HeaderSummary {
    let mut scanner = HeaderScanner::new(usize::MAX);
    // Cannot fail with an unlimited size.
    let _ = scanner.push(block);
    scanner.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the header block found when `content` arrives in `piece`-byte pieces.
    fn find_header_block_in_pieces(content: &str, piece: usize) -> Option<String> {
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
                assert_eq!(
                    find_header_block_in_pieces(content, piece).as_deref(),
                    expected,
                    "{piece}"
                );
            }
        }
    }

    #[test]
    fn oversized_header_gets_empty_line_after_last_field() {
        let content = format!("A: b\r\n{}", "some text\r\n".repeat(HEADER_BYTES_MAX / 8));
        assert_eq!(
            find_header_block_in_pieces(&content, 1000).as_deref(),
            Some("A: b\r\n\r\n")
        );
    }
}
