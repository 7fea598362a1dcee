//! Decides when a deferred item is retried or given up. Pure. Run by the leader and never by
//! `apply`, so the policy can change at runtime and replicas of different versions still agree.
//!
//! RFC 5321 4.5.4.1: "the sender MUST delay retrying a particular destination after one attempt has
//! failed", generally by at least 30 minutes, and "the give-up time generally needs to be at least
//! 4-5 days". The first retries here come sooner, because most deferrals are greylisting
//! (RFC 6647). The same clause allows this as "more sophisticated and variable strategies".

use crate::Timestamp;

const MINUTE_MS: u64 = 60 * 1000;
const HOUR_MS: u64 = 60 * MINUTE_MS;

/// Maximum message lifetime in a policy, in ms: 30 days.
pub const LIFETIME_MS_MAX: u64 = 30 * 24 * HOUR_MS;

/// Minimum retry delay in a policy, in ms. Hosts block senders that retry faster.
pub const DELAY_MS_MIN: u64 = 1000;

/// Grace period for mail that expired while delivery was impossible, in ms. Covers networks,
/// resolvers and hosts that recover after this relay does, and the usual five minutes of
/// greylisting.
pub const OVERDUE_GRACE_MS: u64 = 15 * MINUTE_MS;

/// The retry schedule and lifetime of queue items.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RetryPolicy {
    /// Delay after the first attempt in which a host was offered the message, ms.
    pub first_delay_ms: u64,
    /// Cap on the delay, which doubles after each attempt, in ms.
    pub max_delay_ms: u64,
    /// Delay after the first attempt in which no host accepted a session, in ms. Such retries are
    /// cheap, and the network may have recovered.
    pub unreached_first_ms: u64,
    /// Maximum retry delay in ms after attempts in which no host accepted a connection.
    pub unreached_max_ms: u64,
    /// Minimum delay after the connection was lost following the final dot, in ms. Each such retry
    /// can deliver a duplicate.
    pub ambiguous_ms: u64,
    /// Maximum jitter added to a delay, in percent, so that items that failed together do not retry
    /// together. Jitter never shortens a delay, since a host may have requested a minimum wait.
    pub jitter_percent: u8,
    /// Cluster time from Append to giving up, ms.
    pub lifetime_ms: u64,
    /// Cluster time from Append to the delay notification, in ms. `None` disables it.
    pub notice_ms: Option<u64>,
}

impl Default for RetryPolicy {
    fn default() -> RetryPolicy {
        RetryPolicy {
            first_delay_ms: 5 * MINUTE_MS,
            max_delay_ms: 4 * HOUR_MS,
            unreached_first_ms: MINUTE_MS,
            unreached_max_ms: HOUR_MS,
            ambiguous_ms: 30 * MINUTE_MS,
            jitter_percent: 10,
            // RFC 5321 4.5.4.1: at least 4 to 5 days.
            lifetime_ms: 120 * HOUR_MS,
            notice_ms: Some(4 * HOUR_MS),
        }
    }
}

/// An invalid retry policy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RetryPolicyError {
    /// A first delay is too short.
    #[error("initial retry delay of {0} ms is too short: the minimum is {DELAY_MS_MIN} ms")]
    DelayTooShort(u64),
    /// A maximum delay is below the corresponding first delay.
    #[error(
        "maximum retry delay ({max} ms) is less than the initial retry delay ({first} ms); \
         increase the maximum"
    )]
    MaxBelowFirst {
        /// First delay, ms.
        first: u64,
        /// Longest delay, ms.
        max: u64,
    },
    /// The jitter exceeds 50%.
    #[error("retry jitter of {0}% is too high: the maximum is 50%")]
    Jitter(u8),
    /// The message lifetime is not above the first retry delay, or exceeds the maximum.
    #[error(
        "message lifetime of {0} ms is out of range: expected more than the initial retry delay and at most {LIFETIME_MS_MAX} ms"
    )]
    Lifetime(u64),
}

impl RetryPolicy {
    /// Validates the policy.
    ///
    /// # Errors
    /// Reports the first field that is out of bounds.
    pub fn validate(&self) -> Result<(), RetryPolicyError> {
        for (first, max) in [
            (self.first_delay_ms, self.max_delay_ms),
            (self.unreached_first_ms, self.unreached_max_ms),
        ] {
            if first < DELAY_MS_MIN {
                return Err(RetryPolicyError::DelayTooShort(first));
            }
            if max < first {
                return Err(RetryPolicyError::MaxBelowFirst { first, max });
            }
        }
        if self.jitter_percent > 50 {
            return Err(RetryPolicyError::Jitter(self.jitter_percent));
        }
        if self.lifetime_ms <= self.first_delay_ms || self.lifetime_ms > LIFETIME_MS_MAX {
            return Err(RetryPolicyError::Lifetime(self.lifetime_ms));
        }
        Ok(())
    }

    /// Returns the expiry time of a message appended at `now`.
    pub fn expiry_time(&self, now: Timestamp) -> Timestamp {
        now.plus_ms(self.lifetime_ms)
    }

    /// Returns when the delay notification is due for a message appended at `now`.
    pub fn delay_notice_at(&self, now: Timestamp) -> Option<Timestamp> {
        self.notice_ms
            .map(|ms| now.plus_ms(ms))
            .filter(|notice| *notice < self.expiry_time(now))
    }

    /// Returns the retry time for items whose lease ended without a result more than once in a row
    /// (see [`crate::Command::ExpireSession`]).
    pub fn lost_attempt_retry_at(&self, now: Timestamp, jitter: f64) -> Timestamp {
        now.plus_ms(self.add_jitter(self.first_delay_ms, jitter))
    }

    /// Returns the minimum gap between this attempt and a retry moved up to the expiry time: the
    /// schedule's first delay. Capped at half the lifetime, so that a very long first delay still
    /// allows a second attempt.
    fn min_delay_ms(&self, history: AttemptHistory) -> u64 {
        let first = match history.unreached {
            0 => self.first_delay_ms,
            _ => self.unreached_first_ms,
        };
        let least = if history.ambiguous {
            first.max(self.ambiguous_ms)
        } else {
            first
        };
        least.min(self.lifetime_ms / 2)
    }

    /// Returns how long overdue mail is retried once delivery is possible again. Never exceeds the
    /// policy's lifetime.
    pub fn overdue_grace_ms(&self) -> u64 {
        OVERDUE_GRACE_MS.min(self.lifetime_ms)
    }

    /// Adds jitter to a delay. Never shortens it.
    fn add_jitter(&self, delay_ms: u64, jitter: f64) -> u64 {
        let jitter = if jitter.is_finite() {
            jitter.clamp(0.0, 1.0)
        } else {
            0.0
        };
        let part = delay_ms as f64 * f64::from(self.jitter_percent.min(100)) / 100.0;
        // The delay is below 2^53 for any valid policy, so converting to `f64` and back is precise
        // enough. The cast saturates.
        (delay_ms as f64 + part * jitter) as u64
    }
}

/// An item's attempt history, including the attempt that just ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AttemptHistory {
    /// Attempts in which a host was offered the message.
    pub attempts: u32,
    /// Consecutive attempts in which no host accepted a session. Reset to 0 once one does.
    pub unreached: u32,
    /// The attempt that just ended lost its connection after the final dot.
    pub ambiguous: bool,
}

/// The retry decision for an item.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RetryDecision {
    /// Retry at this time.
    Retry(Timestamp),
    /// Fail the remaining recipients now.
    GiveUp,
}

/// Decides whether to retry an item's unfinished recipients. `jitter` is a random value in
/// `0.0..=1.0`.
///
/// A retry that would fall after `expires` is moved up to `expires`. If that is less than the first
/// delay away, the item is given up instead, since so early a retry would get the same result.
pub fn decide_retry(
    policy: &RetryPolicy,
    history: AttemptHistory,
    now: Timestamp,
    expires: Timestamp,
    jitter: f64,
) -> RetryDecision {
    if now >= expires {
        return RetryDecision::GiveUp;
    }
    let delay = if history.unreached > 0 {
        exponential_backoff(
            policy.unreached_first_ms,
            history.unreached,
            policy.unreached_max_ms,
        )
    } else {
        exponential_backoff(policy.first_delay_ms, history.attempts, policy.max_delay_ms)
    };
    let delay = if history.ambiguous {
        delay.max(policy.ambiguous_ms)
    } else {
        delay
    };
    schedule_retry_before(policy, history, now, expires, delay, jitter)
}

/// Decides whether to retry mail that expired while delivery was impossible. Such mail is retried
/// for [`RetryPolicy::overdue_grace_ms`] from `since`, when delivery became possible. The backoff
/// restarts, because attempts before the outage are irrelevant: each delay equals the time elapsed.
/// For other mail, see [`decide_retry`].
pub fn decide_overdue_retry(
    policy: &RetryPolicy,
    history: AttemptHistory,
    now: Timestamp,
    since: Timestamp,
    jitter: f64,
) -> RetryDecision {
    let end = since.plus_ms(policy.overdue_grace_ms());
    if now >= end {
        return RetryDecision::GiveUp;
    }
    let delay = policy
        .min_delay_ms(history)
        .max(now.0.saturating_sub(since.0));
    schedule_retry_before(policy, history, now, end, delay, jitter)
}

/// Returns the time of one more attempt for mail whose first attempt came too late for a retry,
/// because it waited for a pause or a limit. Greylisting defers every first attempt.
pub fn second_attempt_time(
    policy: &RetryPolicy,
    history: AttemptHistory,
    now: Timestamp,
    jitter: f64,
) -> Option<Timestamp> {
    let is_first = history.attempts == 1 && history.unreached == 0;
    is_first.then(|| now.plus_ms(policy.add_jitter(policy.min_delay_ms(history), jitter)))
}

/// Schedules a retry after `delay` or at `end`, or gives up if `end` is too close.
fn schedule_retry_before(
    policy: &RetryPolicy,
    history: AttemptHistory,
    now: Timestamp,
    end: Timestamp,
    delay: u64,
    jitter: f64,
) -> RetryDecision {
    let at = now.plus_ms(policy.add_jitter(delay, jitter).max(1));
    if at <= end {
        RetryDecision::Retry(at)
    } else if now.plus_ms(policy.min_delay_ms(history)) <= end {
        RetryDecision::Retry(end)
    } else {
        RetryDecision::GiveUp
    }
}

/// Returns the delay in ms after the `nth` attempt, doubling from `first_ms` up to `max_ms`.
fn exponential_backoff(first_ms: u64, nth: u32, max_ms: u64) -> u64 {
    let doublings = nth.saturating_sub(1).min(32);
    first_ms.saturating_mul(1 << doublings).min(max_ms)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn retry_delays_in_minutes(
        policy: &RetryPolicy,
        history: impl Fn(u32) -> AttemptHistory,
    ) -> Vec<u64> {
        let far = Timestamp(u64::MAX);
        (1..9)
            .map(
                |n| match decide_retry(policy, history(n), Timestamp(0), far, 0.0) {
                    RetryDecision::Retry(at) => at.0 / MINUTE_MS,
                    RetryDecision::GiveUp => 0,
                },
            )
            .collect()
    }

    #[test]
    fn delays_double_from_five_minutes_to_four_hours() {
        let reached = |attempts| AttemptHistory {
            attempts,
            ..AttemptHistory::default()
        };
        assert_eq!(
            retry_delays_in_minutes(&RetryPolicy::default(), reached),
            [5, 10, 20, 40, 80, 160, 240, 240]
        );
    }

    #[test]
    fn unreachable_hosts_use_a_faster_schedule() {
        let unreached = |unreached| AttemptHistory {
            attempts: 7,
            unreached,
            ambiguous: false,
        };
        assert_eq!(
            retry_delays_in_minutes(&RetryPolicy::default(), unreached),
            [1, 2, 4, 8, 16, 32, 60, 60]
        );
    }

    #[test]
    fn ambiguous_result_delays_the_retry() {
        let ambiguous = |attempts| AttemptHistory {
            attempts,
            unreached: 0,
            ambiguous: true,
        };
        assert_eq!(
            retry_delays_in_minutes(&RetryPolicy::default(), ambiguous),
            [30, 30, 30, 40, 80, 160, 240, 240]
        );
    }

    #[test]
    fn the_last_attempt_is_at_expiry_and_then_it_gives_up() {
        let policy = RetryPolicy::default();
        let history = AttemptHistory {
            attempts: 30,
            ..AttemptHistory::default()
        };
        let expires = Timestamp(policy.lifetime_ms);
        let near = Timestamp(policy.lifetime_ms - HOUR_MS);
        assert_eq!(
            decide_retry(&policy, history, near, expires, 0.5),
            RetryDecision::Retry(expires)
        );
        assert_eq!(
            decide_retry(&policy, history, expires, expires, 0.5),
            RetryDecision::GiveUp
        );
    }

    /// An attempt 1 ms before expiry must not be repeated 1 ms later.
    #[test]
    fn no_final_retry_if_expiry_is_within_the_first_delay() {
        let policy = RetryPolicy::default();
        let reached = AttemptHistory {
            attempts: 30,
            ..AttemptHistory::default()
        };
        let unreached = AttemptHistory {
            unreached: 9,
            ..reached
        };
        let ambiguous = AttemptHistory {
            ambiguous: true,
            ..reached
        };
        let expires = Timestamp(policy.lifetime_ms);
        for (history, least_ms) in [
            (reached, policy.first_delay_ms),
            (unreached, policy.unreached_first_ms),
            (ambiguous, policy.ambiguous_ms),
        ] {
            let at = |left_ms: u64| {
                let now = Timestamp(policy.lifetime_ms - left_ms);
                decide_retry(&policy, history, now, expires, 0.0)
            };
            assert_eq!(at(least_ms), RetryDecision::Retry(expires), "{history:?}");
            assert_eq!(at(least_ms - 1), RetryDecision::GiveUp, "{history:?}");
            assert_eq!(at(1), RetryDecision::GiveUp, "{history:?}");
        }
    }

    #[test]
    fn a_first_delay_as_long_as_the_lifetime_leaves_a_second_attempt() {
        let policy = RetryPolicy {
            first_delay_ms: HOUR_MS,
            lifetime_ms: HOUR_MS,
            ..RetryPolicy::default()
        };
        let first = AttemptHistory {
            attempts: 1,
            ..AttemptHistory::default()
        };
        let (now, expires) = (Timestamp(MINUTE_MS), Timestamp(HOUR_MS));
        assert_eq!(
            decide_retry(&policy, first, now, expires, 0.0),
            RetryDecision::Retry(expires)
        );
    }

    #[test]
    fn defaults_are_valid_and_invalid_policies_are_rejected() {
        let policy = RetryPolicy::default();
        assert_eq!(policy.validate(), Ok(()));
        assert_eq!(
            RetryPolicy {
                first_delay_ms: 5,
                ..policy
            }
            .validate(),
            Err(RetryPolicyError::DelayTooShort(5))
        );
        assert_eq!(
            RetryPolicy {
                jitter_percent: 90,
                ..policy
            }
            .validate(),
            Err(RetryPolicyError::Jitter(90))
        );
        assert_eq!(
            RetryPolicy {
                lifetime_ms: 0,
                ..policy
            }
            .validate(),
            Err(RetryPolicyError::Lifetime(0))
        );
        let crossed = RetryPolicy {
            max_delay_ms: MINUTE_MS,
            ..policy
        };
        assert_eq!(
            crossed.validate(),
            Err(RetryPolicyError::MaxBelowFirst {
                first: policy.first_delay_ms,
                max: MINUTE_MS
            })
        );
    }

    /// A retry must never come before the time that a host requested.
    #[test]
    fn jitter_only_adds() {
        let policy = RetryPolicy::default();
        let first = AttemptHistory {
            attempts: 1,
            ..AttemptHistory::default()
        };
        let after = |jitter| match decide_retry(
            &policy,
            first,
            Timestamp(0),
            Timestamp(u64::MAX),
            jitter,
        ) {
            RetryDecision::Retry(at) => at.0,
            RetryDecision::GiveUp => 0,
        };
        assert_eq!(after(-1.0), 300_000);
        assert_eq!(after(0.0), 300_000);
        assert_eq!(after(1.0), 330_000);
        assert_eq!(
            policy.lost_attempt_retry_at(Timestamp(0), -1.0),
            Timestamp(300_000)
        );
    }

    /// Returns the attempt times, in minutes, for overdue mail that is deliverable from time 0 if
    /// every attempt ends like `history`.
    fn overdue_attempt_minutes(history: AttemptHistory) -> Vec<u64> {
        let policy = RetryPolicy::default();
        let (mut at, mut attempts) = (Timestamp(0), Vec::new());
        loop {
            attempts.push(at.0 / MINUTE_MS);
            match decide_overdue_retry(&policy, history, at, Timestamp(0), 0.0) {
                RetryDecision::Retry(next) => at = next,
                RetryDecision::GiveUp => return attempts,
            }
        }
    }

    #[test]
    fn overdue_mail_gets_some_attempts_within_the_first_minutes() {
        let reached = AttemptHistory {
            attempts: 30,
            ..AttemptHistory::default()
        };
        let unreached = AttemptHistory {
            unreached: 9,
            ..reached
        };
        let ambiguous = AttemptHistory {
            ambiguous: true,
            ..reached
        };
        assert_eq!(overdue_attempt_minutes(unreached), [0, 1, 2, 4, 8, 15]);
        assert_eq!(overdue_attempt_minutes(reached), [0, 5, 10, 15]);
        assert_eq!(overdue_attempt_minutes(ambiguous), [0]);
    }

    proptest! {
        #[test]
        fn a_retry_is_later_than_now_and_within_its_jitter(
            attempts: u32, unreached in 0u32..9, ambiguous: bool, now in 0u64..1 << 50,
            left in prop_oneof![1..HOUR_MS, 1u64..1 << 40], jitter: f64,
        ) {
            let policy = RetryPolicy::default();
            let history = AttemptHistory { attempts, unreached, ambiguous };
            let least = policy.min_delay_ms(history);
            let (now, expires) = (Timestamp(now), Timestamp(now + left));
            match decide_retry(&policy, history, now, expires, jitter) {
                RetryDecision::Retry(at) => {
                    prop_assert!(at <= expires);
                    prop_assert!(at.0 - now.0 >= least);
                    prop_assert!(at.0 - now.0 <= policy.max_delay_ms + policy.max_delay_ms / 10);
                }
                RetryDecision::GiveUp => prop_assert!(left < least, "gave up before expiry"),
            }
        }
    }
}
