//! From the octets of a file to its text.

use crate::base64;

/// How `-----BEGIN` begins in base64: a Secret's value, or a whole manifest, that was saved as a file.
const BASE64_PEM_PREFIX: &str = "LS0tLS1CRUdJT";

/// The text, whatever editor or shell wrote the file: UTF-8, or UTF-16 with or without a BOM. What is neither stands as U+FFFD; it matters
/// only inside of a block.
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
        // Without a BOM ASCII gives it away: each second octet is 0.
        [first, 0, ..] if *first != 0 => utf16(bytes, u16::from_le_bytes),
        [0, second, ..] if *second != 0 => utf16(bytes, u16::from_be_bytes),
        _ => String::from_utf8_lossy(bytes).into_owned(),
    }
}

/// PEM texts that lie in a text as base64 of the whole.
pub(crate) fn decode_embedded_pem(text: &str) -> Vec<String> {
    let is_other =
        |c: char| !c.is_ascii_whitespace() && !u8::try_from(c).is_ok_and(base64::is_digit);
    let mut found = Vec::new();
    let mut rest = text;
    while let Some(at) = rest.find(BASE64_PEM_PREFIX) {
        // Up to what ends it: padding, or a character of the text around.
        let inner = &rest[at..];
        let (inner, after) = inner.split_at(inner.find(is_other).unwrap_or(inner.len()));
        found.push(decode(&base64::decode(inner).unwrap_or_default()));
        rest = after;
    }
    found
}
