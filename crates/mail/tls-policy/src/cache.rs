//! Caching and refresh of one domain's MTA-STS policy (RFC 8461 section 3.3). Times are in
//! milliseconds since the Unix epoch.

use std::sync::Arc;

use crate::sts::{Mode, Policy, Record};

/// Minimum lifetime of a cached MTA-STS policy in milliseconds, regardless of `max_age`, so that
/// not every message causes a fetch.
pub const LIFETIME_MS_MIN: u64 = 60_000;
/// Age in milliseconds (one day) at which an MTA-STS policy is fetched again, unless half its
/// lifetime passes first (RFC 8461 section 3.3).
pub const REFRESH_AFTER_MS: u64 = 24 * 3_600_000;
/// Backoff in milliseconds (five minutes) before a failed fetch is retried for the same policy ID
/// (RFC 8461 section 3.3).
pub const BACK_OFF_MS: u64 = 5 * 60_000;

/// A fetched MTA-STS policy with its ID and fetch time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FetchedPolicy {
    /// The ID from the TXT record.
    pub id: String,
    /// When the policy was fetched, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The policy that the host served.
    pub policy: Arc<Policy>,
}

impl FetchedPolicy {
    fn lifetime_ms(&self) -> u64 {
        let max_age = u64::try_from(self.policy.max_age.as_millis()).unwrap_or(u64::MAX);
        max_age.max(LIFETIME_MS_MIN)
    }

    /// Returns the time at which the MTA-STS policy expires, in milliseconds since the Unix epoch.
    pub fn expires_at_ms(&self) -> u64 {
        self.at_ms.saturating_add(self.lifetime_ms())
    }

    /// Serializes for storage: a line with the ID and time, then the policy.
    pub fn encode(&self) -> String {
        format!("{} {}\n{}", self.id, self.at_ms, self.policy)
    }

    /// Parses a stored policy written by [`FetchedPolicy::encode`]. Returns `None` if it is
    /// malformed.
    pub fn decode(stored: &[u8]) -> Option<FetchedPolicy> {
        let (head, policy) = std::str::from_utf8(stored).ok()?.split_once('\n')?;
        let mut words = head.split(' ');
        Some(FetchedPolicy {
            id: words.next()?.to_owned(),
            at_ms: words.next()?.parse().ok()?,
            policy: Arc::new(Policy::parse(policy.as_bytes()).ok()?),
        })
    }
}

/// A policy fetch that is due.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DuePolicyFetch {
    /// The ID under which to cache the result.
    pub id: String,
    /// Whether the policy is new or changed, so that mail waits for the fetch. Otherwise this is
    /// only a refresh.
    pub is_new_or_changed: bool,
}

/// The MTA-STS cache entry of one domain.
#[derive(Clone, Debug, Default)]
pub struct PolicyCacheEntry {
    fetched: Option<FetchedPolicy>,
    /// The policy ID and the time (milliseconds since the Unix epoch) of the last fetch, if that
    /// fetch failed.
    failed: Option<(String, u64)>,
}

impl PolicyCacheEntry {
    /// Returns the unexpired policy. A missing record or failed fetch does not invalidate it,
    /// because an attacker can cause both.
    pub fn unexpired_policy(&self, now_ms: u64) -> Option<&FetchedPolicy> {
        let fetched = self.fetched.as_ref();
        fetched.filter(|fetched| now_ms < fetched.expires_at_ms())
    }

    /// Returns the fetch that is due, if any. `record` is the domain's TXT record, if the lookup
    /// found one.
    pub fn due_fetch(&self, record: Option<&Record>, now_ms: u64) -> Option<DuePolicyFetch> {
        let current = self.unexpired_policy(now_ms);
        let (id, is_new_policy) = match (record, current) {
            (Some(record), _) if current.is_none_or(|one| one.id != record.id) => {
                (&record.id, true)
            }
            // A policy with mode `none` and no TXT record is how a domain opts out, so do not
            // refresh it (RFC 8461 section 8.3).
            (None, Some(current)) if current.policy.mode == Mode::None => return None,
            // Refresh even without a record, which an attacker may suppress until the policy
            // expires (RFC 8461 section 10.2).
            (_, Some(current)) => {
                // Use the absolute difference, so that a policy dated in the future by a wrong
                // clock is refreshed too.
                let age = now_ms.abs_diff(current.at_ms);
                let is_old = age >= REFRESH_AFTER_MS.min(current.lifetime_ms() / 2);
                (is_old.then_some(&current.id)?, false)
            }
            (_, None) => return None,
        };
        let backs_off = |(failed, at_ms): &(String, u64)| {
            failed == id && now_ms < at_ms.saturating_add(BACK_OFF_MS)
        };
        let id = id.clone();
        (!self.failed.as_ref().is_some_and(backs_off)).then_some(DuePolicyFetch {
            id,
            is_new_or_changed: is_new_policy,
        })
    }

    /// Stores a newly fetched policy and clears any failure.
    pub fn store_fetched_policy(&mut self, fetched: FetchedPolicy) {
        (self.fetched, self.failed) = (Some(fetched), None);
    }

    /// Uses a policy from storage, unless a newer one is cached.
    pub fn adopt_if_newer(&mut self, stored: FetchedPolicy) {
        let known = self.fetched.as_ref();
        if known.is_none_or(|known| known.at_ms < stored.at_ms) {
            self.fetched = Some(stored);
        }
    }

    /// Records a failed fetch for `id`.
    pub fn record_fetch_failure(&mut self, id: String, now_ms: u64) {
        self.failed = Some((id, now_ms));
    }
}
