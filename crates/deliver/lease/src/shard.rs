//! Per-shard lease session state and timers on a delivery node.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use proto::v1;
use proto::v1::lease_request::What as Request;

/// Timeout before an unanswered `OpenSession` is resent. Longer than an election.
pub(super) const OPEN_SESSION_TIMEOUT: Duration = Duration::from_secs(10);

/// A delivery node's state for one shard.
#[derive(Debug, Default)]
pub(super) struct ShardSession {
    pub(super) leader: Option<String>,
    /// Serial number of the stream that the lease session is attached to.
    pub(super) link: Option<u64>,
    pub(super) session: Option<u64>,
    /// Sequence number and send time of the latest `OpenSession`. Only its response counts, because
    /// it ends any session opened by an earlier request, whichever commits first.
    pub(super) pending_open: Option<(u64, Instant)>,
    pub(super) retry_at: Option<Instant>,
    pub(super) sequence: u64,
    pub(super) last_keepalive: Option<Instant>,
    pub(super) pending_keepalives: VecDeque<(u64, Instant)>,
    /// Number of journal results that must be settled before a lease session is opened.
    pub(super) recovered_results: usize,
    /// Number of delivery nodes, as last reported by the shard's leader, or 0 if unknown.
    pub(super) delivery_nodes: u32,
    /// Whether this process has had a lease session on this shard.
    pub(super) was_open: bool,
}

impl ShardSession {
    pub(super) fn next_keepalive_request(
        &mut self,
        id: u32,
        session: u64,
        now: Instant,
    ) -> Request {
        self.sequence += 1;
        self.last_keepalive = Some(now);
        self.pending_keepalives.push_back((self.sequence, now));
        Request::Keepalive(v1::Keepalive {
            shard: id,
            session,
            sequence: self.sequence,
        })
    }

    pub(super) fn close(&mut self) {
        (
            self.session,
            self.link,
            self.pending_open,
            self.last_keepalive,
        ) = (None, None, None, None);
        self.pending_keepalives.clear();
    }
}
