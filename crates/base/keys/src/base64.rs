//! Lenient base64 (RFC 4648 section 4) for files and DNS records: whitespace is ignored and padding
//! is optional.

use ::base64::Engine;
use ::base64::alphabet;
use ::base64::engine::general_purpose::{GeneralPurpose, NO_PAD_INDIFFERENT, STANDARD};

/// Base64 decoder that accepts missing padding and ignores unused trailing bits in the last
/// character.
const LENIENT_DECODER: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    NO_PAD_INDIFFERENT.with_decode_allow_trailing_bits(true),
);

/// Decodes `text`, or returns `None` if it is invalid base64. Truncated input yields its complete
/// bytes.
pub fn decode(text: &str) -> Option<Vec<u8>> {
    let mut text: Vec<u8> = text
        .bytes()
        .filter(|byte| !byte.is_ascii_whitespace())
        .collect();
    while text.last() == Some(&b'=') {
        text.pop();
    }
    // A single trailing character does not encode a full byte.
    if text.len() % 4 == 1 && text.last().copied().is_some_and(is_base64_char) {
        text.pop();
    }
    LENIENT_DECODER.decode(text).ok()
}

/// Encodes bytes as base64 on one line.
pub fn encode(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

/// Returns whether the byte is in the base64 alphabet.
pub(crate) fn is_base64_char(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'/')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decode_ignores_whitespace_and_padding() {
        for (text, bytes) in [
            ("", ""),
            ("Zg==", "f"),
            ("Zm9vYg", "foob"),
            ("Zm9v\nYmE=", "fooba"),
            (" Zm9v\r\n\tYmFy ", "foobar"),
            ("Zm9vY", "foo"),
        ] {
            assert_eq!(decode(text).as_deref(), Some(bytes.as_bytes()), "{text}");
        }
        for text in ["Zm9v*", "Zg==Zg", "*"] {
            assert_eq!(decode(text), None, "{text}");
        }
    }
}
