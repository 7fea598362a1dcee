//! Decodes a file's bytes to text.

use util::text::Utf16Text;

use crate::base64;

/// Number of leading bytes (one UTF-16 code unit) examined to decide whether a file without a BOM
/// is UTF-16.
const UTF16_SNIFF_BYTES: usize = 2;
/// Base64 prefix of `-----BEGIN`, as found in a saved Secret value or manifest.
const BASE64_PEM_PREFIX: &str = "LS0tLS1CRUdJT";

/// Decodes UTF-8, or UTF-16 with or without a BOM. Invalid sequences become U+FFFD, which matters
/// only inside a PEM block.
pub(crate) fn decode(bytes: &[u8]) -> String {
    match Utf16Text::detect(bytes, UTF16_SNIFF_BYTES) {
        Some(text) => text.decode_lossy(),
        None => String::from_utf8_lossy(bytes).into_owned(),
    }
}

/// Finds and decodes base64-encoded PEM documents within `text`.
pub(crate) fn decode_embedded_pem(text: &str) -> Vec<String> {
    let is_other =
        |c: char| !c.is_ascii_whitespace() && !u8::try_from(c).is_ok_and(base64::is_base64_char);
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
