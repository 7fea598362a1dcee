//! Base64 (RFC 4648 section 4) as it stands in files and DNS records: with white space anywhere, with or without padding.

use ::base64::Engine;
use ::base64::alphabet;
use ::base64::engine::general_purpose::{GeneralPurpose, NO_PAD_INDIFFERENT, STANDARD};

/// What is left over in the last character is nobody's business.
const LENIENT: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    NO_PAD_INDIFFERENT.with_decode_allow_trailing_bits(true),
);

/// The octets of a text; `None`: it is no base64. A text that is cut short gives the octets that are whole.
pub fn decode(text: &str) -> Option<Vec<u8>> {
    let mut text: Vec<u8> = text
        .bytes()
        .filter(|byte| !byte.is_ascii_whitespace())
        .collect();
    while text.last() == Some(&b'=') {
        text.pop();
    }
    // One character alone has no octet.
    if text.len() % 4 == 1 && text.last().copied().is_some_and(is_digit) {
        text.pop();
    }
    LENIENT.decode(text).ok()
}

/// The text of octets, on one line.
pub fn encode(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

/// An octet is one of the alphabet's 64.
pub(crate) fn is_digit(byte: u8) -> bool {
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
