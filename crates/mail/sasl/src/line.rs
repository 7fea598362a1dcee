//! Base64 encoding of SASL challenges and responses in SMTP (RFC 4954 section 4).

use base64::Engine;
use base64::alphabet::STANDARD;
use base64::engine::DecodePaddingMode;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig};
use base64::prelude::BASE64_STANDARD;
use zeroize::Zeroizing;

use crate::Secret;

/// Tolerates missing padding and non-zero trailing bits, which some devices send.
const LENIENT_BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_allow_trailing_bits(true)
        .with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// Encodes bytes as base64. The result is a `Secret`, because it may reveal a password.
pub fn encode(bytes: &[u8]) -> Secret {
    BASE64_STANDARD.encode(bytes).into()
}

/// Decodes a line. Returns `None` if it is invalid base64.
pub fn decode(text: &str) -> Option<Zeroizing<Vec<u8>>> {
    LENIENT_BASE64
        .decode(text.trim_ascii())
        .ok()
        .map(Zeroizing::new)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decoding_is_lenient() {
        assert_eq!(encode(b"ann").expose(), "YW5u");
        for (text, bytes) in [
            ("YW5u", Some("ann")),
            ("", Some("")),
            ("YW4=", Some("an")),
            ("YW4 ", Some("an")),
            ("YW5", Some("an")),
            ("ann secret", None),
            ("=", None),
        ] {
            let decoded = decode(text);
            let decoded = decoded.as_ref().map(|bytes| &bytes[..]);
            assert_eq!(decoded, bytes.map(str::as_bytes), "{text}");
        }
    }
}
