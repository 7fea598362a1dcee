//! Splits a header block into fields without changing any byte.

use memchr::memchr;

/// A raw header field.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Field<'a> {
    /// The name, without whitespace before the colon.
    pub(crate) name: &'a [u8],
    /// The entire field, including folds and the final line ending.
    pub(crate) raw: &'a [u8],
    /// The text after the colon.
    pub(crate) value: &'a [u8],
}

impl Field<'_> {
    pub(crate) fn is(&self, name: &str) -> bool {
        self.name.eq_ignore_ascii_case(name.as_bytes())
    }
}

/// Returns the fields before the first blank line. Non-field lines are skipped, so that they cannot
/// hide later fields.
pub(crate) fn fields(mut block: &[u8]) -> Vec<Field<'_>> {
    let mut fields = Vec::new();
    while !matches!(block, [] | [b'\n', ..] | [b'\r', b'\n', ..]) {
        let mut end = 0;
        loop {
            end = memchr(b'\n', &block[end..]).map_or(block.len(), |at| end + at + 1);
            if !matches!(block.get(end), Some(b' ' | b'\t')) {
                break;
            }
        }
        let (raw, rest) = block.split_at(end);
        block = rest;
        if let Some((name, colon)) = message::header::field_name(raw).zip(memchr(b':', raw)) {
            let value = &raw[colon + 1..];
            fields.push(Field { name, raw, value });
        }
    }
    fields
}
