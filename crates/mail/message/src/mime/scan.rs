//! A fast scan, applied to every message, that decides whether conversion may be needed.

use memchr::{memchr, memrchr};

use crate::mime::LINE_BYTES_MAX;

/// Maximum line length in bytes, including CRLF.
const WHOLE_LINE_BYTES_MAX: usize = LINE_BYTES_MAX + 2;

/// Incrementally scans a message for 8-bit bytes, NUL and overlong lines.
#[derive(Clone, Copy, Debug, Default)]
pub struct ContentScan {
    has_eight_bit: bool,
    found_long_line: bool,
    has_nul: bool,
    /// Length of the current line in bytes.
    line_bytes: usize,
}

impl ContentScan {
    /// Scans the next chunk.
    pub fn push(&mut self, piece: &[u8]) {
        self.has_eight_bit |= !piece.is_ascii();
        self.found_long_line = self.found_long_line || self.has_long_line(piece);
        self.has_nul = self.has_nul || memchr(0, piece).is_some();
    }

    /// Returns whether the content can be sent unchanged, given whether the next hop accepts 8-bit
    /// bytes. Content with NUL (RFC 5322 section 4) or overlong lines always needs conversion.
    pub fn can_send_unconverted(&self, eight_bit: bool) -> bool {
        !self.found_long_line && !self.has_nul && (eight_bit || !self.has_eight_bit)
    }

    /// Returns whether any byte is above 127.
    pub fn has_eight_bit(&self) -> bool {
        self.has_eight_bit
    }

    /// Returns whether any line exceeds 998 bytes.
    pub fn saw_long_line(&self) -> bool {
        self.found_long_line
    }

    /// Checks line lengths by skipping to the last line feed within the limit.
    fn has_long_line(&mut self, piece: &[u8]) -> bool {
        let mut rest = piece;
        loop {
            let room = WHOLE_LINE_BYTES_MAX - self.line_bytes;
            let near = &rest[..rest.len().min(room)];
            match memrchr(b'\n', near) {
                Some(end) => {
                    rest = &rest[end + 1..];
                    self.line_bytes = 0;
                }
                None if near.len() == room => return true,
                None => {
                    self.line_bytes += near.len();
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
                assert_eq!(scan.saw_long_line(), long, "{} in {piece}", text.len());
                assert!(!scan.has_eight_bit());
            }
        }
        let mut scan = ContentScan::default();
        scan.push("a\u{fc}b".as_bytes());
        assert!(
            scan.has_eight_bit()
                && scan.can_send_unconverted(true)
                && !scan.can_send_unconverted(false)
        );
        scan.push(b"a\0b");
        assert!(!scan.can_send_unconverted(true));
    }
}
