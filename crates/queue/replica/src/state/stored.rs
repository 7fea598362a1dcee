//! Tracks the key range in which fjall may hold rows, per table and group.
//!
//! Most tables are keyed by time, so new keys sort above all flushed keys and deleted keys below
//! all live ones. Knowing both bounds avoids lookups for new keys and repeated scans over
//! tombstones.

use std::ops::{Bound, RangeBounds};

use fjall::Keyspace;

/// Lower and upper bounds of a range of encoded keys.
pub(super) type KeyBounds = (Bound<Vec<u8>>, Bound<Vec<u8>>);

/// The key range outside which fjall holds no row of the table. Rows that a flush is still writing
/// may lie outside it. They are served from memory until [`StoredKeyRange::extend_to_include`]
/// extends the range.
pub(super) struct StoredKeyRange(Option<(Vec<u8>, Bound<Vec<u8>>)>);

impl StoredKeyRange {
    /// Determines a group's key range by looking up its highest key. The lower bound is narrowed by
    /// the first scan.
    pub(super) fn from_keyspace(keyspace: &Keyspace, group: u32) -> StoredKeyRange {
        let lowest = group.to_be_bytes().to_vec();
        let end = match group.checked_add(1) {
            Some(next) => Bound::Excluded(next.to_be_bytes().to_vec()),
            None => Bound::Unbounded,
        };
        let all: KeyBounds = (Bound::Included(lowest.clone()), end.clone());
        let last = keyspace.range::<Vec<u8>, KeyBounds>(all).next_back();
        StoredKeyRange(match last.map(|guard| guard.key()) {
            None => None,
            Some(Ok(highest)) => Some((lowest, Bound::Included(highest.to_vec()))),
            // Leave the error to the read that needs these rows, so that earlier rows can still be
            // salvaged.
            Some(Err(_)) => Some((lowest, end)),
        })
    }

    /// Returns whether fjall may hold `key`, so that a lookup is needed.
    pub(super) fn may_contain(&self, key: &[u8]) -> bool {
        self.0.as_ref().is_some_and(|(lowest, end)| {
            let end = end.as_ref().map(Vec::as_slice);
            let span = (Bound::Included(lowest.as_slice()), end);
            RangeBounds::<[u8]>::contains::<[u8]>(&span, key)
        })
    }

    /// Returns the key range that a scan from `start` must read, and whether that is the entire
    /// stored range. Returns `None` if there is nothing to read.
    pub(super) fn range_from(&self, start: Vec<u8>) -> Option<(KeyBounds, bool)> {
        let (lowest, end) = self.0.as_ref()?;
        let whole = start <= *lowest;
        let start = if whole { lowest.clone() } else { start };
        self.may_contain(&start)
            .then(|| ((Bound::Included(start), end.clone()), whole))
    }

    /// Sets the lower bound to the first key found by a full scan.
    pub(super) fn set_first_key(&mut self, first: Option<Vec<u8>>) {
        self.0 = first.zip(self.0.take().map(|(_, end)| end));
    }

    /// Extends the range to include a flushed key.
    pub(super) fn extend_to_include(&mut self, key: Vec<u8>) {
        let (lowest, end) = self
            .0
            .get_or_insert_with(|| (key.clone(), Bound::Included(key.clone())));
        if key < *lowest {
            lowest.clone_from(&key);
        }
        // Only an inclusive upper bound needs extending. Any other kind already covers all keys of
        // the group.
        if let Bound::Included(highest) = end
            && key > *highest
        {
            *highest = key;
        }
    }
}
