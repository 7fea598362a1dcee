//! How many recipients a smart host may still have: pure. An hour of every day counts as a whole.

use proto::v1::{ReservedHour, ReservedRecipients};

const HOUR_MS: u64 = 60 * 60 * 1000;
/// Hours before this one that count. A day, one more because each begins somewhere within its first, and one because delivery nodes use
/// what they reserved up to an hour later.
const HOURS_BEFORE: u64 = 25;

/// What becomes of a wish.
#[derive(Debug, PartialEq)]
pub enum Reserved {
    /// So many recipients, and what is to be kept from now on.
    Some(u32, ReservedRecipients),
    /// None before this time, ms since 1970.
    Later(u64),
}

/// Up to `wanted` recipients out of `limit`.
pub fn reserve(mut kept: ReservedRecipients, limit: u32, wanted: u32, now_ms: u64) -> Reserved {
    let this = now_ms / HOUR_MS;
    kept.hours.retain(|one| one.hour + HOURS_BEFORE >= this);
    // What a clock that ran ahead has written counts from now on, and so for one more day only.
    let mut is_redated = false;
    for one in kept.hours.iter_mut().filter(|one| one.hour > this + 1) {
        (one.hour, is_redated) = (this, true);
    }
    let used: u64 = kept.hours.iter().map(|one| u64::from(one.recipients)).sum();
    let left = u64::from(limit).saturating_sub(used);
    let granted = wanted.min(u32::try_from(left).unwrap_or(u32::MAX));
    if granted == 0 && !is_redated {
        let oldest = kept.hours.iter().map(|one| one.hour).min();
        let free = oldest.unwrap_or(this) + HOURS_BEFORE + 1;
        return Reserved::Later(free * HOUR_MS);
    }
    match kept.hours.iter_mut().find(|one| one.hour == this) {
        Some(hour) => hour.recipients = hour.recipients.saturating_add(granted),
        None => kept.hours.push(ReservedHour {
            hour: this,
            recipients: granted,
        }),
    }
    Reserved::Some(granted, kept)
}

/// Nothing of it counts any more.
pub fn is_over(kept: &ReservedRecipients, now_ms: u64) -> bool {
    let this = now_ms / HOUR_MS;
    kept.hours.iter().all(|one| one.hour + HOURS_BEFORE < this)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const START: u64 = 500_000 * HOUR_MS;

    #[test]
    fn what_is_used_up_is_free_again_a_day_later() {
        let none = ReservedRecipients::default();
        let Reserved::Some(80, kept) = reserve(none, 100, 80, START + 1) else {
            panic!("there is room");
        };
        let Reserved::Some(20, kept) = reserve(kept, 100, 80, START + 2 * HOUR_MS) else {
            panic!("there is room for twenty");
        };
        let free = START + 26 * HOUR_MS;
        let later = reserve(kept.clone(), 100, 1, START + 3 * HOUR_MS);
        assert_eq!(later, Reserved::Later(free));
        assert_eq!(
            reserve(kept.clone(), 100, 1, free - 1),
            Reserved::Later(free)
        );
        assert!(matches!(
            reserve(kept.clone(), 100, 90, free),
            Reserved::Some(80, _)
        ));
        assert!(!is_over(&kept, free) && is_over(&kept, free + 2 * HOUR_MS));
        // A limit that was lowered below what is used.
        assert_eq!(
            reserve(kept, 10, 1, START + 3 * HOUR_MS),
            Reserved::Later(free)
        );
    }

    #[test]
    fn what_a_clock_ahead_reserved_is_free_a_day_after_its_correction() {
        let ahead = START + 720 * HOUR_MS;
        let Reserved::Some(100, kept) = reserve(Default::default(), 100, 100, ahead) else {
            panic!("there is room");
        };
        let Reserved::Some(0, kept) = reserve(kept, 100, 1, START) else {
            panic!("the new date is stored");
        };
        let free = START + 26 * HOUR_MS;
        assert_eq!(reserve(kept, 100, 1, START), Reserved::Later(free));
    }

    proptest! {
        /// Whenever within the next hour a node uses what it was granted.
        #[test]
        fn no_24_hours_have_more_than_the_limit(
            wishes in proptest::collection::vec((0u64..5 * HOUR_MS, 1u32..60, 0u64..HOUR_MS), 1..80), limit in 1u32..200,
        ) {
            let (mut kept, mut now, mut used) = (ReservedRecipients::default(), START, Vec::new());
            for (pause, wanted, later) in wishes {
                now += pause;
                if let Reserved::Some(granted, next) = reserve(kept.clone(), limit, wanted, now) {
                    prop_assert!(granted > 0 && granted <= wanted);
                    used.push((now + later, granted));
                    kept = next;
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
