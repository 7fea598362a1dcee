//! Challenges and responses as they stand in a line of SMTP (RFC 4954 section 4).

use base64::Engine;
use base64::alphabet::STANDARD;
use base64::engine::DecodePaddingMode;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig};
use base64::prelude::BASE64_STANDARD;
use zeroize::Zeroizing;

use crate::Secret;

/// Devices that leave the padding out, or fill it with ones, mean no other password.
const LENIENT: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_allow_trailing_bits(true)
        .with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// For the line. Whoever reads the line has the password, so it is a secret too.
pub fn encode(bytes: &[u8]) -> Secret {
    BASE64_STANDARD.encode(bytes).into()
}

/// From the line; `None`: it is no base64.
pub fn decode(text: &str) -> Option<Zeroizing<Vec<u8>>> {
    LENIENT.decode(text.trim_ascii()).ok().map(Zeroizing::new)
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
