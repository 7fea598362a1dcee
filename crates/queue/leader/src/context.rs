//! The context passed to a leader for each event.

use std::time::Instant;

use super::{BodyCache, LeaderOutput, LeaseStreams};

/// Information from outside the shard that a leader needs.
#[derive(Clone, Copy, Debug)]
pub struct LeaderEnvironment {
    /// This machine's total suspend time since boot, in ms. Monotonic clocks stop during suspend.
    pub slept_ms: u64,
    /// The newest state machine version that every voter of the group supports.
    pub voters_supported_version: u32,
}

/// The parts of a node's state thread that a leader borrows while handling one event.
pub struct LeaderContext<'a, R> {
    /// The shard's state machine tables, as of the last applied Raft log entry.
    pub rows: &'a mut R,
    /// The Lease streams, over which delivery nodes receive queue items, that are open on this
    /// node.
    pub streams: &'a mut LeaseStreams,
    /// Cache of recent message bodies.
    pub bodies: &'a mut BodyCache,
    /// The monotonic clock, read once per event.
    pub now: Instant,
    /// Collects the leader's log proposals, responses and stream events.
    pub out: &'a mut LeaderOutput,
}
