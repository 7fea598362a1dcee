//! The counters of one report row. They are integers, so sums do not depend on order.

use crate::event::{Event, EventDetail, EventKind};
use message::Reason;

// Number of the counter for successful deliveries that supersede an earlier bounce or expiry.
// Counter numbers are part of the storage and wire formats. Those from 1 up to this one equal the
// numbers of the event kinds.
const SUPERSEDED_FAILURES_COUNTER: u16 = 13;
/// Number of the counter for `Unsubscribed` events, whose own number is a bounce counter's.
const UNSUBSCRIBED_COUNTER: u16 = 0;
/// Base of the bounce counters. A bounce's reason number is added to it.
const BOUNCE_COUNTER_BASE: u16 = 13;
/// Number of the first latency counter. Each latency bucket has two consecutive counters:
/// delivered, then relayed.
const LATENCY_COUNTER_BASE: u16 = 32;
/// Number of non-latency counters, which are numbered below `LATENCY_COUNTER_BASE`.
const PLAIN_COUNTER_COUNT: usize = BOUNCE_COUNTER_BASE as usize + Reason::Other as usize + 1;
/// Number of latency histogram buckets: four for each power of two, up to 99 days.
const LATENCY_BUCKET_COUNT: u16 = 128;

/// Identifies the counter that an event increments: its kind, combined with its reason or latency
/// bucket.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct CounterId(pub u16);

impl CounterId {
    /// Every counter has a number below this.
    pub const COUNT: usize = (LATENCY_COUNTER_BASE + 2 * LATENCY_BUCKET_COUNT) as usize;
    /// Counts successful deliveries that supersede an earlier bounce or expiry. Such an event also
    /// increments its regular counter.
    pub const SUPERSEDED_FAILURES_COUNTER: Self = Self(SUPERSEDED_FAILURES_COUNTER);

    /// Returns the counter for an event that happened `latency_ms` after acceptance, or `None` for
    /// a `Gap` event.
    pub fn new(kind: EventKind, reason: Option<Reason>, latency_ms: u64) -> Option<Self> {
        Some(Self(match kind {
            EventKind::Gap => return None,
            EventKind::Delivered => LATENCY_COUNTER_BASE + 2 * latency_bucket_index(latency_ms),
            EventKind::Relayed => LATENCY_COUNTER_BASE + 2 * latency_bucket_index(latency_ms) + 1,
            EventKind::Bounced => BOUNCE_COUNTER_BASE + reason.unwrap_or(Reason::Other) as u16,
            EventKind::Unsubscribed => UNSUBSCRIBED_COUNTER,
            other => other as u16,
        }))
    }
}

fn latency_bucket_index(ms: u64) -> u16 {
    let shift = (ms | 4).ilog2() - 2;
    (4 * shift as u16 + (ms >> shift) as u16).min(LATENCY_BUCKET_COUNT - 1)
}

fn bucket_midpoint_ms(bucket: u16) -> u64 {
    let shift = (bucket / 4).saturating_sub(1);
    (u64::from(bucket - 4 * shift) << shift) + (1 << shift) / 2
}

/// A histogram of the time from acceptance, or from the send time of scheduled mail, until a next
/// hop took the message.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct LatencyHistogram {
    /// Bitmap of the non-empty buckets. Most domains get little mail, so most buckets are empty.
    used: u128,
    /// The count of each non-empty bucket, in bucket order.
    counts: Vec<u64>,
}

impl LatencyHistogram {
    /// Records one delivery.
    pub fn record(&mut self, ms: u64) {
        self.add_to_bucket(latency_bucket_index(ms), 1);
    }

    /// Returns the latency that `percent` (0 to 100) of deliveries did not exceed, accurate to 12.5
    /// %. Returns `None` if no deliveries were recorded.
    pub fn percentile_ms(&self, percent: f64) -> Option<u64> {
        let all: f64 = self.counts.iter().map(|count| *count as f64).sum();
        let rank = (all * percent / 100.0).min(all);
        let mut seen = 0.0;
        self.non_empty_buckets().find_map(|(bucket, count)| {
            seen += count as f64;
            (seen >= rank).then(|| bucket_midpoint_ms(bucket))
        })
    }

    #[inline]
    pub(super) fn add_to_bucket(&mut self, bucket: u16, count: u64) {
        let bit = 1u128 << bucket.min(LATENCY_BUCKET_COUNT - 1);
        let at = (self.used & (bit - 1)).count_ones() as usize;
        if self.used & bit == 0 {
            self.used |= bit;
            self.counts.insert(at, count);
        } else {
            self.counts[at] = self.counts[at].saturating_add(count);
        }
    }

    pub(super) fn non_empty_buckets(&self) -> impl Iterator<Item = (u16, u64)> + Clone {
        let mut left = self.used;
        self.counts.iter().map(move |count| {
            let bucket = left.trailing_zeros() as u16;
            left &= left - 1;
            (bucket, *count)
        })
    }
}

/// How many events of each kind there were.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct EventCounts {
    /// Latencies of delivered and relayed recipients.
    pub latency: LatencyHistogram,
    pub(super) plain: [u64; PLAIN_COUNTER_COUNT],
}

impl EventCounts {
    /// Returns the number of events of this kind. Gaps are not counted.
    pub fn count_for_kind(&self, kind: EventKind) -> u64 {
        match kind {
            EventKind::Gap => 0,
            EventKind::Unsubscribed => self.plain[usize::from(UNSUBSCRIBED_COUNTER)],
            other => self.plain[other as usize],
        }
    }

    /// `Bounced` events with this reason. Those without a reason count as `Other`.
    pub fn bounces_with_reason(&self, reason: Reason) -> u64 {
        self.plain[usize::from(BOUNCE_COUNTER_BASE) + reason as usize]
    }

    /// Successes whose recipient is also counted as bounced or expired.
    pub fn superseded_failures(&self) -> u64 {
        self.plain[usize::from(SUPERSEDED_FAILURES_COUNTER)]
    }

    /// Returns the total number of events.
    pub fn total_events(&self) -> u64 {
        let kinds = &self.plain[..usize::from(SUPERSEDED_FAILURES_COUNTER)];
        kinds.iter().copied().fold(0, u64::saturating_add)
    }

    /// Counts one event, unless it is about an archive copy.
    pub fn count_event(&mut self, event: &Event) {
        if event.is_archive {
            return;
        }
        let (reason, corrects) = match &event.detail {
            EventDetail::Attempt(attempt) => (attempt.reason, attempt.supersedes_failure),
            _ => (None, false),
        };
        if let Some(counter) = CounterId::new(event.kind, reason, event.latency_ms()) {
            self.increment_counter(counter, 1);
            self.increment_counter(CounterId::SUPERSEDED_FAILURES_COUNTER, corrects.into());
        }
    }

    /// Adds to one counter. Unknown counters are ignored.
    #[inline]
    pub fn increment_counter(&mut self, CounterId(number): CounterId, count: u64) {
        if let Some(number) = number.checked_sub(LATENCY_COUNTER_BASE) {
            self.add_to_non_latency_counter(EventKind::Delivered as u16 + number % 2, count);
            self.latency.add_to_bucket(number / 2, count);
            return;
        }
        self.add_to_non_latency_counter(number, count);
        if number > BOUNCE_COUNTER_BASE {
            self.add_to_non_latency_counter(EventKind::Bounced as u16, count);
        }
    }

    /// Adds all counts from `other`.
    pub fn merge(&mut self, other: &Self) {
        for (sum, count) in self.plain.iter_mut().zip(other.plain) {
            *sum = sum.saturating_add(count);
        }
        for (bucket, count) in other.latency.non_empty_buckets() {
            self.latency.add_to_bucket(bucket, count);
        }
    }

    #[inline]
    pub(super) fn add_to_non_latency_counter(&mut self, number: u16, count: u64) {
        if let Some(sum) = self.plain.get_mut(usize::from(number)) {
            *sum = sum.saturating_add(count);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_within_an_eighth() {
        let mut latency = LatencyHistogram::default();
        assert_eq!(latency.percentile_ms(50.0), None);
        (1..=100u64).rev().for_each(|n| latency.record(n.pow(4)));
        for percent in 1..=100u64 {
            let found = latency.percentile_ms(percent as f64).unwrap();
            assert!(
                found.abs_diff(percent.pow(4)) <= percent.pow(4) / 8,
                "p{percent}: {found}"
            );
        }
        assert_eq!(bucket_midpoint_ms(latency_bucket_index(0)), 0);
        assert_eq!(latency_bucket_index(u64::MAX), LATENCY_BUCKET_COUNT - 1);
    }

    #[test]
    fn scheduled_mail_is_not_late_and_an_unsubscribe_is_no_bounce() {
        let mut counts = EventCounts::default();
        for kind in [EventKind::Delivered, EventKind::Unsubscribed] {
            counts.count_event(&Event {
                kind,
                accepted_ms: 1,
                send_at_ms: 86_400_000,
                time_ms: 86_400_003,
                ..Event::default()
            });
        }
        assert_eq!(counts.latency.percentile_ms(50.0), Some(3));
        assert_eq!(counts.count_for_kind(EventKind::Unsubscribed), 1);
        assert_eq!(counts.count_for_kind(EventKind::Bounced), 0);
        assert_eq!(counts.total_events(), 2);
    }
}
