//! Writes header fields with encoded words (RFC 2047), folding at whitespace.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::words::{Token, TokenContent};
use crate::mime::encode::write_hex_escape;

/// Maximum line width (RFC 2047 section 2).
pub(super) const FOLD_LINE_CHARS: usize = 76;
/// Maximum bytes of an unbroken word. Leaves room on the line for the longest field name.
pub const WORD_BYTES_MAX: usize = 800;
const ENCODED_WORD_PREFIX: &str = "=?utf-8?";
/// Maximum payload characters of an encoded word. A multiple of four, for base64.
const ENCODED_WORD_CHARS_MAX: usize = 60;

/// Returns the last UTF-8 character boundary at or before `at`.
fn end_of_character(text: &[u8], at: usize) -> usize {
    let is_within = |at: &usize| text.get(*at).is_some_and(|byte| byte >> 6 == 0b10);
    let mut places = (at - 3..=at).rev();
    let found = places.find(|at| !is_within(at));
    found.unwrap_or(at).min(text.len())
}

/// Returns the spaces that decoders drop next to an encoded word: all of them between two encoded
/// words, otherwise all but one.
fn spaces_dropped_by_decoders(space: &[u8], beside_encoded: bool) -> &str {
    let kept = usize::from(!beside_encoded);
    let lost = space.get(kept..).unwrap_or_default();
    std::str::from_utf8(lost).unwrap_or_default()
}

/// Writes one header field, folding as needed.
pub struct FieldWriter<'o> {
    out: &'o mut Vec<u8>,
    column: usize,
    /// Whether nothing follows the name yet. The first word is never folded.
    is_first_word: bool,
}

impl<'o> FieldWriter<'o> {
    /// Writes the name and the colon.
    pub fn begin_field(name: &[u8], out: &'o mut Vec<u8>) -> FieldWriter<'o> {
        out.extend_from_slice(name);
        out.push(b':');
        FieldWriter {
            out,
            column: name.len() + 1,
            is_first_word: true,
        }
    }

    /// Writes the line ending.
    pub fn end_field(self) {
        self.out.extend_from_slice(b"\r\n");
    }

    /// Writes a word, splitting it only if no line could hold it. Neither argument may contain a
    /// line break.
    pub fn write_word(&mut self, space: &[u8], word: &[u8]) {
        let mut space = space;
        let mut rest = word;
        loop {
            let (now, after) = rest.split_at(end_of_character(rest, WORD_BYTES_MAX));
            let wide = self.column + space.len() + now.len();
            let is_first = std::mem::take(&mut self.is_first_word);
            if wide > FOLD_LINE_CHARS && !space.is_empty() && !is_first
                || wide > WORD_BYTES_MAX + FOLD_LINE_CHARS
            {
                self.out.extend_from_slice(b"\r\n");
                self.column = 0;
                space = if space.is_empty() { b" " } else { space };
            }
            self.out.extend_from_slice(space);
            self.out.extend_from_slice(now);
            self.column += space.len() + now.len();
            if after.is_empty() {
                return;
            }
            (space, rest) = (b" ", after);
        }
    }

    /// Writes tokens. Adjacent texts are encoded together with their whitespace, which would
    /// otherwise be lost.
    pub(crate) fn write_tokens<'t>(&mut self, tokens: impl Iterator<Item = Token<'t>>) {
        let mut tokens = tokens.peekable();
        let mut after_encoded = false;
        while let Some(Token { space, piece }) = tokens.next() {
            let (mut text, mut encoded) = match piece {
                TokenContent::Plain(word) => {
                    let ends = matches!(word.first(), Some(b')' | b',' | b';' | b':'));
                    let glued = after_encoded && space.is_empty() && !ends;
                    self.write_word(if glued { b" " } else { &space }, &word);
                    after_encoded = false;
                    continue;
                }
                TokenContent::Encoded(word) => {
                    self.write_word(&space, word);
                    after_encoded = true;
                    continue;
                }
                TokenContent::Text {
                    from_raw_text: text,
                    was_encoded,
                } => (text, was_encoded),
            };
            if !(self.is_first_word || after_encoded && encoded) {
                text.insert_str(0, spaces_dropped_by_decoders(&space, after_encoded));
            }
            let is_text = |next: &Token<'_>| matches!(next.piece, TokenContent::Text { .. });
            while let Some(next) = tokens.next_if(is_text) {
                if let TokenContent::Text {
                    from_raw_text: more,
                    was_encoded,
                } = next.piece
                {
                    if !(encoded && was_encoded) {
                        text.push_str(&String::from_utf8_lossy(&next.space));
                    }
                    text.push_str(&more);
                    encoded = was_encoded;
                }
            }
            if let Some(next) = tokens.peek() {
                let before_encoded = matches!(next.piece, TokenContent::Encoded(_));
                if !(encoded && before_encoded) {
                    text.push_str(spaces_dropped_by_decoders(&next.space, before_encoded));
                }
            }
            let in_comment = space.is_empty() && self.out.ends_with(b"(");
            self.write_encoded_words(if in_comment { b"" } else { b" " }, &text);
            after_encoded = true;
        }
    }

    /// Writes `text` as one or more encoded words.
    pub fn write_encoded_words(&mut self, mut space: &[u8], text: &str) {
        let is_literal = |byte: u8| byte.is_ascii_alphanumeric() || b"!*+-/ ".contains(&byte);
        let width = |piece_text: &str| -> usize {
            let all = piece_text.bytes();
            all.map(|byte| if is_literal(byte) { 1 } else { 3 }).sum()
        };
        // Use Q encoding for mostly Latin text, to keep the source legible.
        let others = text.chars().filter(|c| *c >= '\u{250}').count();
        let quoted = 2 * others <= text.chars().count();
        let fits = |piece: &str| {
            if quoted {
                width(piece)
            } else {
                piece.len().div_ceil(3) * 4
            }
        };
        let mut rest = text;
        while !rest.is_empty() {
            let (mut end, mut signs) = (0, 0);
            for character in rest.chars() {
                let next = end + character.len_utf8();
                signs = if quoted {
                    signs + fits(&rest[end..next])
                } else {
                    fits(&rest[..next])
                };
                if signs > ENCODED_WORD_CHARS_MAX {
                    break;
                }
                end = next;
            }
            let (now, after) = rest.split_at(end);
            let mut word = ENCODED_WORD_PREFIX.as_bytes().to_vec();
            if quoted {
                word.extend_from_slice(b"q?");
                for byte in now.bytes() {
                    match byte {
                        b' ' => word.push(b'_'),
                        byte if is_literal(byte) => word.push(byte),
                        byte => write_hex_escape(byte, &mut word),
                    }
                }
            } else {
                word.extend_from_slice(b"b?");
                word.extend_from_slice(STANDARD.encode(now).as_bytes());
            }
            word.extend_from_slice(b"?=");
            self.write_word(space, &word);
            (space, rest) = (b" ", after);
        }
    }
}
