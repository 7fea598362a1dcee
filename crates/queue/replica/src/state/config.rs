//! Stores the control group's config documents and writers, split into parts to fit the row size
//! limit.

use std::collections::BTreeMap;
use std::sync::Arc;

use queue::Table;

use super::codec::{ByteReader, Row};
use super::group::GroupState;

/// Size in bytes of each part that a stored config value is split into, chosen to keep rows below
/// [`super::ROW_BYTES_MAX`].
const CONFIG_PART_BYTES: usize = 2048;
/// Number of config row parts read from the store at a time.
const PARTS_PER_PAGE: usize = 1_000;

/// The kind of value in a config row.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ConfigRowKind {
    /// A config document, stored under its key.
    Document,
    /// The state of a config writer (a client that writes config documents), stored under its name.
    Writer,
}

impl ConfigRowKind {
    fn key_byte(self) -> u8 {
        match self {
            ConfigRowKind::Document => b'd',
            ConfigRowKind::Writer => b'w',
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
pub(super) struct ConfigRowPart(Box<[u8]>);

impl Row for ConfigRowPart {
    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0);
    }

    fn read(from: &mut ByteReader<'_>) -> Option<ConfigRowPart> {
        Some(ConfigRowPart(from.read_remaining().into()))
    }

    fn heap_bytes(&self) -> usize {
        self.0.len()
    }
}

impl GroupState {
    /// Stores a config document or writer under `name`, or removes it if `row` is `None`.
    pub fn set_config_row(&mut self, kind: ConfigRowKind, name: &Arc<str>, row: Option<&[u8]>) {
        let key = |part| ConfigKey {
            kind: kind.key_byte(),
            name: name.clone(),
            part,
        };
        let mut next = 0;
        for part in row
            .into_iter()
            .flat_map(|row| row.chunks(CONFIG_PART_BYTES))
        {
            self.config.put(key(next), ConfigRowPart(part.into()));
            next += 1;
        }
        // Delete any parts left over from a longer previous value.
        while self.config.get(&key(next)).is_some() {
            self.config.delete(&key(next));
            next += 1;
        }
    }

    /// Returns all stored config values of one kind (documents or writers), by name.
    pub fn config_rows(&self, kind: ConfigRowKind) -> BTreeMap<Arc<str>, Vec<u8>> {
        let mut rows: BTreeMap<Arc<str>, Vec<u8>> = BTreeMap::new();
        let mut from = ConfigKey {
            kind: kind.key_byte(),
            name: "".into(),
            part: 0,
        };
        loop {
            let page = self.config.range(Some(&from), PARTS_PER_PAGE);
            let more = page.len() == PARTS_PER_PAGE;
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
