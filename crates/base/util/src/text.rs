//! Detects and decodes UTF-16, which Windows editors and PowerShell often write.

/// The byte order of UTF-16 code units.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ByteOrder {
    /// UTF-16LE.
    LittleEndian,
    /// UTF-16BE.
    BigEndian,
}

impl ByteOrder {
    /// Returns the code units of `bytes`, ignoring an odd byte at the end.
    fn code_units(self, bytes: &[u8]) -> impl Iterator<Item = u16> {
        bytes.as_chunks().0.iter().map(move |pair| match self {
            ByteOrder::LittleEndian => u16::from_le_bytes(*pair),
            ByteOrder::BigEndian => u16::from_be_bytes(*pair),
        })
    }
}

/// Bytes that appear to be UTF-16 text, without the byte order mark.
#[derive(Clone, Copy)]
pub struct Utf16Text<'a> {
    bytes: &'a [u8],
    order: ByteOrder,
}

impl<'a> Utf16Text<'a> {
    /// Recognizes UTF-16 by its byte order mark, or else by most characters in the first
    /// `sniff_bytes` bytes being Latin-1, where every second byte is zero.
    ///
    /// The mark of UTF-32LE starts with that of UTF-16LE, so check for UTF-32 first if it matters.
    pub fn detect(bytes: &'a [u8], sniff_bytes: usize) -> Option<Utf16Text<'a>> {
        let head = &bytes[..bytes.len().min(sniff_bytes)];
        let is_mostly_latin1 = |order: ByteOrder| {
            let latin1 = order
                .code_units(head)
                .filter(|unit| (1..=0xff).contains(unit));
            latin1.count() > head.len() / 4
        };
        let (order, bytes) = match bytes {
            [0xff, 0xfe, rest @ ..] => (ByteOrder::LittleEndian, rest),
            [0xfe, 0xff, rest @ ..] => (ByteOrder::BigEndian, rest),
            _ if is_mostly_latin1(ByteOrder::LittleEndian) => (ByteOrder::LittleEndian, bytes),
            _ if is_mostly_latin1(ByteOrder::BigEndian) => (ByteOrder::BigEndian, bytes),
            _ => return None,
        };
        Some(Utf16Text { bytes, order })
    }

    /// Returns the detected byte order.
    pub fn byte_order(self) -> ByteOrder {
        self.order
    }

    /// Decodes the text. Returns `None` if it has an unpaired surrogate or an odd length.
    pub fn decode(self) -> Option<String> {
        if !self.bytes.len().is_multiple_of(2) {
            return None;
        }
        let chars = char::decode_utf16(self.order.code_units(self.bytes));
        chars.map(Result::ok).collect()
    }

    /// Decodes the text, replacing unpaired surrogates with U+FFFD and ignoring an odd last byte.
    pub fn decode_lossy(self) -> String {
        char::decode_utf16(self.order.code_units(self.bytes))
            .map(|decoded| decoded.unwrap_or(char::REPLACEMENT_CHARACTER))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_both_byte_orders_with_and_without_mark() {
        for text in ["für 😀", "\u{feff}für 😀"] {
            for unit in [u16::to_le_bytes, u16::to_be_bytes] {
                let bytes: Vec<u8> = text.encode_utf16().flat_map(unit).collect();
                let decoded = Utf16Text::detect(&bytes, 4).and_then(Utf16Text::decode);
                assert_eq!(decoded.as_deref(), Some("für 😀"), "{bytes:?}");
            }
        }
    }

    #[test]
    fn other_content_is_not_detected() {
        for bytes in [&b""[..], b"a", b"text", b"abc\0", b"\0\0\0\0"] {
            assert!(Utf16Text::detect(bytes, 4).is_none(), "{bytes:?}");
        }
    }

    #[test]
    fn damaged_text_decodes_only_lossily() {
        for (bytes, lossy) in [
            (&b"\xff\xfea\0b"[..], "a"),
            (b"\xff\xfea\0\0\xd8", "a\u{fffd}"),
        ] {
            let text = Utf16Text::detect(bytes, 4).unwrap();
            assert_eq!(text.decode(), None);
            assert_eq!(text.decode_lossy(), lossy);
        }
    }
}
