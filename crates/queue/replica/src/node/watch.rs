//! Tick handling and disk watchdogs. A leader with a hung disk but a working network would commit
//! through its followers and never apply.

use super::{AbortReason, Group};

/// Election timeouts a write may stay pending before leadership is transferred.
const LATE_ELECTION_TIMEOUTS: u64 = 2;

/// Ticks between transfer attempts by a leader with a full disk: one second. Avoids an election
/// storm if the successor is full too.
const FULL_DISK_TRANSFER_TICKS: u64 = 20;

impl Group {
    pub(super) fn tick(&mut self) {
        self.ticks += 1;
        // Another group may need the room that this one does not use any more.
        self.raw.mut_store().evict();
        self.expire_offers();
        self.refill_credit();
        let age = self.oldest_write_age();
        let full = self.full.contains(&self.config.peer_id);
        // Writes to a full disk stay pending until there is space, which does not mean it is hung.
        if age >= self.config.limits.hung_disk_ticks
            && !full
            && let Some(oldest) = self.unpersisted.front()
        {
            let (group, number) = (self.config.group, oldest.number);
            return self.abort(AbortReason::DiskHung {
                group,
                number,
                ticks: age,
            });
        }
        if self.disk_stalled() {
            if !self.is_leader() {
                // Skipping the tick prevents campaigning. The replica still follows and votes as
                // its disk allows.
                return;
            }
            if self.raw.raft.lead_transferee.is_none() {
                self.transfer_leader(None);
            }
        }
        if self.is_installing() {
            // Do not campaign while a snapshot is replacing the log.
            return;
        }
        let spared = full && self.is_leader() && !self.majority_full();
        if spared
            && self.ticks.is_multiple_of(FULL_DISK_TRANSFER_TICKS)
            && self.raw.raft.lead_transferee.is_none()
        {
            // A leader must write all mail, whereas replication to a full follower is paused.
            self.transfer_leader(None);
        }
        self.raw.tick();
        self.reconcile_membership();
    }

    /// Whether so many ticks without a message could start an election.
    pub fn may_campaign_within(&self, ticks: usize) -> bool {
        let silent = self.raw.raft.election_elapsed;
        !self.is_leader() && silent + ticks >= self.config.election_ticks.start
    }

    /// Ticks since the oldest write that is not durable was submitted.
    fn oldest_write_age(&self) -> u64 {
        // Writes held for a snapshot installation are not waiting for the disk.
        let submitted = self.unpersisted.front().filter(|_| !self.is_installing());
        submitted.map_or(0, |oldest| self.ticks - oldest.since)
    }

    /// Returns whether a write has been pending for two election timeouts.
    pub(super) fn disk_stalled(&self) -> bool {
        let election = self.config.election_ticks.start as u64;
        self.oldest_write_age() >= LATE_ELECTION_TIMEOUTS * election
    }
}
