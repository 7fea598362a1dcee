//! Header canonicalization (RFC 6376 sections 3.4.1 and 3.4.2), and the hash over the fields that a
//! signature covers (section 3.7).

use std::collections::HashMap;

use aws_lc_rs::digest::{Context, Digest, SHA256};
use mail_auth::dkim::Canonicalization;

use super::signature::Signature;
use crate::header::Field;

/// Header fields indexed by name, so that hashing does not search the header for each signed name.
pub(super) struct HeaderFieldIndex<'a> {
    fields: &'a [Field<'a>],
    /// Field positions by lower-case name, from top to bottom.
    positions: HashMap<Vec<u8>, Vec<usize>>,
}

/// Security-relevant header fields that a signature does not cover.
#[derive(Clone, Copy)]
pub(super) struct UnsignedFields {
    /// Whether a From field is unsigned.
    pub(super) from: bool,
    /// Whether a Content-Type other than plain text is unsigned. Appended text could then hide the
    /// signed content.
    pub(super) content_type: bool,
}

impl<'a> HeaderFieldIndex<'a> {
    pub(super) fn new(fields: &'a [Field<'a>]) -> HeaderFieldIndex<'a> {
        let mut places: HashMap<Vec<u8>, Vec<usize>> = HashMap::new();
        for (place, field) in fields.iter().enumerate() {
            let name = field.name.to_ascii_lowercase();
            places.entry(name).or_default().push(place);
        }
        HeaderFieldIndex {
            fields,
            positions: places,
        }
    }

    /// Computes the header hash for the signature at field index `signature_index`, and reports
    /// which security-relevant fields the signature leaves unsigned.
    pub(super) fn hash(
        &self,
        signature: &Signature,
        signature_index: usize,
    ) -> (Digest, UnsignedFields) {
        let mut context = Context::new(&SHA256);
        let mut left: HashMap<&str, &[usize]> = HashMap::new();
        let mut out = Vec::new();
        for name in signature.fields.split(':').map(str::trim_ascii) {
            // RFC 6376 section 5.4.2: use each field once, from the bottom up. Names without a
            // field contribute nothing.
            let Some(all) = self.positions.get(name.as_bytes()) else {
                continue;
            };
            let left = left.entry(name).or_insert(all.as_slice());
            while let Some(place) = left.split_off_last().copied() {
                if place != signature_index {
                    let field = &self.fields[place];
                    canonicalize_field(
                        field,
                        field.value,
                        signature.header_canonicalization,
                        &mut out,
                    );
                    context.update(&out);
                    break;
                }
            }
        }
        let field = &self.fields[signature_index];
        let value = without_signature_value(field.value);
        canonicalize_field(field, &value, signature.header_canonicalization, &mut out);
        context.update(out.strip_suffix(b"\r\n").unwrap_or(&out));
        let uncovered = |name: &str| {
            let all = self.positions.get(name.as_bytes()).map(Vec::as_slice);
            left.get(name).copied().or(all).unwrap_or_default()
        };
        let is_plain = |place: &usize| {
            let kind = self.fields[*place].value.split(|byte| *byte == b';').next();
            kind.is_some_and(|kind| kind.trim_ascii().eq_ignore_ascii_case(b"text/plain"))
        };
        let unsigned = UnsignedFields {
            from: !uncovered("from").is_empty(),
            content_type: !uncovered("content-type").iter().all(is_plain),
        };
        (context.finish(), unsigned)
    }
}

/// Replaces the contents of `out` with the canonical form of `field`, using `value`.
fn canonicalize_field(field: &Field<'_>, value: &[u8], form: Canonicalization, out: &mut Vec<u8>) {
    out.clear();
    match form {
        Canonicalization::Simple => {
            out.extend_from_slice(&field.whole[..field.whole.len() - field.value.len()]);
            out.extend_from_slice(value);
        }
        Canonicalization::Relaxed => append_relaxed_field(field.name, value, out),
    }
}

/// Appends a field in relaxed form: unfolded, with whitespace collapsed and trimmed.
pub(crate) fn append_relaxed_field(name: &[u8], value: &[u8], out: &mut Vec<u8>) {
    out.extend(name.iter().map(u8::to_ascii_lowercase));
    out.push(b':');
    let words = value.split(|byte| matches!(byte, b' ' | b'\t'));
    // A line break inside a header field is always followed by whitespace, so CRLF can only occur
    // at the end of a word.
    let words = words.map(|word| word.strip_suffix(b"\r\n").unwrap_or(word));
    for (number, word) in words.filter(|word| !word.is_empty()).enumerate() {
        if number > 0 {
            out.push(b' ');
        }
        out.extend_from_slice(word);
    }
    out.extend_from_slice(b"\r\n");
}

/// Returns a signature field's value with the `b=` tag emptied.
fn without_signature_value(value: &[u8]) -> Vec<u8> {
    let tags = value.split(|byte| *byte == b';').map(|tag| {
        match tag.iter().position(|byte| *byte == b'=') {
            Some(at) if tag[..at].trim_ascii() == b"b" => &tag[..=at],
            _ => tag,
        }
    });
    tags.collect::<Vec<_>>().join(&b';')
}
