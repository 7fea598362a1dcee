//! Lenient PEM parser (RFC 7468). Accepts line breaks that were removed, escaped as `\n`, or
//! replaced by spaces.

use std::ops::Range;

use crate::{base64, text};

/// A PEM block.
pub(crate) struct PemBlock {
    /// Upper-case label, such as `PRIVATE KEY`.
    pub label: String,
    /// Whether the block's headers mark it as encrypted (OpenSSL's format before PKCS#8).
    pub encrypted: bool,
    /// Decoded content, or `None` if the base64 is invalid.
    pub bytes: Option<Vec<u8>>,
}

/// Returns the PEM blocks of `text` in order. If there are none, looks for base64-encoded PEM
/// instead.
pub(crate) fn extract_pem_blocks(text: &str) -> Vec<PemBlock> {
    let found = parse_blocks(text);
    if found.is_empty() {
        text::decode_embedded_pem(text)
            .iter()
            .flat_map(|text| parse_blocks(text))
            .collect()
    } else {
        found
    }
}

/// Returns the byte range of each PEM block in `text`.
pub(crate) fn block_ranges(text: &str) -> Vec<Range<usize>> {
    find_blocks(&text.to_ascii_uppercase())
        .map(|found| found.begin.start..found.block_end)
        .collect()
}

fn parse_blocks(text: &str) -> Vec<PemBlock> {
    let block = |found: BlockSpan<'_>| {
        let body = &text[found.begin.end..found.body_end];
        PemBlock {
            label: found.begin.label.into(),
            encrypted: body.contains("ENCRYPTED"),
            bytes: decode_body(body),
        }
    };
    // ASCII upper-casing preserves byte offsets.
    find_blocks(&text.to_ascii_uppercase()).map(block).collect()
}

/// Byte offsets of the parts of a PEM block.
struct BlockSpan<'a> {
    begin: BoundaryLine<'a>,
    body_end: usize,
    block_end: usize,
}

fn find_blocks(upper: &str) -> impl Iterator<Item = BlockSpan<'_>> {
    let mut at = 0;
    std::iter::from_fn(move || {
        let begin = find_boundary(upper, at, "BEGIN ")?;
        let next = find_boundary(upper, begin.end, "BEGIN ");
        let (next, limit) = next.map_or((upper.len(), upper.len()), |next| {
            (next.start, next.keyword_start)
        });
        // Tolerate a missing PEM END line: truncated content is detected later from the DER length.
        let end = find_boundary(&upper[..limit], begin.end, "END ");
        let (body_end, after) = end.map_or((next, next), |end| (end.start, end.end));
        at = after;
        Some(BlockSpan {
            begin,
            body_end,
            block_end: after,
        })
    })
}

/// A boundary line such as `-----BEGIN PRIVATE KEY-----`, with its byte offsets.
struct BoundaryLine<'a> {
    start: usize,
    keyword_start: usize,
    label: &'a str,
    end: usize,
}

/// Finds the first boundary line at or after `from`. Accepts any number and kind of dashes, because
/// editors rewrite hyphens.
fn find_boundary<'a>(upper: &'a str, from: usize, word: &str) -> Option<BoundaryLine<'a>> {
    let is_dash = |c: char| matches!(c, '-' | '\u{2010}'..='\u{2015}' | '\u{2212}');
    let is_label = |c: char| c.is_ascii_uppercase() || c.is_ascii_digit() || c == ' ';
    upper[from..].match_indices(word).find_map(|(at, _)| {
        let at = from + at;
        let before = upper[..at].trim_end_matches(is_dash).len();
        if before == at {
            return None;
        }
        let label = &upper[at + word.len()..];
        let (label, after) = label.split_at(label.find(|c| !is_label(c))?);
        let is_line = !label.trim().is_empty() && after.starts_with(is_dash);
        is_line.then(|| BoundaryLine {
            // Without line breaks, the dashes of adjacent PEM boundary lines run together. Do not
            // start before `from`.
            start: before.max(from),
            keyword_start: at,
            label: label.trim(),
            end: upper.len() - after.trim_start_matches(is_dash).len(),
        })
    })
}

/// Decodes the body of a block, skipping header lines (lines with a colon).
fn decode_body(body: &str) -> Option<Vec<u8>> {
    let text = unescape(body);
    let lines = text.split('\n').filter(|line| !line.contains(':'));
    base64::decode(&lines.collect::<String>())
}

/// Undoes the escapes of shells and JSON (`\n`, `\/`, `\u003d`), and drops quotes and non-ASCII
/// characters such as no-break spaces.
fn unescape(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text.chars();
    while let Some(c) = rest.next() {
        if c != '\\' {
            if c.is_ascii() && !matches!(c, '"' | '\'') {
                out.push(c);
            }
            continue;
        }
        // Text that was escaped repeatedly has several backslashes.
        let mut tail = rest.as_str().trim_start_matches('\\');
        if let Some(after) = tail.strip_prefix(['n', 'r', 't']) {
            out.push('\n');
            tail = after;
        } else if let Some(hex) = tail.strip_prefix('u').and_then(|after| after.get(..4))
            && let Some(c) = u32::from_str_radix(hex, 16).ok().and_then(char::from_u32)
        {
            out.push(c);
            tail = &tail[5..];
        }
        rest = tail.chars();
    }
    out
}
