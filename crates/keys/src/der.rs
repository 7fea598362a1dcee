//! DER (X.690), as far as it takes to tell what a block is. Labels are not asked: tools write wrong ones.

/// `SEQUENCE`
pub(crate) const SEQUENCE: u8 = 0x30;
/// `INTEGER`
pub(crate) const INTEGER: u8 = 0x02;
/// `BIT STRING`
pub(crate) const BIT_STRING: u8 = 0x03;
/// `OCTET STRING`
pub(crate) const OCTET_STRING: u8 = 0x04;
/// `OBJECT IDENTIFIER`
pub(crate) const OID: u8 = 0x06;
/// `[0]`, constructed.
pub(crate) const CONTEXT_0: u8 = 0xa0;

/// One element.
#[derive(Clone, Copy)]
pub(crate) struct Element<'a> {
    pub tag: u8,
    pub content: &'a [u8],
    /// With its tag and length.
    pub encoded: &'a [u8],
}

/// Why there is no element.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DerError {
    /// There are fewer octets than it says.
    Whole,
    /// It is no DER.
    Invalid,
}

/// The first element, and what is behind it.
pub(crate) fn parse_first(bytes: &[u8]) -> Result<(Element<'_>, &[u8]), DerError> {
    let [tag, length, rest @ ..] = bytes else {
        return Err(if bytes.is_empty() {
            DerError::Invalid
        } else {
            DerError::Whole
        });
    };
    let (length, rest) = match usize::from(*length) {
        short @ 0..=0x7f => (short, rest),
        // Nothing here has a length of more than four octets.
        long @ 0x81..=0x84 => {
            let (length, rest) = rest.split_at_checked(long - 0x80).ok_or(DerError::Whole)?;
            let add = |sum: usize, byte: &u8| sum << 8 | usize::from(*byte);
            (length.iter().fold(0, add), rest)
        }
        _ => return Err(DerError::Invalid),
    };
    let (content, after) = rest.split_at_checked(length).ok_or(DerError::Whole)?;
    let whole = &bytes[..bytes.len() - after.len()];
    let tag = *tag;
    Ok((
        Element {
            tag,
            content,
            encoded: whole,
        },
        after,
    ))
}

/// The elements of a sequence's content; those behind a damaged one are left out.
pub(crate) fn parse_all(mut content: &[u8]) -> Vec<Element<'_>> {
    let mut found = Vec::new();
    while let Ok((element, rest)) = parse_first(content) {
        found.push(element);
        content = rest;
    }
    found
}

/// An element of its parts.
pub(crate) fn element(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let mut out = vec![tag];
    let length = content.len().to_be_bytes();
    let short = length
        .iter()
        .position(|byte| *byte != 0)
        .unwrap_or(length.len() - 1);
    match content.len() {
        0..0x80 => out.push(content.len() as u8),
        _ => {
            out.push(0x80 | (length.len() - short) as u8);
            out.extend_from_slice(&length[short..]);
        }
    }
    out.extend_from_slice(&content);
    out
}
