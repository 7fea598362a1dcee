//! A header while it is changed. Fields are found by name without a search: a sender decides how many a milter has to delete.

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;
use mail::header::field_name;

use crate::message::{Message, lines, write_line};
use crate::refusal;
use crate::types::Error;

#[derive(Debug, Default)]
pub(super) struct EditableHeader {
    /// Whole fields by their number; `None`: deleted.
    all: Vec<Option<Bytes>>,
    /// Their numbers, from the top of the header.
    order: VecDeque<usize>,
    /// The same for each name in lower case, without those that were deleted.
    by_name: HashMap<Vec<u8>, VecDeque<usize>>,
}

impl EditableHeader {
    pub fn from_message(message: &Message) -> EditableHeader {
        let mut fields = EditableHeader::default();
        let mut at = 0;
        while let Some(field) = message.field_at(at) {
            at += field.len();
            fields.place(usize::MAX, field);
        }
        fields
    }

    pub fn insert(&mut self, index: usize, name: &[u8], value: &[u8]) -> Result<(), Error> {
        self.place(index, compose(name, value)?);
        Ok(())
    }

    pub fn replace(&mut self, occurrence: u32, name: &[u8], value: &[u8]) -> Result<(), Error> {
        let field = compose(name, value)?;
        let named = self.by_name.get(&name.to_ascii_lowercase());
        match named.and_then(|named| named.get(position(occurrence))) {
            Some(number) => self.all[*number] = Some(field),
            None => self.place(usize::MAX, field),
        }
        Ok(())
    }

    pub fn delete(&mut self, occurrence: u32, name: &[u8]) {
        let named = self.by_name.get_mut(&name.to_ascii_lowercase());
        if let Some(number) = named.and_then(|named| named.remove(position(occurrence))) {
            self.all[number] = None;
        }
    }

    /// With the empty line, which keeps a body that had none before it from being read as fields.
    pub fn into_header(self) -> Bytes {
        let fields = self.order.iter().filter_map(|n| self.all[*n].as_deref());
        let parts: Vec<&[u8]> = fields.chain([b"\r\n".as_slice()]).collect();
        parts.concat().into()
    }

    /// Puts a field behind `index` others, or behind all.
    fn place(&mut self, index: usize, field: Bytes) {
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

/// Occurrences count from 1; filters that say 0 mean the first too.
fn position(occurrence: u32) -> usize {
    occurrence.saturating_sub(1) as usize
}

/// One field, whatever the value holds: no line of it is empty or begins another field (RFC 5322 section 2.2.3).
fn compose(name: &[u8], value: &[u8]) -> Result<Bytes, Error> {
    // RFC 5322 section 3.6.8.
    if name.is_empty() || !name.iter().all(|b| b.is_ascii_graphic() && *b != b':') {
        return Err(Error::FieldName(refusal::reason(name)));
    }
    let mut field = [name, b":"].concat();
    let mut lines = lines(value);
    write_line(lines.next().unwrap_or_default(), &mut field);
    for line in lines.filter(|line| !line.trim_ascii().is_empty()) {
        if !matches!(line.first(), Some(b' ' | b'\t')) {
            field.push(b'\t');
        }
        write_line(line, &mut field);
    }
    Ok(field.into())
}
