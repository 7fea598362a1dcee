//! The blocks of a PEM text (RFC 7468), also where line breaks are gone, stand as `\n`, or were turned into spaces.

use std::ops::Range;

use crate::{base64, text};

/// One block.
pub(crate) struct Block {
    /// As `PRIVATE KEY`, in upper case.
    pub label: String,
    /// Its headers say that it is encrypted (as OpenSSL wrote keys before PKCS#8).
    pub encrypted: bool,
    /// `None`: its text is damaged.
    pub bytes: Option<Vec<u8>>,
}

/// All blocks of a file's text, in their order. A text without any may be base64 of one that has some.
pub(crate) fn blocks(text: &str) -> Vec<Block> {
    let found = parse_blocks(text);
    match found.is_empty() {
        true => text::decode_embedded_pem(text)
            .iter()
            .flat_map(|text| parse_blocks(text))
            .collect(),
        false => found,
    }
}

/// Where blocks lie in a text.
pub(crate) fn block_ranges(text: &str) -> Vec<Range<usize>> {
    find_blocks(&text.to_ascii_uppercase())
        .map(|found| found.begin.start..found.after)
        .collect()
}

fn parse_blocks(text: &str) -> Vec<Block> {
    let block = |found: BlockSpan<'_>| {
        let body = &text[found.begin.end..found.body_end];
        Block {
            label: found.begin.label.into(),
            encrypted: body.contains("ENCRYPTED"),
            bytes: decode_body(body),
        }
    };
    // Changes no octet's place: only ASCII is changed.
    find_blocks(&text.to_ascii_uppercase()).map(block).collect()
}

/// Where the parts of a block lie.
struct BlockSpan<'a> {
    begin: Marker<'a>,
    body_end: usize,
    after: usize,
}

fn find_blocks(upper: &str) -> impl Iterator<Item = BlockSpan<'_>> {
    let mut at = 0;
    std::iter::from_fn(move || {
        let begin = marker(upper, at, "BEGIN ")?;
        let next = marker(upper, begin.end, "BEGIN ");
        let (next, limit) = next.map_or((upper.len(), upper.len()), |next| (next.start, next.word));
        // A last line that is missing is no harm where the content is whole: its own length says so.
        let end = marker(&upper[..limit], begin.end, "END ");
        let (body_end, after) = end.map_or((next, next), |end| (end.start, end.end));
        at = after;
        Some(BlockSpan {
            begin,
            body_end,
            after,
        })
    })
}

/// A line as `-----BEGIN PRIVATE KEY-----`, and where it lies in its text.
struct Marker<'a> {
    start: usize,
    word: usize,
    label: &'a str,
    end: usize,
}

/// The first such line from a place on. Editors turn hyphens into dashes and change their number.
fn marker<'a>(upper: &'a str, from: usize, word: &str) -> Option<Marker<'a>> {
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
        is_line.then(|| Marker {
            // Without line breaks the dashes of two lines are one run.
            start: before.max(from),
            word: at,
            label: label.trim(),
            end: upper.len() - after.trim_start_matches(is_dash).len(),
        })
    })
}

/// The octets of a block's text. Headers are lines with a colon.
fn decode_body(body: &str) -> Option<Vec<u8>> {
    let text = unescaped(body);
    let lines = text.split('\n').filter(|line| !line.contains(':'));
    base64::decode(&lines.collect::<String>())
}

/// Without what shells, JSON and word processors put in: `\n` for a line break, `\/` for a slash, `\u003d` for a character, quotes, and
/// white space of every kind.
fn unescaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text.chars();
    while let Some(c) = rest.next() {
        if c != '\\' {
            if c.is_ascii() && !matches!(c, '"' | '\'') {
                out.push(c);
            }
            continue;
        }
        // Escaped more than once, there are more of them.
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
