//! Writes header fields. Every text has passed `check_header_text`, so it has no line break.

use message::header::split_fields;
use message::mime::{
    FieldWriter, LINE_BYTES_MAX, WORD_BYTES_MAX, encode_rfc2231_sections, rewrite_to_seven_bit,
};

use crate::address::{Address, DisplayName};
use crate::error::ApiError;

/// The line length in bytes that RFC 5322 section 2.1.1 recommends.
const SHORT_LINE_BYTES: usize = 78;

/// Returns whether readers show `text` as it is, rather than decode or refuse it.
fn is_literal(text: &str) -> bool {
    text.bytes().all(|byte| matches!(byte, b' '..=b'~')) && !text.contains("=?")
}

/// Returns `text` as a quoted string, if it can be one and fits on a line.
fn quote(text: &str) -> Option<String> {
    if !is_literal(text) {
        return None;
    }
    let quoted = format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""));
    (quoted.len() < WORD_BYTES_MAX).then_some(quoted)
}

/// Writes an unstructured field so that readers show exactly `text`.
pub(super) fn write_text(name: &str, text: &str, out: &mut Vec<u8>) {
    let mut field = FieldWriter::begin_field(name.as_bytes(), out);
    // Readers drop whitespace at the ends, and some merge it where a line is folded.
    let is_plain = is_literal(text) && text.trim_ascii().len() == text.len();
    let can_fold = |word: &str| (1..=WORD_BYTES_MAX).contains(&word.len());
    if is_plain && name.len() + 2 + text.len() <= SHORT_LINE_BYTES {
        field.write_word(b" ", text.as_bytes());
    } else if is_plain && text.split(' ').all(can_fold) {
        for word in text.split(' ') {
            field.write_word(b" ", word.as_bytes());
        }
    } else {
        field.write_encoded_words(b" ", text);
    }
    field.end_field();
}

/// Writes a field whose value is already in header syntax. It is changed only if it is not ASCII or
/// does not fit on a line.
pub(super) fn write_verbatim(name: &str, value: &str, out: &mut Vec<u8>) -> Result<(), ApiError> {
    let line = [name, ": ", value.trim_ascii(), "\r\n"].concat();
    if line.is_ascii() && line.len() <= LINE_BYTES_MAX + 2 {
        out.extend_from_slice(line.as_bytes());
        return Ok(());
    }
    // Folding inside a word would insert a space into it.
    let mut words = value.split_ascii_whitespace();
    if words.any(|word| word.is_ascii() && word.len() > WORD_BYTES_MAX) {
        return Err(ApiError::invalid(format!(
            "the value does not fit on a line of {LINE_BYTES_MAX} bytes; put a space at least \
             every {WORD_BYTES_MAX} bytes, where the line can be folded"
        )));
    }
    for field in split_fields(line.as_bytes()) {
        rewrite_to_seven_bit(field, true, out);
    }
    Ok(())
}

/// Writes an address field, or nothing if the list is empty.
pub(super) fn write_addresses(name: &str, addresses: &[Address], out: &mut Vec<u8>) {
    if addresses.is_empty() {
        return;
    }
    let mut field = FieldWriter::begin_field(name.as_bytes(), out);
    for (index, Address { name, mailbox, .. }) in addresses.iter().enumerate() {
        match name {
            DisplayName::None => {}
            DisplayName::Text(text) => match quote(text) {
                Some(quoted) => field.write_word(b" ", quoted.as_bytes()),
                None => field.write_encoded_words(b" ", text),
            },
            DisplayName::Encoded(words) => {
                for word in words.split_ascii_whitespace() {
                    field.write_word(b" ", word.as_bytes());
                }
            }
        }
        let comma = if index + 1 < addresses.len() { "," } else { "" };
        let address = match name {
            DisplayName::None => format!("{mailbox}{comma}"),
            _ => format!("<{mailbox}>{comma}"),
        };
        field.write_word(b" ", address.as_bytes());
    }
    field.end_field();
}

/// Returns whether `text` is a token (RFC 2045 section 5.1).
pub(super) fn is_token(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_graphic() && !b"()<>@,;:\\\"/[]?=".contains(&byte);
    !text.is_empty() && text.bytes().all(is_allowed)
}

/// Writes Content-Type or Content-Disposition. The names of the parameters must be short tokens.
pub(super) fn write_with_parameters<'a>(
    name: &str,
    value: &str,
    parameters: impl IntoIterator<Item = (&'a str, &'a str)>,
    out: &mut Vec<u8>,
) {
    let mut field = FieldWriter::begin_field(name.as_bytes(), out);
    field.write_word(b" ", value.as_bytes());
    let mut write = |parameter: String| {
        field.write_word(b"", b";");
        field.write_word(b" ", parameter.as_bytes());
    };
    for (name, value) in parameters {
        // Readers disagree about backslashes in quotes, because of Windows paths.
        let quoted = quote(value).filter(|quoted| !quoted.contains('\\'));
        match quoted.filter(|quoted| name.len() + 1 + quoted.len() < WORD_BYTES_MAX) {
            Some(quoted) => write(format!("{name}={quoted}")),
            None => encode_rfc2231_sections(name, value).for_each(&mut write),
        }
    }
    field.end_field();
}
