//! Converts one header field to 7-bit text with short lines, according to the syntax of its value.

pub(crate) mod addresses;
mod line;
pub(crate) mod parameters;
mod percent;
pub(crate) mod spans;
pub(crate) mod words;

use crate::header::Field;
use crate::mime::NextHopSupport;
use crate::mime::header::needs_conversion;
pub use line::{FieldWriter, WORD_BYTES_MAX};
use words::Token;

/// Fields that contain address lists.
const ADDRESS_FIELD_NAMES: [&[u8]; 18] = [
    b"From",
    b"Sender",
    b"Reply-To",
    b"To",
    b"Cc",
    b"Bcc",
    b"Resent-From",
    b"Resent-Sender",
    b"Resent-Reply-To",
    b"Resent-To",
    b"Resent-Cc",
    b"Resent-Bcc",
    b"Mail-Followup-To",
    b"Mail-Reply-To",
    b"Disposition-Notification-To",
    b"Return-Receipt-To",
    b"Errors-To",
    b"List-Id",
];
/// Fields with identifiers, URLs or trace data, where encoded words are not allowed.
const IDENTIFIER_FIELD_NAMES: [&[u8]; 21] = [
    b"Received",
    b"Return-Path",
    b"Delivered-To",
    b"Message-ID",
    b"In-Reply-To",
    b"References",
    b"Resent-Message-ID",
    b"Content-ID",
    b"Content-Location",
    b"Content-Base",
    b"Archived-At",
    b"List-Help",
    b"List-Subscribe",
    b"List-Unsubscribe",
    b"List-Unsubscribe-Post",
    b"List-Owner",
    b"List-Post",
    b"List-Archive",
    b"Authentication-Results",
    b"Received-SPF",
    b"Date",
];
/// Fields with human-readable text.
const FREE_TEXT_FIELD_NAMES: [&[u8]; 6] = [
    b"Subject",
    b"Comments",
    b"Keywords",
    b"Organization",
    b"Content-Description",
    b"Thread-Topic",
];
const PARAMETERIZED_FIELD_NAMES: [&[u8]; 2] = [b"Content-Type", b"Content-Disposition"];

/// Rewrites a field that the next hop would not accept. Non-ASCII local parts have no ASCII form
/// and are kept, unless `forces_ascii` requests percent-encoding.
pub fn rewrite_to_seven_bit(field: Field<'_>, forces_ascii: bool, out: &mut Vec<u8>) {
    let is_one = |names: &[&[u8]]| names.iter().any(|name| field.has_name(name));
    if is_one(&PARAMETERIZED_FIELD_NAMES) {
        return parameters::write(field, None, out);
    }
    if is_one(&IDENTIFIER_FIELD_NAMES) {
        return percent::write(field, out);
    }
    if !is_one(&ADDRESS_FIELD_NAMES) {
        return write(
            field,
            words::tokenize_text(field.value, is_one(&FREE_TEXT_FIELD_NAMES)),
            out,
        );
    }
    let everything = NextHopSupport {
        utf8_header: true,
        eight_bit: true,
    };
    match addresses::tokenize_address_list(field.value, forces_ascii) {
        Some(tokens) => write(field, tokens, out),
        None if needs_conversion(field.whole, everything) => {
            write(field, Token::tokenize_unencoded(field.value), out)
        }
        None => out.extend_from_slice(field.whole),
    }
}

fn write<'t>(field: Field<'_>, tokens: impl Iterator<Item = Token<'t>>, out: &mut Vec<u8>) {
    let mut line = FieldWriter::begin_field(field.name, out);
    line.write_tokens(tokens);
    line.end_field();
}

#[cfg(test)]
mod tests;
