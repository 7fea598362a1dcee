//! Delays replies to failed logins to slow down password guessing.
//!
//! Only failures are delayed, so an attacker cannot lock out a client that has the password. A
//! delayed session still counts against the per-source session limit, which therefore bounds
//! parallel guesses. The edge lets one username occupy at most half of that limit
//! ([`FailedLoginTracker::delayed_session_count`]), so other accounts can still log in.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use crate::ExpiringLruCache;

/// Delay of the reply to the first failed login, too short for a person to notice.
const FIRST_FAILURE_REPLY_DELAY: Duration = Duration::from_millis(250);
/// Maximum delay of the reply to a failed login. Below the shortest client timeouts, about 30
/// seconds.
const FAILURE_REPLY_DELAY_MAX: Duration = Duration::from_secs(16);
/// Distinct usernames that a source may fail with before their number adds a delay. Allows for
/// several applications behind one address.
const UNDELAYED_USERNAMES_MAX: u32 = 8;
/// A count of failed logins is reset after this long without another failure.
const FAILURE_COUNT_TTL: Duration = Duration::from_secs(600);
/// Maximum number of (source address, username) entries tracked for failed logins, about 10 MiB in
/// total.
const TRACKED_ENTRIES_MAX: usize = 50_000;
/// Usernames are truncated to this many bytes for tracking.
const NAME_BYTES_MAX: usize = 64;

/// Counts failed logins.
#[derive(Debug)]
pub struct FailedLoginTracker {
    /// Failure counts by source and username. The entry without a username counts the source's
    /// distinct failed usernames.
    counts: ExpiringLruCache<(Option<IpAddr>, Option<Box<str>>), u32>,
    /// Due times of delayed replies, by source and username.
    due: ExpiringLruCache<(Option<IpAddr>, Box<str>), Vec<Instant>>,
}

impl Default for FailedLoginTracker {
    fn default() -> FailedLoginTracker {
        FailedLoginTracker {
            counts: ExpiringLruCache::new(FAILURE_COUNT_TTL, TRACKED_ENTRIES_MAX),
            due: ExpiringLruCache::new(FAILURE_REPLY_DELAY_MAX, TRACKED_ENTRIES_MAX),
        }
    }
}

impl FailedLoginTracker {
    /// Records a failed login and returns how long to delay the reply. `source` is the client's
    /// address, if known.
    pub fn record_failure(
        &mut self,
        username: &str,
        source: Option<IpAddr>,
        now: Instant,
    ) -> Duration {
        let name = username_key(username);
        let failures = self
            .counts
            .get_or_default((source, Some(name.clone())), now);
        *failures = failures.saturating_add(1);
        let failures = *failures;
        let names = self.counts.get_or_default((source, None), now);
        if failures == 1 {
            *names = names.saturating_add(1);
        }
        let wait = delay_for_failure_count(failures).max(delay_for_failure_count(
            names.saturating_sub(UNDELAYED_USERNAMES_MAX),
        ));
        let due = self.due.get_or_default((source, name), now);
        due.retain(|at| *at > now);
        due.push(now + wait);
        wait
    }

    /// Returns how many sessions from this source are waiting on a delayed reply for this username.
    pub fn delayed_session_count(
        &mut self,
        username: &str,
        source: Option<IpAddr>,
        now: Instant,
    ) -> usize {
        let due = self.due.get((source, username_key(username)), now);
        due.map_or(0, |due| due.iter().filter(|at| **at > now).count())
    }
}

fn username_key(username: &str) -> Box<str> {
    let name = username.to_lowercase();
    name[..name.floor_char_boundary(NAME_BYTES_MAX)].into()
}

/// Returns the exponential backoff for a number of failures.
fn delay_for_failure_count(failures: u32) -> Duration {
    match failures.checked_sub(1) {
        Some(further) => FIRST_FAILURE_REPLY_DELAY
            .saturating_mul(2_u32.saturating_pow(further))
            .min(FAILURE_REPLY_DELAY_MAX),
        None => Duration::ZERO,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::now;

    fn source(last: u8) -> Option<IpAddr> {
        Some(IpAddr::from([192, 0, 2, last]))
    }

    #[test]
    fn delay_grows_per_username_and_source() {
        let (mut failed, now) = (FailedLoginTracker::default(), now());
        let mut tries = || {
            failed
                .record_failure("ann@shop", source(1), now)
                .as_millis()
        };
        let waits: Vec<u128> = (0..8).map(|_| tries()).collect();
        assert_eq!(waits, [250, 500, 1000, 2000, 4000, 8000, 16000, 16000]);
        assert_eq!(
            failed.record_failure("ANN@shop", source(1), now),
            FAILURE_REPLY_DELAY_MAX
        );
        assert_eq!(
            failed.record_failure("ann@shop", source(2), now),
            FIRST_FAILURE_REPLY_DELAY
        );
        assert_eq!(
            failed.record_failure("bob@shop", source(1), now),
            FIRST_FAILURE_REPLY_DELAY
        );
        assert_eq!(
            failed.record_failure("ann@shop", None, now),
            FIRST_FAILURE_REPLY_DELAY
        );
        let later = now + 2 * FAILURE_COUNT_TTL;
        assert_eq!(
            failed.record_failure("ann@shop", source(1), later),
            FIRST_FAILURE_REPLY_DELAY
        );
    }

    #[test]
    fn many_usernames_from_one_source_increase_delay() {
        let (mut failed, now) = (FailedLoginTracker::default(), now());
        let mut longest = Duration::ZERO;
        for n in 0..100 {
            longest = failed.record_failure(&format!("user{n}"), source(1), now);
        }
        assert_eq!(longest, FAILURE_REPLY_DELAY_MAX);
        assert_eq!(
            failed.record_failure("user1", source(2), now),
            FIRST_FAILURE_REPLY_DELAY
        );
    }
}
