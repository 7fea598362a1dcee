//! Daily recipient quota of a smart host or a new source address, tracked in hourly buckets.
//! Performs no I/O.

use proto::v1::{ReservedHour, ReservedRecipients};

const HOUR_MS: u64 = 60 * 60 * 1000;
/// Number of past hourly buckets that count against the daily recipient quota: 24, plus one because
/// a day can start mid-hour, plus one because delivery nodes use a reservation up to an hour later.
const QUOTA_LOOKBACK_HOURS: u64 = 25;

/// Result of a request to reserve recipients from a smart host's daily quota.
#[derive(Debug, PartialEq)]
pub enum QuotaReservationResult {
    /// The number of recipients granted, and the new state to store.
    Some(u32, ReservedRecipients),
    /// No quota is available before this time, in milliseconds since the Unix epoch.
    RetryAt(u64),
}

/// Reserves up to `wanted` recipients from the daily `limit`.
pub fn reserve(
    mut buckets: ReservedRecipients,
    limit: u32,
    wanted: u32,
    now_ms: u64,
) -> QuotaReservationResult {
    let current_hour = now_ms / HOUR_MS;
    buckets
        .hours
        .retain(|one| one.hour + QUOTA_LOOKBACK_HOURS >= current_hour);
    // Move buckets written by a fast clock to the current hour, so they count for only one more
    // day.
    let mut is_redated = false;
    for one in buckets
        .hours
        .iter_mut()
        .filter(|one| one.hour > current_hour + 1)
    {
        (one.hour, is_redated) = (current_hour, true);
    }
    let granted = wanted.min(limit.saturating_sub(used(&buckets, now_ms)));
    if granted == 0 && !is_redated {
        let oldest = buckets.hours.iter().map(|one| one.hour).min();
        let free = oldest.unwrap_or(current_hour) + QUOTA_LOOKBACK_HOURS + 1;
        return QuotaReservationResult::RetryAt(free * HOUR_MS);
    }
    match buckets
        .hours
        .iter_mut()
        .find(|one| one.hour == current_hour)
    {
        Some(hour) => hour.recipients = hour.recipients.saturating_add(granted),
        None => buckets.hours.push(ReservedHour {
            hour: current_hour,
            recipients: granted,
        }),
    }
    QuotaReservationResult::Some(granted, buckets)
}

/// Returns the reserved recipients that still count against the quota.
pub fn used(buckets: &ReservedRecipients, now_ms: u64) -> u32 {
    let hours = buckets.hours.iter();
    let recent = hours.filter(|one| one.hour + QUOTA_LOOKBACK_HOURS >= now_ms / HOUR_MS);
    recent.fold(0, |sum, one| sum.saturating_add(one.recipients))
}

/// Returns whether all reservations have expired.
pub fn all_reservations_expired(buckets: &ReservedRecipients, now_ms: u64) -> bool {
    let current_hour = now_ms / HOUR_MS;
    buckets
        .hours
        .iter()
        .all(|one| one.hour + QUOTA_LOOKBACK_HOURS < current_hour)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const START_TIME_MS: u64 = 500_000 * HOUR_MS;

    #[test]
    fn quota_is_released_after_a_day() {
        let none = ReservedRecipients::default();
        let QuotaReservationResult::Some(80, buckets) = reserve(none, 100, 80, START_TIME_MS + 1)
        else {
            panic!("there is room");
        };
        let QuotaReservationResult::Some(20, buckets) =
            reserve(buckets, 100, 80, START_TIME_MS + 2 * HOUR_MS)
        else {
            panic!("there is room for twenty");
        };
        let free = START_TIME_MS + 26 * HOUR_MS;
        let later = reserve(buckets.clone(), 100, 1, START_TIME_MS + 3 * HOUR_MS);
        assert_eq!(later, QuotaReservationResult::RetryAt(free));
        assert_eq!(
            reserve(buckets.clone(), 100, 1, free - 1),
            QuotaReservationResult::RetryAt(free)
        );
        assert!(matches!(
            reserve(buckets.clone(), 100, 90, free),
            QuotaReservationResult::Some(80, _)
        ));
        assert!(
            !all_reservations_expired(&buckets, free)
                && all_reservations_expired(&buckets, free + 2 * HOUR_MS)
        );
        // Nothing is granted when the limit has been lowered below the amount already used.
        assert_eq!(
            reserve(buckets, 10, 1, START_TIME_MS + 3 * HOUR_MS),
            QuotaReservationResult::RetryAt(free)
        );
    }

    #[test]
    fn future_reservation_expires_a_day_after_clock_fix() {
        let ahead = START_TIME_MS + 720 * HOUR_MS;
        let QuotaReservationResult::Some(100, buckets) =
            reserve(Default::default(), 100, 100, ahead)
        else {
            panic!("there is room");
        };
        let QuotaReservationResult::Some(0, buckets) = reserve(buckets, 100, 1, START_TIME_MS)
        else {
            panic!("the new date is stored");
        };
        let free = START_TIME_MS + 26 * HOUR_MS;
        assert_eq!(
            reserve(buckets, 100, 1, START_TIME_MS),
            QuotaReservationResult::RetryAt(free)
        );
    }

    proptest! {
        /// No 24-hour window exceeds the limit, no matter when in the following hour a node uses
        /// its reservation.
        #[test]
        fn no_24_hours_have_more_than_the_limit(
            requests in proptest::collection::vec(
                (0u64..5 * HOUR_MS, 1u32..60, 0u64..HOUR_MS),
                1..80,
            ),
            limit in 1u32..200,
        ) {
            let (mut buckets, mut now, mut used) =
                (ReservedRecipients::default(), START_TIME_MS, Vec::new());
            for (pause, wanted, later) in requests {
                now += pause;
                if let QuotaReservationResult::Some(granted, next) =
                    reserve(buckets.clone(), limit, wanted, now)
                {
                    prop_assert!(granted > 0 && granted <= wanted);
                    used.push((now + later, granted));
                    buckets = next;
                }
            }
            for (from, _) in &used {
                let day = used.iter().filter(|(at, _)| (*from..*from + 24 * HOUR_MS).contains(at));
                let sum: u32 = day.map(|(_, recipients)| recipients).sum();
                prop_assert!(sum <= limit, "{sum} of {limit}");
            }
        }
    }
}
