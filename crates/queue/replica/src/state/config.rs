//! Stores the control group's config documents and writers, split into parts to fit the row size
//! limit.

use std::collections::BTreeMap;
use std::sync::Arc;

use queue::Table;

use super::codec::{Reader, Row};
use super::group::GroupState;

/// Size of a part in bytes, chosen to keep rows below [`super::ROW_BYTES_MAX`].
const PART_BYTES: usize = 2048;
/// Number of config row parts read from the store at a time.
const PAGE_SIZE: usize = 1_000;

/// The kind of value in a config row.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ConfigRow {
    /// A document, by its key.
    Document,
    /// A writer, by its name.
    Writer,
}

impl ConfigRow {
    fn key_byte(self) -> u8 {
        match self {
            ConfigRow::Document => b'd',
            ConfigRow::Writer => b'w',
        }
    }
}

/// Key of one part of a config row.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct ConfigKey {
    pub(super) kind: u8,
    /// The document key or writer name. Request validation ensures that it contains no NUL.
    pub(super) name: Arc<str>,
    pub(super) part: u16,
}

/// The bytes of one part of a config row.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct Part(Box<[u8]>);

impl Row for Part {
    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0);
    }

    fn read(from: &mut Reader<'_>) -> Option<Part> {
        Some(Part(from.rest().into()))
    }

    fn heap_bytes(&self) -> usize {
        self.0.len()
    }
}

impl GroupState {
    /// Stores a config document or writer under `name`, or removes it if `row` is `None`.
    pub fn set_config(&mut self, kind: ConfigRow, name: &Arc<str>, row: Option<&[u8]>) {
        let key = |part| ConfigKey {
            kind: kind.key_byte(),
            name: name.clone(),
            part,
        };
        let mut next = 0;
        for part in row.into_iter().flat_map(|row| row.chunks(PART_BYTES)) {
            self.config.put(key(next), Part(part.into()));
            next += 1;
        }
        // Delete the parts left over from a longer value.
        while self.config.get(&key(next)).is_some() {
            self.config.delete(&key(next));
            next += 1;
        }
    }

    /// Returns all stored config values of one kind (documents or writers), by name.
    pub fn config(&self, kind: ConfigRow) -> BTreeMap<Arc<str>, Vec<u8>> {
        let mut rows: BTreeMap<Arc<str>, Vec<u8>> = BTreeMap::new();
        let mut from = ConfigKey {
            kind: kind.key_byte(),
            name: "".into(),
            part: 0,
        };
        loop {
            let page = self.config.range(Some(&from), PAGE_SIZE);
            let more = page.len() == PAGE_SIZE;
            for (key, part) in page {
                if key.kind != kind.key_byte() {
                    return rows;
                }
                rows.entry(key.name.clone())
                    .or_default()
                    .extend_from_slice(&part.0);
                from = key;
            }
            if !more {
                return rows;
            }
            from.part += 1;
        }
    }
}
