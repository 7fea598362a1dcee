//! Rewrites header blocks for a next hop that does not accept them as they are.

use crate::header::split_fields;
use crate::mime::field;
use crate::mime::scan::ContentScan;
use crate::mime::{LINE_BYTES_MAX, NextHopSupport};

/// Changes to apply to a header block when its body is converted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct HeaderChange {
    /// The new Content-Transfer-Encoding.
    pub(crate) encoding: Option<&'static str>,
    /// The charset to declare for a text that has none.
    pub(crate) charset: Option<&'static str>,
    /// Add `MIME-Version` if it is missing.
    pub(crate) add_mime_version: bool,
    /// The converted body is 7-bit, so an `8bit` or `binary` label becomes `7bit`.
    pub(crate) is_ascii: bool,
    /// The body becomes plain text. Its former type is kept as `X-Original-Content-Type`.
    pub(crate) as_text: bool,
    /// Addresses without an ASCII form are percent-encoded.
    pub(crate) forces_ascii: bool,
}

/// Returns whether a header block or field has long lines or bytes that the next hop does not
/// accept.
pub(crate) fn needs_conversion(text: &[u8], support: NextHopSupport) -> bool {
    let mut scan = ContentScan::default();
    scan.push(text);
    scan.saw_long_line() || scan.has_eight_bit() && !(support.utf8_header && is_utf8(text))
}

/// Returns whether `text` is valid UTF-8, the only charset that SMTPUTF8 covers (RFC 6532). Next
/// hops decode legacy charsets in a header unpredictably.
fn is_utf8(text: &[u8]) -> bool {
    std::str::from_utf8(text).is_ok()
}

/// Returns the header block of a message, without the blank line.
pub(crate) fn header_block(message: &[u8]) -> &[u8] {
    let end = memchr::memmem::find(message, b"\r\n\r\n");
    &message[..end.map_or(message.len(), |end| end + 2)]
}

/// Returns whether the message's header block is valid UTF-8, as SMTPUTF8 requires.
pub fn has_utf8_header(message: &[u8]) -> bool {
    is_utf8(header_block(message))
}

/// Writes the converted header block, without the blank line.
pub(crate) fn rewrite_header_block(
    block: &[u8],
    support: NextHopSupport,
    change: HeaderChange,
    out: &mut Vec<u8>,
) {
    let (mut typed, mut encoded, mut versioned) = (false, false, false);
    for one in split_fields(block) {
        versioned |= one.has_name(b"MIME-Version");
        let is_type = one.has_name(b"Content-Type");
        if one.has_name(b"Content-Transfer-Encoding") {
            let again = std::mem::replace(&mut encoded, true);
            match change.encoding {
                Some(_) if again => {}
                Some(encoding) => write_transfer_encoding_field(encoding, out),
                None if change.is_ascii && announces_eight_bits(one.value) => {
                    write_transfer_encoding_field("7bit", out);
                }
                // Replace 8-bit bytes with `?` instead of encoding them. An encoded word could
                // change which transfer encoding a mail client sees.
                None if needs_conversion(one.whole, support) => {
                    mask_eight_bit_bytes(one.whole, out)
                }
                None => out.extend_from_slice(one.whole),
            }
        } else if is_type && change.as_text {
            out.extend_from_slice(b"X-Original-");
            field::rewrite_to_seven_bit(one, change.forces_ascii, out);
        } else if let (true, Some(charset)) = (is_type, change.charset) {
            if !std::mem::replace(&mut typed, true) {
                field::parameters::write(one, Some(charset), out);
            }
        } else if !needs_conversion(one.whole, support) {
            out.extend_from_slice(one.whole);
        } else if one.name.is_ascii() {
            field::rewrite_to_seven_bit(one, change.forces_ascii, out);
        } else {
            // A non-ASCII field name means an mbox `From ` line. It cannot be encoded, so replace
            // its 8-bit bytes with `?`.
            mask_eight_bit_bytes(one.whole, out);
        }
    }
    if change.add_mime_version && !versioned {
        out.extend_from_slice(b"MIME-Version: 1.0\r\n");
    }
    if let (Some(charset), false) = (change.charset, typed) {
        out.extend_from_slice(
            format!("Content-Type: text/plain; charset={charset}\r\n").as_bytes(),
        );
    }
    if let (Some(encoding), false) = (change.encoding, encoded) {
        write_transfer_encoding_field(encoding, out);
    }
}

/// Upper bound on the bytes that [`rewrite_header_block`] adds to a header block for the transfer
/// encoding and charset.
pub(crate) fn growth_if_encoded(block: &[u8]) -> usize {
    let longest = HeaderChange {
        encoding: Some("quoted-printable"),
        charset: Some("windows-1252"),
        add_mime_version: true,
        ..HeaderChange::default()
    };
    let content_type = split_fields(block).find(|field| field.has_name(b"Content-Type"));
    let before = content_type.map_or(&b""[..], |field| field.whole);
    let mut after = Vec::new();
    rewrite_header_block(before, NextHopSupport::default(), longest, &mut after);
    after.len().saturating_sub(before.len())
}

/// Copies text with `?` for each 8-bit byte.
fn mask_eight_bit_bytes(text: &[u8], out: &mut Vec<u8>) {
    out.extend(
        text.iter()
            .map(|byte| if byte.is_ascii() { *byte } else { b'?' }),
    );
}

fn write_transfer_encoding_field(encoding: &str, out: &mut Vec<u8>) {
    out.extend_from_slice(format!("Content-Transfer-Encoding: {encoding}\r\n").as_bytes());
}

fn announces_eight_bits(value: &[u8]) -> bool {
    let value = value.trim_ascii();
    value.eq_ignore_ascii_case(b"8bit") || value.eq_ignore_ascii_case(b"binary")
}

const _: () = assert!(LINE_BYTES_MAX < crate::mime::HEADER_BYTES_MAX);
