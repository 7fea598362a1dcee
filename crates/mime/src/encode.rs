//! Bodies in seven bits, piece by piece (RFC 2045 section 6.7 and 6.8). None of these ends its last line: what follows a body does.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

/// Columns of an encoded line.
const COLUMNS: usize = 76;
/// Octets that fill a line of base64.
const BASE64_OCTETS: usize = COLUMNS / 4 * 3;
pub(crate) const HEXADECIMAL: &[u8; 16] = b"0123456789ABCDEF";

/// `=XX`.
pub(crate) fn escape(octet: u8, out: &mut Vec<u8>) {
    let digit = |value: u8| HEXADECIMAL[usize::from(value & 15)];
    out.extend_from_slice(&[b'=', digit(octet >> 4), digit(octet)]);
}

/// How a body is written.
#[derive(Debug)]
pub(crate) enum Encoder {
    /// Quoted-printable. What waits is a space, a tab or a carriage return: what follows it says how it is written.
    QuotedPrintable {
        column: usize,
        waits: Option<u8>,
    },
    Base64 {
        line: Vec<u8>,
        any: bool,
    },
    /// A body that calls itself quoted-printable and is not: only what is wrong in it is changed.
    MendedQuotedPrintable {
        column: usize,
        behind: usize,
    },
    /// The same of base64, whose readers pass over everything that is no sign of it.
    MendedBase64 {
        column: usize,
    },
    /// What stands beside parts, which has no encoding, and which hardly any program shows.
    Masked {
        column: usize,
    },
}

impl Encoder {
    pub(crate) fn quoted_printable() -> Encoder {
        Encoder::QuotedPrintable {
            column: 0,
            waits: None,
        }
    }

    pub(crate) fn base64() -> Encoder {
        Encoder::Base64 {
            line: Vec::with_capacity(BASE64_OCTETS),
            any: false,
        }
    }

    pub(crate) fn mended_quoted_printable() -> Encoder {
        Encoder::MendedQuotedPrintable {
            column: 0,
            behind: 3,
        }
    }

    pub(crate) fn mended_base64() -> Encoder {
        Encoder::MendedBase64 { column: 0 }
    }

    pub(crate) fn masked() -> Encoder {
        Encoder::Masked { column: 0 }
    }

    pub(crate) fn push(&mut self, text: &[u8], out: &mut Vec<u8>) {
        match self {
            Encoder::QuotedPrintable { column, waits } => {
                let mut rest = text;
                while let Some((octet, after)) = rest.split_first() {
                    let run = if waits.is_none() {
                        plain_run(rest, COLUMNS - 1 - *column)
                    } else {
                        0
                    };
                    if run > 0 {
                        out.extend_from_slice(&rest[..run]);
                        *column += run;
                        rest = &rest[run..];
                    } else {
                        quoted_printable(*octet, column, waits, out);
                        rest = after;
                    }
                }
            }
            Encoder::Base64 { line, any } => {
                let mut rest = text;
                while line.len() + rest.len() >= BASE64_OCTETS {
                    let (now, after) = rest.split_at(BASE64_OCTETS - line.len());
                    line.extend_from_slice(now);
                    base64_line(line, any, out);
                    rest = after;
                }
                line.extend_from_slice(rest);
            }
            Encoder::MendedQuotedPrintable { column, behind } => {
                for octet in text {
                    mended(*octet, column, behind, out);
                }
            }
            Encoder::MendedBase64 { column } => {
                for octet in text.iter().filter(|octet| (1..128).contains(*octet)) {
                    let ends = matches!(octet, b'\r' | b'\n');
                    if *octet == b'-' && matches!(*column, 0 | COLUMNS) {
                        // It is no sign of base64, and at the beginning of a line perhaps a boundary.
                        continue;
                    }
                    if *column == COLUMNS && !ends {
                        out.extend_from_slice(b"\r\n");
                        *column = 0;
                    }
                    *column = if ends { 0 } else { *column + 1 };
                    out.push(*octet);
                }
            }
            Encoder::Masked { column } => {
                for octet in text {
                    if *column == crate::LINE_BYTES_MAX && *octet != b'\r' {
                        // The space keeps the rest from looking like a delimiter.
                        out.extend_from_slice(b"\r\n ");
                        *column = 1;
                    }
                    *column = if *octet == b'\n' { 0 } else { *column + 1 };
                    out.push(if (1..128).contains(octet) {
                        *octet
                    } else {
                        b'?'
                    });
                }
            }
        }
    }

    /// The body ends here.
    pub(crate) fn finish(self, out: &mut Vec<u8>) {
        match self {
            Encoder::QuotedPrintable {
                mut column,
                waits: Some(octet),
            } => escaped(octet, &mut column, out),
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
    let mut signs = [0; COLUMNS];
    // A line of so many octets fills the buffer and no more.
    if let Ok(count) = STANDARD.encode_slice(&line, &mut signs) {
        out.extend_from_slice(&signs[..count]);
    }
    line.clear();
}

/// Octets at the beginning that stand for themselves and fit, up to the last that is no white space.
fn plain_run(text: &[u8], room: usize) -> usize {
    let near = &text[..text.len().min(room)];
    let end = near
        .iter()
        .position(|b| !matches!(b, b' '..=b'<' | b'>'..=b'~'));
    near[..end.unwrap_or(near.len())].trim_ascii_end().len()
}

fn quoted_printable(octet: u8, column: &mut usize, waits: &mut Option<u8>, out: &mut Vec<u8>) {
    match waits.take() {
        Some(b'\r') if octet == b'\n' => {
            out.extend_from_slice(b"\r\n");
            *column = 0;
            return;
        }
        // White space at the end of a line is taken away by some hops.
        Some(space @ (b' ' | b'\t')) if octet != b'\r' => {
            soft_break(1, column, out);
            out.push(space);
        }
        Some(other) => escaped(other, column, out),
        None => {}
    }
    match octet {
        b' ' | b'\t' | b'\r' => *waits = Some(octet),
        // A boundary may stand here, and may not begin a line.
        b'-' if *column == COLUMNS - 1 => escaped(octet, column, out),
        b'!'..=b'~' if octet != b'=' => {
            soft_break(1, column, out);
            out.push(octet);
        }
        _ => escaped(octet, column, out),
    }
}

fn escaped(octet: u8, column: &mut usize, out: &mut Vec<u8>) {
    soft_break(3, column, out);
    escape(octet, out);
}

/// Makes room for so many signs; one column is for the `=` that ends the line.
fn soft_break(signs: usize, column: &mut usize, out: &mut Vec<u8>) {
    if *column + signs > COLUMNS - 1 {
        out.extend_from_slice(b"=\r\n");
        *column = 0;
    }
    *column += signs;
}

/// `behind`: signs since the last `=`, behind which two belong to it.
fn mended(octet: u8, column: &mut usize, behind: &mut usize, out: &mut Vec<u8>) {
    let ends = matches!(octet, b'\r' | b'\n');
    // Lines that are longer than they should be, and not too long for anybody, stay whole.
    let breaks = *column >= crate::LINE_BYTES_MAX - 10 && *behind > 2 && !ends;
    if breaks {
        out.extend_from_slice(b"=\r\n");
        *column = 0;
    }
    if octet.is_ascii() && octet != 0 && !(breaks && octet == b'-') {
        out.push(octet);
        *column = if ends { 0 } else { *column + 1 };
        *behind = if octet == b'=' { 0 } else { *behind };
        *behind = behind.saturating_add(1);
    } else {
        escape(octet, out);
        *column += 3;
        *behind = 3;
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

    /// By the rules as they stand in the RFC.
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
        fn every_octet_comes_back_from_short_lines(
            pieces in proptest::collection::vec(prop_oneof![
                Just(b"\r\n".to_vec()), Just(b" ".to_vec()), Just(b"=".to_vec()), Just(b"\r".to_vec()), Just(b"\n".to_vec()),
                proptest::collection::vec(any::<u8>(), 0..80), Just(b"word word".to_vec()), Just(vec![b'x'; 75]),
            ], 0..20),
            piece in 1..100_usize,
        ) {
            let content = pieces.concat();
            let text = encoded(Encoder::quoted_printable(), &content, piece);
            prop_assert_eq!(decode(&text), &content[..]);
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
    fn what_claims_to_be_encoded_is_mended_where_it_must_be() {
        let quoted = Encoder::mended_quoted_printable;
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
                .all(|line| line.len() <= crate::LINE_BYTES_MAX)
        );

        let mend = Encoder::mended_base64;
        let right = format!("{}\r\nQUJD\r\n", "QUJD".repeat(19));
        assert_eq!(encoded(mend(), right.as_bytes(), 5), right);
        let text = encoded(mend(), "QU\u{fc}JD".repeat(1000).as_bytes(), 77);
        assert_eq!(text.replace("\r\n", ""), "QUJD".repeat(1000));
        assert!(text.split("\r\n").all(|line| line.len() <= COLUMNS));
    }
}
