//! Streaming dot-stuffing and unstuffing (RFC 5321 section 4.5.2). Only `CRLF.CRLF` ends content.
//!
//! For speed, the decoder uses one memchr search per line and one CR count per chunk. Its output
//! consists of zero-copy slices of the input.

use bytes::{Buf, Bytes};
use memchr::{memchr, memchr_iter};

use crate::line::LineError;

/// Decoder state carried over from the end of the previous chunk. Bytes that may belong to the
/// terminator are withheld and never need to be emitted, because a leading dot is always dropped.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum PreviousChunkEnd {
    #[default]
    LineStart,
    /// A dot at the start of a line.
    Dot,
    /// A dot at the start of a line, followed by CR.
    DotCr,
    Text,
    /// A carriage return within text.
    Cr,
}

/// Decodes received message content: removes dot-stuffing and checks line endings.
#[derive(Clone, Debug, Default)]
pub struct DotUnstuffer {
    tail: PreviousChunkEnd,
    line_bytes: usize,
    longest_line_bytes: usize,
    /// Whether dots are ordinary content, as with BDAT.
    for_bdat: bool,
}

impl DotUnstuffer {
    /// Creates a decoder for BDAT content (RFC 3030 section 2). It checks line endings, but treats
    /// dots as ordinary content.
    pub fn for_bdat() -> DotUnstuffer {
        DotUnstuffer {
            for_bdat: true,
            ..DotUnstuffer::default()
        }
    }

    /// Consumes `input` and passes content slices to `sink`. Returns true once the terminator is
    /// consumed. After an error the remaining input is unusable.
    pub fn decode_chunk(
        &mut self,
        input: &mut Bytes,
        mut sink: impl FnMut(Bytes),
    ) -> Result<bool, LineError> {
        if input.is_empty() {
            return Ok(false);
        }
        // The first byte resolves the state left by the previous chunk.
        let mut crs_before = 0;
        match (self.tail, input[0]) {
            (PreviousChunkEnd::DotCr, b'\n') => {
                input.advance(1);
                return Ok(true);
            }
            (PreviousChunkEnd::DotCr, _) => return Err(LineError::BareCr),
            (PreviousChunkEnd::Cr, b'\n') => crs_before = 1,
            (PreviousChunkEnd::Cr, _) => return Err(LineError::BareCr),
            (PreviousChunkEnd::Dot, b'\r') => return self.handle_cr_after_dot(input),
            (PreviousChunkEnd::Dot, b'\n') => return Err(LineError::BareLf),
            _ => {}
        }
        self.scan_lines(input, crs_before, &mut sink)
    }

    /// Returns the length in bytes of the longest line so far, excluding CRLF and a stuffed dot
    /// (RFC 5321 section 4.5.3.1.6).
    pub fn longest_line_bytes(&self) -> usize {
        self.longest_line_bytes
    }

    /// Handles a CR at the start of this chunk after a leading dot that ended the previous one.
    fn handle_cr_after_dot(&mut self, input: &mut Bytes) -> Result<bool, LineError> {
        self.tail = PreviousChunkEnd::DotCr;
        input.advance(1);
        match input.first() {
            None => Ok(false),
            Some(b'\n') => {
                input.advance(1);
                Ok(true)
            }
            Some(_) => Err(LineError::BareCr),
        }
    }

    fn scan_lines(
        &mut self,
        input: &mut Bytes,
        crs_before: usize,
        sink: &mut impl FnMut(Bytes),
    ) -> Result<bool, LineError> {
        let bytes = &input[..];
        // Start of the next output slice, search position, and number of CRLF pairs seen.
        let (mut start, mut at, mut pairs) = (0, 0, 0);
        let mut line_start = self.tail == PreviousChunkEnd::LineStart;
        let mut slices = |from: usize, to: usize| {
            if from < to {
                sink(input.slice(from..to));
            }
        };
        loop {
            if line_start && bytes.get(at) == Some(&b'.') && !self.for_bdat {
                slices(start, at);
                match (bytes.get(at + 1), bytes.get(at + 2)) {
                    (None, _) => {
                        self.tail = PreviousChunkEnd::Dot;
                        return Self::check_no_bare_cr(bytes, pairs, crs_before)
                            .map(|()| self.consume_all(input));
                    }
                    (Some(b'\r'), None) => {
                        self.tail = PreviousChunkEnd::DotCr;
                        return Self::check_no_bare_cr(bytes, pairs + 1, crs_before)
                            .map(|()| self.consume_all(input));
                    }
                    (Some(b'\r'), Some(b'\n')) => {
                        Self::check_no_bare_cr(&bytes[..at], pairs, crs_before)?;
                        input.advance(at + 3);
                        return Ok(true);
                    }
                    (Some(b'\r'), Some(_)) => return Err(LineError::BareCr),
                    // Skip the stuffed dot, as when the dot ends a chunk.
                    (Some(_), _) => (start, at) = (at + 1, at + 1),
                }
            }
            let Some(lf) = memchr(b'\n', &bytes[at..]).map(|found| at + found) else {
                break;
            };
            let after_cr = if lf == 0 {
                crs_before == 1
            } else {
                bytes[lf - 1] == b'\r'
            };
            if !after_cr {
                return Err(LineError::BareLf);
            }
            pairs += 1;
            self.longest_line_bytes = self
                .longest_line_bytes
                .max((self.line_bytes + lf - at).saturating_sub(1));
            self.line_bytes = 0;
            line_start = true;
            at = lf + 1;
        }
        slices(start, bytes.len());
        self.line_bytes += bytes.len() - at;
        self.longest_line_bytes = self
            .longest_line_bytes
            .max(self.line_bytes.saturating_sub(1));
        let open_cr = usize::from(bytes.last() == Some(&b'\r'));
        self.tail = match (open_cr, at == bytes.len()) {
            (1, _) => PreviousChunkEnd::Cr,
            (_, true) => PreviousChunkEnd::LineStart,
            (_, false) => PreviousChunkEnd::Text,
        };
        Self::check_no_bare_cr(bytes, pairs + open_cr, crs_before).map(|()| self.consume_all(input))
    }

    /// Checks that every CR is part of a CRLF or is the last byte of the chunk.
    fn check_no_bare_cr(bytes: &[u8], expected: usize, crs_before: usize) -> Result<(), LineError> {
        if memchr_iter(b'\r', bytes).count() + crs_before == expected {
            Ok(())
        } else {
            Err(LineError::BareCr)
        }
    }

    fn consume_all(&self, input: &mut Bytes) -> bool {
        input.clear();
        false
    }
}

/// Dot-stuffs outgoing message content.
#[derive(Clone, Debug)]
pub struct DotStuffer {
    line_start: bool,
    after_cr: bool,
}

impl Default for DotStuffer {
    fn default() -> DotStuffer {
        DotStuffer {
            line_start: true,
            after_cr: false,
        }
    }
}

impl DotStuffer {
    /// Returns whether the next chunk needs no dot-stuffing.
    pub fn needs_no_stuffing(&self, piece: &[u8]) -> bool {
        !(self.line_start && piece.first() == Some(&b'.'))
            && memchr::memmem::find(piece, b"\n.").is_none()
    }

    /// Updates the state for a chunk that was sent unchanged.
    pub fn track_unchanged_chunk(&mut self, piece: &[u8]) {
        if let Some(last) = piece.last() {
            self.line_start = *last == b'\n';
            self.after_cr = *last == b'\r';
        }
    }

    /// Writes the next chunk, stuffing a dot after any LF. A server that treats a bare LF as a line
    /// ending must not see a false terminator.
    pub fn write(&mut self, piece: &[u8], out: &mut Vec<u8>) {
        out.reserve(piece.len() + 16);
        let mut from = 0;
        if self.line_start && piece.first() == Some(&b'.') {
            out.push(b'.');
        }
        for at in memchr::memmem::find_iter(piece, b"\n.") {
            out.extend_from_slice(&piece[from..=at]);
            out.push(b'.');
            from = at + 1;
        }
        out.extend_from_slice(&piece[from..]);
        self.track_unchanged_chunk(piece);
    }

    /// Ends the last line if the content did not; the final dot is not written here.
    pub fn terminate_last_line(&mut self, out: &mut Vec<u8>) {
        if !self.line_start {
            out.extend_from_slice(if self.after_cr { b"\n" } else { b"\r\n" });
            *self = DotStuffer::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Decodes `wire` in chunks of `piece` bytes. Returns the content, whether it ended, and the
    /// number of unread bytes.
    fn decode(wire: &[u8], piece: usize) -> Result<(Vec<u8>, bool, usize), LineError> {
        let mut decoder = DotUnstuffer::default();
        let (mut content, mut rest) = (Vec::new(), wire.len());
        for chunk in wire.chunks(piece) {
            let mut input = Bytes::copy_from_slice(chunk);
            let ended =
                decoder.decode_chunk(&mut input, |slice| content.extend_from_slice(&slice))?;
            rest -= chunk.len() - input.len();
            if ended {
                return Ok((content, true, rest));
            }
        }
        Ok((content, false, rest))
    }

    fn decode_at_every_chunk_size(wire: &str) -> Result<(String, bool, usize), LineError> {
        let whole = decode(wire.as_bytes(), wire.len());
        for piece in 1..wire.len() {
            assert_eq!(
                decode(wire.as_bytes(), piece),
                whole,
                "{wire:?} in pieces of {piece}"
            );
        }
        whole.map(|(content, ended, rest)| (String::from_utf8(content).unwrap(), ended, rest))
    }

    #[test]
    fn only_crlf_dot_crlf_ends_content() {
        assert_eq!(
            decode_at_every_chunk_size(".\r\n"),
            Ok((String::new(), true, 0))
        );
        assert_eq!(
            decode_at_every_chunk_size("a\r\n.\r\nQUIT\r\n"),
            Ok(("a\r\n".into(), true, 6))
        );
        assert_eq!(
            decode_at_every_chunk_size("..\r\n...x\r\n.y\r\n.\r\n"),
            Ok((".\r\n..x\r\ny\r\n".into(), true, 0))
        );
        assert_eq!(
            decode_at_every_chunk_size("a.\r\n"),
            Ok(("a.\r\n".into(), false, 0))
        );
    }

    #[test]
    fn bare_cr_and_lf_give_distinct_errors() {
        for wire in ["a\n", "\n", "a\r\n.\nb", "a\r\n\n.\r\n", "a\r\n.\n"] {
            assert_eq!(
                decode_at_every_chunk_size(wire).unwrap_err(),
                LineError::BareLf,
                "{wire:?}"
            );
        }
        for wire in [
            "a\rb\r\n.\r\n",
            ".\rb\r\n",
            "\r\r\n.\r\n",
            "a\r\n.\r.\r\n",
            "\r.\r\n.\r\n",
            "a\r\n.\r\r\n",
        ] {
            assert_eq!(
                decode_at_every_chunk_size(wire).unwrap_err(),
                LineError::BareCr,
                "{wire:?}"
            );
        }
    }

    #[test]
    fn tracks_longest_line() {
        for piece in 1..20 {
            let mut decoder = DotUnstuffer::default();
            // The longest line has 7 bytes, because a dot added by dot-stuffing does not count
            // toward the length.
            for chunk in b"abc\r\n.abcdef\r\n..bcdefg\r\nab\r\n.".chunks(piece) {
                decoder
                    .decode_chunk(&mut Bytes::copy_from_slice(chunk), |_| ())
                    .unwrap();
            }
            assert_eq!(decoder.longest_line_bytes(), 7, "in pieces of {piece}");
        }
    }

    proptest! {
        #[test]
        fn content_round_trips_at_any_chunk_size(words in proptest::collection::vec("[.a]{0,3}(\r\n)?", 0..40), out in 1..9usize, back in 1..9usize) {
            let content = words.concat().into_bytes();
            let (mut encoder, mut wire) = (DotStuffer::default(), Vec::new());
            for piece in content.chunks(out) {
                encoder.write(piece, &mut wire);
            }
            encoder.terminate_last_line(&mut wire);
            let mut expected = content.clone();
            if !content.is_empty() && !content.ends_with(b"\r\n") {
                expected.extend_from_slice(b"\r\n");
            }
            wire.extend_from_slice(b".\r\nrest");
            let rest = match decode(&wire, back) {
                Ok((content, true, rest)) if content == expected => rest,
                other => return Err(TestCaseError::fail(format!("{other:?}"))),
            };
            prop_assert_eq!(rest, 4);
        }

        #[test]
        fn decoding_is_independent_of_chunking(words in proptest::collection::vec("[.a\r\n]{0,3}", 0..12), piece in 1..9usize) {
            let wire = words.concat().into_bytes();
            let whole = decode(&wire, wire.len().max(1));
            let pieces = decode(&wire, piece);
            // Chunking may change which error is reported first, but not whether there is one once
            // its line is complete.
            match (whole, pieces) {
                (Ok(a), Ok(b)) => prop_assert_eq!(a, b),
                (a, b) => prop_assert_eq!(a.is_err(), b.is_err()),
            }
        }
    }
}
