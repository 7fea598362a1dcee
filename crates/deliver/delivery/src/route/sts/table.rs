//! A size-bounded in-memory cache of MTA-STS policies. Evicted entries are reloaded from the queue.

use std::collections::HashMap;

use tls_policy::cache::PolicyCacheEntry;
use tokio_util::sync::CancellationToken;

/// Maximum size of the table in bytes, enough for 200,000 domains.
const TABLE_BYTES_MAX: usize = 64 << 20;
/// Overhead in bytes per domain. `OVERHEAD_BYTES_PER_MX_PATTERN` is the overhead per MX pattern.
const OVERHEAD_BYTES_PER_DOMAIN: usize = 320;
const OVERHEAD_BYTES_PER_MX_PATTERN: usize = 32;
/// A domain without a policy is evicted after this long without mail.
const UNUSED_TTL_MS: u64 = 15 * 60_000;

/// The cache entry for one domain. Times are Unix milliseconds.
#[derive(Debug, Default)]
pub(super) struct DomainPolicyEntry {
    pub(super) cached: PolicyCacheEntry,
    /// Set while a check is running. Cancelled when mail no longer needs to wait for it.
    pub(super) checking: Option<CancellationToken>,
    pub(super) used_ms: u64,
    /// When to ask the queue next for a policy that another node has fetched.
    pub(super) read_due_ms: u64,
    /// When to next try storing the policy in the queue.
    pub(super) write_due_ms: Option<u64>,
    /// Until this time, mail waits only briefly for the TXT record, because the last lookup timed
    /// out.
    pub(super) short_timeout_until_ms: u64,
}

impl DomainPolicyEntry {
    fn size_bytes(&self, now_ms: u64) -> usize {
        let current = self.cached.unexpired_policy(now_ms);
        let patterns = current.into_iter().flat_map(|one| &one.policy.mx);
        OVERHEAD_BYTES_PER_DOMAIN
            + patterns
                .map(|mx| OVERHEAD_BYTES_PER_MX_PATTERN + mx.len())
                .sum::<usize>()
    }
}

#[derive(Debug, Default)]
pub(super) struct PolicyTable {
    entries: HashMap<Box<str>, DomainPolicyEntry>,
    /// Estimated size, recomputed after each eviction.
    size_bytes: usize,
}

impl PolicyTable {
    /// Calls `change` with a domain's entry, creating it if needed.
    pub(super) fn with_entry<T>(
        &mut self,
        domain: &str,
        now_ms: u64,
        change: impl FnOnce(&mut DomainPolicyEntry) -> T,
    ) -> T {
        if self.size_bytes > TABLE_BYTES_MAX {
            self.evict_half(now_ms);
        }
        let entry = self.entries.entry(domain.into()).or_insert_with(|| {
            self.size_bytes += OVERHEAD_BYTES_PER_DOMAIN;
            DomainPolicyEntry::default()
        });
        let before = entry.size_bytes(now_ms);
        entry.used_ms = now_ms;
        let result = change(entry);
        self.size_bytes = (self.size_bytes + entry.size_bytes(now_ms)).saturating_sub(before);
        result
    }

    /// Drops the domains that have neither a policy nor mail.
    pub(super) fn evict_unused(&mut self, now_ms: u64) {
        self.retain(now_ms, |entry| {
            now_ms < entry.used_ms + UNUSED_TTL_MS
                || entry.cached.unexpired_policy(now_ms).is_some()
        });
    }

    /// Evicts half of the domains: first those without a policy, then the least recently used.
    fn evict_half(&mut self, now_ms: u64) {
        let worth = |entry: &DomainPolicyEntry| {
            (
                entry.cached.unexpired_policy(now_ms).is_some(),
                entry.used_ms,
            )
        };
        let mut all: Vec<_> = self.entries.values().map(worth).collect();
        let middle = all.len() / 2;
        let (_, &mut median, _) = all.select_nth_unstable(middle);
        self.retain(now_ms, |entry| worth(entry) > median);
    }

    fn retain(&mut self, now_ms: u64, stays: impl Fn(&DomainPolicyEntry) -> bool) {
        self.entries
            .retain(|_, entry| entry.checking.is_some() || stays(entry));
        self.size_bytes = self
            .entries
            .values()
            .map(|one| one.size_bytes(now_ms))
            .sum();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tls_policy::cache::FetchedPolicy;
    use tls_policy::sts::Policy;

    use super::*;

    #[test]
    fn table_is_bounded_and_keeps_policies_under_flood() {
        let text = b"version: STSv1\nmode: enforce\nmx: mx.a.test\nmax_age: 86400\n";
        let fetched = FetchedPolicy {
            id: "1".into(),
            at_ms: 0,
            policy: Arc::new(Policy::parse(text).unwrap()),
        };
        let mut table = PolicyTable::default();
        table.with_entry("a.test", 0, |entry| {
            entry.cached.store_fetched_policy(fetched)
        });
        let room = TABLE_BYTES_MAX / OVERHEAD_BYTES_PER_DOMAIN;
        for n in 0..room as u64 + 1_000 {
            table.with_entry(&format!("d{n}.test"), n, |_| ());
        }
        assert!(table.entries.len() < room);
        let later = 3_600_000;
        table.evict_unused(later);
        assert_eq!(table.entries.len(), 1);
        assert!(
            table.entries["a.test"]
                .cached
                .unexpired_policy(later)
                .is_some()
        );
    }
}
