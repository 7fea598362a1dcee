//! Chooses and applies the transfer encoding of a part (RFC 2045 section 6).
//!
//! Each `write_` function ends the part's header with Content-Transfer-Encoding and the blank line,
//! and then writes the content.

use base64::Engine;
use base64::alphabet::STANDARD;
use base64::engine::DecodePaddingMode;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig};
use bytes::Bytes;
use memchr::{memchr, memchr_iter, memchr2};
use message::mime::{self, LINE_BYTES_MAX};

use crate::error::ApiError;

/// Spare bytes in each piece, for the boundaries and part headers that follow its content.
const PIECE_SPARE_BYTES: usize = 1024;

const LENIENT_BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_allow_trailing_bits(true)
        .with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// Decodes base64. Whitespace is ignored, and padding is optional.
///
/// # Errors
/// Fails if the text is not base64.
pub fn decode_base64(text: &str) -> Result<Vec<u8>, ApiError> {
    let decoded = LENIENT_BASE64.decode(text).or_else(|_| {
        let mut digits = String::with_capacity(text.len());
        digits.extend(text.split_ascii_whitespace());
        LENIENT_BASE64.decode(digits)
    });
    decoded.map_err(|_| invalid_base64())
}

fn invalid_base64() -> ApiError {
    ApiError::invalid("the content is not valid base64; use the standard alphabet, with + and /")
}

/// Collects output in pieces, so that large content is never copied by a growing buffer.
#[derive(Default)]
pub(super) struct Output {
    full: Vec<Bytes>,
    open: Vec<u8>,
}

impl Output {
    /// Returns a buffer with room for `bytes`.
    fn room(&mut self, bytes: usize) -> &mut Vec<u8> {
        if self.open.capacity() - self.open.len() < bytes {
            let next = Vec::with_capacity(bytes + PIECE_SPARE_BYTES);
            let full = std::mem::replace(&mut self.open, next);
            if !full.is_empty() {
                self.full.push(full.into());
            }
        }
        &mut self.open
    }

    pub(super) fn put(&mut self, bytes: &[u8]) {
        self.room(bytes.len()).extend_from_slice(bytes);
    }

    /// Returns the pieces. SMTP requires that the last line has a line ending.
    pub(super) fn finish(mut self) -> Vec<Bytes> {
        let ends_line = match (self.open.last(), self.full.last()) {
            (None, Some(piece)) => piece.ends_with(b"\n"),
            (last, _) => last == Some(&b'\n'),
        };
        if !ends_line {
            self.put(b"\r\n");
        }
        if !self.open.is_empty() {
            self.full.push(self.open.into());
        }
        self.full
    }

    /// Writes text with CRLF line endings, in the shortest encoding that any next hop accepts.
    pub(super) fn write_text(&mut self, text: &str) {
        let text = text.as_bytes();
        let line_feeds = memchr_iter(b'\n', text).count();
        let bytes = text.len() + line_feeds;
        let pieces = lines(text).flat_map(|(line, ends)| [line, if ends { b"\r\n" } else { b"" }]);
        if text.is_ascii() && lines(text).all(|(line, _)| needs_no_encoding(line)) {
            self.put(b"Content-Transfer-Encoding: 7bit\r\n\r\n");
            let out = self.room(bytes);
            pieces.for_each(|piece| out.extend_from_slice(piece));
            return;
        }
        let is_escaped = |byte: &&u8| !matches!(byte, b' '..=b'<' | b'>'..=b'~');
        // A line feed counts too, because a space before it is escaped.
        let quoted_bytes = bytes + 2 * text.iter().filter(is_escaped).count();
        if quoted_bytes <= bytes + bytes / 3 {
            self.put(b"Content-Transfer-Encoding: quoted-printable\r\n\r\n");
            // A soft line break takes 3 bytes after at least 73, and may escape a hyphen.
            mime::write_quoted_printable(pieces, self.room(quoted_bytes + quoted_bytes / 12));
        } else {
            mime::write_base64(pieces, self.begin_base64(bytes.div_ceil(3) * 4));
        }
    }

    pub(super) fn write_bytes(&mut self, bytes: &[u8]) {
        mime::write_base64([bytes], self.begin_base64(bytes.len().div_ceil(3) * 4));
    }

    pub(super) fn write_base64(&mut self, text: &str) -> Result<(), ApiError> {
        let out = self.begin_base64(text.len() + 2);
        mime::rewrap_base64(text.as_bytes(), out).map_err(|_| invalid_base64())
    }

    fn begin_base64(&mut self, digits: usize) -> &mut Vec<u8> {
        self.put(b"Content-Transfer-Encoding: base64\r\n\r\n");
        self.room(digits + digits / 76 * 2)
    }

    /// Writes content that has passed [`is_transportable`] as it is.
    pub(super) fn write_unencoded(&mut self, content: &[u8]) {
        self.put(if content.is_ascii() {
            b"Content-Transfer-Encoding: 7bit\r\n\r\n"
        } else {
            b"Content-Transfer-Encoding: 8bit\r\n\r\n"
        });
        self.put(content);
    }
}

/// Returns whether SMTP carries `content` unchanged: it has short lines that end with CRLF.
pub(super) fn is_transportable(content: &[u8]) -> bool {
    memchr_iter(b'\n', content).all(|at| content[..at].ends_with(b"\r"))
        && lines(content).all(|(line, _)| needs_no_encoding(line))
}

fn needs_no_encoding(line: &[u8]) -> bool {
    line.len() <= LINE_BYTES_MAX && memchr2(0, b'\r', line).is_none()
}

/// Returns each line without its LF or CRLF, and whether it had one.
fn lines(mut text: &[u8]) -> impl Iterator<Item = (&[u8], bool)> {
    std::iter::from_fn(move || {
        let Some(end) = memchr(b'\n', text) else {
            let last = std::mem::take(&mut text);
            return (!last.is_empty()).then_some((last, false));
        };
        let line = &text[..end];
        text = &text[end + 1..];
        Some((line.strip_suffix(b"\r").unwrap_or(line), true))
    })
}
