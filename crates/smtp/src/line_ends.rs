//! Line ends of clients that may relay: programs that write LF alone, or stray carriage returns, get their mail through (RFC 6409
//! section 8). Everything behind this sees CRLF only. BDAT chunks are repaired for all clients.
//!
//! A message still ends with `CRLF.CRLF` and nothing else. A lone dot between other line ends keeps a bare LF, which the session
//! refuses at once. The client believes that its message has ended, and would wait for a reply; an attacker could smuggle a second
//! message behind such a dot.
//!
//! Input is repaired when it is taken, never ahead of that: the size of a chunk (RFC 3030) counts the octets as they were sent.

use bytes::Bytes;
use memchr::{memchr, memchr_iter, memrchr_iter};

use crate::line::{self, LineError};

/// The present line so far.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Line {
    #[default]
    Empty,
    /// One dot.
    Dot,
    Text,
}

/// What came before the next piece.
#[derive(Clone, Debug, Default)]
pub(crate) struct LineEndingNormalizer {
    line: Line,
    /// The line before this one ended with LF alone.
    after_lf: bool,
    /// Carriage returns at the end of the last piece, which were not given on yet; two stand for more.
    pending_crs: usize,
    /// A lone dot is a line like any other.
    for_bdat: bool,
}

impl LineEndingNormalizer {
    /// For content whose octets are counted, so that no dot ends it.
    pub fn for_bdat() -> LineEndingNormalizer {
        LineEndingNormalizer {
            for_bdat: true,
            ..LineEndingNormalizer::default()
        }
    }

    /// [`line::take`] with a repaired line; the input behind it stays as it came.
    pub fn take_line(&mut self, input: &mut Bytes, max: usize) -> Result<Option<Bytes>, LineError> {
        match memchr(b'\n', &input[..input.len().min(max)]) {
            Some(lf) => line::take(&mut self.run(input.split_to(lf + 1)), usize::MAX),
            None => line::take(input, max),
        }
    }

    /// Undoes the end of a run. `unused` is what was left of the repaired `piece` behind a CRLF; gives those octets as they came.
    pub fn recover_unused_input(&mut self, piece: &Bytes, unused: &[u8]) -> Bytes {
        *self = LineEndingNormalizer::default();
        // A repair neither adds a line feed nor drops one.
        let lines = memchr_iter(b'\n', unused).count();
        let end = memrchr_iter(b'\n', piece).nth(lines);
        piece.slice(end.map_or(0, |lf| lf + 1)..)
    }

    /// Whether the last line so far lacks its end.
    pub fn is_within_line(&self) -> bool {
        self.line != Line::Empty || self.pending_crs > 0
    }

    /// The next piece, with CRLF at the end of each line and no other carriage return.
    pub fn run(&mut self, piece: Bytes) -> Bytes {
        let harmless = !self.after_lf || self.line == Line::Text;
        if piece.is_empty() || self.pending_crs == 0 && harmless && is_canonical(&piece) {
            return self.pass(piece);
        }
        let whole = match std::mem::take(&mut self.pending_crs) {
            0 => piece,
            crs => [&b"\r\r"[..crs], &piece[..]].concat().into(),
        };
        self.repair(&whole).into()
    }

    fn pass(&mut self, mut piece: Bytes) -> Bytes {
        if piece.last() == Some(&b'\r') {
            self.pending_crs = 1;
            piece.truncate(piece.len() - 1);
        }
        let last = memchr::memrchr(b'\n', &piece);
        if last.is_some() {
            (self.line, self.after_lf) = (Line::Empty, false);
        }
        self.extend_line(&piece[last.map_or(0, |lf| lf + 1)..]);
        piece
    }

    fn repair(&mut self, mut rest: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(rest.len() + rest.len() / 16 + 2);
        while let Some(lf) = memchr(b'\n', rest) {
            let line = &rest[..lf];
            let text = &line[..line.len() - trailing_crs(line)];
            self.extend_line(text);
            let crlf = line.len() == text.len() + 1;
            let refused = self.line == Line::Dot && (self.after_lf || !crlf) && !self.for_bdat;
            put(text, &mut out);
            out.extend_from_slice(if refused { b"\n" } else { b"\r\n" });
            (self.line, self.after_lf) = (Line::Empty, line.len() == text.len());
            rest = &rest[lf + 1..];
        }
        let text = &rest[..rest.len() - trailing_crs(rest)];
        self.pending_crs = trailing_crs(rest).min(2);
        self.extend_line(text);
        put(text, &mut out);
        out
    }

    /// The present line has this too.
    fn extend_line(&mut self, text: &[u8]) {
        self.line = match (self.line, text) {
            (line, []) => line,
            (Line::Empty, b".") => Line::Dot,
            _ => Line::Text,
        };
    }
}

fn trailing_crs(line: &[u8]) -> usize {
    line.iter().rev().take_while(|b| **b == b'\r').count()
}

/// A carriage return within a line says nothing to anybody and smuggles (RFC 5321 section 2.3.8). Several together are one space.
fn put(text: &[u8], out: &mut Vec<u8>) {
    if memchr(b'\r', text).is_none() {
        return out.extend_from_slice(text);
    }
    let mut after_cr = false;
    for byte in text {
        let is_cr = *byte == b'\r';
        if !(is_cr && after_cr) {
            out.push(if is_cr { b' ' } else { *byte });
        }
        after_cr = is_cr;
    }
}

/// Each CR and LF is half of a pair; a CR at the end may be.
fn is_canonical(piece: &[u8]) -> bool {
    let mut pairs = 0;
    for lf in memchr_iter(b'\n', piece) {
        if lf == 0 || piece[lf - 1] != b'\r' {
            return false;
        }
        pairs += 1;
    }
    let open = usize::from(piece.last() == Some(&b'\r'));
    memchr_iter(b'\r', piece).count() == pairs + open
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The same in whatever pieces.
    fn run(text: &str) -> String {
        let whole = LineEndingNormalizer::default().run(Bytes::copy_from_slice(text.as_bytes()));
        for size in 1..text.len() {
            let mut ends = LineEndingNormalizer::default();
            let pieces = text.as_bytes().chunks(size);
            let pieces: Vec<_> = pieces
                .map(|p| ends.run(Bytes::copy_from_slice(p)))
                .collect();
            assert_eq!(pieces.concat(), whole, "{text:?} in pieces of {size}");
        }
        String::from_utf8(whole.to_vec()).unwrap()
    }

    #[test]
    fn every_line_ends_with_crlf() {
        for (given, taken) in [
            ("a\r\nb\r\n", "a\r\nb\r\n"),
            ("a\nb\n", "a\r\nb\r\n"),
            ("a\r\r\nb\n\r\n", "a\r\nb\r\n\r\n"),
            ("10 %\r20 %\r\n", "10 % 20 %\r\n"),
            ("10 %\r\r\r20 %\r\n", "10 % 20 %\r\n"),
            ("a\n..b\n.c\n", "a\r\n..b\r\n.c\r\n"),
        ] {
            assert_eq!(run(given), taken);
        }
    }

    #[test]
    fn only_a_dot_between_two_crlf_ends_a_message() {
        assert_eq!(run("a\n\r\n.\r\nQUIT\n"), "a\r\n\r\n.\r\nQUIT\r\n");
        // Each has a bare LF left, which the session refuses.
        for smuggled in ["a\n.\n", "a\r\n.\n", "a\n.\r\n", "a\r\n.\r\r\n", ".\n"] {
            let taken = run(smuggled);
            assert!(taken.ends_with(".\n"), "{smuggled:?}: {taken:?}");
        }
        assert_eq!(run("a\r.\r\n"), "a .\r\n");
    }
}
