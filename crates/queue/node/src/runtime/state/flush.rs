//! Flushes applied rows to the metadata store, which allows the log to be truncated.

use std::time::Instant;

use leader::LeaderOutput;
use queue::control::group_of;
use replica::state::{CompletedFlush, StoreError};

use super::{FLUSH_BYTES, FLUSH_INTERVAL, StateThread};
use crate::event::{LogEvent, RaftEvent, StateEvent};
use crate::runtime::Health;

impl StateThread {
    pub(super) fn flush_if_due(&mut self) {
        let now = Instant::now();
        let bytes: usize = self.shards.values().map(|s| s.rows.overlay_bytes()).sum();
        if self.flushing
            || self.health.stopped().is_some()
            || (now < self.next_flush && bytes < FLUSH_BYTES)
        {
            return;
        }
        self.next_flush = now + FLUSH_INTERVAL;
        // Pins are not tracked per group, so keep them all if any group is excluded from the flush.
        if self.installing.is_empty() {
            self.moved.freeze();
        }
        let Some(flush) = self.freeze() else {
            // Nothing to flush, but a follower may have caught up, allowing further truncation.
            return self.publish_durable_state();
        };
        self.flushing = true;
        let state = self.mailboxes.state.clone();
        let history = self.history.clone();
        // One flush at a time; the thread lives as long as the flush.
        let spawned = self.helpers.spawn("flush", move |_| {
            history.sync();
            let _ = state.send(StateEvent::Flushed(flush.run()));
        });
        if let Err(error) = spawned {
            // The frozen rows were dropped with the closure. Recovery replays them.
            self.health
                .reopen(&format!("no thread for the flush of the metadata: {error}"));
            self.mailboxes.raft.send(RaftEvent::Stop);
        }
    }

    pub(super) fn freeze(&mut self) -> Option<replica::state::Flush> {
        // Skip groups whose rows are being replaced by a snapshot.
        let installing = &self.installing;
        let shards = self.shards.values_mut().map(|s| &mut s.rows);
        let control = self.control.as_mut().map(|control| control.rows());
        let groups = shards.chain(control);
        let flush = self
            .store
            .freeze(groups.filter(|rows| !installing.contains_key(&group_of(rows.group()))))?;
        if self.installing.is_empty() {
            self.flushing_repair_pins.append(&mut self.repair_pins);
        }
        Some(flush)
    }

    /// Tells the log and Raft threads what can be released after the last durable flush.
    pub(super) fn publish_durable_state(&mut self) {
        // Send live segments before truncation points. The log thread uses both to release a
        // segment, and must not combine this flush's truncation with the previous flush's live set.
        let (live, applied) = (self.store.segments_live(), self.store.all_applied());
        let _ = self.log.send(LogEvent::Durable {
            live: live.clone(),
            applied,
        });
        self.moved.durable(&self.log, live);
        let shards = self
            .shards
            .iter()
            .map(|(group, shard)| (*group, shard.rows.group()));
        let control = self.control.as_ref();
        let control = control.map(|control| (queue::control::CONTROL_GROUP, control.replica()));
        for (group, replica) in shards.chain(control) {
            let applied = self.store.durable_applied(replica);
            self.mailboxes
                .raft
                .send(RaftEvent::Durable { group, applied });
        }
    }

    pub(super) fn flushed(&mut self, result: Result<CompletedFlush, StoreError>) -> bool {
        self.flushing = false;
        match result {
            Ok(flushed) => {
                let shards = self.shards.values_mut().map(|s| &mut s.rows);
                let control = self.control.as_mut().map(|control| control.rows());
                self.store.finish_flush(flushed, shards.chain(control));
                self.publish_durable_state();
                if !self.flushing_repair_pins.is_empty() {
                    let pins = std::mem::take(&mut self.flushing_repair_pins);
                    let _ = self.log.send(LogEvent::Unpin(pins));
                }
                if let Ok(bytes) = self.store.disk_bytes() {
                    let bytes = bytes + self.snapshots.staged_bytes();
                    let _ = self.log.send(LogEvent::MetadataBytes(bytes));
                }
                self.begin_installs();
                true
            }
            Err(error) => self.store_failed("the metadata cannot be flushed", &error),
        }
    }

    /// Handles a failed store write, after which the store rejects all writes. If the disk is full,
    /// the node closes and reopens in 5 s. Otherwise it stops permanently and `false` is returned.
    pub(super) fn store_failed(&self, what: &str, error: &StoreError) -> bool {
        let reopens = stop_or_reopen(&self.health, what, error);
        self.mailboxes.raft.send(RaftEvent::Stop);
        reopens
    }

    pub(super) fn finish(mut self) {
        let mut out = LeaderOutput::default();
        for (group, shard) in &mut self.shards {
            if let Some(leader) = shard.leader.take() {
                let address = self.directory.leader_address(*group);
                leader.step_down(&address, &mut self.streams, &mut out);
            }
        }
        self.replies.deliver(&mut out);
        if self.flushing || self.health.stopped().is_some() {
            return;
        }
        self.history.sync();
        if let Some(flush) = self.freeze()
            && let Err(error) = flush.run()
        {
            tracing::warn!(%error, "the last flush failed; the log has everything, the next start replays it");
        }
    }
}

fn stop_or_reopen(health: &Health, what: &str, error: &StoreError) -> bool {
    let reason = format!("{what}: {error}");
    match error {
        StoreError::NoSpace(_) => health.reopen(&reason),
        _ => health.stop_permanently(&reason),
    }
    matches!(error, StoreError::NoSpace(_))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A full disk while adding or removing a replica must not stop the node permanently.
    #[test]
    fn store_reopens_after_no_space_but_not_after_fatal_error() {
        let (full, failed) = (Health::new(), Health::new());
        assert!(stop_or_reopen(
            &full,
            "a replica of group 3 cannot be made",
            &StoreError::NoSpace("no space left on device".to_owned())
        ));
        assert!(full.wants_reopen());
        let reason = full.stopped().expect("it closes");
        assert!(reason.contains("a replica of group 3"), "{reason}");
        let error = StoreError::Fatal("input/output error".to_owned());
        assert!(!stop_or_reopen(
            &failed,
            "a replica is not given up",
            &error
        ));
        assert!(failed.stopped().is_some() && !failed.wants_reopen());
    }
}
