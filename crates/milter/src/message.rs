//! A message as milters see it, and their changes to it.

use bytes::Bytes;
use mail::header::field_name;
use memchr::memchr;

use crate::limits::HEADER_GROWTH_BYTES_MAX;
use crate::types::Error;

mod fields;

use fields::EditableHeader;

/// Content with CRLF line ends.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Message {
    header: Bytes,
    body: Bytes,
}

/// One change to a message. A value is all that follows the colon, with its leading space. Names are compared without regard to case.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// A field after all others.
    Add {
        /// Its name.
        name: Bytes,
        /// Its value.
        value: Bytes,
    },
    /// A field among the others.
    Insert {
        /// How many fields stand before it, at most.
        index: u32,
        /// Its name.
        name: Bytes,
        /// Its value.
        value: Bytes,
    },
    /// A field in the place of another, or after all others if there is no such one.
    Replace {
        /// Which one of that name, from 1. As in Postfix, those that were deleted do not count.
        occurrence: u32,
        /// Its name.
        name: Bytes,
        /// Its value.
        value: Bytes,
    },
    /// A field goes, if there is such a one.
    Delete {
        /// Which one of that name, as for [`Change::Replace`].
        occurrence: u32,
        /// Its name.
        name: Bytes,
    },
    /// Another body.
    Body(Bytes),
}

impl Message {
    /// The header ends with an empty line, or before a line that is no field (RFC 5322 section 2.1).
    pub fn new(mut content: Bytes) -> Message {
        let mut end = 0;
        while let Some(length) = field_length(&content[end..]) {
            end += length;
        }
        if content[end..].starts_with(b"\r\n") {
            end += 2;
        }
        Message {
            header: content.split_to(end),
            body: content,
        }
    }

    /// The fields, and the empty line behind them if there is one.
    pub fn header(&self) -> &Bytes {
        &self.header
    }

    /// All that follows the header.
    pub fn body(&self) -> &Bytes {
        &self.body
    }

    /// Octets of both.
    pub fn size(&self) -> u64 {
        (self.header.len() + self.body.len()) as u64
    }

    /// The whole field that begins at this octet of the header.
    pub(crate) fn field_at(&self, at: usize) -> Option<Bytes> {
        let length = field_length(&self.header[at..])?;
        Some(self.header.slice(at..at + length))
    }

    /// The message after these changes, in their order. Other fields stay octet for octet. Line ends in what is new become CRLF, and each
    /// further line of a value continues its field.
    ///
    /// # Errors
    /// A name is not valid, or the header grows by more than [`HEADER_GROWTH_BYTES_MAX`].
    pub fn apply(&self, changes: &[Change]) -> Result<Message, Error> {
        if changes.is_empty() {
            return Ok(self.clone());
        }
        let mut fields = EditableHeader::from_message(self);
        let mut body = self.body.clone();
        for change in changes {
            match change {
                Change::Add { name, value } => fields.insert(usize::MAX, name, value)?,
                Change::Insert { index, name, value } => {
                    fields.insert(*index as usize, name, value)?;
                }
                Change::Replace {
                    occurrence,
                    name,
                    value,
                } => fields.replace(*occurrence, name, value)?,
                Change::Delete { occurrence, name } => fields.delete(*occurrence, name),
                Change::Body(new) => body = canonical(new),
            }
        }
        let header = fields.into_header();
        if header.len() > self.header.len() + HEADER_GROWTH_BYTES_MAX {
            let max = HEADER_GROWTH_BYTES_MAX as u64;
            return Err(Error::TooLarge("new header fields", max));
        }
        Ok(Message { header, body })
    }
}

/// Octets of the field with which `text` begins, with the lines that continue it (RFC 5322 section 2.2.3).
fn field_length(text: &[u8]) -> Option<usize> {
    let mut end = memchr(b'\n', text)? + 1;
    field_name(&text[..end])?;
    while matches!(text.get(end), Some(b' ' | b'\t'))
        && let Some(lf) = memchr(b'\n', &text[end..])
    {
        end += lf + 1;
    }
    Some(end)
}

/// The lines of a text, without their ends.
fn lines(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split_inclusive(|byte| *byte == b'\n').map(|line| {
        let last = line.iter().rposition(|b| !matches!(b, b'\r' | b'\n'));
        &line[..last.map_or(0, |last| last + 1)]
    })
}

/// Writes a line and its CRLF. A carriage return within it becomes a space (RFC 5321 section 2.3.8).
fn write_line(line: &[u8], out: &mut Vec<u8>) {
    out.extend(line.iter().map(|b| if *b == b'\r' { b' ' } else { *b }));
    out.extend_from_slice(b"\r\n");
}

fn canonical(body: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(body.len() + 2);
    lines(body).for_each(|line| write_line(line, &mut out));
    out.into()
}
