//! Encodes arbitrary text as 7-bit lines that every hop accepts (RFC 2045, RFC 6533).

use std::fmt::Write;

/// Maximum line length in bytes, excluding CRLF (RFC 5322 section 2.1.1).
const LINE_BYTES_MAX: usize = 998;
/// Preferred maximum line width (RFC 5322 section 2.1.1).
const FOLD_LINE_CHARS: usize = 76;
/// Maximum payload characters of an encoded word, which is limited to 75 with its delimiters
/// (RFC 2047 section 2).
const ENCODED_WORD_CHARS_MAX: usize = 60;
/// Maximum bytes of an unbroken word. Leaves room on the line for the longest field name.
const WORD_BYTES_MAX: usize = 900;

/// Returns whether `content` needs no encoding: short ASCII lines that end in CRLF.
pub(super) fn is_seven_bit_clean(content: &[u8]) -> bool {
    let mut lines = content.split(|b| *b == b'\n').peekable();
    while let Some(line) = lines.next() {
        let text = match lines.peek() {
            Some(_) => line.strip_suffix(b"\r"),
            None => Some(line),
        };
        let good = |text: &[u8]| {
            text.len() <= LINE_BYTES_MAX
                && text.is_ascii()
                && !text.contains(&0)
                && !text.contains(&b'\r')
        };
        if !text.is_some_and(good) {
            return false;
        }
    }
    true
}

/// Encodes `text` as space-separated encoded words (RFC 2047), never splitting a character.
/// Decoders ignore the spaces.
pub(super) fn to_encoded_words(text: &str) -> String {
    let mut words = vec![String::new()];
    for c in text.chars() {
        let mut encoded = String::new();
        for byte in c.encode_utf8(&mut [0; 4]).bytes() {
            match byte {
                b' ' => encoded.push('_'),
                byte if byte.is_ascii_alphanumeric() => encoded.push(char::from(byte)),
                byte => _ = write!(encoded, "={byte:02X}"),
            }
        }
        match words.last_mut() {
            Some(last) if last.len() + encoded.len() <= ENCODED_WORD_CHARS_MAX => {
                last.push_str(&encoded)
            }
            _ => words.push(encoded),
        }
    }
    let words = words.iter().map(|encoded| format!("=?utf-8?q?{encoded}?="));
    words.collect::<Vec<_>>().join(" ")
}

/// Writes a header field, folding between words. Words too long for a line are split.
pub(super) fn write_folded_field<'a>(
    out: &mut String,
    name: &str,
    words: impl IntoIterator<Item = &'a str>,
) {
    let _ = write!(out, "{name}:");
    let (mut column, mut first) = (name.len() + 1, true);
    for mut word in words {
        while !word.is_empty() {
            let (piece, after) = word.split_at(word.floor_char_boundary(WORD_BYTES_MAX));
            if column + 1 + piece.len() > FOLD_LINE_CHARS && !first {
                out.push_str("\r\n");
                column = 0;
            }
            out.push(' ');
            out.push_str(piece);
            column += 1 + piece.len();
            (word, first) = (after, false);
        }
    }
    out.push_str("\r\n");
}

/// Encodes an address as `utf-8-addr-xtext` (RFC 6533 section 3), for use after `utf-8;` in a 7-bit
/// part.
pub(super) fn encode_utf8_addr_xtext(text: &str) -> String {
    escape_code_points(text, |c| c.is_ascii_graphic() && !"\\+=".contains(c))
}

/// Escapes non-ASCII characters in remote text as `\x{HEX}`.
pub(super) fn escape_non_ascii(text: &str) -> String {
    escape_code_points(text, |c| c.is_ascii())
}

fn escape_code_points(text: &str, is_literal: impl Fn(char) -> bool) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        if is_literal(c) {
            out.push(c);
        } else {
            let _ = write!(out, "\\x{{{:02X}}}", u32::from(c));
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_content_that_is_not_seven_bit_clean() {
        for plain in ["", "a", "a: b\r\n", "a: b\r\n\r\n"] {
            assert!(is_seven_bit_clean(plain.as_bytes()), "{plain:?}");
        }
        let long = "x".repeat(LINE_BYTES_MAX + 1);
        for other in ["ü\r\n", "a\nb\r\n", "a\rb\r\n", "a\0\r\n", "a\r", &long] {
            assert!(!is_seven_bit_clean(other.as_bytes()), "{other:?}");
        }
        assert!(is_seven_bit_clean(&long.as_bytes()[1..]));
    }

    #[test]
    fn fields_fold_between_words_and_split_long_words() {
        let written = |words: &[&str]| {
            let mut out = String::new();
            write_folded_field(&mut out, "Name", words.iter().copied());
            out
        };
        assert_eq!(written(&["a", "b"]), "Name: a b\r\n");
        let word = "x".repeat(60);
        assert_eq!(
            written(&[&word, &word]),
            format!("Name: {word}\r\n {word}\r\n")
        );
        let endless = written(&[&"y".repeat(5000)]);
        assert!(is_seven_bit_clean(endless.as_bytes()));
        assert_eq!(endless.matches('y').count(), 5000);
    }

    #[test]
    fn non_ascii_is_escaped_as_code_points() {
        assert_eq!(
            encode_utf8_addr_xtext("ü+a=b@x.example"),
            "\\x{FC}\\x{2B}a\\x{3D}b@x.example"
        );
        assert_eq!(
            escape_non_ascii("5.1.1 Größe = 1"),
            "5.1.1 Gr\\x{F6}\\x{DF}e = 1"
        );
    }
}
