//! Cluster time, and its offset from the wall clock.
//!
//! Due times and expiries are in cluster time. A leader writes it into each log entry, and it never
//! goes backwards. Within a Raft term it follows the leader's monotonic clock, plus any time the
//! machine was suspended. Between terms it advances by the elapsed wall time, unless that exceeds
//! [`GAP_MAX_MS`]: a long outage and a wrong clock look the same, and expiry cannot be undone.
//!
//! Cluster time can therefore permanently lag or lead the wall clock. Message IDs and all times
//! that clients send or see are in wall time, and [`ClockOffset`] converts them. Wall time is taken
//! from a majority of the Raft voters' clocks, so one wrong clock has no effect.

use std::time::{Duration, Instant};

use bytes::Bytes;
use queue::{Rows, Timestamp};

use crate::planted::{Mutation as Bug, planted};

/// Maximum difference between two wall clocks that are still considered to agree.
pub const WALL_TOLERANCE: Duration = Duration::from_secs(60);

pub(super) const TOLERANCE_MS: u64 = WALL_TOLERANCE.as_millis() as u64;

/// The longest time between two Raft leader terms, in milliseconds, that is counted as elapsed
/// cluster time. It covers a machine that is off overnight, and is small compared with the default
/// lifetimes of mail and suppressions.
const GAP_MAX_MS: u64 = 24 * 60 * 60 * 1000;

/// Minimum machine suspend time that is counted, in milliseconds. Smaller values are noise from
/// reading two clocks one after the other.
const SUSPEND_MIN_MS: u64 = 1_000;

/// Key of the replicated record that stores a nonzero offset between cluster time and wall time, so
/// that the next leader can measure the time between terms.
pub(super) const OFFSET_KEY: Bytes = Bytes::from_static(b"clock/offset");

/// Cluster time minus wall time, in milliseconds. It is 0 unless a clock has jumped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockOffset(pub i64);

impl ClockOffset {
    fn between(time_ms: u64, wall_ms: u64) -> ClockOffset {
        if time_ms.abs_diff(wall_ms) <= TOLERANCE_MS {
            return ClockOffset(0);
        }
        ClockOffset(time_ms.wrapping_sub(wall_ms) as i64)
    }

    /// Reads the offset that the shard's previous leader stored, or 0 if there is none.
    pub fn stored(rows: &mut impl Rows) -> ClockOffset {
        let record = rows.records().get(&OFFSET_KEY);
        let bytes = record.and_then(|record| record.value.first_chunk().copied());
        ClockOffset(bytes.map_or(0, i64::from_be_bytes))
    }

    /// Converts cluster time to milliseconds since the epoch.
    pub fn to_wall(self, time: Timestamp) -> u64 {
        shift(time.0, self.0.saturating_neg())
    }

    /// Converts milliseconds since the epoch to cluster time.
    pub fn to_cluster(self, wall_ms: u64) -> Timestamp {
        Timestamp(shift(wall_ms, self.0))
    }
}

/// Adds the signed offset `by` to a time in milliseconds. On the wire 0 means "no time", so 0 stays
/// 0 and any other result is at least 1.
fn shift(ms: u64, by: i64) -> u64 {
    if ms == 0 {
        return 0;
    }
    ms.saturating_add_signed(by).max(1)
}

/// The lower and the upper median of the voters' clocks. They are equal for an odd number.
fn medians(own_ms: u64, others: &[u64]) -> (u64, u64) {
    let mut all: Vec<u64> = others.iter().copied().chain([own_ms]).collect();
    all.sort_unstable();
    (all[(all.len() - 1) / 2], all[all.len() / 2])
}

/// The cluster clock for one leader term.
#[derive(Debug, Clone)]
pub(super) struct ClusterClock {
    base: u64,
    since: Instant,
    highest: u64,
    pub(super) offset: ClockOffset,
    /// The machine's total suspend time already included in `base`, in ms.
    counted_suspend_ms: Option<u64>,
    /// The known clocks disagree and there is no majority, so `offset` may be wrong.
    pub(super) is_disputed: bool,
    /// Whether this node's wall clock disagrees with the majority. `None` before the first check.
    pub(super) outvoted: Option<bool>,
    pub(super) next_check: Instant,
}

impl ClusterClock {
    /// Creates a new leader's clock. It shows wall time until [`ClusterClock::resume`].
    pub(super) fn new(own_ms: u64, others: &[u64], now: Instant) -> Self {
        // If there are two median clocks, use the earlier one, because the later one could expire
        // mail too soon.
        let (median, upper) = medians(own_ms, others);
        let agrees = own_ms.abs_diff(median) <= TOLERANCE_MS;
        let base = if agrees { own_ms } else { median };
        ClusterClock {
            base,
            since: now,
            highest: base,
            offset: ClockOffset(0),
            counted_suspend_ms: None,
            is_disputed: upper - median > TOLERANCE_MS,
            outvoted: None,
            next_check: now,
        }
    }

    /// Resumes cluster time from `previous`, the time of the last log entry of earlier terms.
    /// `stored` is the clock offset saved by the previous leader.
    pub(super) fn resume(&mut self, previous: Timestamp, stored: ClockOffset, now: Instant) {
        let wall_ms = self.wall_ms(now);
        let is_new = previous.0 == 0;
        let is_credible = |ms: &u64| {
            *ms <= previous.plus(GAP_MAX_MS).0 || is_new || planted(Bug::FollowsClockJump)
        };
        // Try the plain wall time before the stored offset, so that correcting a wrong clock
        // resets the offset to zero.
        let caught_up = Some(wall_ms).filter(|ms| ms + TOLERANCE_MS >= previous.0);
        let mut candidates = caught_up.into_iter().chain([stored.to_cluster(wall_ms).0]);
        let credible = candidates.find(is_credible);
        let time = credible.unwrap_or(previous.0).max(previous.0);
        (self.base, self.highest, self.since) = (time, time, now);
        let offset = ClockOffset::between(time, wall_ms);
        // Keep the stored offset if the new one is within tolerance. Otherwise small differences
        // between successive leaders' clocks would accumulate.
        let is_unchanged = offset.0 != 0 && offset.0.abs_diff(stored.0) <= TOLERANCE_MS;
        self.offset = if is_unchanged { stored } else { offset };
    }

    /// Returns cluster time, which is monotonic.
    pub(super) fn now(&mut self, now: Instant) -> Timestamp {
        let elapsed = now.saturating_duration_since(self.since).as_millis() as u64;
        self.highest = self.highest.max(self.base + elapsed);
        Timestamp(self.highest)
    }

    pub(super) fn wall_ms(&mut self, now: Instant) -> u64 {
        let time = self.now(now);
        self.offset.to_wall(time)
    }

    /// Advances the clock by any new suspend time. `total_ms` is the machine's total suspend time
    /// since boot.
    pub(super) fn record_suspend_time(&mut self, total_ms: u64) {
        let before = *self.counted_suspend_ms.get_or_insert(total_ms);
        let more = total_ms.saturating_sub(before);
        if more >= SUSPEND_MIN_MS {
            self.base = self.base.saturating_add(more);
            self.counted_suspend_ms = Some(total_ms);
        }
    }

    /// Changes the offset if most of the voters' clocks have moved. Cluster time is unaffected.
    pub(super) fn update_offset(&mut self, own_ms: u64, others: &[u64], now: Instant) {
        let (lower, upper) = medians(own_ms, others);
        self.is_disputed = upper - lower > TOLERANCE_MS;
        let wall_ms = self.wall_ms(now);
        let agreed_ms = wall_ms.clamp(lower, upper);
        if agreed_ms.abs_diff(wall_ms) > TOLERANCE_MS {
            self.offset = ClockOffset::between(self.now(now).0, agreed_ms);
        }
    }
}

#[cfg(test)]
#[expect(
    clippy::disallowed_methods,
    reason = "an Instant comes from nowhere else"
)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;
    const MONTH: u64 = 720 * HOUR;
    const START_MS: u64 = 1_760_000_000_000;
    const LAG: i64 = -(MONTH as i64);

    #[test]
    fn only_plausible_time_between_terms_is_counted() {
        let now = Instant::now();
        for (what, previous, stored, wall, time, offset) in [
            ("a new shard", 0, 0, START_MS, START_MS, 0),
            (
                "a night",
                START_MS,
                0,
                START_MS + 14 * HOUR,
                START_MS + 14 * HOUR,
                0,
            ),
            (
                "a clock that is slightly late",
                START_MS,
                0,
                START_MS - 900,
                START_MS,
                0,
            ),
            (
                "a jump forward",
                START_MS,
                0,
                START_MS + MONTH,
                START_MS,
                LAG,
            ),
            (
                "a night after it",
                START_MS,
                LAG,
                START_MS + MONTH + HOUR,
                START_MS + HOUR,
                LAG,
            ),
            (
                "a late clock after it",
                START_MS,
                LAG,
                START_MS + MONTH - 900,
                START_MS,
                LAG,
            ),
            (
                "a second jump",
                START_MS,
                LAG,
                START_MS + 2 * MONTH,
                START_MS,
                2 * LAG,
            ),
            (
                "its correction",
                START_MS,
                LAG,
                START_MS + HOUR,
                START_MS + HOUR,
                0,
            ),
            ("a jump back", START_MS, 0, START_MS - MONTH, START_MS, -LAG),
            (
                "an hour later",
                START_MS,
                -LAG,
                START_MS - MONTH + HOUR,
                START_MS + HOUR,
                -LAG,
            ),
            (
                "its correction",
                START_MS,
                -LAG,
                START_MS + HOUR,
                START_MS + HOUR,
                0,
            ),
        ] {
            let mut clock = ClusterClock::new(wall, &[], now);
            clock.resume(Timestamp(previous), ClockOffset(stored), now);
            let found = (clock.now(now).0, clock.offset.0);
            assert_eq!(found, (time, offset), "{what}");
        }
    }

    #[test]
    fn time_follows_the_monotonic_clock_and_never_goes_back() {
        let start = Instant::now();
        let mut clock = ClusterClock::new(START_MS, &[START_MS + 50], start);
        let later = start + Duration::from_secs(3);
        assert_eq!(clock.now(later), Timestamp(START_MS + 3_000));
        assert_eq!(clock.now(start), Timestamp(START_MS + 3_000));
    }

    #[test]
    fn one_wrong_clock_is_outvoted() {
        let now = Instant::now();
        for others in [&[START_MS, START_MS][..], &[START_MS]] {
            let mut clock = ClusterClock::new(START_MS + HOUR, others, now);
            for own_ms in [START_MS + MONTH, START_MS - MONTH] {
                clock.update_offset(own_ms, others, now);
                assert_eq!((clock.now(now).0, clock.wall_ms(now)), (START_MS, START_MS));
            }
        }
    }

    #[test]
    fn a_jump_of_most_clocks_moves_only_wall_time() {
        let now = Instant::now();
        let mut clock = ClusterClock::new(START_MS, &[], now);
        for wall_ms in [START_MS + MONTH, START_MS - HOUR, START_MS] {
            clock.update_offset(START_MS, &[wall_ms, wall_ms], now);
            assert_eq!((clock.now(now).0, clock.wall_ms(now)), (START_MS, wall_ms));
        }
    }

    #[test]
    fn sleep_counts_as_elapsed_time() {
        let now = Instant::now();
        let mut clock = ClusterClock::new(START_MS, &[], now);
        clock.record_suspend_time(5 * HOUR);
        assert_eq!(clock.now(now), Timestamp(START_MS), "slept before");
        clock.record_suspend_time(5 * HOUR + 3);
        assert_eq!(clock.now(now), Timestamp(START_MS), "noise");
        clock.record_suspend_time(13 * HOUR);
        clock.record_suspend_time(13 * HOUR + 3);
        clock.update_offset(START_MS + 8 * HOUR, &[], now);
        assert_eq!((clock.now(now).0, clock.offset.0), (START_MS + 8 * HOUR, 0));
    }

    #[test]
    fn zero_timestamp_is_preserved() {
        assert_eq!(ClockOffset(LAG).to_wall(Timestamp(0)), 0);
        assert_eq!(ClockOffset(LAG).to_cluster(5), Timestamp(1));
    }
}
