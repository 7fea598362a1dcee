//! Tests for MTA-STS policy expiry and refresh.

use std::sync::Arc;

use tls_policy::cache::{BACK_OFF_MS, FetchedPolicy, LIFETIME_MS_MIN, PolicyCacheEntry};
use tls_policy::sts::{Policy, Record};

const DAY_MS: u64 = 86_400_000;

fn sample_fetched_policy(id: &str, at_ms: u64, mode: &str, days: u64) -> FetchedPolicy {
    let text = format!(
        "version: STSv1\nmode: {mode}\nmx: a.test\nmax_age: {}",
        days * 86_400
    );
    let policy = Arc::new(Policy::parse(text.as_bytes()).unwrap());
    let id = id.into();
    FetchedPolicy { id, at_ms, policy }
}

fn entry_with_policy(mode: &str, days: u64) -> PolicyCacheEntry {
    let mut cached = PolicyCacheEntry::default();
    cached.store_fetched_policy(sample_fetched_policy("1", 0, mode, days));
    cached
}

/// Returns `None` if no policy fetch is due, or else whether mail must wait for the fetch.
fn due_fetch_blocks_mail(cached: &PolicyCacheEntry, id: Option<&str>, now_ms: u64) -> Option<bool> {
    let record = id.map(|id| Record { id: id.into() });
    cached
        .due_fetch(record.as_ref(), now_ms)
        .map(|due| due.is_new_or_changed)
}

#[test]
fn a_policy_is_fetched_for_a_new_id_and_renewed_before_it_expires() {
    assert_eq!(
        due_fetch_blocks_mail(&PolicyCacheEntry::default(), None, 0),
        None
    );
    assert_eq!(
        due_fetch_blocks_mail(&PolicyCacheEntry::default(), Some("1"), 0),
        Some(true)
    );
    let week = entry_with_policy("enforce", 7);
    for (id, now, expected) in [
        (Some("1"), DAY_MS - 1, None),
        (None, DAY_MS - 1, None),
        (Some("2"), 1, Some(true)),
        (Some("1"), DAY_MS, Some(false)),
        (None, DAY_MS, Some(false)),
        (Some("1"), 7 * DAY_MS, Some(true)),
        (None, 7 * DAY_MS, None),
    ] {
        assert_eq!(
            due_fetch_blocks_mail(&week, id, now),
            expected,
            "{id:?} at {now}"
        );
    }
    assert_eq!(
        due_fetch_blocks_mail(&entry_with_policy("enforce", 1), Some("1"), DAY_MS / 2),
        Some(false)
    );
    assert_eq!(
        due_fetch_blocks_mail(&entry_with_policy("none", 7), None, DAY_MS),
        None
    );
}

#[test]
fn a_failed_fetch_keeps_the_policy_and_is_not_repeated_at_once() {
    let mut cached = entry_with_policy("enforce", 7);
    cached.record_fetch_failure("2".into(), 10);
    assert_eq!(
        due_fetch_blocks_mail(&cached, Some("2"), 9 + BACK_OFF_MS),
        None
    );
    assert_eq!(
        due_fetch_blocks_mail(&cached, Some("2"), 10 + BACK_OFF_MS),
        Some(true)
    );
    assert_eq!(due_fetch_blocks_mail(&cached, Some("3"), 11), Some(true));
    assert!(
        cached.unexpired_policy(7 * DAY_MS - 1).is_some()
            && cached.unexpired_policy(7 * DAY_MS).is_none()
    );
    assert!(
        entry_with_policy("enforce", 0)
            .unexpired_policy(LIFETIME_MS_MIN - 1)
            .is_some()
    );
}

#[test]
fn stored_policy_is_adopted_only_if_newer() {
    let mut cached = PolicyCacheEntry::default();
    for (id, at_ms, expected) in [("a", 5, "a"), ("b", 4, "a"), ("c", 6, "c")] {
        let stored = sample_fetched_policy(id, at_ms, "enforce", 1);
        assert_eq!(
            FetchedPolicy::decode(stored.encode().as_bytes()).as_ref(),
            Some(&stored)
        );
        cached.adopt_if_newer(stored);
        assert_eq!(cached.unexpired_policy(10).unwrap().id, expected);
    }
    assert_eq!(FetchedPolicy::decode(b"1 x\nversion: STSv1"), None);
}
