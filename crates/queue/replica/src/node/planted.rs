//! Deliberate bugs that the simulator must detect. Without the `planted-bugs` feature, every check
//! for one is a constant `false`.

/// An injectable ordering bug. Each has occurred in a real system.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub enum PlantedBug {
    /// A follower's append responses and votes leave before its fsync.
    FollowerEarly,
    /// The leader acknowledges a proposal once the entry is on its own disk, without waiting for a
    /// majority.
    AckLocal,
    /// The leader acknowledges a proposal as soon as it is proposed.
    AckProposed,
    /// Proposals are acknowledged in submission order, regardless of which entries were committed.
    Fifo,
    /// Messages of a `Ready` without a write are sent before earlier writes are durable.
    EmptyEarly,
    /// A proposal is matched by index without checking the term, and stays pending after leadership
    /// is lost.
    NoTermCheck,
    /// Messages are sent without waiting for a `Ready` that only changes the term or vote to be
    /// durable.
    TermVoteNotWaited,
    /// A leader sends messages before its own vote is durable.
    NoGate,
    /// A learner is promoted before it has caught up.
    PromoteEarly,
    /// Only the leader that began a joint configuration ends it (etcd#12136).
    StayJoint,
    /// The old replica is demoted before the new one votes.
    RemoveFirst,
    /// The log is truncated past an in-flight snapshot.
    TruncatesPast,
}

impl super::RaftGroup {
    /// Enables a deliberate bug, or none. Used to test that the simulator detects it.
    #[cfg(feature = "planted-bugs")]
    pub fn plant(&mut self, mutation: Option<PlantedBug>) {
        self.mutation = mutation;
    }

    #[cfg(feature = "planted-bugs")]
    pub(super) fn planted(&self, mutation: PlantedBug) -> bool {
        self.mutation == Some(mutation)
    }

    #[cfg(not(feature = "planted-bugs"))]
    pub(super) const fn planted(&self, _mutation: PlantedBug) -> bool {
        false
    }

    /// Deliberately buggy acknowledgement for the simulator: acknowledges the oldest pending
    /// proposal for each non-empty committed entry, without checking that they match.
    #[cfg(feature = "planted-bugs")]
    pub(super) fn answer_in_order(&mut self) {
        let reached = self.raw_node.raft.raft_log.committed;
        while self.answered < reached {
            self.answered += 1;
            let empty = self
                .raw_node
                .store()
                .entry_meta(self.answered)
                .is_none_or(|slot| slot.context_len == 0);
            if !empty && let Some((index, waiter)) = self.pending_proposals.pop_first() {
                let (ticket, ack) = (waiter.ticket, waiter.ack);
                self.actions
                    .push(super::GroupAction::CommittedEntry { ticket, index, ack });
            }
        }
    }

    #[cfg(not(feature = "planted-bugs"))]
    pub(super) fn answer_in_order(&mut self) {}
}
