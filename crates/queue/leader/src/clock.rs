//! Cluster time, and its offset from the wall clock.
//!
//! Due times and expiries are in cluster time. A leader writes it into each log entry, and it never
//! goes backwards. Within a Raft term it follows the leader's monotonic clock, plus any time the
//! machine was suspended. Between terms it advances by the elapsed wall time, unless that exceeds
//! [`TIME_BETWEEN_TERMS_MAX_MS`]: a long outage and a wrong clock look the same, and expiry cannot
//! be undone.
//!
//! Cluster time can therefore permanently lag or lead the wall clock. Message IDs and all times
//! that clients send or see are in wall time, and [`ClockOffset`] converts them. Wall time is taken
//! from a majority of the Raft voters' clocks, so one wrong clock has no effect.

use std::time::{Duration, Instant};

use bytes::Bytes;
use queue::{Rows, Timestamp};

use crate::planted::{PlantedBug as Bug, planted};

/// Maximum difference between two wall clocks that are still considered to agree.
pub const WALL_CLOCK_SKEW_TOLERANCE: Duration = Duration::from_secs(60);

pub(super) const CLOCK_SKEW_TOLERANCE_MS: u64 = WALL_CLOCK_SKEW_TOLERANCE.as_millis() as u64;

/// The longest time between two Raft leader terms, in milliseconds, that is counted as elapsed
/// cluster time. It covers a machine that is off overnight, and is small compared with the default
/// lifetimes of mail and suppressions.
const TIME_BETWEEN_TERMS_MAX_MS: u64 = 24 * 60 * 60 * 1000;

/// Minimum machine suspend time that is counted, in milliseconds. Smaller values are noise from
/// reading two clocks one after the other.
const SUSPEND_MIN_MS: u64 = 1_000;

/// Key of the replicated record that stores a nonzero offset between cluster time and wall time, so
/// that the next leader can measure the time between terms.
pub(super) const CLOCK_OFFSET_RECORD_KEY: Bytes = Bytes::from_static(b"clock/offset");

/// Cluster time minus wall time, in milliseconds. It is 0 unless a clock has jumped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockOffset(pub i64);

impl ClockOffset {
    fn from_cluster_and_wall_time(time_ms: u64, wall_ms: u64) -> ClockOffset {
        if time_ms.abs_diff(wall_ms) <= CLOCK_SKEW_TOLERANCE_MS {
            return ClockOffset(0);
        }
        ClockOffset(time_ms.wrapping_sub(wall_ms) as i64)
    }

    /// Reads the offset that the shard's previous leader stored, or 0 if there is none.
    pub fn load_stored(rows: &mut impl Rows) -> ClockOffset {
        let record = rows.records().get(&CLOCK_OFFSET_RECORD_KEY);
        let bytes = record.and_then(|record| record.value.first_chunk().copied());
        ClockOffset(bytes.map_or(0, i64::from_be_bytes))
    }

    /// Converts cluster time to milliseconds since the epoch.
    pub fn to_wall_ms(self, time: Timestamp) -> u64 {
        shift_nonzero_time(time.0, self.0.saturating_neg())
    }

    /// Converts milliseconds since the epoch to cluster time.
    pub fn to_cluster_time(self, wall_ms: u64) -> Timestamp {
        Timestamp(shift_nonzero_time(wall_ms, self.0))
    }
}

/// Adds the signed offset `by` to a time in milliseconds. On the wire 0 means "no time", so 0 stays
/// 0 and any other result is at least 1.
fn shift_nonzero_time(ms: u64, by: i64) -> u64 {
    if ms == 0 {
        return 0;
    }
    ms.saturating_add_signed(by).max(1)
}

/// Returns the lower and upper median of this node's and the other Raft voters' wall clocks, in ms.
/// The two are equal for an odd number of clocks.
fn lower_and_upper_median(own_ms: u64, others: &[u64]) -> (u64, u64) {
    let mut all: Vec<u64> = others.iter().copied().chain([own_ms]).collect();
    all.sort_unstable();
    (all[(all.len() - 1) / 2], all[all.len() / 2])
}

/// The source of cluster time (the monotonic time written into log entries) during one Raft leader
/// term.
#[derive(Debug, Clone)]
pub(super) struct ClusterClock {
    base: u64,
    since: Instant,
    highest: u64,
    pub(super) offset: ClockOffset,
    /// The machine's total suspend time already included in `base`, in ms.
    counted_suspend_ms: Option<u64>,
    /// The Raft voters' wall clocks disagree and there is no majority, so the offset between
    /// cluster time and wall time may be wrong.
    pub(super) is_disputed: bool,
    /// Whether this node's wall clock disagrees with the majority. `None` before the first check.
    pub(super) outvoted: Option<bool>,
    pub(super) next_check: Instant,
}

impl ClusterClock {
    /// Creates a new leader's clock. It shows wall time until
    /// [`ClusterClock::resume_from_previous_term`].
    pub(super) fn new(own_ms: u64, others: &[u64], now: Instant) -> Self {
        // If there are two median clocks, use the earlier one, because the later one could expire
        // mail too soon.
        let (median, upper) = lower_and_upper_median(own_ms, others);
        let agrees = own_ms.abs_diff(median) <= CLOCK_SKEW_TOLERANCE_MS;
        let base = if agrees { own_ms } else { median };
        ClusterClock {
            base,
            since: now,
            highest: base,
            offset: ClockOffset(0),
            counted_suspend_ms: None,
            is_disputed: upper - median > CLOCK_SKEW_TOLERANCE_MS,
            outvoted: None,
            next_check: now,
        }
    }

    /// Resumes cluster time from `previous`, the time of the last log entry of earlier terms.
    /// `stored` is the clock offset saved by the previous leader.
    pub(super) fn resume_from_previous_term(
        &mut self,
        previous: Timestamp,
        stored: ClockOffset,
        now: Instant,
    ) {
        let wall_ms = self.wall_ms(now);
        let is_new = previous.0 == 0;
        let is_credible = |ms: &u64| {
            *ms <= previous.plus_ms(TIME_BETWEEN_TERMS_MAX_MS).0
                || is_new
                || planted(Bug::FollowsClockJump)
        };
        // Try the plain wall time before the stored offset, so that correcting a wrong clock
        // resets the offset to zero.
        let caught_up = Some(wall_ms).filter(|ms| ms + CLOCK_SKEW_TOLERANCE_MS >= previous.0);
        let mut candidates = caught_up
            .into_iter()
            .chain([stored.to_cluster_time(wall_ms).0]);
        let credible = candidates.find(is_credible);
        let time = credible.unwrap_or(previous.0).max(previous.0);
        (self.base, self.highest, self.since) = (time, time, now);
        let offset = ClockOffset::from_cluster_and_wall_time(time, wall_ms);
        // Keep the stored offset if the new one is within tolerance. Otherwise small differences
        // between successive leaders' clocks would accumulate.
        let is_unchanged = offset.0 != 0 && offset.0.abs_diff(stored.0) <= CLOCK_SKEW_TOLERANCE_MS;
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
        self.offset.to_wall_ms(time)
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

    /// Changes the offset between cluster time and wall time if most of the Raft voters' wall
    /// clocks have moved. Cluster time is unaffected.
    pub(super) fn update_offset(&mut self, own_ms: u64, others: &[u64], now: Instant) {
        let (lower, upper) = lower_and_upper_median(own_ms, others);
        self.is_disputed = upper - lower > CLOCK_SKEW_TOLERANCE_MS;
        let wall_ms = self.wall_ms(now);
        let agreed_ms = wall_ms.clamp(lower, upper);
        if agreed_ms.abs_diff(wall_ms) > CLOCK_SKEW_TOLERANCE_MS {
            self.offset = ClockOffset::from_cluster_and_wall_time(self.now(now).0, agreed_ms);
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

    const HOUR_MS: u64 = 3_600_000;
    const MONTH_MS: u64 = 720 * HOUR_MS;
    const START_WALL_TIME_MS: u64 = 1_760_000_000_000;
    const MONTH_BEHIND_OFFSET_MS: i64 = -(MONTH_MS as i64);

    #[test]
    fn only_plausible_time_between_terms_is_counted() {
        let now = Instant::now();
        for (what, previous, stored, wall, time, offset) in [
            (
                "a new shard",
                0,
                0,
                START_WALL_TIME_MS,
                START_WALL_TIME_MS,
                0,
            ),
            (
                "a night",
                START_WALL_TIME_MS,
                0,
                START_WALL_TIME_MS + 14 * HOUR_MS,
                START_WALL_TIME_MS + 14 * HOUR_MS,
                0,
            ),
            (
                "a clock that is slightly late",
                START_WALL_TIME_MS,
                0,
                START_WALL_TIME_MS - 900,
                START_WALL_TIME_MS,
                0,
            ),
            (
                "a jump forward",
                START_WALL_TIME_MS,
                0,
                START_WALL_TIME_MS + MONTH_MS,
                START_WALL_TIME_MS,
                MONTH_BEHIND_OFFSET_MS,
            ),
            (
                "a night after it",
                START_WALL_TIME_MS,
                MONTH_BEHIND_OFFSET_MS,
                START_WALL_TIME_MS + MONTH_MS + HOUR_MS,
                START_WALL_TIME_MS + HOUR_MS,
                MONTH_BEHIND_OFFSET_MS,
            ),
            (
                "a late clock after it",
                START_WALL_TIME_MS,
                MONTH_BEHIND_OFFSET_MS,
                START_WALL_TIME_MS + MONTH_MS - 900,
                START_WALL_TIME_MS,
                MONTH_BEHIND_OFFSET_MS,
            ),
            (
                "a second jump",
                START_WALL_TIME_MS,
                MONTH_BEHIND_OFFSET_MS,
                START_WALL_TIME_MS + 2 * MONTH_MS,
                START_WALL_TIME_MS,
                2 * MONTH_BEHIND_OFFSET_MS,
            ),
            (
                "its correction",
                START_WALL_TIME_MS,
                MONTH_BEHIND_OFFSET_MS,
                START_WALL_TIME_MS + HOUR_MS,
                START_WALL_TIME_MS + HOUR_MS,
                0,
            ),
            (
                "a jump back",
                START_WALL_TIME_MS,
                0,
                START_WALL_TIME_MS - MONTH_MS,
                START_WALL_TIME_MS,
                -MONTH_BEHIND_OFFSET_MS,
            ),
            (
                "an hour later",
                START_WALL_TIME_MS,
                -MONTH_BEHIND_OFFSET_MS,
                START_WALL_TIME_MS - MONTH_MS + HOUR_MS,
                START_WALL_TIME_MS + HOUR_MS,
                -MONTH_BEHIND_OFFSET_MS,
            ),
            (
                "its correction",
                START_WALL_TIME_MS,
                -MONTH_BEHIND_OFFSET_MS,
                START_WALL_TIME_MS + HOUR_MS,
                START_WALL_TIME_MS + HOUR_MS,
                0,
            ),
        ] {
            let mut clock = ClusterClock::new(wall, &[], now);
            clock.resume_from_previous_term(Timestamp(previous), ClockOffset(stored), now);
            let found = (clock.now(now).0, clock.offset.0);
            assert_eq!(found, (time, offset), "{what}");
        }
    }

    #[test]
    fn time_follows_the_monotonic_clock_and_never_goes_back() {
        let start = Instant::now();
        let mut clock = ClusterClock::new(START_WALL_TIME_MS, &[START_WALL_TIME_MS + 50], start);
        let later = start + Duration::from_secs(3);
        assert_eq!(clock.now(later), Timestamp(START_WALL_TIME_MS + 3_000));
        assert_eq!(clock.now(start), Timestamp(START_WALL_TIME_MS + 3_000));
    }

    #[test]
    fn one_wrong_clock_is_outvoted() {
        let now = Instant::now();
        for others in [
            &[START_WALL_TIME_MS, START_WALL_TIME_MS][..],
            &[START_WALL_TIME_MS],
        ] {
            let mut clock = ClusterClock::new(START_WALL_TIME_MS + HOUR_MS, others, now);
            for own_ms in [START_WALL_TIME_MS + MONTH_MS, START_WALL_TIME_MS - MONTH_MS] {
                clock.update_offset(own_ms, others, now);
                assert_eq!(
                    (clock.now(now).0, clock.wall_ms(now)),
                    (START_WALL_TIME_MS, START_WALL_TIME_MS)
                );
            }
        }
    }

    #[test]
    fn a_jump_of_most_clocks_moves_only_wall_time() {
        let now = Instant::now();
        let mut clock = ClusterClock::new(START_WALL_TIME_MS, &[], now);
        for wall_ms in [
            START_WALL_TIME_MS + MONTH_MS,
            START_WALL_TIME_MS - HOUR_MS,
            START_WALL_TIME_MS,
        ] {
            clock.update_offset(START_WALL_TIME_MS, &[wall_ms, wall_ms], now);
            assert_eq!(
                (clock.now(now).0, clock.wall_ms(now)),
                (START_WALL_TIME_MS, wall_ms)
            );
        }
    }

    #[test]
    fn machine_suspend_counts_as_elapsed_time() {
        let now = Instant::now();
        let mut clock = ClusterClock::new(START_WALL_TIME_MS, &[], now);
        clock.record_suspend_time(5 * HOUR_MS);
        assert_eq!(
            clock.now(now),
            Timestamp(START_WALL_TIME_MS),
            "slept before"
        );
        clock.record_suspend_time(5 * HOUR_MS + 3);
        assert_eq!(clock.now(now), Timestamp(START_WALL_TIME_MS), "noise");
        clock.record_suspend_time(13 * HOUR_MS);
        clock.record_suspend_time(13 * HOUR_MS + 3);
        clock.update_offset(START_WALL_TIME_MS + 8 * HOUR_MS, &[], now);
        assert_eq!(
            (clock.now(now).0, clock.offset.0),
            (START_WALL_TIME_MS + 8 * HOUR_MS, 0)
        );
    }

    #[test]
    fn zero_timestamp_is_preserved() {
        assert_eq!(
            ClockOffset(MONTH_BEHIND_OFFSET_MS).to_wall_ms(Timestamp(0)),
            0
        );
        assert_eq!(
            ClockOffset(MONTH_BEHIND_OFFSET_MS).to_cluster_time(5),
            Timestamp(1)
        );
    }
}
