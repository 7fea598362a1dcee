//! Snapshot handling on the state thread: exports durable state and switches to installed rows.

use replica::node::{Membership, SnapshotInput, SnapshotMeta};
use replica::state::{Cleaner, CompletedImport, GroupState, StoreError};

use super::{Shard, StateThread};
use crate::event::InstallError;
use crate::event::{LogEvent, RaftEvent, SnapshotWork, StateEvent};
use crate::runtime::snapshots;

impl StateThread {
    pub(super) fn snapshot(&mut self, group: u32, work: SnapshotWork) {
        match work {
            SnapshotWork::Make { to } => {
                let made = self.make_snapshot(group, to).unwrap_or_else(|error| {
                    tracing::error!(group, %error, "no snapshot can be made");
                    None
                });
                let input = SnapshotInput::Made { to, made };
                self.mailboxes
                    .raft
                    .send(RaftEvent::Snapshot { group, input });
            }
            SnapshotWork::Install(made) => {
                self.installing.insert(group, Some(made));
                self.begin_installs();
            }
            SnapshotWork::Installed(made, outcome) => self.installed(group, &made, *outcome),
        }
    }

    /// Creates a snapshot from the last durable flush. The log is never truncated past that flush,
    /// so it is always recent enough. A member added since then must wait for the next flush.
    fn make_snapshot(&mut self, group: u32, to: u64) -> Result<Option<SnapshotMeta>, StoreError> {
        if !self.snapshots.can_create() {
            return Ok(None);
        }
        let Some(replica) = self.replica(group) else {
            return Ok(None);
        };
        let Some(export) = self.store.export(replica)? else {
            return Ok(None);
        };
        let members = replica::wire::members::from_bytes(&export.conf_state)
            .map_err(|e| StoreError::Fatal(format!("group {group}: its members: {e}")))?;
        if !contains(&members, to) {
            return Ok(None);
        }
        let made = SnapshotMeta {
            id: rand::random(),
            index: export.applied.0,
            term: export.applied.1,
            members,
            body_bytes: export.body_bytes,
        };
        self.snapshots.register_outgoing(made.id, export);
        Ok(Some(made))
    }

    /// Starts pending installs. A running flush would overwrite the new rows, so installs start
    /// between flushes and their groups are not flushed until they finish.
    pub(super) fn begin_installs(&mut self) {
        if self.flushing || self.health.stopped().is_some() {
            return;
        }
        let begin: Vec<_> = self
            .installing
            .iter_mut()
            .filter_map(|(group, made)| Some((*group, made.take()?)))
            .collect();
        for (group, made) in begin {
            let Some(replica) = self.replica(group) else {
                self.installing.remove(&group);
                self.snapshots.discard(group, made.id);
                continue;
            };
            let (hub, importer) = (self.snapshots.clone(), self.store.importer());
            let (log, state) = (self.log.clone(), self.mailboxes.state.clone());
            let spawned = self.helpers.spawn("install", move |helper| {
                let outcome =
                    snapshots::install(hub.staging(), helper, replica, &made, &importer, &log);
                let work = SnapshotWork::Installed(made, Box::new(outcome));
                let _ = state.send(StateEvent::Snapshot { group, work });
            });
            if let Err(error) = spawned {
                self.reopen(&format!("no thread to install a snapshot: {error}"));
            }
        }
    }

    fn installed(
        &mut self,
        group: u32,
        made: &SnapshotMeta,
        outcome: Result<CompletedImport, InstallError>,
    ) {
        self.installing.remove(&group);
        if let Some(peer) = self.removed_during_install.remove(&group) {
            if let Ok(switched) = outcome {
                // Register the installed rows so that the removal finds them.
                self.store.finish_import(switched);
            }
            self.snapshots.discard(group, made.id);
            self.finish_removal(group, peer);
            let _ = self.log.send(LogEvent::Unpin(vec![made.id]));
            return;
        }
        let replaced = match outcome {
            Ok(switched) => {
                let replica = switched.replica();
                self.store.finish_import(switched);
                self.store.group(replica)
            }
            Err(InstallError::Ends) => return,
            Err(InstallError::Store(error)) => Err(error),
            // Raft has the snapshot in memory but the disk has the old state. Reopen to continue
            // from the disk state.
            Err(other) => return self.reopen(&format!("group {group}: {other}")),
        };
        match replaced {
            Ok(rows) => self.replace(group, rows, made.index),
            Err(error) => {
                self.store_failed(&format!("group {group}: a snapshot"), &error);
                return;
            }
        }
        tracing::info!(group, index = made.index, "a snapshot is installed");
        metrics::counter!("postroad_snapshots_total", "outcome" => "installed").increment(1);
        // Publish live segments before unpinning, so that new segments are never recycled.
        self.publish_durable_state();
        let _ = self.log.send(LogEvent::Unpin(vec![made.id]));
        self.snapshots.discard(group, made.id);
        let input = SnapshotInput::Installed { index: made.index };
        self.mailboxes
            .raft
            .send(RaftEvent::Snapshot { group, input });
        self.start_cleanup();
    }

    fn replace(&mut self, group: u32, rows: GroupState, index: u64) {
        if group != queue::control::CONTROL_GROUP {
            let known = super::check_version(group, &rows, self.supported_version);
            self.end_leader(group);
            self.history.host(group - 1, index);
            self.shards.insert(group, Shard::new(rows));
            if let Err(error) = known {
                // The rows are durable, so a binary that supports the version can continue with
                // them.
                self.health.stop_permanently(&error.to_string());
                self.mailboxes.raft.send(RaftEvent::Stop);
            }
            return;
        }
        self.control_conf.retain(|of, _| *of > index);
        let Some(control) = &mut self.control else {
            return;
        };
        if let Err(error) = control.replace(rows, &self.directory) {
            self.health.stop_permanently(&format!(
                "the control group's state in a snapshot cannot be understood: {error}; run the version of postroad that \
                 the other replicas run"
            ));
            self.mailboxes.raft.send(RaftEvent::Stop);
        }
    }

    fn reopen(&self, reason: &str) {
        self.health.reopen(reason);
        self.mailboxes.raft.send(RaftEvent::Stop);
    }

    /// Deletes rows replaced by snapshots, on a thread started while no install is running. Only
    /// one cleaner may run at a time: cleaned slots are reused, and a second cleaner could delete
    /// their new contents.
    pub(super) fn start_cleanup(&mut self) {
        self.to_clean = true;
        if !self.installing.is_empty() || self.cleaning {
            return;
        }
        let cleaner = match Cleaner::new(&self.store, self.helpers.closing()) {
            Ok(cleaner) => cleaner,
            Err(error) => {
                return tracing::warn!(%error, "cannot delete the rows that a snapshot replaced; retrying at the next start");
            }
        };
        let state = self.mailboxes.state.clone();
        let spawned = self.helpers.spawn("clean", move |_| {
            let _ = state.send(StateEvent::Cleaned(cleaner.run()));
        });
        // Without it the garbage waits for the next start.
        (self.cleaning, self.to_clean) = (spawned.is_ok(), false);
    }

    pub(super) fn cleanup_finished(&mut self, result: Result<(), replica::state::StoreError>) {
        self.cleaning = false;
        match result {
            Ok(()) if self.to_clean => self.start_cleanup(),
            Ok(()) => {}
            Err(error) => {
                tracing::warn!(%error, "cannot delete the rows that a snapshot replaced; retrying at the next start");
            }
        }
    }
}

fn contains(members: &Membership, peer: u64) -> bool {
    let all = [&members.voters, &members.learners, &members.voters_outgoing];
    all.into_iter().any(|peers| peers.contains(&peer))
}
