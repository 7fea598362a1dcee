//! Decodes a file's bytes to text.

use crate::base64;

/// Base64 prefix of `-----BEGIN`, as found in a saved Secret value or manifest.
const BASE64_PEM_PREFIX: &str = "LS0tLS1CRUdJT";

/// Decodes UTF-8, or UTF-16 with or without a BOM. Invalid sequences become U+FFFD, which matters
/// only inside a PEM block.
pub(crate) fn decode(bytes: &[u8]) -> String {
    let utf16 = |rest: &[u8], unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = rest
            .chunks_exact(2)
            .map(|two| unit([two[0], two[1]]))
            .collect();
        String::from_utf16_lossy(&units)
    };
    match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        // Without a BOM, ASCII in UTF-16 is recognizable because every second byte is 0.
        [first, 0, ..] if *first != 0 => utf16(bytes, u16::from_le_bytes),
        [0, second, ..] if *second != 0 => utf16(bytes, u16::from_be_bytes),
        _ => String::from_utf8_lossy(bytes).into_owned(),
    }
}

/// Finds and decodes base64-encoded PEM documents within `text`.
pub(crate) fn decode_embedded_pem(text: &str) -> Vec<String> {
    let is_other =
        |c: char| !c.is_ascii_whitespace() && !u8::try_from(c).is_ok_and(base64::is_digit);
    let mut found = Vec::new();
    let mut rest = text;
    while let Some(at) = rest.find(BASE64_PEM_PREFIX) {
        // The base64 ends at padding or at the first character outside the alphabet.
        let inner = &rest[at..];
        let (inner, after) = inner.split_at(inner.find(is_other).unwrap_or(inner.len()));
        found.push(decode(&base64::decode(inner).unwrap_or_default()));
        rest = after;
    }
    found
}
