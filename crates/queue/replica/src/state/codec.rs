//! On-disk row encoding: LEB128 numbers and length-prefixed strings.

use std::sync::Arc;

/// Format version, stored in the first byte of each row.
const ROW_VERSION: u8 = 1;

/// A value that a table can hold.
pub(super) trait Row: Sized + Send + Sync {
    /// Appends the encoded value to `out`.
    fn write(&self, out: &mut Vec<u8>);
    /// Decodes a value, or returns `None` if the input is invalid.
    fn read(from: &mut Reader<'_>) -> Option<Self>;
    /// Returns the approximate heap usage in bytes.
    fn heap_bytes(&self) -> usize {
        0
    }
}

/// Encodes a row, prefixed with the format version.
pub(super) fn encode(row: &impl Row) -> Vec<u8> {
    let mut out = Vec::with_capacity(256);
    out.push(ROW_VERSION);
    row.write(&mut out);
    debug_assert!(
        out.len() <= super::ROW_BYTES_MAX,
        "a row of {} octets",
        out.len()
    );
    out
}

/// Inverse of [`encode`]. Trailing bytes are rejected, since they imply an unknown version.
pub(super) fn decode<R: Row>(bytes: &[u8]) -> Option<R> {
    let mut from = Reader(bytes);
    if from.byte()? != ROW_VERSION {
        return None;
    }
    let row = R::read(&mut from)?;
    from.0.is_empty().then_some(row)
}

impl Row for () {
    fn write(&self, _: &mut Vec<u8>) {}

    fn read(_: &mut Reader<'_>) -> Option<()> {
        Some(())
    }
}

pub(super) fn put_number(out: &mut Vec<u8>, mut n: u64) {
    while n >= 0x80 {
        out.push(n as u8 | 0x80);
        n >>= 7;
    }
    out.push(n as u8);
}

pub(super) fn put_text(out: &mut Vec<u8>, text: &str) {
    put_number(out, text.len() as u64);
    out.extend_from_slice(text.as_bytes());
}

/// A cursor over the undecoded bytes.
pub(super) struct Reader<'a>(pub(super) &'a [u8]);

impl<'a> Reader<'a> {
    pub(super) fn bytes(&mut self, count: usize) -> Option<&'a [u8]> {
        let (head, tail) = self.0.split_at_checked(count)?;
        self.0 = tail;
        Some(head)
    }

    pub(super) fn fixed<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.bytes(N)?.try_into().ok()
    }

    pub(super) fn byte(&mut self) -> Option<u8> {
        self.fixed::<1>().map(|[byte]| byte)
    }

    pub(super) fn flag(&mut self) -> Option<bool> {
        match self.byte()? {
            0 => Some(false),
            1 => Some(true),
            _ => None,
        }
    }

    pub(super) fn number(&mut self) -> Option<u64> {
        let mut n = 0_u64;
        for shift in (0..64).step_by(7) {
            let byte = self.byte()?;
            n |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(n);
            }
        }
        None
    }

    pub(super) fn number_u32(&mut self) -> Option<u32> {
        self.number()?.try_into().ok()
    }

    pub(super) fn str(&mut self) -> Option<&'a str> {
        let length = usize::try_from(self.number()?).ok()?;
        std::str::from_utf8(self.bytes(length)?).ok()
    }

    pub(super) fn text(&mut self) -> Option<Arc<str>> {
        self.str().map(Arc::from)
    }

    /// Reads a NUL-terminated string from a key.
    pub(super) fn until_nul(&mut self) -> Option<&'a str> {
        let end = self.0.iter().position(|b| *b == 0)?;
        let text = std::str::from_utf8(self.bytes(end)?).ok()?;
        self.byte()?;
        Some(text)
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.0)
    }
}
