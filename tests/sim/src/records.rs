//! A client that writes key-value records during version changes, and a model that predicts each
//! batch's result.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use queue::{Effect, MemoryRows, Record, RecordBatch, RecordWrite, RecordWriteOutcome, Rows};

use crate::net::{ClientCallId, SimulatedClient};
use crate::world::Simulation;

/// Average number of simulation steps between record batches.
const RECORD_WRITE_INTERVAL_STEPS: u64 = 40;
/// Number of distinct keys. Small, so that writes conflict and one entry can remove all expired
/// records.
const DISTINCT_KEY_COUNT: u64 = 8;

impl Simulation {
    /// Randomly writes a batch of records without checking the active state machine version. The
    /// leader must reject writes until that version supports records.
    pub fn maybe_write_random_records(&mut self) {
        if !self.faults.versions
            || self.no_new_mail
            || !self.rng.one_in(RECORD_WRITE_INTERVAL_STEPS)
        {
            return;
        }
        let Some(replica_idx) =
            (0..self.replicas.len()).find(|&replica_idx| self.is_ready_leader(replica_idx))
        else {
            return;
        };
        let count = 1 + self.rng.below(3);
        let batch = RecordBatch {
            writes: (0..count).map(|_| self.random_record_write()).collect(),
            events: Vec::new(),
        };
        self.log_trace(|| format!("a client asks {}: {batch:?}", replica_idx + 1));
        let full = self.is_majority_disk_full();
        let request = self.replicas[replica_idx]
            .serving
            .register_request(SimulatedClient::Admin, ClientCallId::Act);
        self.with_leader(replica_idx, |leader, cx| {
            leader.write_records(batch, request, full, cx)
        });
    }

    fn random_record_write(&mut self) -> RecordWrite {
        let key = Bytes::from(format!(
            "space/tenant/{}",
            self.rng.below(DISTINCT_KEY_COUNT)
        ));
        let expected = match self.rng.below(6) {
            0 => Some(0),
            1 | 2 => Some(self.model.records.revision(&key)),
            _ => None,
        };
        let expires = self
            .model
            .rows
            .shard_state()
            .time
            .plus_ms(self.rng.below(30_000));
        RecordWrite {
            key,
            value: (!self.rng.one_in(4)).then(|| self.now.to_string().into()),
            expected,
            expires: self.rng.one_in(2).then_some(expires),
        }
    }
}

/// The reference model of the queue's key-value records, kept as a plain map.
#[derive(Default)]
pub struct KeyValueRecordsModel {
    live: BTreeMap<Bytes, Record>,
    /// The set of keys that a watcher would derive from the change notifications.
    watched: BTreeSet<Bytes>,
    /// Revisions of the batches that took effect.
    pub applied: BTreeSet<u64>,
}

impl KeyValueRecordsModel {
    fn revision(&self, key: &Bytes) -> u64 {
        self.live.get(key).map_or(0, |record| record.revision)
    }

    /// Checks the effects of a record batch, and the stored records after it, against the model.
    pub fn check_batch(
        &mut self,
        index: u64,
        batch: &RecordBatch,
        effects: &[Effect],
        rows: &mut MemoryRows,
    ) -> Result<(), String> {
        let state = rows.shard_state();
        self.live.retain(|_, record| record.is_live(state.time));
        let wanted = self.write(index, &batch.writes);
        self.live.retain(|_, record| record.is_live(state.time));
        let Some(Effect::Records { outcome, changes }) = effects.first() else {
            return Err(format!("the batch at {index} has the effects {effects:?}"));
        };
        let stored = rows.records().range(None, usize::MAX).into_iter();
        let stored: BTreeMap<Bytes, Record> = stored
            .map(|(key, row)| (key, Record::clone(&row)))
            .collect();
        if *outcome != wanted || stored != self.live || state.records != stored.len() as u64 {
            return Err(format!(
                "the batch at {index} gives {outcome:?} and {stored:?} instead of {wanted:?} and {:?}",
                self.live
            ));
        }
        let exact = changes
            .added
            .iter()
            .all(|key| self.watched.insert(key.clone()))
            && changes.removed.iter().all(|key| self.watched.remove(key));
        if exact && self.watched.iter().eq(self.live.keys()) {
            Ok(())
        } else {
            Err(format!(
                "the batch at {index} misleads watchers: {changes:?}"
            ))
        }
    }

    fn write(&mut self, revision: u64, writes: &[RecordWrite]) -> RecordWriteOutcome {
        let differs = |write: &RecordWrite| {
            write
                .expected
                .is_some_and(|expected| expected != self.revision(&write.key))
        };
        if writes.iter().any(differs) {
            return RecordWriteOutcome::Conflict;
        }
        for write in writes {
            self.live.remove(&write.key);
            if let Some(value) = write.value.clone() {
                let record = Record {
                    value,
                    revision,
                    expires: write.expires,
                };
                self.live.insert(write.key.clone(), record);
            }
        }
        self.applied.insert(revision);
        RecordWriteOutcome::Applied(revision)
    }
}
