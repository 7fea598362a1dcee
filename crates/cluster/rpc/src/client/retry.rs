//! Retry logic for one request: which node to call, when to retry and how to interpret responses.
//! Does no I/O; topology and time are arguments. Driven by `append.rs`, `settle.rs` and the
//! simulation.

use std::time::{Duration, Instant};

use super::{AppendResult, SettleOutcome, TopologyView};
use proto::v1::{self, AppendAnswer, AppendOutcome, SettleAnswer};

/// Delay between retries. The first retry is immediate.
pub(super) const REQUEST_RETRY_DELAY: Duration = Duration::from_millis(200);
/// After this many attempts of one request, topology is fetched from another node, since the
/// current one may be partitioned.
const ATTEMPTS_BEFORE_NODE_SWITCH: u32 = 5;

/// The result of one attempt to send a request to a queue node.
#[derive(Debug)]
pub enum AttemptResponse<A> {
    /// The node answered.
    Answer(A),
    /// The request never left this process.
    NotWritten,
    /// The request was sent, but no response will arrive, so it may or may not have taken effect.
    Unknown,
    /// The request's deadline passed.
    Expired {
        /// Whether the request had been sent to the node before the deadline passed.
        written: bool,
    },
}

/// What to do before the next attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NextRetryPlan {
    /// How long to sleep before the next attempt.
    pub wait: Duration,
    /// Whether to fetch the topology from another node.
    pub switch_topology_node: bool,
}

/// Retry state of one request to a shard's leader.
#[derive(Clone, Debug)]
pub struct RetryState {
    shard: u32,
    failed_attempts: u32,
    leader_hint: Option<String>,
    deadline: Option<Instant>,
}

impl RetryState {
    /// Creates the state for a new request. Without a deadline, retries continue until there is an
    /// outcome.
    pub fn new(shard: u32, deadline: Option<Instant>) -> RetryState {
        RetryState {
            shard,
            failed_attempts: 0,
            leader_hint: None,
            deadline,
        }
    }

    /// Returns the address for the next attempt: the last redirect hint, or else the known leader.
    /// Every second attempt rotates through the nodes instead, since the known leader may be wrong.
    /// `configured` lists the seed addresses.
    pub fn next_node_address(&mut self, view: &TopologyView, configured: &[String]) -> String {
        if let Some(hint) = self.leader_hint.take() {
            return hint;
        }
        if let Some(leader) = view.shard_leader_address(self.shard)
            && self.failed_attempts.is_multiple_of(2)
        {
            return leader.to_owned();
        }
        let addresses = view.candidate_addresses(configured);
        let turn = (self.shard as usize).wrapping_add(self.failed_attempts as usize);
        // With no addresses, return an empty one, which the caller rejects as invalid.
        addresses
            .get(turn % addresses.len().max(1))
            .cloned()
            .unwrap_or_default()
    }

    /// Records the leader address from a `NotLeader` response. It is empty if the node knows no
    /// leader.
    pub fn record_leader_hint(&mut self, address: &str) {
        self.leader_hint = (!address.is_empty()).then(|| address.to_owned());
    }

    /// Records a failed attempt and returns what to do before the next one.
    pub fn record_failed_attempt(&mut self) -> NextRetryPlan {
        self.failed_attempts = self.failed_attempts.saturating_add(1);
        NextRetryPlan {
            wait: match self.failed_attempts {
                0 | 1 => Duration::ZERO,
                _ => REQUEST_RETRY_DELAY,
            },
            switch_topology_node: self
                .failed_attempts
                .is_multiple_of(ATTEMPTS_BEFORE_NODE_SWITCH),
        }
    }

    /// Returns the request's deadline.
    pub fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Whether the deadline has passed.
    pub fn is_expired(&self, now: Instant) -> bool {
        self.deadline.is_some_and(|deadline| now >= deadline)
    }

    /// Interprets the queue's response to a reported delivery result. Returns `None` if the request
    /// must be retried.
    pub fn handle_settle_answer(&mut self, answer: &SettleAnswer) -> Option<SettleOutcome> {
        match answer.outcome() {
            v1::SettleOutcome::Applied => return Some(SettleOutcome::Applied),
            v1::SettleOutcome::AlreadyTerminal => return Some(SettleOutcome::AlreadyTerminal),
            v1::SettleOutcome::Fenced => return Some(SettleOutcome::Fenced),
            v1::SettleOutcome::NotLeader => self.record_leader_hint(&answer.leader_address),
            v1::SettleOutcome::Busy
            | v1::SettleOutcome::Unknown
            | v1::SettleOutcome::Unspecified => {}
        }
        None
    }
}

/// Retry state of an append. All attempts use the same message ID, so it takes effect once.
#[derive(Clone, Debug)]
pub struct AppendRetryState {
    /// Target selection and retry timing.
    pub retry_state: RetryState,
    /// Whether some attempt was sent but never answered, so the message may already be queued.
    may_have_applied: bool,
}

impl AppendRetryState {
    /// Creates the state for a new append.
    pub fn new(shard: u32, deadline: Option<Instant>) -> AppendRetryState {
        AppendRetryState {
            retry_state: RetryState::new(shard, deadline),
            may_have_applied: false,
        }
    }

    /// Interprets the result of an attempt. Returns `None` if the append must be retried, as
    /// scheduled by [`RetryState::record_failed_attempt`].
    pub fn handle_reply(&mut self, reply: AttemptResponse<AppendAnswer>) -> Option<AppendResult> {
        let answer = match reply {
            AttemptResponse::Answer(answer) => answer,
            AttemptResponse::NotWritten => return None,
            AttemptResponse::Unknown => {
                self.may_have_applied = true;
                return None;
            }
            AttemptResponse::Expired { written } => {
                self.may_have_applied |= written;
                return Some(self.timeout_result());
            }
        };
        let result = match answer.outcome() {
            AppendOutcome::Created => AppendResult::Created,
            AppendOutcome::AlreadyQueued => AppendResult::AlreadyQueued,
            AppendOutcome::Duplicate => match proto::ulid(&answer.original) {
                Some(original) => AppendResult::Duplicate(original),
                None => AppendResult::Invalid("the queue named no original message".to_owned()),
            },
            AppendOutcome::KeyConflict => AppendResult::KeyConflict,
            AppendOutcome::ChunkStored => AppendResult::ChunkStored,
            AppendOutcome::Full if answer.text.is_empty() => AppendResult::Full,
            AppendOutcome::Full => AppendResult::ShareFull(answer.text),
            AppendOutcome::Reserved => AppendResult::Reserved,
            AppendOutcome::Conflict => AppendResult::Conflict,
            AppendOutcome::Stale => AppendResult::Stale,
            AppendOutcome::UploadGone => AppendResult::UploadGone,
            AppendOutcome::Invalid => AppendResult::Invalid(answer.text),
            AppendOutcome::NotLeader => {
                self.retry_state.record_leader_hint(&answer.leader_address);
                return None;
            }
            AppendOutcome::Busy => return None,
            // The outcome is unknown or not recognized by this version, so the append may have
            // taken effect. Retry it.
            AppendOutcome::Unknown | AppendOutcome::Unspecified => {
                self.may_have_applied = true;
                return None;
            }
        };
        Some(result)
    }

    /// Returns the result for an append that timed out.
    pub fn timeout_result(&self) -> AppendResult {
        AppendResult::TimedOut {
            unknown: self.may_have_applied,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_is_unknown_only_after_an_unanswered_attempt() {
        let answer = |outcome: AppendOutcome| {
            AttemptResponse::Answer(AppendAnswer {
                outcome: outcome.into(),
                ..AppendAnswer::default()
            })
        };
        for (first, unknown) in [
            (answer(AppendOutcome::Busy), false),
            (AttemptResponse::NotWritten, false),
            (AttemptResponse::Unknown, true),
        ] {
            let mut append = AppendRetryState::new(0, None);
            assert_eq!(append.handle_reply(first), None);
            assert_eq!(append.handle_reply(answer(AppendOutcome::NotLeader)), None);
            assert_eq!(append.timeout_result(), AppendResult::TimedOut { unknown });
        }
    }
}
