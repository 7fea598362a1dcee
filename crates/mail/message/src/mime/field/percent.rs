//! Percent-encodes non-ASCII bytes in identifier and trace fields, as in URLs (RFC 3987 section
//! 3.1).

use std::borrow::Cow;

use super::line::FieldWriter;
use super::words::split_words;
use crate::header::Field;
use crate::mime::encode::HEX_DIGITS;

/// Encodes a byte as `%XX`.
pub(super) fn encode(byte: u8) -> [u8; 3] {
    let digit = |value: u8| HEX_DIGITS[usize::from(value & 15)];
    [b'%', digit(byte >> 4), digit(byte)]
}

/// Percent-encodes all non-ASCII bytes.
pub(crate) fn escape_non_ascii(text: &[u8]) -> Cow<'_, [u8]> {
    if text.is_ascii() {
        return text.into();
    }
    let mut out = Vec::with_capacity(2 * text.len());
    for byte in text {
        match byte {
            byte if byte.is_ascii() => out.push(*byte),
            byte => out.extend(encode(*byte)),
        }
    }
    out.into()
}

/// Writes the field percent-encoded, folding between words and between adjacent identifiers.
pub(super) fn write(field: Field<'_>, out: &mut Vec<u8>) {
    let mut line = FieldWriter::begin_field(field.name, out);
    for (space, word) in split_words(field.value) {
        let space = if space.iter().all(|b| *b == b' ') && space.len() < 40 {
            space
        } else {
            b" "
        };
        let mut ids = word.split_inclusive(|b| *b == b'>');
        line.write_word(space, &escape_non_ascii(ids.next().unwrap_or_default()));
        ids.for_each(|id| line.write_word(b"", &escape_non_ascii(id)));
    }
    line.end_field();
}
