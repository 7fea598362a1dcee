//! State machine versioning: mixed software versions in one group, the entry that raises the
//! version once all support it, and state digests that must match on every replica.

use message::Digest;
use queue::{Effect, LogEntry, Rows};

use crate::world::Simulation;

impl Simulation {
    /// Possibly upgrades a starting replica to the newest version, using a separate random source.
    pub fn maybe_upgrade_replica(&mut self, replica_idx: usize) {
        if self.faults_stopped || self.upgrade_rng.one_in(2) {
            self.replicas[replica_idx].supported_version = queue::version::NEWEST;
        }
    }

    /// Checks that a replica supports a command. A real node would halt; here it is a failure,
    /// because the leader should not have proposed it.
    pub fn check_command_supported(
        &self,
        replica_idx: usize,
        index: u64,
        facts: &LogEntry,
    ) -> Result<(), String> {
        let replica = &self.replicas[replica_idx];
        if facts.command.min_version() <= replica.supported_version {
            return Ok(());
        }
        Err(format!(
            "replica {} knows version {} and halts at entry {index}: {:?}",
            replica_idx + 1,
            replica.supported_version,
            facts.command
        ))
    }

    /// Computes the state digests that an entry requests and compares them across replicas. Returns
    /// the start key of the next digest.
    pub fn verify_state_digests(
        &mut self,
        replica_idx: usize,
        index: u64,
        effects: &[Effect],
    ) -> Result<Option<Vec<u8>>, String> {
        let replica = &mut self.replicas[replica_idx];
        let mut next = None;
        for effect in effects {
            let Effect::DigestRequested { from, rows } = effect else {
                continue;
            };
            let found = replica::state::digest(&mut replica.rows, from, *rows);
            next = Some(found.next);
            self.model
                .check_state_digest(index, replica.peer, found.digest)?;
        }
        Ok(next)
    }

    /// Injected bug: one replica interprets an entry differently, as another software version
    /// might.
    pub fn inject_state_drift(&mut self, replica_idx: usize, index: u64) {
        if !self.planted.drift || replica_idx != 1 || !index.is_multiple_of(200) {
            return;
        }
        let rows = &mut self.replicas[replica_idx].rows;
        if let Some((id, row)) = rows.sessions().range(None, 1).pop() {
            let mut row = queue::LeaseSession::clone(&row);
            row.opened = row.opened.plus_ms(1);
            rows.sessions().put(id, row);
        }
    }
}

impl crate::model::ReferenceModel {
    /// Checks that all replicas have the same digest at `index`.
    fn check_state_digest(
        &mut self,
        index: u64,
        peer: u64,
        check_state_digest: Digest,
    ) -> Result<(), String> {
        match self.digests.insert(index, check_state_digest) {
            Some(other) if other != check_state_digest => Err(format!(
                "the digest at entry {index} is {check_state_digest:?} on replica {peer} and {other:?} on another"
            )),
            _ => Ok(()),
        }
    }
}
