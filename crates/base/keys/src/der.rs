//! Minimal DER (X.690) parser that identifies a PEM block by its structure, because tools write
//! wrong labels.

/// DER tag of `TAG_SEQUENCE`.
pub(crate) const TAG_SEQUENCE: u8 = 0x30;
/// DER tag of `TAG_INTEGER`.
pub(crate) const TAG_INTEGER: u8 = 0x02;
/// DER tag of `BIT STRING`.
pub(crate) const TAG_BIT_STRING: u8 = 0x03;
/// DER tag of `OCTET STRING`.
pub(crate) const TAG_OCTET_STRING: u8 = 0x04;
/// DER tag of `OBJECT IDENTIFIER`.
pub(crate) const TAG_OID: u8 = 0x06;
/// DER tag of the constructed context-specific element `[0]`.
pub(crate) const TAG_CONTEXT_0: u8 = 0xa0;

/// A DER element (tag, length, value).
#[derive(Clone, Copy)]
pub(crate) struct Element<'a> {
    pub tag: u8,
    pub content: &'a [u8],
    /// The full encoding, including tag and length.
    pub encoded: &'a [u8],
}

/// Error from parsing a DER element.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DerError {
    /// The input is shorter than the declared length.
    Whole,
    /// The input is not valid DER.
    Invalid,
}

/// Parses the first element and returns it with the remaining input.
pub(crate) fn parse_first_element(bytes: &[u8]) -> Result<(Element<'_>, &[u8]), DerError> {
    let [tag, length, rest @ ..] = bytes else {
        return Err(if bytes.is_empty() {
            DerError::Invalid
        } else {
            DerError::Whole
        });
    };
    let (length, rest) = match usize::from(*length) {
        short @ 0..=0x7f => (short, rest),
        // No supported structure needs more than four length bytes.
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

/// Parses the elements of a sequence, stopping at the first malformed one.
pub(crate) fn parse_elements(mut content: &[u8]) -> Vec<Element<'_>> {
    let mut found = Vec::new();
    while let Ok((element, rest)) = parse_first_element(content) {
        found.push(element);
        content = rest;
    }
    found
}

/// Encodes an element whose content is the concatenation of `parts`.
pub(crate) fn encode_element(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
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
