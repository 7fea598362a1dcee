//! The allocator's state for one limit, and the usage counted against it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use proto::v1;

use crate::meter::RateMeter;
use crate::scheduler::FairScheduler;
use crate::strictest_hourly_rate;

const HOUR: Duration = Duration::from_secs(3600);
/// Under a rate limit, connections are capped so that each gets a message within this time. Hosts
/// close connections that idle for long.
pub(crate) const CONNECTION_IDLE_MAX: Duration = Duration::from_secs(30);

/// Minimum connection slots for a tenant-wide or pool-wide limit, whatever its rate, so that one
/// unresponsive host cannot occupy them all.
const WIDE_LIMIT_SLOTS_MIN: u32 = 8;

pub(crate) type LimitStateByKey = HashMap<Arc<str>, LimitState>;

/// Usage of one limit across all delivery nodes and next hops. Recomputed on every allocator run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LimitUsage {
    /// Number of connection slots that nodes may use from now on.
    pub(crate) granted_slots: u32,
    /// Number of granted connection slots held by nodes that have stopped reporting or have
    /// reconnected on another stream.
    pub(crate) silent_node_slots: u32,
    /// Number of connection slots that may be in use: granted slots plus reclaimed slots whose
    /// connections are not yet confirmed closed.
    pub(crate) charged_slots: u32,
    /// Number of granted message permits that nodes have not yet reported as used or returned.
    pub(crate) outstanding_permits: u32,
    /// Number of SMTP transactions in progress. Counted only for a tenant's limit.
    pub(crate) running: u32,
}

#[derive(Debug)]
pub(crate) struct LimitState {
    pub(crate) limit: v1::SharedLimit,
    /// Whether the limit was learned from a provider's replies. Such a rate changes constantly, so
    /// only message spacing is enforced.
    pub(crate) is_learned: bool,
    pub(crate) paused_until: Option<Instant>,
    pub(crate) load: LimitUsage,
    pub(crate) meter: RateMeter,
    pub(crate) scheduler: FairScheduler,
    /// When a delivery node's reported demand last referenced this limit.
    pub(crate) last_referenced: Instant,
    /// When the rate limit last delayed a message.
    pub(crate) rate_blocked_at: Option<Instant>,
    /// When the connection limit last delayed a message.
    pub(crate) slots_blocked_at: Option<Instant>,
}

impl LimitState {
    pub(crate) fn new(predecessor_until: Option<Instant>, now: Instant) -> LimitState {
        LimitState {
            limit: v1::SharedLimit::default(),
            is_learned: false,
            paused_until: None,
            load: LimitUsage::default(),
            meter: RateMeter::new(predecessor_until),
            scheduler: FairScheduler::default(),
            last_referenced: now,
            rate_blocked_at: None,
            slots_blocked_at: None,
        }
    }

    /// Merges in the limit's values as one node reported them for one next hop. `first` is true for
    /// the first report in this allocator run. While a config change propagates, the lowest values
    /// apply.
    pub(crate) fn merge_reported_limit(&mut self, limit: &v1::SharedLimit, first: bool) {
        if self.limit == *limit {
            return;
        }
        if first {
            return self.limit.clone_from(limit);
        }
        let lower = |own: &mut u32, other: u32| {
            if other > 0 && (*own == 0 || other < *own) {
                *own = other;
            }
        };
        lower(&mut self.limit.connections, limit.connections);
        lower(&mut self.limit.per_second, limit.per_second);
        lower(&mut self.limit.per_minute, limit.per_minute);
        lower(&mut self.limit.per_hour, limit.per_hour);
    }

    /// The time between two messages; zero without a rate.
    pub(crate) fn message_interval(&self) -> Duration {
        strictest_hourly_rate(&self.limit).map_or(Duration::ZERO, |rate| HOUR / rate)
    }

    /// Returns how many connections the limit allows: the configured number, capped by how many its
    /// message rate can keep busy.
    pub(crate) fn max_connections(&self) -> u32 {
        let per_hour = (HOUR.as_secs() / CONNECTION_IDLE_MAX.as_secs()) as u32;
        let useful =
            strictest_hourly_rate(&self.limit).map_or(u32::MAX, |rate| rate.div_ceil(per_hour));
        let useful = useful.max(if self.limit.is_wide {
            WIDE_LIMIT_SLOTS_MIN
        } else {
            1
        });
        match self.limit.connections {
            0 => useful,
            connections => connections.min(useful),
        }
    }

    pub(crate) fn remaining_pause(&self, now: Instant) -> Duration {
        let until = self.paused_until;
        until.map_or(Duration::ZERO, |until| until.saturating_duration_since(now))
    }

    /// Returns when the limit allows the next message to start, or `None` if a node must first
    /// report on an outstanding message permit.
    pub(crate) fn next_message_at(&self, now: Instant) -> Option<Instant> {
        let spaced = self
            .meter
            .next_evenly_spaced_time(self.message_interval(), now);
        if self.is_learned {
            Some(spaced.max(now + self.remaining_pause(now)))
        } else {
            let room = self.meter.next_window_capacity_time(
                &self.limit,
                self.load.outstanding_permits,
                now,
            );
            Some(spaced.max(room?))
        }
    }

    pub(crate) fn record_messages_sent(&mut self, count: u32, now: Instant) {
        if !self.is_learned {
            self.meter.record_messages_sent(&self.limit, count, now);
        }
    }

    /// Whether the limit has been unused for so long that its recorded usage no longer matters.
    pub(crate) fn is_stale(&self, now: Instant) -> bool {
        let memory = if self.is_learned { HOUR / 60 } else { HOUR };
        now >= self.last_referenced + memory
    }
}
