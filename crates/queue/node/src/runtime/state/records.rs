//! The state thread's part of the Records service. Pages are only prepared here; the service reads
//! them.

use std::sync::Arc;
use std::time::Instant;

use proto::v1;
use queue::{Effect, Rows};
use tokio::sync::broadcast;

use super::StateThread;
use super::replies::Reply;
use crate::event::{RecordClock, RecordsCall, RecordsChanged};

/// Entries that a watcher may fall behind before its watch ends. It bounds the memory that a
/// stalled one holds.
const WATCH_LAG_MAX: usize = 256;

/// Sends a shard's changed keys to its watchers. Dropping it ends their watches.
#[derive(Default)]
pub struct RecordFeed(Option<broadcast::Sender<RecordsChanged>>);

impl RecordFeed {
    /// Publishes the changes made by the entry at `index`.
    pub fn publish(&self, index: u64, effects: &[Effect]) {
        let Some(feed) = &self.0 else { return };
        for effect in effects {
            if let Effect::Records { changes, .. } = effect
                && !(changes.added.is_empty() && changes.removed.is_empty())
            {
                let _ = feed.send((index, Arc::new(changes.clone())));
            }
        }
    }

    fn subscribe(&mut self) -> broadcast::Receiver<RecordsChanged> {
        let new = || broadcast::Sender::new(WATCH_LAG_MAX);
        self.0.get_or_insert_with(new).subscribe()
    }
}

impl StateThread {
    pub(super) fn records_call(&mut self, group: u32, call: RecordsCall) {
        let Some(shard) = self.shards.get_mut(&group) else {
            return;
        };
        let Some(leader) = shard.leader.as_mut().filter(|leader| leader.is_ready()) else {
            return;
        };
        let clock = RecordClock {
            time: leader.time(Instant::now()),
            offset: leader.clock_offset(),
        };
        match call {
            RecordsCall::Write(batch, quota, reply) => {
                if let Some(tenant) = batch.tenant_over_quota(&mut shard.rows, quota) {
                    let _ = reply.send(list_is_full(&tenant));
                    return;
                }
                let full = self.directory.majority_full(group);
                let request = self.replies.add(Reply::Records(reply));
                self.with_leader(group, |leader, cx| {
                    leader.write_records(batch, request, full, cx)
                });
            }
            RecordsCall::Get(keys, reply) => {
                let found = keys.into_iter().filter_map(|key| {
                    let record = shard.rows.records().get(&key)?;
                    clock.present(key, &record)
                });
                let found = found.collect();
                // An unreadable row must not be reported as absent.
                if shard.rows.error().is_none() {
                    let _ = reply.send(found);
                }
            }
            RecordsCall::Scan(page, reply) => {
                let (rows, limit) = (&shard.rows, page.limit as usize);
                let scan = self
                    .store
                    .scan_records(rows, &page.prefix, &page.after, limit);
                let _ = reply.send((scan, rows.applied().0, clock));
            }
            RecordsCall::Subscribe(reply) => {
                let _ = reply.send(shard.record_feed.subscribe());
            }
        }
    }
}

fn list_is_full(tenant: &str) -> v1::WriteRecordsResponse {
    v1::WriteRecordsResponse {
        outcome: v1::WriteRecordsOutcome::Full.into(),
        text: format!(
            "the suppression list of tenant {tenant} has reached its limit of {} MiB; remove entries first",
            queue::LIST_BYTES_MAX >> 20
        ),
        ..Default::default()
    }
}
