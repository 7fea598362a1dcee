//! An editable header, indexed by field name because the sender controls how many fields a milter
//! has to delete.

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;
use message::header::field_name;

use crate::message::{Message, split_lines, write_line};
use crate::sanitize;
use crate::types::Error;

#[derive(Debug, Default)]
pub(super) struct EditableHeader {
    /// Fields by ID. `None` marks a deleted field.
    all: Vec<Option<Bytes>>,
    /// Field IDs in header order.
    order: VecDeque<usize>,
    /// IDs of the remaining fields in header order, by lower-case name.
    by_name: HashMap<Vec<u8>, VecDeque<usize>>,
}

impl EditableHeader {
    pub fn from_message(message: &Message) -> EditableHeader {
        let mut fields = EditableHeader::default();
        let mut at = 0;
        while let Some(field) = message.field_at(at) {
            at += field.len();
            fields.insert_field(usize::MAX, field);
        }
        fields
    }

    pub fn insert(&mut self, index: usize, name: &[u8], value: &[u8]) -> Result<(), Error> {
        self.insert_field(index, compose_field(name, value)?);
        Ok(())
    }

    pub fn replace(&mut self, occurrence: u32, name: &[u8], value: &[u8]) -> Result<(), Error> {
        let field = compose_field(name, value)?;
        let named = self.by_name.get(&name.to_ascii_lowercase());
        match named.and_then(|named| named.get(occurrence_index(occurrence))) {
            Some(number) => self.all[*number] = Some(field),
            None => self.insert_field(usize::MAX, field),
        }
        Ok(())
    }

    pub fn delete(&mut self, occurrence: u32, name: &[u8]) {
        let named = self.by_name.get_mut(&name.to_ascii_lowercase());
        if let Some(number) = named.and_then(|named| named.remove(occurrence_index(occurrence))) {
            self.all[number] = None;
        }
    }

    /// Serializes the header. Always adds the blank line, so that the body cannot be read as
    /// fields.
    pub fn into_header(self) -> Bytes {
        let fields = self.order.iter().filter_map(|n| self.all[*n].as_deref());
        let parts: Vec<&[u8]> = fields.chain([b"\r\n".as_slice()]).collect();
        parts.concat().into()
    }

    /// Inserts a field after the first `index` fields, or at the end if there are fewer.
    fn insert_field(&mut self, index: usize, field: Bytes) {
        let name = field_name(&field).unwrap_or_default().to_ascii_lowercase();
        let number = self.all.len();
        let is_named =
            |other: &[u8]| field_name(other).is_some_and(|it| it.eq_ignore_ascii_case(&name));
        let (at, same_name_before) = if index >= self.order.len() {
            (self.order.len(), usize::MAX)
        } else {
            let present = self.order.iter().enumerate();
            let present = present.filter_map(|(at, n)| Some((at, self.all[*n].as_deref()?)));
            present.take(index).fold((0, 0), |(_, count), (at, other)| {
                (at + 1, count + usize::from(is_named(other)))
            })
        };
        self.order.insert(at, number);
        let named = self.by_name.entry(name).or_default();
        named.insert(same_name_before.min(named.len()), number);
        self.all.push(Some(field));
    }
}

/// Converts a 1-based occurrence to an index. Some filters send 0 for the first.
fn occurrence_index(occurrence: u32) -> usize {
    occurrence.saturating_sub(1) as usize
}

/// Builds exactly one field from any value, by dropping blank lines and indenting continuation
/// lines (RFC 5322 section 2.2.3).
fn compose_field(name: &[u8], value: &[u8]) -> Result<Bytes, Error> {
    // A field name must be printable ASCII without a colon (RFC 5322 section 3.6.8).
    if name.is_empty() || !name.iter().all(|b| b.is_ascii_graphic() && *b != b':') {
        return Err(Error::FieldName(sanitize::sanitize_reason(name)));
    }
    let mut field = [name, b":"].concat();
    let mut lines = split_lines(value);
    write_line(lines.next().unwrap_or_default(), &mut field);
    for line in lines.filter(|line| !line.trim_ascii().is_empty()) {
        if !matches!(line.first(), Some(b' ' | b'\t')) {
            field.push(b'\t');
        }
        write_line(line, &mut field);
    }
    Ok(field.into())
}
