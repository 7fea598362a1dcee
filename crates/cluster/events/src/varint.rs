//! LEB128 varints and length-prefixed strings, used by encoded reports and history files.

/// Appends `number` as an LEB128 varint.
#[inline]
pub fn put_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Appends a length-prefixed byte string.
#[inline]
pub fn put_length_prefixed_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// A cursor that decodes varints and length-prefixed strings from a byte slice. Every method
/// returns `None` for truncated or malformed input.
#[derive(Clone, Copy, Default, Debug)]
pub struct VarintReader<'a>(pub &'a [u8]);

impl<'a> VarintReader<'a> {
    /// Reads an LEB128 varint.
    #[inline]
    pub fn read_varint(&mut self) -> Option<u64> {
        let (mut number, mut shift) = (0, 0);
        while shift < u64::BITS {
            let byte = *self.0.split_off_first()?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(number);
            }
            shift += 7;
        }
        None
    }

    /// Reads a number that must fit into a narrower type.
    #[inline]
    pub fn read_varint_as<T: TryFrom<u64>>(&mut self) -> Option<T> {
        self.read_varint()?.try_into().ok()
    }

    /// Reads a fixed number of bytes.
    #[inline]
    pub fn read_array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.0.split_off(..N)?.try_into().ok()
    }

    /// Reads a byte string written by [`put_length_prefixed_bytes`].
    #[inline]
    pub fn read_prefixed_bytes(&mut self) -> Option<&'a [u8]> {
        let length: usize = self.read_varint_as()?;
        self.0.split_off(..length)
    }

    /// Reads a UTF-8 string written by [`put_length_prefixed_bytes`].
    #[inline]
    pub fn read_str(&mut self) -> Option<&'a str> {
        str::from_utf8(self.read_prefixed_bytes()?).ok()
    }

    /// Reads a count, and then that many items.
    pub fn read_list<T>(&mut self, mut item: impl FnMut(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        (0..self.read_varint()?).map(|_| item(self)).collect()
    }
}
