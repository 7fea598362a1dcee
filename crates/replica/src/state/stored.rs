//! Between which keys fjall may hold rows of one table of one group.
//!
//! Most tables are keyed by time. New keys lie above all that was flushed, and what was deleted lies below all that lives: a
//! read that knows both ends asks fjall for no new key, and passes a run of tombstones once and not at every scan.

use std::ops::{Bound, RangeBounds};

use fjall::Keyspace;

/// Keys as they are on disk: the lowest, and the end.
pub(super) type Span = (Bound<Vec<u8>>, Bound<Vec<u8>>);

/// fjall holds no row of the table outside this span. Rows that a flush is just writing need not be in it: the frozen overlay
/// answers for them until [`StoredKeyRange::add`].
pub(super) struct StoredKeyRange(Option<(Vec<u8>, Bound<Vec<u8>>)>);

impl StoredKeyRange {
    /// Looks for the highest key of a group; the first scan finds the lowest.
    pub(super) fn find(keyspace: &Keyspace, group: u32) -> StoredKeyRange {
        let lowest = group.to_be_bytes().to_vec();
        let end = match group.checked_add(1) {
            Some(next) => Bound::Excluded(next.to_be_bytes().to_vec()),
            None => Bound::Unbounded,
        };
        let all: Span = (Bound::Included(lowest.clone()), end.clone());
        let last = keyspace.range::<Vec<u8>, Span>(all).next_back();
        StoredKeyRange(match last.map(|guard| guard.key()) {
            None => None,
            Some(Ok(highest)) => Some((lowest, Bound::Included(highest.to_vec()))),
            // The read that needs these rows tells of the error; those before them can still be salvaged.
            Some(Err(_)) => Some((lowest, end)),
        })
    }

    /// Whether fjall must be asked for `key`.
    pub(super) fn may_hold(&self, key: &[u8]) -> bool {
        self.0.as_ref().is_some_and(|(lowest, end)| {
            let end = end.as_ref().map(Vec::as_slice);
            let span = (Bound::Included(lowest.as_slice()), end);
            RangeBounds::<[u8]>::contains::<[u8]>(&span, key)
        })
    }

    /// What a scan from `start` on must read, and whether that is the whole span. `None`: nothing.
    pub(super) fn range_from(&self, start: Vec<u8>) -> Option<(Span, bool)> {
        let (lowest, end) = self.0.as_ref()?;
        let whole = start <= *lowest;
        let start = if whole { lowest.clone() } else { start };
        self.may_hold(&start)
            .then(|| ((Bound::Included(start), end.clone()), whole))
    }

    /// A scan of the whole span found this key first, or none.
    pub(super) fn set_first_key(&mut self, first: Option<Vec<u8>>) {
        self.0 = first.zip(self.0.take().map(|(_, end)| end));
    }

    /// A flush wrote a row at `key`.
    pub(super) fn add(&mut self, key: Vec<u8>) {
        let (lowest, end) = self
            .0
            .get_or_insert_with(|| (key.clone(), Bound::Included(key.clone())));
        if key < *lowest {
            lowest.clone_from(&key);
        }
        // Any other end is the group's own.
        if let Bound::Included(highest) = end
            && key > *highest
        {
            *highest = key;
        }
    }
}
