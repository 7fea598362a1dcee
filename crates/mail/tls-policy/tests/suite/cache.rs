//! Tests for MTA-STS policy expiry and refresh.

use std::sync::Arc;

use tls_policy::cache::{BACK_OFF_MS, FetchedPolicy, LIFETIME_MS_MIN, PolicyCacheEntry};
use tls_policy::sts::{Policy, Record};

const DAY: u64 = 86_400_000;

fn fetched(id: &str, at_ms: u64, mode: &str, days: u64) -> FetchedPolicy {
    let text = format!(
        "version: STSv1\nmode: {mode}\nmx: a.test\nmax_age: {}",
        days * 86_400
    );
    let policy = Arc::new(Policy::parse(text.as_bytes()).unwrap());
    let id = id.into();
    FetchedPolicy { id, at_ms, policy }
}

fn holding(mode: &str, days: u64) -> PolicyCacheEntry {
    let mut cached = PolicyCacheEntry::default();
    cached.replace(fetched("1", 0, mode, days));
    cached
}

/// Whether mail waits for the fetch, if one is due.
fn due(cached: &PolicyCacheEntry, id: Option<&str>, now_ms: u64) -> Option<bool> {
    let record = id.map(|id| Record { id: id.into() });
    cached
        .due_fetch(record.as_ref(), now_ms)
        .map(|due| due.is_news)
}

#[test]
fn a_policy_is_fetched_for_a_new_id_and_renewed_before_it_expires() {
    assert_eq!(due(&PolicyCacheEntry::default(), None, 0), None);
    assert_eq!(due(&PolicyCacheEntry::default(), Some("1"), 0), Some(true));
    let week = holding("enforce", 7);
    for (id, now, expected) in [
        (Some("1"), DAY - 1, None),
        (None, DAY - 1, None),
        (Some("2"), 1, Some(true)),
        (Some("1"), DAY, Some(false)),
        (None, DAY, Some(false)),
        (Some("1"), 7 * DAY, Some(true)),
        (None, 7 * DAY, None),
    ] {
        assert_eq!(due(&week, id, now), expected, "{id:?} at {now}");
    }
    assert_eq!(due(&holding("enforce", 1), Some("1"), DAY / 2), Some(false));
    assert_eq!(due(&holding("none", 7), None, DAY), None);
}

#[test]
fn a_failed_fetch_keeps_the_policy_and_is_not_repeated_at_once() {
    let mut cached = holding("enforce", 7);
    cached.fail("2".into(), 10);
    assert_eq!(due(&cached, Some("2"), 9 + BACK_OFF_MS), None);
    assert_eq!(due(&cached, Some("2"), 10 + BACK_OFF_MS), Some(true));
    assert_eq!(due(&cached, Some("3"), 11), Some(true));
    assert!(cached.current(7 * DAY - 1).is_some() && cached.current(7 * DAY).is_none());
    assert!(holding("enforce", 0).current(LIFETIME_MS_MIN - 1).is_some());
}

#[test]
fn stored_policy_is_adopted_only_if_newer() {
    let mut cached = PolicyCacheEntry::default();
    for (id, at_ms, expected) in [("a", 5, "a"), ("b", 4, "a"), ("c", 6, "c")] {
        let stored = fetched(id, at_ms, "enforce", 1);
        assert_eq!(
            FetchedPolicy::decode(stored.encode().as_bytes()).as_ref(),
            Some(&stored)
        );
        cached.adopt(stored);
        assert_eq!(cached.current(10).unwrap().id, expected);
    }
    assert_eq!(FetchedPolicy::decode(b"1 x\nversion: STSv1"), None);
}
