//! Streaming 7-bit body encoders (RFC 2045 sections 6.7 and 6.8). None terminates its last line;
//! whatever follows the body does.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

/// Maximum length in characters of a quoted-printable or base64 line.
const ENCODED_LINE_CHARS_MAX: usize = 76;
/// Input bytes per line of base64.
const BASE64_LINE_BYTES: usize = ENCODED_LINE_CHARS_MAX / 4 * 3;
pub(crate) const HEX_DIGITS: &[u8; 16] = b"0123456789ABCDEF";

/// Writes a byte as `=XX`.
pub(crate) fn write_hex_escape(byte: u8, out: &mut Vec<u8>) {
    let digit = |value: u8| HEX_DIGITS[usize::from(value & 15)];
    out.extend_from_slice(&[b'=', digit(byte >> 4), digit(byte)]);
}

/// Encodes all of `content` as quoted-printable.
pub(crate) fn quoted_printable(content: &[u8]) -> String {
    let mut out = Vec::new();
    write_quoted_printable([content], &mut out);
    // The encoder writes only ASCII.
    out.into_iter().map(char::from).collect()
}

/// Appends the concatenation of `pieces` as quoted-printable.
pub fn write_quoted_printable<'a>(pieces: impl IntoIterator<Item = &'a [u8]>, out: &mut Vec<u8>) {
    BodyEncoder::quoted_printable().encode_all(&mut pieces.into_iter(), out);
}

/// Appends the concatenation of `pieces` as lines of base64.
pub fn write_base64<'a>(pieces: impl IntoIterator<Item = &'a [u8]>, out: &mut Vec<u8>) {
    BodyEncoder::base64().encode_all(&mut pieces.into_iter(), out);
}

/// The text has a character outside the base64 alphabet, or an impossible length or padding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the text is not valid base64")]
pub struct InvalidBase64;

/// Appends text that is already base64 as full lines, without decoding it. Whitespace is dropped,
/// and missing padding is added.
///
/// # Errors
/// Fails if the text is not base64. Part of it may have been appended.
pub fn rewrap_base64(text: &[u8], out: &mut Vec<u8>) -> Result<(), InvalidBase64> {
    let is_digit = |byte: &u8| byte.is_ascii_alphanumeric() | (*byte == b'+') | (*byte == b'/');
    let is_trailer = |byte: &u8| *byte == b'=' || byte.is_ascii_whitespace();
    let end = text.iter().rposition(|byte| !is_trailer(byte));
    let (mut rest, trailer) = text.split_at(end.map_or(0, |last| last + 1));
    let mut digits = 0;
    while !rest.is_empty() {
        rest = rest.trim_ascii_start();
        let column = digits % ENCODED_LINE_CHARS_MAX;
        let near = &rest[..rest.len().min(ENCODED_LINE_CHARS_MAX - column)];
        // Without an early exit, the compiler vectorizes the check of a full line.
        let run = if near.iter().fold(true, |all, byte| all & is_digit(byte)) {
            near.len()
        } else {
            near.iter().take_while(|byte| is_digit(byte)).count()
        };
        if run == 0 {
            return Err(InvalidBase64);
        }
        if column == 0 && digits > 0 {
            out.extend_from_slice(b"\r\n");
        }
        out.extend_from_slice(&rest[..run]);
        digits += run;
        rest = &rest[run..];
    }
    let needed = digits.next_multiple_of(4) - digits;
    let padding = trailer.iter().filter(|byte| **byte == b'=').count();
    if needed == 3 || padding != 0 && padding != needed {
        return Err(InvalidBase64);
    }
    out.extend_from_slice(&b"=="[..needed]);
    Ok(())
}

/// A streaming encoder for a body.
#[derive(Debug)]
pub(crate) enum BodyEncoder {
    /// Quoted-printable. `pending` is a space, tab or CR whose encoding depends on the next byte.
    QuotedPrintable {
        column: usize,
        pending: Option<u8>,
    },
    Base64 {
        line: Vec<u8>,
        any: bool,
    },
    /// Repairs a body that is declared as quoted-printable, changing only the invalid parts.
    RepairedQuotedPrintable {
        column: usize,
        since_equals: usize,
    },
    /// Repairs a body that is declared as base64. Decoders ignore characters outside the alphabet.
    RepairedBase64 {
        column: usize,
    },
    /// Replaces NUL and 8-bit bytes with `?`. For preambles and epilogues, which have no encoding
    /// and are rarely displayed.
    AsciiMask {
        column: usize,
    },
}

impl BodyEncoder {
    pub(crate) fn quoted_printable() -> BodyEncoder {
        BodyEncoder::QuotedPrintable {
            column: 0,
            pending: None,
        }
    }

    pub(crate) fn base64() -> BodyEncoder {
        BodyEncoder::Base64 {
            line: Vec::with_capacity(BASE64_LINE_BYTES),
            any: false,
        }
    }

    pub(crate) fn quoted_printable_repairer() -> BodyEncoder {
        BodyEncoder::RepairedQuotedPrintable {
            column: 0,
            since_equals: 3,
        }
    }

    pub(crate) fn base64_repairer() -> BodyEncoder {
        BodyEncoder::RepairedBase64 { column: 0 }
    }

    pub(crate) fn ascii_mask() -> BodyEncoder {
        BodyEncoder::AsciiMask { column: 0 }
    }

    fn encode_all(mut self, pieces: &mut dyn Iterator<Item = &[u8]>, out: &mut Vec<u8>) {
        for piece in pieces {
            self.push(piece, out);
        }
        self.finish(out);
    }

    pub(crate) fn push(&mut self, text: &[u8], out: &mut Vec<u8>) {
        match self {
            BodyEncoder::QuotedPrintable { column, pending } => {
                let mut rest = text;
                while let Some((byte, after)) = rest.split_first() {
                    let run = if pending.is_none() {
                        literal_prefix_len(rest, ENCODED_LINE_CHARS_MAX - 1 - *column)
                    } else {
                        0
                    };
                    if run > 0 {
                        out.extend_from_slice(&rest[..run]);
                        *column += run;
                        rest = &rest[run..];
                    } else {
                        encode_quoted_printable_byte(*byte, column, pending, out);
                        rest = after;
                    }
                }
            }
            BodyEncoder::Base64 { line, any } => {
                let mut rest = text;
                while line.len() + rest.len() >= BASE64_LINE_BYTES {
                    let (now, after) = rest.split_at(BASE64_LINE_BYTES - line.len());
                    line.extend_from_slice(now);
                    flush_base64_line(line, any, out);
                    rest = after;
                }
                line.extend_from_slice(rest);
            }
            BodyEncoder::RepairedQuotedPrintable {
                column,
                since_equals,
            } => {
                for byte in text {
                    repair_quoted_printable_byte(*byte, column, since_equals, out);
                }
            }
            BodyEncoder::RepairedBase64 { column } => {
                for byte in text.iter().filter(|byte| (1..128).contains(*byte)) {
                    let ends = matches!(byte, b'\r' | b'\n');
                    if *byte == b'-' && matches!(*column, 0 | ENCODED_LINE_CHARS_MAX) {
                        // A hyphen is not base64, and could start a boundary at the beginning of a
                        // line.
                        continue;
                    }
                    if *column == ENCODED_LINE_CHARS_MAX && !ends {
                        out.extend_from_slice(b"\r\n");
                        *column = 0;
                    }
                    *column = if ends { 0 } else { *column + 1 };
                    out.push(*byte);
                }
            }
            BodyEncoder::AsciiMask { column } => {
                for byte in text {
                    if *column == crate::mime::LINE_BYTES_MAX && *byte != b'\r' {
                        // Break the overlong line. The leading space keeps the remainder from
                        // looking like a MIME boundary.
                        out.extend_from_slice(b"\r\n ");
                        *column = 1;
                    }
                    *column = if *byte == b'\n' { 0 } else { *column + 1 };
                    out.push(if (1..128).contains(byte) { *byte } else { b'?' });
                }
            }
        }
    }

    /// Flushes pending output at the end of the body.
    pub(crate) fn finish(self, out: &mut Vec<u8>) {
        match self {
            BodyEncoder::QuotedPrintable {
                mut column,
                pending: Some(byte),
            } => write_escaped_with_break(byte, &mut column, out),
            BodyEncoder::Base64 { mut line, mut any } if !line.is_empty() => {
                flush_base64_line(&mut line, &mut any, out);
            }
            _ => {}
        }
    }
}

fn flush_base64_line(line: &mut Vec<u8>, any: &mut bool, out: &mut Vec<u8>) {
    if std::mem::replace(any, true) {
        out.extend_from_slice(b"\r\n");
    }
    let mut chars = [0; ENCODED_LINE_CHARS_MAX];
    // Cannot fail: the buffer fits exactly one full line.
    if let Ok(count) = STANDARD.encode_slice(&line, &mut chars) {
        out.extend_from_slice(&chars[..count]);
    }
    line.clear();
}

/// Returns the length of the prefix that needs no escaping and fits in `room`, excluding trailing
/// whitespace.
fn literal_prefix_len(text: &[u8], room: usize) -> usize {
    let near = &text[..text.len().min(room)];
    let end = near
        .iter()
        .position(|b| !matches!(b, b' '..=b'<' | b'>'..=b'~'));
    near[..end.unwrap_or(near.len())].trim_ascii_end().len()
}

fn encode_quoted_printable_byte(
    byte: u8,
    column: &mut usize,
    pending: &mut Option<u8>,
    out: &mut Vec<u8>,
) {
    match pending.take() {
        Some(b'\r') if byte == b'\n' => {
            out.extend_from_slice(b"\r\n");
            *column = 0;
            return;
        }
        // Write a space or tab literally only if no line ending follows, because some servers strip
        // trailing whitespace.
        Some(space @ (b' ' | b'\t')) if byte != b'\r' => {
            soft_break_if_needed(1, column, out);
            out.push(space);
        }
        Some(other) => write_escaped_with_break(other, column, out),
        None => {}
    }
    match byte {
        b' ' | b'\t' | b'\r' => *pending = Some(byte),
        // The hyphen would start the next line, where it could form a boundary.
        b'-' if *column == ENCODED_LINE_CHARS_MAX - 1 => {
            write_escaped_with_break(byte, column, out)
        }
        b'!'..=b'~' if byte != b'=' => {
            soft_break_if_needed(1, column, out);
            out.push(byte);
        }
        _ => write_escaped_with_break(byte, column, out),
    }
}

fn write_escaped_with_break(byte: u8, column: &mut usize, out: &mut Vec<u8>) {
    soft_break_if_needed(3, column, out);
    write_hex_escape(byte, out);
}

/// Inserts a soft line break unless `chars` more characters fit. One column is reserved for the
/// `=`.
fn soft_break_if_needed(chars: usize, column: &mut usize, out: &mut Vec<u8>) {
    if *column + chars > ENCODED_LINE_CHARS_MAX - 1 {
        out.extend_from_slice(b"=\r\n");
        *column = 0;
    }
    *column += chars;
}

/// Repairs one byte of quoted-printable. `since_equals` counts characters since the last `=`, so
/// that escapes are not split.
fn repair_quoted_printable_byte(
    byte: u8,
    column: &mut usize,
    since_equals: &mut usize,
    out: &mut Vec<u8>,
) {
    let ends = matches!(byte, b'\r' | b'\n');
    // Break only near the SMTP line limit; lines that merely exceed 76 columns stay intact.
    let breaks = *column >= crate::mime::LINE_BYTES_MAX - 10 && *since_equals > 2 && !ends;
    if breaks {
        out.extend_from_slice(b"=\r\n");
        *column = 0;
    }
    if byte.is_ascii() && byte != 0 && !(breaks && byte == b'-') {
        out.push(byte);
        *column = if ends { 0 } else { *column + 1 };
        *since_equals = if byte == b'=' { 0 } else { *since_equals };
        *since_equals = since_equals.saturating_add(1);
    } else {
        write_hex_escape(byte, out);
        *column += 3;
        *since_equals = 3;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn encode_in_chunks(mut encoder: BodyEncoder, body: &[u8], piece: usize) -> String {
        let mut out = Vec::new();
        body.chunks(piece)
            .for_each(|one| encoder.push(one, &mut out));
        encoder.finish(&mut out);
        String::from_utf8(out).unwrap()
    }

    /// Reference quoted-printable decoder.
    fn decode(text: &str) -> Vec<u8> {
        let text = text.replace("=\r\n", "");
        let mut parts = text.split('=');
        let mut out = parts.next().unwrap_or_default().as_bytes().to_vec();
        for part in parts {
            out.push(u8::from_str_radix(&part[..2], 16).unwrap());
            out.extend_from_slice(&part.as_bytes()[2..]);
        }
        out
    }

    proptest! {
        #[test]
        fn encodings_round_trip_with_short_lines(
            pieces in proptest::collection::vec(prop_oneof![
                Just(b"\r\n".to_vec()), Just(b" ".to_vec()), Just(b"=".to_vec()), Just(b"\r".to_vec()), Just(b"\n".to_vec()),
                proptest::collection::vec(any::<u8>(), 0..80), Just(b"word word".to_vec()), Just(vec![b'x'; 75]),
            ], 0..20),
            piece in 1..100_usize,
        ) {
            let content = pieces.concat();
            let text = encode_in_chunks(BodyEncoder::quoted_printable(), &content, piece);
            prop_assert_eq!(decode(&text), &content[..]);
            let at_once = quoted_printable(&content);
            prop_assert_eq!(decode(&at_once), &content[..]);
            prop_assert!(!at_once.contains('\0'));
            for line in text.split("\r\n") {
                prop_assert!(line.len() <= ENCODED_LINE_CHARS_MAX && !line.ends_with([' ', '\t']), "{:?}", line);
                prop_assert!(line.is_ascii() && !line.contains(['\r', '\n']));
            }
            let text = encode_in_chunks(BodyEncoder::base64(), &content, piece);
            prop_assert!(text.split("\r\n").all(|line| line.len() <= ENCODED_LINE_CHARS_MAX));
            prop_assert_eq!(STANDARD.decode(text.replace("\r\n", "")).unwrap(), content);
        }
    }

    #[test]
    fn invalid_encoded_bodies_are_repaired_minimally() {
        let quoted = BodyEncoder::quoted_printable_repairer;
        let right = "a =3D b=\r\n c\r\n";
        assert_eq!(encode_in_chunks(quoted(), right.as_bytes(), 3), right);
        assert_eq!(
            encode_in_chunks(quoted(), "\u{fc}=3D\r\n".as_bytes(), 1),
            "=C3=BC=3D\r\n"
        );
        let long = "=3Dxy".repeat(1000);
        let text = encode_in_chunks(quoted(), long.as_bytes(), 100);
        assert_eq!(decode(&text), "=xy".repeat(1000).as_bytes());
        assert!(
            text.split("\r\n")
                .all(|line| line.len() <= crate::mime::LINE_BYTES_MAX)
        );

        let repair_base64 = BodyEncoder::base64_repairer;
        let right = format!("{}\r\nQUJD\r\n", "QUJD".repeat(19));
        assert_eq!(
            encode_in_chunks(repair_base64(), right.as_bytes(), 5),
            right
        );
        let text = encode_in_chunks(repair_base64(), "QU\u{fc}JD".repeat(1000).as_bytes(), 77);
        assert_eq!(text.replace("\r\n", ""), "QUJD".repeat(1000));
        assert!(
            text.split("\r\n")
                .all(|line| line.len() <= ENCODED_LINE_CHARS_MAX)
        );
    }
}
