//! One limit at the allocator, with what is counted against it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use proto::v1;

use crate::hourly_rate;
use crate::meter::Meter;
use crate::turns::FairScheduler;

const HOUR: Duration = Duration::from_secs(3600);
/// Under a rate there are no more connections than get a message within this time: hosts end those that stay silent for long.
pub(crate) const CONNECTION_IDLE_MAX: Duration = Duration::from_secs(30);

/// A tenant or a pool has so many at least, whatever its rate: one host that does not answer must not take them all.
const WIDE_SLOTS_MIN: u32 = 8;

pub(crate) type LimitStates = HashMap<Arc<str>, LimitState>;

/// What all sites hold of a limit. It is counted anew in each run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Load {
    /// Slots that nodes may use from now on.
    pub(crate) granted: u32,
    /// Of those, the slots of nodes that are silent or have come back on another stream.
    pub(crate) absent: u32,
    /// Slots that may be in use: those, and the ones that were taken back and are not known to be closed.
    pub(crate) charged: u32,
    /// Permits that were not reported yet.
    pub(crate) outstanding: u32,
    /// A tenant's transactions.
    pub(crate) running: u32,
}

#[derive(Debug)]
pub(crate) struct LimitState {
    pub(crate) limit: v1::SharedLimit,
    /// It comes from a provider's replies. Its rate changes all the time, so it is only a spacing.
    pub(crate) is_learned: bool,
    pub(crate) paused_until: Option<Instant>,
    pub(crate) load: Load,
    pub(crate) meter: Meter,
    pub(crate) turns: FairScheduler,
    /// When a site last named it.
    pub(crate) last_referenced: Instant,
    /// When its rate last kept a message waiting.
    pub(crate) rate_blocked_at: Option<Instant>,
    /// When its connections last did.
    pub(crate) slots_blocked_at: Option<Instant>,
}

impl LimitState {
    pub(crate) fn new(predecessor_until: Option<Instant>, now: Instant) -> LimitState {
        LimitState {
            limit: v1::SharedLimit::default(),
            is_learned: false,
            paused_until: None,
            load: Load::default(),
            meter: Meter::new(predecessor_until),
            turns: FairScheduler::default(),
            last_referenced: now,
            rate_blocked_at: None,
            slots_blocked_at: None,
        }
    }

    /// Takes a site's view of the limit; `first`: in this run. While a change reaches the nodes, the lowest values hold.
    pub(crate) fn merge_limit(&mut self, limit: &v1::SharedLimit, first: bool) {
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
    pub(crate) fn interval(&self) -> Duration {
        hourly_rate(&self.limit).map_or(Duration::ZERO, |rate| HOUR / rate)
    }

    /// The number of connection slots.
    pub(crate) fn slots(&self) -> u32 {
        let per_hour = (HOUR.as_secs() / CONNECTION_IDLE_MAX.as_secs()) as u32;
        let useful = hourly_rate(&self.limit).map_or(u32::MAX, |rate| rate.div_ceil(per_hour));
        let useful = useful.max(if self.limit.is_wide {
            WIDE_SLOTS_MIN
        } else {
            1
        });
        match self.limit.connections {
            0 => useful,
            connections => connections.min(useful),
        }
    }

    pub(crate) fn pause_left(&self, now: Instant) -> Duration {
        let until = self.paused_until;
        until.map_or(Duration::ZERO, |until| until.saturating_duration_since(now))
    }

    /// When the next message may begin; `None`: after a permit is reported.
    pub(crate) fn due(&self, now: Instant) -> Option<Instant> {
        let spaced = self.meter.spaced_at(self.interval(), now);
        match self.is_learned {
            true => Some(spaced.max(now + self.pause_left(now))),
            false => {
                let room = self
                    .meter
                    .capacity_at(&self.limit, self.load.outstanding, now);
                Some(spaced.max(room?))
            }
        }
    }

    pub(crate) fn record_used(&mut self, count: u32, now: Instant) {
        if !self.is_learned {
            self.meter.record_used(&self.limit, count, now);
        }
    }

    /// Nothing that it remembers counts any more.
    pub(crate) fn is_stale(&self, now: Instant) -> bool {
        let memory = if self.is_learned { HOUR / 60 } else { HOUR };
        now >= self.last_referenced + memory
    }
}
