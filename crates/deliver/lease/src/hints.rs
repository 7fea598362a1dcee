//! Destination hints for queue nodes: window sizes, backoffs and parked lanes.
//!
//! Hints are only an optimization, so they have the lowest priority and wait for stream capacity.
//! There may be ten thousand destinations, and session keepalives share the stream.

use std::collections::{HashSet, VecDeque};
use std::time::Duration;

use crate::Lane;

/// Interval for removing expired backoffs.
pub(super) const PRUNE_INTERVAL: Duration = Duration::from_secs(60);

/// A pending hint. Its current value is looked up when it is sent.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Hint {
    /// The destination's window changed.
    Window(String),
    /// A backoff from the destination started.
    Busy(String),
    /// The backoff from the destination ended early.
    Free(String),
    /// The lane was parked or woken.
    Lane(Lane),
}

/// A deduplicated FIFO queue of one stream's unsent hints.
#[derive(Debug, Default)]
pub(super) struct Hints {
    order: VecDeque<Hint>,
    known: HashSet<Hint>,
}

impl Hints {
    pub(super) fn push(&mut self, hint: Hint) {
        if self.known.insert(hint.clone()) {
            self.order.push_back(hint);
        }
    }

    pub(super) fn pop(&mut self) -> Option<Hint> {
        let hint = self.order.pop_front()?;
        self.known.remove(&hint);
        Some(hint)
    }
}
