//! Streaming 7-bit body encoders (RFC 2045 sections 6.7 and 6.8). None terminates its last line;
//! whatever follows the body does.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

/// Maximum width of an encoded line.
const COLUMNS: usize = 76;
/// Input bytes per line of base64.
const BASE64_LINE_BYTES: usize = COLUMNS / 4 * 3;
pub(crate) const HEXADECIMAL: &[u8; 16] = b"0123456789ABCDEF";

/// Writes a byte as `=XX`.
pub(crate) fn escape(byte: u8, out: &mut Vec<u8>) {
    let digit = |value: u8| HEXADECIMAL[usize::from(value & 15)];
    out.extend_from_slice(&[b'=', digit(byte >> 4), digit(byte)]);
}

/// Encodes all of `content` as quoted-printable.
pub(crate) fn quoted_printable(content: &[u8]) -> String {
    let (mut encoder, mut out) = (Encoder::quoted_printable(), Vec::new());
    encoder.push(content, &mut out);
    encoder.finish(&mut out);
    // The encoder writes only ASCII.
    out.into_iter().map(char::from).collect()
}

/// A streaming encoder for a body.
#[derive(Debug)]
pub(crate) enum Encoder {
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

impl Encoder {
    pub(crate) fn quoted_printable() -> Encoder {
        Encoder::QuotedPrintable {
            column: 0,
            pending: None,
        }
    }

    pub(crate) fn base64() -> Encoder {
        Encoder::Base64 {
            line: Vec::with_capacity(BASE64_LINE_BYTES),
            any: false,
        }
    }

    pub(crate) fn repaired_quoted_printable() -> Encoder {
        Encoder::RepairedQuotedPrintable {
            column: 0,
            since_equals: 3,
        }
    }

    pub(crate) fn repaired_base64() -> Encoder {
        Encoder::RepairedBase64 { column: 0 }
    }

    pub(crate) fn masked() -> Encoder {
        Encoder::AsciiMask { column: 0 }
    }

    pub(crate) fn push(&mut self, text: &[u8], out: &mut Vec<u8>) {
        match self {
            Encoder::QuotedPrintable { column, pending } => {
                let mut rest = text;
                while let Some((byte, after)) = rest.split_first() {
                    let run = if pending.is_none() {
                        literal_prefix_len(rest, COLUMNS - 1 - *column)
                    } else {
                        0
                    };
                    if run > 0 {
                        out.extend_from_slice(&rest[..run]);
                        *column += run;
                        rest = &rest[run..];
                    } else {
                        encode_byte(*byte, column, pending, out);
                        rest = after;
                    }
                }
            }
            Encoder::Base64 { line, any } => {
                let mut rest = text;
                while line.len() + rest.len() >= BASE64_LINE_BYTES {
                    let (now, after) = rest.split_at(BASE64_LINE_BYTES - line.len());
                    line.extend_from_slice(now);
                    base64_line(line, any, out);
                    rest = after;
                }
                line.extend_from_slice(rest);
            }
            Encoder::RepairedQuotedPrintable {
                column,
                since_equals,
            } => {
                for byte in text {
                    repair_byte(*byte, column, since_equals, out);
                }
            }
            Encoder::RepairedBase64 { column } => {
                for byte in text.iter().filter(|byte| (1..128).contains(*byte)) {
                    let ends = matches!(byte, b'\r' | b'\n');
                    if *byte == b'-' && matches!(*column, 0 | COLUMNS) {
                        // A hyphen is not base64, and could start a boundary at the beginning of a
                        // line.
                        continue;
                    }
                    if *column == COLUMNS && !ends {
                        out.extend_from_slice(b"\r\n");
                        *column = 0;
                    }
                    *column = if ends { 0 } else { *column + 1 };
                    out.push(*byte);
                }
            }
            Encoder::AsciiMask { column } => {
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
            Encoder::QuotedPrintable {
                mut column,
                pending: Some(byte),
            } => write_escaped_with_break(byte, &mut column, out),
            Encoder::Base64 { mut line, mut any } if !line.is_empty() => {
                base64_line(&mut line, &mut any, out);
            }
            _ => {}
        }
    }
}

fn base64_line(line: &mut Vec<u8>, any: &mut bool, out: &mut Vec<u8>) {
    if std::mem::replace(any, true) {
        out.extend_from_slice(b"\r\n");
    }
    let mut chars = [0; COLUMNS];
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

fn encode_byte(byte: u8, column: &mut usize, pending: &mut Option<u8>, out: &mut Vec<u8>) {
    match pending.take() {
        Some(b'\r') if byte == b'\n' => {
            out.extend_from_slice(b"\r\n");
            *column = 0;
            return;
        }
        // Write a space or tab literally only if no line ending follows, because some servers strip
        // trailing whitespace.
        Some(space @ (b' ' | b'\t')) if byte != b'\r' => {
            soft_break(1, column, out);
            out.push(space);
        }
        Some(other) => write_escaped_with_break(other, column, out),
        None => {}
    }
    match byte {
        b' ' | b'\t' | b'\r' => *pending = Some(byte),
        // The hyphen would start the next line, where it could form a boundary.
        b'-' if *column == COLUMNS - 1 => write_escaped_with_break(byte, column, out),
        b'!'..=b'~' if byte != b'=' => {
            soft_break(1, column, out);
            out.push(byte);
        }
        _ => write_escaped_with_break(byte, column, out),
    }
}

fn write_escaped_with_break(byte: u8, column: &mut usize, out: &mut Vec<u8>) {
    soft_break(3, column, out);
    escape(byte, out);
}

/// Inserts a soft line break unless `chars` more characters fit. One column is reserved for the
/// `=`.
fn soft_break(chars: usize, column: &mut usize, out: &mut Vec<u8>) {
    if *column + chars > COLUMNS - 1 {
        out.extend_from_slice(b"=\r\n");
        *column = 0;
    }
    *column += chars;
}

/// Repairs one byte of quoted-printable. `since_equals` counts characters since the last `=`, so
/// that escapes are not split.
fn repair_byte(byte: u8, column: &mut usize, since_equals: &mut usize, out: &mut Vec<u8>) {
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
        escape(byte, out);
        *column += 3;
        *since_equals = 3;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn encoded(mut encoder: Encoder, body: &[u8], piece: usize) -> String {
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
            let text = encoded(Encoder::quoted_printable(), &content, piece);
            prop_assert_eq!(decode(&text), &content[..]);
            let at_once = quoted_printable(&content);
            prop_assert_eq!(decode(&at_once), &content[..]);
            prop_assert!(!at_once.contains('\0'));
            for line in text.split("\r\n") {
                prop_assert!(line.len() <= COLUMNS && !line.ends_with([' ', '\t']), "{:?}", line);
                prop_assert!(line.is_ascii() && !line.contains(['\r', '\n']));
            }
            let text = encoded(Encoder::base64(), &content, piece);
            prop_assert!(text.split("\r\n").all(|line| line.len() <= COLUMNS));
            prop_assert_eq!(STANDARD.decode(text.replace("\r\n", "")).unwrap(), content);
        }
    }

    #[test]
    fn invalid_encoded_bodies_are_repaired_minimally() {
        let quoted = Encoder::repaired_quoted_printable;
        let right = "a =3D b=\r\n c\r\n";
        assert_eq!(encoded(quoted(), right.as_bytes(), 3), right);
        assert_eq!(
            encoded(quoted(), "\u{fc}=3D\r\n".as_bytes(), 1),
            "=C3=BC=3D\r\n"
        );
        let long = "=3Dxy".repeat(1000);
        let text = encoded(quoted(), long.as_bytes(), 100);
        assert_eq!(decode(&text), "=xy".repeat(1000).as_bytes());
        assert!(
            text.split("\r\n")
                .all(|line| line.len() <= crate::mime::LINE_BYTES_MAX)
        );

        let repair_base64 = Encoder::repaired_base64;
        let right = format!("{}\r\nQUJD\r\n", "QUJD".repeat(19));
        assert_eq!(encoded(repair_base64(), right.as_bytes(), 5), right);
        let text = encoded(repair_base64(), "QU\u{fc}JD".repeat(1000).as_bytes(), 77);
        assert_eq!(text.replace("\r\n", ""), "QUJD".repeat(1000));
        assert!(text.split("\r\n").all(|line| line.len() <= COLUMNS));
    }
}
