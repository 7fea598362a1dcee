//! Simulated snapshot transfer. Snapshots are built from flushed state, and may be delayed, lost or
//! wrongly reported as lost. Installing one replaces a replica's state and bodies atomically, like
//! a real store's batch. The log is reset afterwards, or at the next start.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use queue::{MemoryRows, Rows, Table};
use replica::node::{GroupInput, Membership, Message, SnapshotAction, SnapshotInput, SnapshotMeta};

use crate::churn::replica_index_of;
use crate::net::Packet;
use crate::replica::FlushedState;
use crate::world::{Simulation, TICK_STEP_MS};

/// Maximum steps that a snapshot is in transit.
const TRANSIT_STEPS_MAX: u64 = 120;

/// The state and bodies in a snapshot.
pub struct SnapshotContent {
    flushed: FlushedState,
    /// Bodies by entry index.
    bodies: BTreeMap<u64, Bytes>,
}

/// A snapshot in transit.
#[derive(Clone)]
pub struct SnapshotTransfer {
    /// Raft peer ID of the replica that sends the snapshot.
    from: u64,
    to: u64,
    id: u64,
    message: Box<Message>,
    content: Arc<SnapshotContent>,
}

impl SnapshotTransfer {
    /// Returns the index of the receiving replica.
    pub fn receiver_index(&self) -> usize {
        replica_index_of(self.to)
    }
}

/// A replica's outgoing and incoming snapshots.
#[derive(Default)]
pub struct ReplicaSnapshotState {
    made: BTreeMap<u64, Arc<SnapshotContent>>,
    /// Last index of each snapshot whose transfer has no outcome yet, by snapshot ID.
    in_flight: BTreeMap<u64, u64>,
    /// Received snapshots, by ID.
    staged: BTreeMap<u64, Arc<SnapshotContent>>,
    install: Option<SnapshotMeta>,
}

impl Simulation {
    pub fn handle_snapshot_action(
        &mut self,
        replica_idx: usize,
        action: SnapshotAction,
    ) -> Result<(), String> {
        match action {
            SnapshotAction::Make { to } => {
                let made = self.make_snapshot(replica_idx, to)?;
                self.send_raft_input(
                    replica_idx,
                    GroupInput::Snapshot(SnapshotInput::Made { to, snapshot: made }),
                )
            }
            SnapshotAction::Send { to, id, message } => {
                self.send_snapshot(replica_idx, to, id, message)
            }
            SnapshotAction::Drop { id } => {
                let known = &mut self.replicas[replica_idx].snapshots;
                known.made.remove(&id);
                known.in_flight.remove(&id);
                Ok(())
            }
            SnapshotAction::Install(made) => {
                self.replicas[replica_idx].snapshots.install = Some(made);
                Ok(())
            }
            SnapshotAction::Discard { id } => {
                self.replicas[replica_idx].snapshots.staged.remove(&id);
                Ok(())
            }
        }
    }

    /// Builds a snapshot from the flushed state. Returns `None` if `to` was not a member in that
    /// state.
    fn make_snapshot(
        &mut self,
        replica_idx: usize,
        to: u64,
    ) -> Result<Option<SnapshotMeta>, String> {
        let id = self.rng.next();
        let replica = &mut self.replicas[replica_idx];
        let flushed = replica.flushed.clone();
        let Membership {
            voters,
            learners,
            voters_outgoing,
            ..
        } = &flushed.members;
        let known = [voters, learners, voters_outgoing]
            .into_iter()
            .any(|peers| peers.contains(&to));
        if flushed.applied == 0 || !known {
            return Ok(None);
        }
        let mut bodies = BTreeMap::new();
        for (&index, place) in &flushed.live {
            let stored = replica.disk.read(index, place.at).ok_or_else(|| {
                format!(
                    "replica {} cannot read entry {index} for a snapshot",
                    replica_idx + 1
                )
            })?;
            bodies.insert(index, stored.data);
        }
        let made = SnapshotMeta {
            id,
            index: flushed.applied,
            term: self.model.term_of_entry(flushed.applied),
            members: flushed.members.clone(),
            body_bytes: 0,
        };
        let content = Arc::new(SnapshotContent { flushed, bodies });
        replica.snapshots.made.insert(id, content);
        replica.snapshots.in_flight.insert(id, made.index);
        self.log_trace(|| format!("replica {} makes {made:?} for {to}", replica_idx + 1));
        Ok(Some(made))
    }

    fn send_snapshot(
        &mut self,
        replica_idx: usize,
        to: u64,
        id: u64,
        message: Box<Message>,
    ) -> Result<(), String> {
        let Some(content) = self.replicas[replica_idx].snapshots.made.remove(&id) else {
            return Err(format!(
                "replica {} sends a snapshot that it has not",
                replica_idx + 1
            ));
        };
        let from = self.replicas[replica_idx].peer;
        let at = self.now + self.rng.in_range_inclusive(5, TRANSIT_STEPS_MAX);
        let lost = !self.faults_stopped && self.rng.one_in(4);
        if lost {
            self.report_to_sender(at, snapshot_outcome_packet(from, to, id, false));
            return Ok(());
        }
        let transfer = SnapshotTransfer {
            from,
            to,
            id,
            message,
            content,
        };
        self.net.schedule(at, Packet::Snapshot(transfer));
        Ok(())
    }

    /// Reports a transfer's outcome to the sender. Only an injected bug loses the report.
    fn report_to_sender(&mut self, at: u64, sent: Packet) {
        if !self.planted.report_lost || self.rng.one_in(2) {
            self.net.schedule(at, sent);
        }
    }

    /// Delivers a transfer's outcome to the sender.
    pub fn handle_snapshot_outcome(
        &mut self,
        from: u64,
        to: u64,
        id: u64,
        staged: bool,
    ) -> Result<(), String> {
        let replica_idx = replica_index_of(from);
        if self.replicas[replica_idx].peer != from {
            return Ok(());
        }
        self.trace.hash_words(&[from, to, id, staged.into()]);
        self.replicas[replica_idx].snapshots.in_flight.remove(&id);
        let input = SnapshotInput::Sent { to, id, staged };
        self.send_raft_input(replica_idx, GroupInput::Snapshot(input))
    }

    /// Truncates the log and checks that the entries after an in-flight snapshot remain. Otherwise
    /// that snapshot, and each later one, would be useless on arrival.
    pub fn truncate_log(&mut self, replica_idx: usize, first: u64) -> Result<(), String> {
        self.replicas[replica_idx].disk.truncate_before(first);
        let running = self.replicas[replica_idx].snapshots.in_flight.values();
        match running.min() {
            Some(last) if last + 1 < first => Err(format!(
                "the log of replica {} begins with {first}, and a snapshot to {last} is on its way",
                replica_idx + 1
            )),
            _ => Ok(()),
        }
    }

    /// Receives a snapshot. The sender always gets an outcome, but it may be a false failure.
    pub fn receive_snapshot(&mut self, transfer: SnapshotTransfer) -> Result<(), String> {
        let SnapshotTransfer {
            from,
            to,
            id,
            message,
            content,
        } = transfer;
        let replica_idx = replica_index_of(to);
        self.trace.hash_words(&[from, to, id]);
        let replica = &mut self.replicas[replica_idx];
        let here = replica.group.is_some() && replica.peer == to;
        let busy = replica.snapshots.install.is_some();
        let staged = here && !busy;
        if staged {
            replica.snapshots.staged.insert(id, content);
            let message = *message;
            self.send_raft_input(
                replica_idx,
                GroupInput::Snapshot(SnapshotInput::Staged(message)),
            )?;
        }
        let lies = !self.faults_stopped && self.rng.one_in(6);
        let at = self.now + self.rng.in_range_inclusive(1, 10);
        self.report_to_sender(at, snapshot_outcome_packet(from, to, id, staged && !lies));
        Ok(())
    }

    /// Installs the snapshot that Raft accepted, once all earlier committed entries are applied.
    pub fn install_snapshot(&mut self, replica_idx: usize) -> Result<(), String> {
        let replica = &self.replicas[replica_idx];
        if replica.snapshots.install.is_none()
            || !replica.to_apply.is_empty()
            || !self.rng.one_in(8)
        {
            return Ok(());
        }
        let snapshots = &mut self.replicas[replica_idx].snapshots;
        let Some(made) = snapshots.install.take() else {
            return Ok(());
        };
        let staged = snapshots.staged.remove(&made.id);
        let Some(content) = staged.filter(|content| content.flushed.applied == made.index) else {
            return Err(format!(
                "replica {} has not staged {made:?}",
                replica_idx + 1
            ));
        };
        let mut flushed = content.flushed.clone();
        let bodies: Vec<_> = content.bodies.clone().into_iter().collect();
        let kept = self.replicas[replica_idx]
            .disk
            .store_snapshot_bodies(made.id, &bodies);
        let kept = match kept {
            Ok(kept) => kept,
            // The installation failed before changing the old state, so the process restarts with
            // that state.
            Err(disk_error) => return self.handle_disk_error(replica_idx, disk_error),
        };
        for ((index, _), at) in bodies.iter().zip(kept) {
            let place = flushed.live.get_mut(index);
            if let Some(place) = place.filter(|_| !self.planted.keep_sender_locations) {
                place.at = at;
            }
        }
        let replica = &mut self.replicas[replica_idx];
        if self.planted.rows_merged {
            merge_old_rows_into_snapshot(&mut replica.rows, &mut flushed.rows);
        }
        flushed.installed = Some((made.index, made.term));
        flushed.members = made.members;
        replica.applied = made.index;
        replica.rows = flushed.rows.clone();
        replica.live_entries = flushed.live.clone();
        replica.members = flushed.members.clone();
        replica.pending_memberships.retain(|of, _| *of > made.index);
        let now_ms = replica.monotonic_steps(self.now) * TICK_STEP_MS;
        if let Some(real) = &mut replica.disk.real_log {
            real.on_snapshot_installed(made.id, &flushed.live, now_ms);
        }
        replica.flushed = flushed;
        self.snapshots += 1;
        self.trace
            .hash_words(&[replica_idx as u64, made.id, made.index]);
        self.log_trace(|| {
            format!(
                "replica {} is at entry {} by a snapshot",
                replica_idx + 1,
                made.index
            )
        });
        let index = made.index;
        self.send_raft_input(
            replica_idx,
            GroupInput::Snapshot(SnapshotInput::Installed { index }),
        )
    }
}

/// Injected bug: keeps state entries that the snapshot does not contain.
fn merge_old_rows_into_snapshot(old: &mut MemoryRows, new: &mut MemoryRows) {
    fn copy_missing_rows<K: Clone, V: Clone>(old: &dyn Table<K, V>, new: &mut dyn Table<K, V>) {
        for (key, row) in old.range(None, usize::MAX) {
            if new.get(&key).is_none() {
                new.put(key, V::clone(&row));
            }
        }
    }
    copy_missing_rows(old.messages(), new.messages());
    copy_missing_rows(old.items(), new.items());
    copy_missing_rows(old.dedupe_records(), new.dedupe_records());
    copy_missing_rows(old.sessions(), new.sessions());
}

fn snapshot_outcome_packet(from: u64, to: u64, id: u64, staged: bool) -> Packet {
    Packet::SnapshotSent {
        from,
        to,
        id,
        staged,
    }
}
