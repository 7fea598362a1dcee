//! Serves raft-rs snapshot requests. A prepared snapshot is returned; otherwise the request is
//! recorded and Raft retries later.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use raft::StorageError;
use raft::eraftpb::Snapshot;

use super::GroupLog;
use crate::membership::Membership;

/// Prepared snapshots and pending requests, by peer.
#[derive(Debug, Default)]
pub(super) struct Offers {
    made: BTreeMap<u64, Snapshot>,
    wanted: RefCell<BTreeSet<u64>>,
}

impl GroupLog {
    /// Returns the snapshot prepared for a peer. The only allowed error is "temporarily
    /// unavailable"; raft-rs treats any other as fatal.
    pub(super) fn give_snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let fits = |s: &&Snapshot| {
            let index = s.get_metadata().index;
            index >= request_index && index + 1 >= self.first()
        };
        if let Some(snapshot) = self.offers.made.get(&to).filter(fits) {
            return Ok(snapshot.clone());
        }
        self.offers.wanted.borrow_mut().insert(to);
        Err(StorageError::SnapshotTemporarilyUnavailable.into())
    }

    /// Puts a snapshot where Raft finds it for this peer.
    pub(crate) fn offer(&mut self, to: u64, snapshot: Snapshot) {
        self.offers.made.insert(to, snapshot);
    }

    /// Ends an offer.
    pub(crate) fn withdraw(&mut self, to: u64) {
        self.offers.made.remove(&to);
    }

    /// Peers for whom Raft asked since the last call.
    pub(crate) fn take_wanted_snapshots(&mut self) -> BTreeSet<u64> {
        std::mem::take(self.offers.wanted.get_mut())
    }

    /// Resets the log to a snapshot and returns the snapshot's membership.
    pub(crate) fn reset_to(&mut self, snapshot: &Snapshot) -> Membership {
        let of = snapshot.get_metadata();
        self.before = (of.index, of.term);
        self.slots.clear();
        for (_, (context, data)) in std::mem::take(&mut self.cached) {
            self.uncount(&context, &data);
        }
        self.fetched.clear();
        // Whatever is being written of the old log has no place in the new one.
        self.pending.clear();
        self.set_conf_state(of.get_conf_state().clone());
        Membership::from(of.get_conf_state())
    }
}
