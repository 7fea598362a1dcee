//! Small keyed records with revisions and expiry, since version 5. The state machine does not
//! interpret their values.
//!
//! An expired record counts as absent at once. Its row is removed by a later [`RecordBatch`], so
//! entries about mail do no work for records; the leader proposes an empty batch when rows are due.

use std::collections::BTreeMap;

use bytes::Bytes;
use events::Event;

use crate::apply::Shard;
use crate::planted::{Mutation, planted};
use crate::{Effect, ShardState, Timestamp};

/// Maximum records per shard. Bounds snapshot time, while fitting several million-address lists in
/// one shard. Changing this requires a new state machine version.
pub const RECORDS_MAX: u64 = 10_000_000;

/// Maximum expired records removed per entry, the same as one entry can write. Changing this
/// requires a new state machine version.
pub const RECORDS_EXPIRED_MAX: usize = 1_000;

/// A record's row.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Record {
    /// The stored value.
    pub value: Bytes,
    /// Raft index of the last write.
    pub revision: u64,
    /// Cluster time from which the record counts as absent.
    pub expires: Option<Timestamp>,
}

impl Record {
    /// Whether the record is unexpired at `now`.
    pub fn is_live(&self, now: Timestamp) -> bool {
        self.expires.is_none_or(|at| now < at)
    }

    fn expiry(&self) -> Option<RecordExpiry> {
        let revision = self.revision;
        self.expires.map(|at| RecordExpiry { at, revision })
    }
}

/// A position in the expiry index. The revision lets a sweep resume among many records that expire
/// at the same time, without reading past the tombstones of all those it has removed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct RecordExpiry {
    /// When the record expires.
    pub at: Timestamp,
    /// The record's revision.
    pub revision: u64,
}

/// Writes or deletes one record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecordWrite {
    /// The record's key.
    pub key: Bytes,
    /// `None` deletes the record.
    pub value: Option<Bytes>,
    /// The revision that the record must have before the entry; 0: it must be absent.
    pub expected: Option<u64>,
    /// See [`Record::expires`]. A time in the past deletes the record.
    pub expires: Option<Timestamp>,
}

/// Writes that take effect together or not at all.
#[derive(Clone, PartialEq, Default, Debug)]
pub struct RecordBatch {
    /// The writes. The last write to a key wins.
    pub writes: Vec<RecordWrite>,
    /// Late bounces and complaints, which enter the history only if the writes take effect.
    pub events: Vec<Event>,
}

/// The outcome of a record batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RecordsOutcome {
    /// The batch was applied at this revision.
    Applied(u64),
    /// A record did not have the expected revision.
    Conflict,
    /// The shard would have more than [`RECORDS_MAX`] records.
    Full,
}

/// The keys whose rows one entry created and removed. No key is in both lists.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct RecordChanges {
    /// Keys that had no row before.
    pub added: Vec<Bytes>,
    /// Keys that were deleted or had expired.
    pub removed: Vec<Bytes>,
}

impl ShardState {
    /// Whether there may be expired records to remove at `now`.
    pub fn records_due(&self, now: Timestamp) -> bool {
        self.next_record_expiry.is_some_and(|next| next.at <= now)
    }
}

impl Shard<'_> {
    pub(crate) fn write_records(&mut self, batch: &RecordBatch) {
        let mut changes = RecordChanges::default();
        let outcome = self.write_all(&batch.writes, &mut changes);
        if matches!(outcome, RecordsOutcome::Applied(_)) {
            for event in &batch.events {
                self.push_event(event.clone());
            }
        }
        self.expire_records(&mut changes);
        self.emit(Effect::Records { outcome, changes });
    }

    fn write_all(&mut self, writes: &[RecordWrite], changes: &mut RecordChanges) -> RecordsOutcome {
        let now = self.now;
        let mut plan = BTreeMap::new();
        for write in writes {
            let old = self.rows.records().get(&write.key);
            let live = old.as_deref().filter(|old| old.is_live(now));
            let revision = live.map_or(0, |old| old.revision);
            if write.expected.is_some_and(|expected| expected != revision)
                && !planted(Mutation::RevisionIgnored)
            {
                return RecordsOutcome::Conflict;
            }
            let new = write.value.clone().map(|value| Record {
                value,
                revision: self.index,
                expires: write.expires,
            });
            plan.insert(
                &write.key[..],
                (&write.key, old, new.filter(|new| new.is_live(now))),
            );
        }
        let mut count = self.state.records;
        for (_, old, new) in plan.values() {
            count = (count + u64::from(new.is_some())).saturating_sub(u64::from(old.is_some()));
        }
        if count > RECORDS_MAX && !planted(Mutation::RecordsUnlimited) {
            return RecordsOutcome::Full;
        }
        self.state.records = count;
        for (key, old, new) in plan.into_values() {
            match (&old, &new) {
                (None, None) => continue,
                (None, Some(_)) => changes.added.push(key.clone()),
                (Some(_), None) => changes.removed.push(key.clone()),
                (Some(_), Some(_)) => {}
            }
            self.replace_record(key, old.as_deref(), new);
        }
        RecordsOutcome::Applied(self.index)
    }

    /// Changes a record's row together with its row in the expiry index.
    fn replace_record(&mut self, key: &Bytes, old: Option<&Record>, new: Option<Record>) {
        self.count_usage(key, old, new.as_ref().map(|new| &new.value));
        if let Some(expiry) = old.and_then(Record::expiry)
            && !planted(Mutation::OldExpiryKept)
        {
            self.rows.record_expiries().delete(&(expiry, key.clone()));
        }
        let Some(new) = new else {
            return self.rows.records().delete(key);
        };
        if let Some(expiry) = new.expiry() {
            self.rows.record_expiries().put((expiry, key.clone()), ());
            let next = self.state.next_record_expiry.unwrap_or(expiry);
            self.state.next_record_expiry = Some(next.min(expiry));
        }
        self.rows.records().put(key.clone(), new);
    }

    fn expire_records(&mut self, changes: &mut RecordChanges) {
        if !self.state.records_due(self.now) {
            return;
        }
        let from = self.state.next_record_expiry.take();
        let from = from.map(|expiry| (expiry, Bytes::new()));
        let page = self
            .rows
            .record_expiries()
            .range(from.as_ref(), RECORDS_EXPIRED_MAX + 1);
        for (removed, ((expiry, key), _)) in page.into_iter().enumerate() {
            if expiry.at > self.now || removed == RECORDS_EXPIRED_MAX {
                self.state.next_record_expiry = Some(expiry);
                return;
            }
            self.rows.record_expiries().delete(&(expiry, key.clone()));
            let old = self.rows.records().get(&key);
            self.count_usage(&key, old.as_deref(), None);
            self.rows.records().delete(&key);
            self.state.records = self.state.records.saturating_sub(1);
            changes.removed.push(key);
        }
    }
}
