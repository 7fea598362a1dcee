//! The look that every message gets.

use memchr::{memchr, memrchr};

use crate::LINE_BYTES_MAX;

/// Octets of the longest line with its CRLF.
const WHOLE_LINE_BYTES_MAX: usize = LINE_BYTES_MAX + 2;

/// Finds out whether a message, which comes in pieces, has anything that a next hop may not take.
#[derive(Clone, Copy, Debug, Default)]
pub struct ContentScan {
    eight_bit: bool,
    long: bool,
    has_nul: bool,
    /// Octets of the present line.
    line: usize,
}

impl ContentScan {
    /// Takes the next piece.
    pub fn push(&mut self, piece: &[u8]) {
        self.eight_bit |= !piece.is_ascii();
        self.long = self.long || self.has_long_line(piece);
        self.has_nul = self.has_nul || memchr(0, piece).is_some();
    }

    /// It can be sent as it is to who takes octets above 127, or does not. Nobody need take NUL (RFC 5322 section 4) or long lines.
    pub fn is_acceptable(&self, eight_bit: bool) -> bool {
        !self.long && !self.has_nul && (eight_bit || !self.eight_bit)
    }

    /// There are octets above 127.
    pub fn eight_bit(&self) -> bool {
        self.eight_bit
    }

    /// There is a line above 998 octets.
    pub fn long_line(&self) -> bool {
        self.long
    }

    /// Jumps from one line end to the last one that is near enough.
    fn has_long_line(&mut self, piece: &[u8]) -> bool {
        let mut rest = piece;
        loop {
            let room = WHOLE_LINE_BYTES_MAX - self.line;
            let near = &rest[..rest.len().min(room)];
            match memrchr(b'\n', near) {
                Some(end) => {
                    rest = &rest[end + 1..];
                    self.line = 0;
                }
                None if near.len() == room => return true,
                None => {
                    self.line += near.len();
                    return false;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_long_line_at_any_chunk_size() {
        let longest = "x".repeat(LINE_BYTES_MAX);
        for (text, long) in [
            (String::new(), false),
            (format!("{longest}\r\n{longest}\r\n\r\n"), false),
            (format!("a\r\n{longest}x\r\nb\r\n"), true),
            (format!("a\r\n{}\r\n", "x".repeat(5000)), true),
            ("short\r\n".repeat(1000), false),
        ] {
            for piece in [1, 7, 999, 1000, 1001, 10_000] {
                let mut scan = ContentScan::default();
                text.as_bytes().chunks(piece).for_each(|one| scan.push(one));
                assert_eq!(scan.long_line(), long, "{} in {piece}", text.len());
                assert!(!scan.eight_bit());
            }
        }
        let mut scan = ContentScan::default();
        scan.push("a\u{fc}b".as_bytes());
        assert!(scan.eight_bit() && scan.is_acceptable(true) && !scan.is_acceptable(false));
        scan.push(b"a\0b");
        assert!(!scan.is_acceptable(true));
    }
}
