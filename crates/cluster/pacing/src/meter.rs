//! Decides when a rate limit allows the next message.
//!
//! Two rules apply together. First, message permits (each allows one message) are spaced evenly,
//! which needs no history and so survives a leader change. Second, a permit counts against its
//! second, minute or hour window from when it is granted until one full window after the host
//! responded. No delay between allocator, node and host can therefore exceed the limit as the host
//! sees it.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use proto::v1;

const RATE_LIMIT_WINDOWS: [Duration; 3] = [
    Duration::from_secs(1),
    Duration::from_secs(60),
    Duration::from_secs(3600),
];
/// How much lost time the even spacing of messages may make up after a permit was granted late.
/// Needed because timers are coarser than the intervals of high rates.
const CATCH_UP_MAX: Duration = Duration::from_millis(50);
/// Number of time buckets per sliding window. Messages within one bucket are merged and recorded at
/// the latest one's time.
const BUCKETS_PER_WINDOW: u32 = 1000;

/// Counts the messages sent within one sliding time window.
#[derive(Debug, Default)]
struct SlidingWindow {
    /// Time buckets, oldest first: the times of the first and last message in each, and its message
    /// count.
    groups: VecDeque<(Instant, Instant, u32)>,
    total: u32,
}

impl SlidingWindow {
    fn record_messages(&mut self, count: u32, span: Duration, now: Instant) {
        while let Some((.., old)) = self.groups.pop_front_if(|(_, last, _)| *last + span <= now) {
            self.total = self.total.saturating_sub(old);
        }
        debug_assert!(
            !self.groups.is_empty() || self.total == 0,
            "an empty window still counts uses"
        );
        self.total = self.total.saturating_add(count);
        match self.groups.back_mut() {
            Some((first, last, sum)) if now < *first + span / BUCKETS_PER_WINDOW => {
                (*last, *sum) = (now, sum.saturating_add(count));
            }
            _ => self.groups.push_back((now, now, count)),
        }
    }

    /// Returns when the window will hold fewer than `threshold` messages, or `None` if it already
    /// does.
    fn falls_below_at(&self, threshold: u32, span: Duration) -> Option<Instant> {
        let (mut left, mut at) = (self.total, None);
        for (_, last, count) in &self.groups {
            if left < threshold {
                break;
            }
            (left, at) = (left.saturating_sub(*count), Some(*last + span));
        }
        at
    }
}

#[derive(Debug)]
pub(crate) struct RateMeter {
    /// Scheduled time of the last granted message permit, from which the next one is spaced.
    last: Option<Instant>,
    uses: [SlidingWindow; 3],
}

fn max_messages_per_window(limit: &v1::SharedLimit) -> [u32; 3] {
    [limit.per_second, limit.per_minute, limit.per_hour]
}

impl RateMeter {
    /// Creates a meter. `last` is the latest time an earlier allocator's permits may have been
    /// used.
    pub(crate) fn new(last: Option<Instant>) -> RateMeter {
        let uses = Default::default();
        RateMeter { last, uses }
    }

    /// Returns when even spacing allows the next permit, or `now` if it already does.
    pub(crate) fn next_evenly_spaced_time(&self, interval: Duration, now: Instant) -> Instant {
        self.last.map_or(now, |last| now.max(last + interval))
    }

    /// Returns when the per-second, per-minute and per-hour windows all have room for a message
    /// beyond the `outstanding` permits. Returns `None` if an outstanding permit must be reported
    /// first.
    pub(crate) fn next_window_capacity_time(
        &self,
        limit: &v1::SharedLimit,
        outstanding: u32,
        now: Instant,
    ) -> Option<Instant> {
        let mut at = now;
        for ((rate, span), uses) in max_messages_per_window(limit)
            .into_iter()
            .zip(RATE_LIMIT_WINDOWS)
            .zip(&self.uses)
        {
            if rate > 0 {
                let threshold = rate
                    .checked_sub(outstanding)
                    .filter(|threshold| *threshold > 0)?;
                at = at.max(uses.falls_below_at(threshold, span).unwrap_or(now));
            }
        }
        Some(at)
    }

    pub(crate) fn record_permit_granted(&mut self, interval: Duration, now: Instant) {
        let earliest = now.checked_sub(CATCH_UP_MAX).unwrap_or(now);
        let due = self.last.map_or(now, |last| earliest.max(last + interval));
        self.last = Some(due);
    }

    /// Records `count` messages that the host has received by `now`.
    pub(crate) fn record_messages_sent(
        &mut self,
        limit: &v1::SharedLimit,
        count: u32,
        now: Instant,
    ) {
        for ((rate, span), uses) in max_messages_per_window(limit)
            .into_iter()
            .zip(RATE_LIMIT_WINDOWS)
            .zip(&mut self.uses)
        {
            if rate > 0 && count > 0 {
                uses.record_messages(count, span, now);
            }
        }
    }
}
