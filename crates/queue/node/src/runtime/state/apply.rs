//! Applies committed entries in order and responds to waiting requests.

use std::time::Instant;

use bytes::Bytes;
use leader::Ticket;
use leader::{LeaderContext, LeaderOutput};
use queue::Effect;
use replica::node::Committed;
use replica::state::GroupState;
use wal::{EntryKind, Location};

use super::history::EventBatch;
use super::{Shard, StateThread};
use crate::event::RaftEvent;

impl StateThread {
    /// Applies entries in order and responds to waiting requests.
    pub(super) fn apply_committed(
        &mut self,
        group: u32,
        tickets: Vec<(u64, Ticket)>,
        entries: Vec<Committed>,
    ) {
        let Some(last) = entries.last().map(|e| e.index) else {
            if let Some(shard) = self.shards.get_mut(&group) {
                shard.tickets.extend(tickets);
            } else if let Some(control) = &mut self.control {
                control.tickets(tickets);
            }
            return;
        };
        if group == queue::control::CONTROL_GROUP {
            let Some(mut control) = self.control.take() else {
                return;
            };
            control.tickets(tickets);
            for entry in entries {
                let context = self.read_command(group, &entry);
                if self.health.stopped().is_some() {
                    return;
                }
                control.apply(&entry, context, &self.directory, &self.health);
                if self.health.stopped().is_some() {
                    self.mailboxes.raft.send(RaftEvent::Stop);
                }
                if let Some(members) = self.control_conf.remove(&entry.index) {
                    control.members_changed(replica::wire::members::to_bytes(&members));
                }
            }
            self.control = Some(control);
        } else {
            let Some(mut shard) = self.shards.remove(&group) else {
                return;
            };
            shard.tickets.extend(tickets);
            // Read the clock once per batch. Reading it per entry costs a tenth of this thread's
            // time.
            let now = Instant::now();
            let mut out = LeaderOutput::default();
            let first = shard.rows.applied().0 + 1;
            let mut events = EventBatch::new(&self.history, group, shard.leader.is_some());
            for entry in entries {
                self.apply(group, &mut shard, &entry, now, &mut events, &mut out);
            }
            // Events that were derived from unreadable rows may be wrong; the entries are applied
            // again after the restart.
            if shard.rows.error().is_none() {
                events.finish(&self.history, first..=shard.rows.applied().0);
            }
            shard.tickets = shard.tickets.split_off(&(last + 1));
            self.shards.insert(group, shard);
            self.dispatch_output(group, out);
        }
        let _ = self.mailboxes.applied.send((group, last));
    }

    fn apply(
        &mut self,
        group: u32,
        shard: &mut Shard,
        entry: &Committed,
        now: Instant,
        events: &mut EventBatch,
        out: &mut LeaderOutput,
    ) {
        // After an unreadable or undecodable entry stops the node, later entries must not be
        // applied and nothing is flushed.
        if entry.index <= shard.rows.applied().0 || self.health.stopped().is_some() {
            return;
        }
        let mut effects = Vec::new();
        if entry.kind == EntryKind::Normal {
            let context = self.read_command(group, entry);
            if self.health.stopped().is_some() {
                return;
            }
            if !context.is_empty() {
                match replica::wire::log::decode_with_offset(&context, self.supported_version) {
                    Ok((facts, offset_ms)) => {
                        let offset = leader::ClockOffset(offset_ms);
                        effects = events.apply(&mut shard.rows, entry.index, &facts, offset);
                    }
                    Err(error) => {
                        let text = format!(
                            "entry {} of group {group} cannot be understood: {error}. This replica stops; start it with \
                             the program version that the rest of the cluster runs",
                            entry.index
                        );
                        self.health.stop_permanently(&text);
                        self.mailboxes.raft.send(RaftEvent::Stop);
                        return;
                    }
                }
            }
        }
        track_body_locations(&mut shard.rows, entry.index, entry.location, &effects);
        shard.rows.set_applied(entry.index, entry.term);
        if let Some(members) = shard.conf.remove(&entry.index) {
            shard
                .rows
                .set_conf_state(replica::wire::members::to_bytes(&members));
        }
        let digested = self.digest(group, shard, entry.index, &effects);
        shard.record_feed.publish(entry.index, &effects);
        let ticket = shard.tickets.remove(&entry.index);
        let Some(leader) = &mut shard.leader else {
            return;
        };
        let mut cx = LeaderContext {
            rows: &mut shard.rows,
            streams: &mut self.streams,
            bodies: &mut self.bodies,
            now,
            out,
        };
        leader.applied((entry.index, entry.term), ticket, &effects, &mut cx);
        if let Some(next) = digested {
            leader.digested(&next, now);
        }
        // Respond as each entry is applied, not at the end of the batch.
        self.replies.deliver(out);
    }

    /// Computes, publishes and compares a row digest if the entry requests one. Returns the start
    /// key of the next digest.
    fn digest(
        &mut self,
        group: u32,
        shard: &mut Shard,
        index: u64,
        effects: &[Effect],
    ) -> Option<Vec<u8>> {
        let (from, rows) = effects.iter().find_map(|effect| match effect {
            Effect::DigestRequested { from, rows } => Some((from, *rows)),
            _ => None,
        })?;
        let start = Instant::now();
        let found = replica::state::digest(&mut shard.rows, from, rows);
        metrics::histogram!("postroad_digest_seconds").record(start.elapsed());
        // A row that could not be read stops this replica in any case.
        if shard.rows.error().is_none() {
            let own = self.directory.own();
            let judgement = self
                .directory
                .record_digest(group, index, own, found.digest.0);
            if self.health.handle_digest_comparison(group, &judgement) {
                self.mailboxes.raft.send(RaftEvent::Stop);
            }
        }
        Some(found.next)
    }

    /// Returns an entry's encoded command, reading it from the log if it is not cached (after a
    /// restart).
    pub(super) fn read_command(&self, group: u32, entry: &Committed) -> Bytes {
        if let Some(context) = &entry.context {
            return context.clone();
        }
        let read = match entry.location {
            Some(location) => self
                .reader
                .read_entry(location, group, entry.index)
                .map_err(|e| e.to_string()),
            None => Err("its place in the log is not known".to_owned()),
        };
        match read {
            Ok(entry) => entry.context,
            Err(error) => {
                let text = format!(
                    "entry {} of group {group} cannot be read back: {error}",
                    entry.index
                );
                self.health.stop_permanently(&text);
                self.mailboxes.raft.send(RaftEvent::Stop);
                Bytes::new()
            }
        }
    }
}

/// Tracks which bodies are live in which segment. This is local to the replica, so it is outside
/// the state machine.
pub fn track_body_locations(
    rows: &mut GroupState,
    index: u64,
    location: Option<Location>,
    effects: &[Effect],
) {
    for effect in effects {
        match effect {
            Effect::BodyKept(extent) if extent.index == index => {
                if let Some(location) = location {
                    rows.body_kept(*extent, location);
                }
            }
            Effect::BodyKept(extent) => {
                if let Some(location) = rows.locate(extent.index) {
                    rows.body_kept(*extent, location);
                }
            }
            Effect::BodyDropped(extent) => rows.body_dropped(*extent),
            _ => {}
        }
    }
}
