//! State shared by all HTTP requests of an edge node.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use util::LogLimiter;

use crate::node::EdgeNodeState;
use crate::shares::{TurnLimits, Turns};

/// Concurrent look-ups, cancellations and suppression requests. Queue nodes run only a few searches
/// at a time, and one tenant must not take them all. A hundred waiters are served within seconds.
const QUERY_LIMITS: TurnLimits = TurnLimits {
    node: usize::MAX,
    tenant: 4,
    account: 3,
    waiters: 100,
};
/// Unsubscribe requests that one edge node sends to the queue at a time. Anyone can make such
/// requests, so further ones wait on the edge node, where they delay no mail.
const UNSUBSCRIBE_LIMITS: TurnLimits = TurnLimits {
    node: 16,
    tenant: 16,
    account: 16,
    waiters: 100,
};
/// Minimum interval between log lines about refused requests of clients that have not logged in.
const ANONYMOUS_REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct HttpState {
    pub(super) node: Arc<EdgeNodeState>,
    pub(super) queries: Turns,
    /// The threads that parse large requests and render large responses.
    pub(super) workers: Turns,
    pub(super) anonymous_refusals: LogLimiter,
    pub(super) unsubscribes: Turns,
    pub(super) unsubscribe_failures: LogLimiter,
}

impl HttpState {
    pub fn new(node: Arc<EdgeNodeState>) -> HttpState {
        let cores = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
        let half_of_cores = cores.div_ceil(2);
        HttpState {
            queries: Turns::new(QUERY_LIMITS),
            workers: Turns::new(TurnLimits {
                node: 2 * half_of_cores,
                tenant: half_of_cores,
                account: half_of_cores,
                // Every waiter holds memory or a query's turn, which bounds their number.
                waiters: usize::MAX,
            }),
            anonymous_refusals: LogLimiter::new(ANONYMOUS_REFUSAL_LOG_INTERVAL),
            unsubscribes: Turns::new(UNSUBSCRIBE_LIMITS),
            unsubscribe_failures: LogLimiter::new(ANONYMOUS_REFUSAL_LOG_INTERVAL),
            node,
        }
    }
}
