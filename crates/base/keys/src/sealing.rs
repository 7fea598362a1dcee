//! Sealing (encryption) keys: 32 random bytes.

use crate::{base64, text};

/// Length of a sealing key in bytes.
const KEY_BYTES: usize = 32;

/// Parses a sealing key from raw bytes, hexadecimal or base64. Returns `None` for anything else.
pub fn parse_sealing_key(bytes: &[u8]) -> Option<[u8; KEY_BYTES]> {
    if let Ok(key) = bytes.try_into() {
        return Some(key);
    }
    let text = text::decode(bytes);
    let text = text.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}');
    let pair = |two: &[u8]| u8::from_str_radix(std::str::from_utf8(two).ok()?, 16).ok();
    let hexadecimal: Option<Vec<u8>> = text.as_bytes().chunks(2).map(pair).collect();
    let found = hexadecimal
        .filter(|found| found.len() == KEY_BYTES)
        .or_else(|| base64::decode(text))?;
    found.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_raw_hex_and_base64_keys() {
        let key: [u8; KEY_BYTES] = std::array::from_fn(|n| n as u8 * 7);
        let hexadecimal: String = key.iter().map(|byte| format!("{byte:02X}")).collect();
        let base64 = base64::encode(&key);
        for bytes in [
            &key[..],
            hexadecimal.as_bytes(),
            format!("{base64}\r\n").as_bytes(),
        ] {
            assert_eq!(parse_sealing_key(bytes), Some(key));
        }
        for not in [
            &key[..31],
            b"",
            b"a passphrase",
            &hexadecimal.as_bytes()[..62],
        ] {
            assert_eq!(parse_sealing_key(not), None);
        }
    }
}
