//! Collects the header of a message that is to be signed, and finds its From domain.

use std::borrow::Cow;

use bytes::{Bytes, BytesMut};
use message::author;
use message::limits::HEADER_BYTES_MAX;

use super::unsigned::Reason;
use crate::content::header_edit::HeaderEdit;

/// The header is malformed, so a verifier might parse it differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MalformedHeader;

/// A header block without its empty line.
#[derive(Clone, Debug)]
pub(crate) struct Header {
    block: Bytes,
    /// Ranges in `block` of each field's name and value, including line endings.
    fields: Vec<(std::ops::Range<usize>, std::ops::Range<usize>)>,
}

/// Finds the end of the header in a chunked message.
#[derive(Debug, Default)]
pub(super) struct HeaderScanner {
    buffer: BytesMut,
    scanned_len: usize,
}

impl HeaderScanner {
    /// Adds a chunk. Once the header is complete, returns it and the start of the body.
    pub(super) fn push(
        &mut self,
        chunk: Bytes,
    ) -> Option<Result<(Header, Bytes), MalformedHeader>> {
        // Fast path: the whole header is in the first chunk, so no copy is needed.
        if self.buffer.is_empty()
            && let Some(at) = memchr::memmem::find(&chunk, b"\r\n\r\n")
        {
            return Some(split_header_and_body(chunk, at + 2));
        }
        self.buffer.extend_from_slice(&chunk);
        let from = self.scanned_len.saturating_sub(3);
        let found = memchr::memmem::find(&self.buffer[from..], b"\r\n\r\n");
        let Some(at) = found.map(|at| from + at + 2) else {
            self.scanned_len = self.buffer.len();
            // The edge node enforces the header limit but then adds a trace field, so allow some
            // slack.
            return (self.scanned_len > 2 * HEADER_BYTES_MAX).then_some(Err(MalformedHeader));
        };
        Some(split_header_and_body(
            std::mem::take(&mut self.buffer).freeze(),
            at,
        ))
    }
}

/// Splits a message into header and body. `at` is the start of the empty line.
fn split_header_and_body(
    mut message: Bytes,
    at: usize,
) -> Result<(Header, Bytes), MalformedHeader> {
    let rest = message.split_off(at).slice(2..);
    Header::parse(message).map(|header| (header, rest))
}

impl Header {
    pub(super) fn parse(block: Bytes) -> Result<Header, MalformedHeader> {
        let mut fields = Vec::new();
        let mut start = 0;
        for field in message::header::split_fields(&block) {
            let name = message::header::field_name(field.whole).ok_or(MalformedHeader)?;
            let end = start + field.whole.len();
            fields.push((start..start + name.len(), end - field.value.len()..end));
            start = end;
        }
        Ok(Header { block, fields })
    }

    /// Returns the raw header, without the empty line.
    pub(crate) fn block(&self) -> &[u8] {
        &self.block
    }

    /// Returns the header with a next hop's edit applied.
    pub(super) fn with_edit(&self, edit: &HeaderEdit) -> Option<Cow<'_, Header>> {
        if !edit.changes_anything() {
            return Some(Cow::Borrowed(self));
        }
        Header::parse(edit.apply(&self.block).into())
            .ok()
            .map(Cow::Owned)
    }

    pub(super) fn has_field(&self, name: &str) -> bool {
        !self.field_indexes(name).is_empty()
    }

    fn field_name_at(&self, field: usize) -> &[u8] {
        &self.block[self.fields[field].0.clone()]
    }

    fn field_value_at(&self, field: usize) -> &[u8] {
        &self.block[self.fields[field].1.clone()]
    }

    /// Returns the indexes of the fields with this name.
    fn field_indexes(&self, name: &str) -> Vec<usize> {
        let all = 0..self.fields.len();
        all.filter(|at| {
            self.field_name_at(*at)
                .eq_ignore_ascii_case(name.as_bytes())
        })
        .collect()
    }

    /// Returns the author domain as A-labels: the domain of all addresses in the single From field
    /// or, if they differ, the one selected by Sender (RFC 5322 section 3.6.2). For mail on behalf
    /// of a foreign author, it is the domain of Sender.
    pub(crate) fn author_domain(&self) -> Result<String, Reason> {
        let [field] = self.field_indexes("From")[..] else {
            return Err(Reason::NoAuthor);
        };
        let authors = author::address_list_domains(self.field_value_at(field));
        let all: Option<Vec<String>> = authors.into_iter().collect();
        let mut all = all.ok_or(Reason::NoAuthor)?;
        all.sort();
        all.dedup();
        if all.len() > 1 {
            let sender = self.sender_domain().filter(|sender| all.contains(sender));
            return sender.ok_or(Reason::SeveralAuthors);
        }
        let domain = all.pop().ok_or(Reason::NoAuthor)?;
        let is_on_behalf = self.fields().any(|(name, value)| {
            name.eq_ignore_ascii_case(author::ON_BEHALF_FIELD.as_bytes())
                && value.trim_ascii() == domain.as_bytes()
        });
        if is_on_behalf {
            return self.sender_domain().ok_or(Reason::NoAuthor);
        }
        Ok(domain)
    }

    /// Returns the domain of the only address in the Sender fields.
    fn sender_domain(&self) -> Option<String> {
        let senders = self.field_indexes("Sender");
        let senders = senders.into_iter().map(|one| self.field_value_at(one));
        let senders: Vec<_> = senders.flat_map(author::address_list_domains).collect();
        let [sender] = <[Option<String>; 1]>::try_from(senders).ok()?;
        sender
    }

    /// Returns each field's name and raw value, from top to bottom.
    pub(super) fn fields(&self) -> impl DoubleEndedIterator<Item = (&[u8], &[u8])> + Clone {
        (0..self.fields.len()).map(|field| (self.field_name_at(field), self.field_value_at(field)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(text: &str) -> Header {
        Header::parse(Bytes::copy_from_slice(text.as_bytes())).unwrap()
    }

    #[test]
    fn author_domain_comes_from_from_field_or_sender() {
        let both = "From: a@shop.example, b@else.example\r\n";
        let by = |sender: &str| format!("{both}Sender: {sender}\r\n");
        let on_behalf = |of: &str, sender: &str| {
            format!("From: b@else.example\r\nSender: {sender}\r\nX-Postroad-On-Behalf-Of: {of}\r\n")
        };
        let shop = || Ok("shop.example".to_owned());
        for (fields, expected) in [
            ("From: Shop, Inc. <a@shop.example>\r\n", shop()),
            ("From: a@shop.example, b@shop.example\r\n", shop()),
            ("From: group: a@shop.example;\r\n", shop()),
            (both, Err(Reason::SeveralAuthors)),
            (&by("c@shop.example"), shop()),
            (&by("c@third.example"), Err(Reason::SeveralAuthors)),
            (
                &by("c@shop.example, d@else.example"),
                Err(Reason::SeveralAuthors),
            ),
            (
                "From: a@shop.example\r\nFrom: a@shop.example\r\n",
                Err(Reason::NoAuthor),
            ),
            (&on_behalf("else.example", "c@shop.example"), shop()),
            (&on_behalf("else.example", "nobody"), Err(Reason::NoAuthor)),
            (
                &on_behalf("third.example", "c@shop.example"),
                Ok("else.example".to_owned()),
            ),
            ("From: nobody\r\n", Err(Reason::NoAuthor)),
            (
                "From: a@shop.example, b@[192.0.2.1]\r\n",
                Err(Reason::NoAuthor),
            ),
            ("To: a@shop.example\r\n", Err(Reason::NoAuthor)),
        ] {
            assert_eq!(header(fields).author_domain(), expected, "{fields}");
        }
    }

    #[test]
    fn malformed_header_is_not_signed() {
        for text in ["no colon\r\n", ": x\r\n", "a b: x\r\n", " folded: x\r\n"] {
            let parsed = Header::parse(Bytes::copy_from_slice(text.as_bytes()));
            assert_eq!(parsed.err(), Some(MalformedHeader), "{text}");
        }
    }

    #[test]
    fn header_end_is_found_for_any_chunk_size() {
        let text = b"A: b\r\nC: d\r\n\r\nbody\r\n\r\n";
        for chunk in 1..text.len() {
            let mut scan = HeaderScanner::default();
            let mut found = None;
            let mut rest = Vec::new();
            for part in text.chunks(chunk) {
                match found {
                    Some(_) => rest.extend_from_slice(part),
                    None => {
                        if let Some(Ok((header, more))) = scan.push(Bytes::copy_from_slice(part)) {
                            rest.extend_from_slice(&more);
                            found = Some(header);
                        }
                    }
                }
            }
            assert_eq!(&found.unwrap().block[..], b"A: b\r\nC: d\r\n", "{chunk}");
            assert_eq!(rest, b"body\r\n\r\n", "{chunk}");
        }
    }
}
