//! The tries of one request until it has an outcome: whom to ask, when to ask again, and what each answer means. A core: who leads and
//! what time it is come in as arguments. `append.rs` and `settle.rs` drive it, and so does the simulation.

use std::time::{Duration, Instant};

use super::{AppendResult, SettleOutcome, TopologyView};
use crate::v1::{self, AppendAnswer, AppendOutcome, SettleAnswer};

/// After the first retry, which is immediate, the next ones are this far apart.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// After so many tries of one request, topology is asked of another node: ours may be cut off.
const ATTEMPTS_BEFORE_NODE_SWITCH: u32 = 5;

/// What became of one try.
#[derive(Debug)]
pub enum Reply<A> {
    /// The node answered.
    Answer(A),
    /// The request never left this process.
    NotWritten,
    /// It was written, and no answer will come.
    Unknown,
    /// Its deadline passed.
    Expired {
        /// It was written before.
        written: bool,
    },
}

/// What comes before the next try.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetryDelay {
    /// Wait this long.
    pub wait: Duration,
    /// Ask another node who leads.
    pub switch_topology_node: bool,
}

/// The tries of one request to a shard's leader.
#[derive(Clone, Debug)]
pub struct RetryState {
    shard: u32,
    count: u32,
    set_leader_hint: Option<String>,
    deadline: Option<Instant>,
}

impl RetryState {
    /// None was made yet. Without a deadline it is tried until there is an outcome.
    pub fn new(shard: u32, deadline: Option<Instant>) -> RetryState {
        RetryState {
            shard,
            count: 0,
            set_leader_hint: None,
            deadline,
        }
    }

    /// Where the next try goes: where the last answer pointed, to the leader that topology names, or, every second
    /// try, to the next node: what we believe may be what is wrong. `configured`: addresses that are always known.
    pub fn target(&mut self, view: &TopologyView, configured: &[String]) -> String {
        if let Some(hint) = self.set_leader_hint.take() {
            return hint;
        }
        if let Some(leader) = view.known_leader(self.shard)
            && self.count.is_multiple_of(2)
        {
            return leader.to_owned();
        }
        let addresses = view.addresses(configured);
        let turn = (self.shard as usize).wrapping_add(self.count as usize);
        // Without any address there is nobody to ask; the empty one is refused as such.
        addresses
            .get(turn % addresses.len().max(1))
            .cloned()
            .unwrap_or_default()
    }

    /// Takes the address from a NotLeader; empty when the node knows none.
    pub fn hint(&mut self, address: &str) {
        self.set_leader_hint = (!address.is_empty()).then(|| address.to_owned());
    }

    /// A try had no outcome.
    pub fn next_retry(&mut self) -> RetryDelay {
        self.count = self.count.saturating_add(1);
        RetryDelay {
            wait: match self.count {
                0 | 1 => Duration::ZERO,
                _ => RETRY_PAUSE,
            },
            switch_topology_node: self.count.is_multiple_of(ATTEMPTS_BEFORE_NODE_SWITCH),
        }
    }

    /// When it is given up.
    pub fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// It is time to give up.
    pub fn is_expired(&self, now: Instant) -> bool {
        self.deadline.is_some_and(|deadline| now >= deadline)
    }

    /// What the queue made of results; `None`: they are to be settled again.
    pub fn handle_settle_answer(&mut self, answer: &SettleAnswer) -> Option<SettleOutcome> {
        match answer.outcome() {
            v1::SettleOutcome::Applied => return Some(SettleOutcome::Applied),
            v1::SettleOutcome::AlreadyTerminal => return Some(SettleOutcome::AlreadyTerminal),
            v1::SettleOutcome::Fenced => return Some(SettleOutcome::Fenced),
            v1::SettleOutcome::NotLeader => self.hint(&answer.leader_address),
            v1::SettleOutcome::Busy
            | v1::SettleOutcome::Unknown
            | v1::SettleOutcome::Unspecified => {}
        }
        None
    }
}

/// The tries of an append: all of them with the same id, so that it takes effect once.
#[derive(Clone, Debug)]
pub struct AppendRetryState {
    /// Whom to ask, and when.
    pub tries: RetryState,
    /// One of them was written and never answered.
    unknown: bool,
}

impl AppendRetryState {
    /// None was made yet.
    pub fn new(shard: u32, deadline: Option<Instant>) -> AppendRetryState {
        AppendRetryState {
            tries: RetryState::new(shard, deadline),
            unknown: false,
        }
    }

    /// How the append ended by what became of a try; `None`: it is to be tried again, when [`RetryState::next_retry`] says.
    pub fn handle_reply(&mut self, reply: Reply<AppendAnswer>) -> Option<AppendResult> {
        let answer = match reply {
            Reply::Answer(answer) => answer,
            Reply::NotWritten => return None,
            Reply::Unknown => {
                self.unknown = true;
                return None;
            }
            Reply::Expired { written } => {
                self.unknown |= written;
                return Some(self.timeout_result());
            }
        };
        let result = match answer.outcome() {
            AppendOutcome::Created => AppendResult::Created,
            AppendOutcome::AlreadyQueued => AppendResult::AlreadyQueued,
            AppendOutcome::ChunkStored => AppendResult::ChunkStored,
            AppendOutcome::Full => AppendResult::Full,
            AppendOutcome::Conflict => AppendResult::Conflict,
            AppendOutcome::Stale => AppendResult::Stale,
            AppendOutcome::UploadGone => AppendResult::UploadGone,
            AppendOutcome::Invalid => AppendResult::Invalid(answer.text),
            AppendOutcome::NotLeader => {
                self.tries.hint(&answer.leader_address);
                return None;
            }
            AppendOutcome::Busy => return None,
            // An outcome that this version does not know may mean anything.
            AppendOutcome::Unknown | AppendOutcome::Unspecified => {
                self.unknown = true;
                return None;
            }
        };
        Some(result)
    }

    /// There was no outcome in time.
    pub fn timeout_result(&self) -> AppendResult {
        AppendResult::GaveUp {
            unknown: self.unknown,
        }
    }
}
