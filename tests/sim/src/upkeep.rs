//! The state machine itself: replicas of two program versions in one group, the entry that raises the version when all
//! know it, and digests of rows that must be equal wherever an entry is applied.

use mail::Digest;
use queue::{Effect, LogEntry, Rows};

use crate::world::World;

impl World {
    /// A process starts, perhaps with a newer program. Its chance is apart from that of the run.
    pub fn upgrade(&mut self, k: usize) {
        if self.faults_stopped || self.upgrades.one_in(2) {
            self.replicas[k].supported_version = queue::version::NEWEST;
        }
    }

    /// A program that does not know a command halts; here that is a failure, for the leader should have known.
    pub fn check_command_supported(
        &self,
        k: usize,
        index: u64,
        facts: &LogEntry,
    ) -> Result<(), String> {
        let replica = &self.replicas[k];
        if facts.command.min_version() <= replica.supported_version {
            return Ok(());
        }
        Err(format!(
            "replica {} knows version {} and halts at entry {index}: {:?}",
            k + 1,
            replica.supported_version,
            facts.command
        ))
    }

    /// Digests what an entry wants digested, and holds it against the other replicas; where the next digest begins.
    pub fn verify_digests(
        &mut self,
        k: usize,
        index: u64,
        effects: &[Effect],
    ) -> Result<Option<Vec<u8>>, String> {
        let replica = &mut self.replicas[k];
        let mut next = None;
        for effect in effects {
            let Effect::DigestRequested { from, rows } = effect else {
                continue;
            };
            let found = replica::state::digest(&mut replica.rows, from, *rows);
            next = Some(found.next);
            self.model.digest(index, replica.peer, found.digest)?;
        }
        Ok(next)
    }

    /// A planted drift: one replica reads an entry differently, as another program could.
    pub fn drift(&mut self, k: usize, index: u64) {
        if !self.planted.drift || k != 1 || !index.is_multiple_of(200) {
            return;
        }
        let rows = &mut self.replicas[k].rows;
        if let Some((id, row)) = rows.sessions().range(None, 1).pop() {
            let mut row = queue::LeaseSession::clone(&row);
            row.opened = row.opened.plus(1);
            rows.sessions().put(id, row);
        }
    }
}

impl crate::model::Model {
    /// The same rows have the same digest, wherever they are.
    fn digest(&mut self, index: u64, peer: u64, digest: Digest) -> Result<(), String> {
        match self.digests.insert(index, digest) {
            Some(other) if other != digest => Err(format!(
                "the digest at entry {index} is {digest:?} on replica {peer} and {other:?} on another"
            )),
            _ => Ok(()),
        }
    }
}
