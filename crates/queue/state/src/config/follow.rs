//! The ordered log of config changes, for watchers.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use super::{Configuration, StoredDocument, TOMBSTONES_MAX};

/// A config watcher's position in the change log: a revision and the last key sent within it. Later
/// changes have not been sent yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConfigWatchCursor {
    revision: u64,
    /// The last key sent within the revision, or `None` if the whole revision has been sent.
    key: Option<Arc<str>>,
    /// The revision at which the watch started. Deletions up to it are irrelevant to the watcher.
    start_revision: u64,
}

/// A change to one config document.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConfigChange<'a> {
    /// A document was added or changed.
    Upsert(&'a StoredDocument),
    /// The document with this key was deleted.
    Delete(&'a Arc<str>),
}

/// The latest change of each key, ordered by revision. Deletions are retained only for a while.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct ChangeLog {
    /// Changes keyed by `(revision, document key)`. The value is `true` for a deletion.
    by_revision: BTreeMap<(u64, Arc<str>), bool>,
    pub(super) tombstones: BTreeMap<Arc<str>, u64>,
    /// Deletions up to this revision may have been discarded.
    discarded_up_to: u64,
}

impl ChangeLog {
    /// Records that a document was added or changed at `revision`.
    pub fn record_upsert(&mut self, key: &Arc<str>, revision: u64) {
        if let Some(gone) = self.tombstones.remove(key) {
            self.by_revision.remove(&(gone, key.clone()));
        }
        self.by_revision.insert((revision, key.clone()), false);
    }

    /// Removes the record of a document's superseded revision.
    pub fn remove_revision(&mut self, key: &Arc<str>, revision: u64) {
        self.by_revision.remove(&(revision, key.clone()));
    }

    /// Records that a document with revision `before` was deleted at `index`.
    pub fn record_delete(&mut self, key: &Arc<str>, before: u64, index: u64) {
        self.remove_revision(key, before);
        self.by_revision.insert((index, key.clone()), true);
        self.tombstones.insert(key.clone(), index);
        if self.tombstones.len() > TOMBSTONES_MAX {
            self.discard_oldest_tombstones();
        }
    }

    /// Discards the older half of the deletions. Finding the oldest on every deletion would cost
    /// more.
    fn discard_oldest_tombstones(&mut self) {
        let mut when: Vec<u64> = self.tombstones.values().copied().collect();
        when.sort_unstable();
        let floor = when[when.len() / 2];
        self.set_discarded_up_to(floor);
        let old = self.tombstones.iter().filter(|(_, at)| **at <= floor);
        let old: Vec<_> = old.map(|(key, at)| (*at, key.clone())).collect();
        for (at, key) in old {
            self.tombstones.remove(&key);
            self.by_revision.remove(&(at, key));
        }
    }

    pub fn set_discarded_up_to(&mut self, revision: u64) {
        self.discarded_up_to = revision;
    }
}

impl Configuration {
    /// Returns the starting cursor for a watcher that has revision `from`, and whether it must
    /// discard its state and receive a full snapshot.
    pub fn start_watch(&self, from: u64) -> (ConfigWatchCursor, bool) {
        let continues = from >= self.changes.discarded_up_to && from <= self.revision && from > 0;
        let (revision, start_revision) = if continues {
            (from, from)
        } else {
            (0, self.revision)
        };
        let key = None;
        (
            ConfigWatchCursor {
                revision,
                key,
                start_revision,
            },
            !continues,
        )
    }

    /// Whether deletions after the cursor may have been discarded, so the watcher must restart.
    pub fn is_cursor_expired(&self, cursor: &ConfigWatchCursor) -> bool {
        let floor = self.changes.discarded_up_to;
        let is_past_floor =
            cursor.revision > floor || (cursor.revision == floor && cursor.key.is_none());
        floor > cursor.start_revision && !is_past_floor
    }

    /// Returns the changes after a cursor in order, each with the cursor that follows it.
    pub fn changes_after(
        &self,
        after: &ConfigWatchCursor,
    ) -> impl Iterator<Item = (ConfigWatchCursor, ConfigChange<'_>)> {
        let start = match &after.key {
            Some(key) => Bound::Excluded((after.revision, key.clone())),
            // No key is empty, so this bound includes all of the next revision and none of the
            // current one.
            None => Bound::Included((after.revision.saturating_add(1), Arc::from(""))),
        };
        let range = self.changes.by_revision.range((start, Bound::Unbounded));
        range.filter_map(|((revision, key), gone)| {
            let cursor = ConfigWatchCursor {
                revision: *revision,
                key: Some(key.clone()),
                start_revision: after.start_revision,
            };
            let change = if *gone {
                ConfigChange::Delete(key)
            } else {
                ConfigChange::Upsert(self.documents.get(key)?)
            };
            Some((cursor, change))
        })
    }
}
