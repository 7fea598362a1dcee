//! Decides when a rate limit allows the next message.
//!
//! Two rules apply together. First, permits are spaced evenly, which needs no history and so
//! survives a leader change. Second, a permit counts against its second, minute or hour window from
//! when it is granted until one full window after the host responded. No delay between allocator,
//! node and host can therefore exceed the limit as the host sees it.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use proto::v1;

const WINDOWS: [Duration; 3] = [
    Duration::from_secs(1),
    Duration::from_secs(60),
    Duration::from_secs(3600),
];
/// How far the spacing may catch up after a late permit. Timers are coarser than the intervals of
/// high rates.
const CATCH_UP: Duration = Duration::from_millis(50);
/// Uses within 1/`RESOLUTION` of a window are merged and recorded at the later time.
const RESOLUTION: u32 = 1000;

/// Permits used within one sliding window.
#[derive(Debug, Default)]
struct SlidingWindow {
    /// First use, last use and count of each group.
    groups: VecDeque<(Instant, Instant, u32)>,
    total: u32,
}

impl SlidingWindow {
    fn add(&mut self, count: u32, span: Duration, now: Instant) {
        while let Some((.., old)) = self.groups.pop_front_if(|(_, last, _)| *last + span <= now) {
            self.total = self.total.saturating_sub(old);
        }
        debug_assert!(
            !self.groups.is_empty() || self.total == 0,
            "an empty window still counts uses"
        );
        self.total = self.total.saturating_add(count);
        match self.groups.back_mut() {
            Some((first, last, sum)) if now < *first + span / RESOLUTION => {
                (*last, *sum) = (now, sum.saturating_add(count));
            }
            _ => self.groups.push_back((now, now, count)),
        }
    }

    /// Returns when the window will hold fewer than `room` uses, or `None` if it already does.
    fn below_at(&self, room: u32, span: Duration) -> Option<Instant> {
        let (mut left, mut at) = (self.total, None);
        for (_, last, count) in &self.groups {
            if left < room {
                break;
            }
            (left, at) = (left.saturating_sub(*count), Some(*last + span));
        }
        at
    }
}

#[derive(Debug)]
pub(crate) struct Meter {
    /// When the last permit was due.
    last: Option<Instant>,
    uses: [SlidingWindow; 3],
}

fn rates(limit: &v1::SharedLimit) -> [u32; 3] {
    [limit.per_second, limit.per_minute, limit.per_hour]
}

impl Meter {
    /// Creates a meter. `last` is the latest time an earlier allocator's permits may have been
    /// used.
    pub(crate) fn new(last: Option<Instant>) -> Meter {
        let uses = Default::default();
        Meter { last, uses }
    }

    /// Returns when even spacing allows the next permit, or `now` if it already does.
    pub(crate) fn spaced_at(&self, interval: Duration, now: Instant) -> Instant {
        self.last.map_or(now, |last| now.max(last + interval))
    }

    /// Returns when every window has capacity beyond the `outstanding` permits, or `None` if one of
    /// them must be reported first.
    pub(crate) fn capacity_at(
        &self,
        limit: &v1::SharedLimit,
        outstanding: u32,
        now: Instant,
    ) -> Option<Instant> {
        let mut at = now;
        for ((rate, span), uses) in rates(limit).into_iter().zip(WINDOWS).zip(&self.uses) {
            if rate > 0 {
                let room = rate.checked_sub(outstanding).filter(|room| *room > 0)?;
                at = at.max(uses.below_at(room, span).unwrap_or(now));
            }
        }
        Some(at)
    }

    pub(crate) fn record_grant(&mut self, interval: Duration, now: Instant) {
        let earliest = now.checked_sub(CATCH_UP).unwrap_or(now);
        let due = self.last.map_or(now, |last| earliest.max(last + interval));
        self.last = Some(due);
    }

    /// Records `count` messages that the host has received by `now`.
    pub(crate) fn record_used(&mut self, limit: &v1::SharedLimit, count: u32, now: Instant) {
        for ((rate, span), uses) in rates(limit).into_iter().zip(WINDOWS).zip(&mut self.uses) {
            if rate > 0 && count > 0 {
                uses.add(count, span, now);
            }
        }
    }
}
