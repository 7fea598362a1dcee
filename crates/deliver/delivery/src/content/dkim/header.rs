//! Header parsing for DKIM: selects and canonicalizes the signed fields, and finds the From domain.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use message::author;
use message::limits::HEADER_BYTES_MAX;

use super::unsigned::Reason;
use crate::content::header_edit::HeaderEdit;

/// Fields that are oversigned, that is, listed once more than they occur (RFC 6376 section 8.15).
/// Adding one later breaks the signature, so a reader cannot be shown a different From or Subject.
const OVERSIGNED: [&str; 10] = [
    "From",
    "To",
    "Cc",
    "Subject",
    "Reply-To",
    "In-Reply-To",
    "References",
    "MIME-Version",
    "Content-Type",
    "Content-Transfer-Encoding",
];
/// Fields that are oversigned only if present. Relays add them when missing (RFC 6409 section 8;
/// Postfix also does so for relayed mail), which would break a signature over their absence.
const OVERSIGNED_IF_PRESENT: [&str; 2] = ["Date", "Message-ID"];
/// Fields that are signed but not oversigned, because mailing lists may add them (RFC 6376 section
/// 5.4.1). RFC 8058 section 4 requires signing the two unsubscribe fields. Feedback loops ignore
/// the last three unless they are signed.
const SIGNED: [&str; 12] = [
    "Sender",
    "List-Id",
    "List-Help",
    "List-Subscribe",
    "List-Owner",
    "List-Archive",
    "List-Post",
    "List-Unsubscribe",
    "List-Unsubscribe-Post",
    "Feedback-ID",
    "CFBL-Address",
    "CFBL-Feedback-ID",
];
/// Maximum instances of one signed field. A message with more is not ordinary mail and is sent
/// unsigned.
const INSTANCES_MAX: usize = 32;

/// The header is malformed, so a verifier might parse it differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Malformed;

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
    pub(super) fn push(&mut self, piece: Bytes) -> Option<Result<(Header, Bytes), Malformed>> {
        // Fast path: the whole header is in the first chunk, so no copy is needed.
        if self.buffer.is_empty()
            && let Some(at) = memchr::memmem::find(&piece, b"\r\n\r\n")
        {
            return Some(split(piece, at + 2));
        }
        self.buffer.extend_from_slice(&piece);
        let from = self.scanned_len.saturating_sub(3);
        let found = memchr::memmem::find(&self.buffer[from..], b"\r\n\r\n");
        let Some(at) = found.map(|at| from + at + 2) else {
            self.scanned_len = self.buffer.len();
            // The edge node enforces the header limit but then adds a trace field, so allow some
            // slack.
            return (self.scanned_len > 2 * HEADER_BYTES_MAX).then_some(Err(Malformed));
        };
        Some(split(std::mem::take(&mut self.buffer).freeze(), at))
    }
}

/// Splits a message into header and body. `at` is the start of the empty line.
fn split(mut message: Bytes, at: usize) -> Result<(Header, Bytes), Malformed> {
    let rest = message.split_off(at).slice(2..);
    Header::parse(message).map(|header| (header, rest))
}

impl Header {
    pub(super) fn parse(block: Bytes) -> Result<Header, Malformed> {
        let mut fields = Vec::new();
        let mut start = 0;
        while start < block.len() {
            let end = field_end(&block, start);
            let colon = memchr::memchr(b':', &block[start..end]).ok_or(Malformed)?;
            let name = block[start..start + colon].trim_ascii_end();
            // RFC 5322 section 2.2: printable ASCII without a colon.
            if name.is_empty() || !name.iter().all(u8::is_ascii_graphic) {
                return Err(Malformed);
            }
            fields.push((start..start + name.len(), start + colon + 1..end));
            start = end;
        }
        Ok(Header { block, fields })
    }

    /// Returns the raw header, without the empty line.
    pub(crate) fn block(&self) -> &[u8] {
        &self.block
    }

    /// Returns the header with a next hop's edit applied.
    pub(super) fn edited(&self, edit: &HeaderEdit) -> Option<Cow<'_, Header>> {
        if !edit.is_needed() {
            return Some(Cow::Borrowed(self));
        }
        Header::parse(edit.apply(&self.block).into())
            .ok()
            .map(Cow::Owned)
    }

    pub(super) fn has(&self, name: &str) -> bool {
        !self.instances(name).is_empty()
    }

    fn name(&self, field: usize) -> &[u8] {
        &self.block[self.fields[field].0.clone()]
    }

    fn value(&self, field: usize) -> &[u8] {
        &self.block[self.fields[field].1.clone()]
    }

    /// Returns the indexes of the fields with this name, bottom-up as DKIM requires (RFC 6376
    /// section 5.4.2).
    fn instances(&self, name: &str) -> Vec<usize> {
        let all = (0..self.fields.len()).rev();
        all.filter(|at| self.name(*at).eq_ignore_ascii_case(name.as_bytes()))
            .collect()
    }

    /// Returns the author domain as A-labels: the domain of all addresses in the single From field
    /// or, if they differ, the one selected by Sender (RFC 5322 section 3.6.2).
    pub(crate) fn author_domain(&self) -> Result<String, Reason> {
        let [field] = self.instances("From")[..] else {
            return Err(Reason::NoAuthor);
        };
        let authors = author::domains(self.value(field));
        let all: Option<Vec<String>> = authors.into_iter().collect();
        let mut all = all.ok_or(Reason::NoAuthor)?;
        all.sort();
        all.dedup();
        if all.len() > 1 {
            let senders = self.instances("Sender");
            let senders = senders.into_iter().map(|one| self.value(one));
            let senders: Vec<_> = senders.flat_map(author::domains).collect();
            let [Some(sender)] = &senders[..] else {
                return Err(Reason::SeveralAuthors);
            };
            all.retain(|one| one == sender);
            return all.pop().ok_or(Reason::SeveralAuthors);
        }
        all.pop().ok_or(Reason::NoAuthor)
    }

    /// Returns the `h=` list and the corresponding fields in relaxed form (RFC 6376 section 3.4.2).
    /// Omits `rewritten` fields, and signs `further` ones like [`SIGNED`]. Returns `None` if a
    /// field has too many instances.
    pub(super) fn signed_fields(
        &self,
        further: &[Arc<str>],
        rewritten: &[Arc<str>],
    ) -> Option<(Vec<String>, Vec<u8>)> {
        let (mut names, mut text) = (Vec::new(), Vec::new());
        let always = OVERSIGNED.into_iter().map(|name| (name, Some(1)));
        let if_there = OVERSIGNED_IF_PRESENT.into_iter().map(|name| (name, None));
        let never = SIGNED.into_iter().map(|name| (name, Some(0)));
        let further = further.iter().map(|name| (&**name, Some(0)));
        let mut done: Vec<&str> = rewritten.iter().map(|name| &**name).collect();
        for (name, over) in always.chain(if_there).chain(never).chain(further) {
            // A verifier takes a repeated name for a further instance of the field.
            if done.iter().any(|one| one.eq_ignore_ascii_case(name)) {
                continue;
            }
            done.push(name);
            let instances = self.instances(name);
            if instances.len() > INSTANCES_MAX {
                return None;
            }
            let over = over.unwrap_or(usize::from(!instances.is_empty()));
            let count = instances.len() + over;
            names.extend(std::iter::repeat_n(name.to_owned(), count));
            for field in instances {
                append_relaxed(name, self.value(field), &mut text);
            }
        }
        Some((names, text))
    }
}

/// Returns the offset just past the field at `start`, including continuation lines.
fn field_end(block: &[u8], start: usize) -> usize {
    for at in memchr::memchr_iter(b'\n', &block[start..]) {
        let next = start + at + 1;
        if !matches!(block.get(next), Some(b' ' | b'\t')) {
            return next;
        }
    }
    block.len()
}

/// Appends a field in relaxed form: unfolded, with whitespace collapsed and trimmed.
fn append_relaxed(name: &str, value: &[u8], out: &mut Vec<u8>) {
    out.extend(name.bytes().map(|byte| byte.to_ascii_lowercase()));
    out.push(b':');
    let start = out.len();
    let mut space = false;
    for byte in value {
        match byte {
            b' ' | b'\t' => space = true,
            b'\r' | b'\n' => {}
            byte => {
                if std::mem::take(&mut space) && out.len() > start {
                    out.push(b' ');
                }
                out.push(*byte);
            }
        }
    }
    out.extend_from_slice(b"\r\n");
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
    fn fields_are_signed_bottom_up_and_oversigned() {
        let header = header(
            "Received: x\r\nTo: one\r\nFROM : a@b.example\r\nto:\r\n two\t three \r\nList-Id: l\r\nX: y\r\n",
        );
        let (names, text) = header.signed_fields(&[], &[]).unwrap();
        let count = |name: &str| names.iter().filter(|n| *n == name).count();
        assert_eq!((count("From"), count("To"), count("Cc")), (2, 3, 1));
        assert_eq!((count("List-Id"), count("Sender"), count("X")), (1, 0, 0));
        assert_eq!(
            String::from_utf8(text).unwrap(),
            "from:a@b.example\r\nto:two three\r\nto:one\r\nlist-id:l\r\n"
        );
    }

    /// Postfix adds both fields if they are missing, and the signature must still verify.
    #[test]
    fn missing_date_and_message_id_are_not_oversigned() {
        let count = |text: &str, name: &str| {
            let (names, _) = header(text).signed_fields(&[], &[]).unwrap();
            names.iter().filter(|n| *n == name).count()
        };
        let without = "From: a@b.example\r\n";
        let with = "From: a@b.example\r\nDate: now\r\nMessage-ID: <1@b>\r\n";
        for name in ["Date", "Message-ID"] {
            assert_eq!((count(without, name), count(with, name)), (0, 2), "{name}");
        }
    }

    #[test]
    fn fields_rewritten_by_next_hop_are_not_signed() {
        let header = header("From: a@b.example\r\nDate: now\r\nMessage-ID: <1@b>\r\n");
        let (names, text) = header
            .signed_fields(&[], &["date".into(), "Message-ID".into()])
            .unwrap();
        let has = |name: &str| names.iter().any(|one| one == name);
        assert!(has("From") && !has("Date") && !has("Message-ID"));
        assert_eq!(text, b"from:a@b.example\r\n");
    }

    #[test]
    fn feedback_fields_and_further_ones_are_signed_once_where_present() {
        let header = header(
            "Subject: s\r\nFeedback-ID: f\r\nCFBL-Address: a\r\nCFBL-Feedback-ID: c\r\n\
             X-Order: 1\r\nX-Theirs: 2\r\n",
        );
        let further = ["x-order", "X-Order", "SUBJECT", "X-Absent", "X-Theirs"].map(Arc::from);
        let (names, text) = header
            .signed_fields(&further, &["x-theirs".into()])
            .unwrap();
        let last = ["Feedback-ID", "CFBL-Address", "CFBL-Feedback-ID", "x-order"];
        assert_eq!(names[names.len() - last.len()..], last);
        assert_eq!(
            String::from_utf8(text).unwrap(),
            "subject:s\r\nfeedback-id:f\r\ncfbl-address:a\r\ncfbl-feedback-id:c\r\nx-order:1\r\n"
        );
    }

    #[test]
    fn malformed_header_is_not_signed() {
        for text in ["no colon\r\n", ": x\r\n", "a b: x\r\n", " folded: x\r\n"] {
            let parsed = Header::parse(Bytes::copy_from_slice(text.as_bytes()));
            assert_eq!(parsed.err(), Some(Malformed), "{text}");
        }
        let many = "To: x\r\n".repeat(INSTANCES_MAX + 1);
        assert!(header(&many).signed_fields(&[], &[]).is_none());
    }

    #[test]
    fn header_end_is_found_for_any_chunk_size() {
        let text = b"A: b\r\nC: d\r\n\r\nbody\r\n\r\n";
        for piece in 1..text.len() {
            let mut scan = HeaderScanner::default();
            let mut found = None;
            let mut rest = Vec::new();
            for part in text.chunks(piece) {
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
            assert_eq!(&found.unwrap().block[..], b"A: b\r\nC: d\r\n", "{piece}");
            assert_eq!(rest, b"body\r\n\r\n", "{piece}");
        }
    }
}
