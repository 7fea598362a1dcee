//! Converts one header field to 7-bit text with short lines, according to the syntax of its value.

pub(crate) mod addresses;
mod line;
pub(crate) mod parameters;
mod percent;
pub(crate) mod words;

use crate::header::Field;
use crate::mime::NextHopSupport;
use crate::mime::header::needs_conversion;
use line::FieldWriter;
use words::Token;

/// Fields that contain address lists.
const ADDRESSES: [&[u8]; 18] = [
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
const IDENTIFIERS: [&[u8]; 21] = [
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
const TEXTS: [&[u8]; 6] = [
    b"Subject",
    b"Comments",
    b"Keywords",
    b"Organization",
    b"Content-Description",
    b"Thread-Topic",
];
const PARAMETERS: [&[u8]; 2] = [b"Content-Type", b"Content-Disposition"];

/// Rewrites a field that the next hop would not accept. Non-ASCII local parts have no ASCII form
/// and are kept, unless `forces_ascii` requests percent-encoding.
pub(crate) fn rewrite(field: Field<'_>, forces_ascii: bool, out: &mut Vec<u8>) {
    let is_one = |names: &[&[u8]]| names.iter().any(|name| field.is(name));
    if is_one(&PARAMETERS) {
        return parameters::write(field, None, out);
    }
    if is_one(&IDENTIFIERS) {
        return percent::write(field, out);
    }
    if !is_one(&ADDRESSES) {
        return write(field, words::tokens(field.value, is_one(&TEXTS)), out);
    }
    let everything = NextHopSupport {
        utf8_header: true,
        eight_bit: true,
    };
    match addresses::tokens(field.value, forces_ascii) {
        Some(tokens) => write(field, tokens, out),
        None if needs_conversion(field.whole, everything) => {
            write(field, Token::plain(field.value), out)
        }
        None => out.extend_from_slice(field.whole),
    }
}

fn write<'t>(field: Field<'_>, tokens: impl Iterator<Item = Token<'t>>, out: &mut Vec<u8>) {
    let mut line = FieldWriter::begin(field.name, out);
    line.write_tokens(tokens);
    line.end();
}

#[cfg(test)]
mod tests;
