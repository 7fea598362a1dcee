//! Checks whether recipients are suppressed. A local copy of the keys rules out most recipients;
//! the queue confirms the rest.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use rpc::client::{KeyWatch, RECORDS_SINCE, RecordsClient};
use rpc::{CallError, QueueClient};

use crate::entry::{Entry, PREFIX, domain_pattern, key, normalize_address};
use crate::key_cache::{KeyCache, Presence};

/// How long mail waits for the queue to confirm a suppression before it is deferred. Must outlast a
/// failover: a call to a dead machine takes five seconds to fail, and only then is the new leader
/// queried.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay before restarting a watch on the suppression keys, to avoid flooding a leader that ends
/// each watch immediately.
const WATCH_RESTART_DELAY: Duration = Duration::from_millis(100);
/// Delay before retrying a rejected watch. Only an administrator can fix the rejection.
const REJECTED_WATCH_DELAY: Duration = Duration::from_secs(30);

/// A possibly suppressed recipient that must be confirmed with the queue.
pub struct PendingLookup {
    /// The suppression list keys to look up: the recipient's address, its domain, or both.
    candidates: Vec<Candidate>,
}

/// A suppression list key that the local cache cannot rule out, so it must be looked up in the
/// queue.
struct Candidate {
    shard: u32,
    key: Bytes,
    presence: Presence,
    is_domain: bool,
}

/// The `(shard, key hash)` of each suppression key that was absent from the local cache. Used to
/// detect recipients that are suppressed while their message waits to be sent.
#[derive(Default, Debug)]
pub struct ScreenedKeys(Vec<(u32, u32)>);

/// Whether a recipient is suppressed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Status {
    /// The recipient is not suppressed.
    Clear,
    /// The recipient is suppressed by this entry.
    Suppressed(Entry),
    /// The recipient may be suppressed, but the queue did not respond.
    Unknown,
}

/// Suppression lookup results by key: the entry, or `None` if there is none. A key is missing if
/// the queue did not respond.
type LookupResults = HashMap<Bytes, Option<Entry>>;

impl PendingLookup {
    fn status(&self, answers: &LookupResults) -> Status {
        let mut status = Status::Clear;
        for candidate in &self.candidates {
            match answers.get(&candidate.key) {
                Some(Some(entry)) if !candidate.is_domain || entry.is_domain() => {
                    return Status::Suppressed(entry.clone());
                }
                None if candidate.presence == Presence::Possible => status = Status::Unknown,
                _ => {}
            }
        }
        status
    }
}

/// A delivery node's view of all tenants' suppression lists.
pub struct Checker {
    queue: QueueClient,
    records: RecordsClient,
    /// Randomly keyed, so that an attacker cannot choose colliding addresses.
    hasher: RandomState,
    mirrors: Mutex<BTreeMap<u32, KeyCache>>,
}

impl Checker {
    /// Creates a checker. It queries the queue for every recipient until [`Checker::sync_keys`] has
    /// loaded the local key cache.
    pub fn new(queue: QueueClient) -> Checker {
        Checker {
            records: queue.records(),
            queue,
            hasher: RandomState::new(),
            mirrors: Mutex::default(),
        }
    }

    /// Checks a recipient against the in-memory keys. Returns `None` if it is not suppressed, or
    /// else a lookup to confirm.
    pub fn screen(&self, tenant: &str, address: &str) -> Option<PendingLookup> {
        self.screen_into(tenant, address, &mut ScreenedKeys::default())
    }

    /// Like [`Checker::screen`], and records the recipient for [`Checker::is_listed_since`].
    pub fn screen_into(
        &self,
        tenant: &str,
        address: &str,
        unlisted: &mut ScreenedKeys,
    ) -> Option<PendingLookup> {
        if !self.records.available() {
            return None;
        }
        let address = normalize_address(address).ok()?;
        let own = (key(tenant, &address), false);
        let domain_key = domain_pattern(&address).map(|domain| (key(tenant, &domain), true));
        let mut candidates = Vec::new();
        for (key, is_domain) in std::iter::once(own).chain(domain_key) {
            let (shard, hash) = (self.records.known_shard_for(&key), self.hash(&key));
            let (presence, is_listed) = self.with_mirror(shard, |mirror| {
                (mirror.presence(hash), mirror.contains(hash))
            });
            if !is_listed {
                unlisted.0.push((shard, hash));
            }
            if presence != Presence::Absent {
                candidates.push(Candidate {
                    shard,
                    key,
                    presence,
                    is_domain,
                });
            }
        }
        (!candidates.is_empty()).then_some(PendingLookup { candidates })
    }

    /// Returns whether any key in `unlisted`, which was absent when first checked, may since have
    /// been added to the suppression list.
    pub fn is_listed_since(&self, unlisted: &ScreenedKeys) -> bool {
        let mut keys = unlisted.0.iter();
        keys.any(|&(shard, hash)| self.with_mirror(shard, |mirror| mirror.contains(hash)))
    }

    /// Confirms lookups with the queue, using one call per shard. Results are in the order of
    /// `lookups`.
    pub async fn confirm(&self, lookups: &[PendingLookup]) -> Vec<Status> {
        let mut by_shard: BTreeMap<u32, BTreeSet<Bytes>> = BTreeMap::new();
        for candidate in lookups.iter().flat_map(|lookup| &lookup.candidates) {
            let keys = by_shard.entry(candidate.shard).or_default();
            keys.insert(candidate.key.clone());
        }
        let mut calls = Vec::new();
        for (shard, keys) in &by_shard {
            calls.push(tokio::time::timeout(
                CONFIRM_TIMEOUT,
                self.records.get(*shard, keys.iter().cloned().collect()),
            ));
        }
        let results = join_all(calls).await;
        let mut answers = LookupResults::new();
        for (keys, result) in by_shard.into_values().zip(results) {
            let Ok(Ok(found)) = result else { continue };
            for (key, record) in keys.into_iter().zip(found) {
                answers.insert(key, record.as_ref().map(Entry::from_record));
            }
        }
        let statuses = lookups.iter().map(|lookup| lookup.status(&answers));
        statuses.collect()
    }

    /// Keeps the local copy of the keys up to date until the future is dropped. Waits until the
    /// storage format supports records.
    pub async fn sync_keys(&self) {
        let mut topology = self.queue.topology();
        let shards = topology
            .wait_for(|view| view.shards() > 0 && view.state_machine() >= RECORDS_SINCE)
            .await
            .map_or(0, |view| view.shards());
        join_all((0..shards).map(|shard| self.sync_shard(shard))).await;
    }

    async fn sync_shard(&self, shard: u32) {
        loop {
            let error = match self.records.watch_keys(shard, Bytes::from(PREFIX)).await {
                Ok(watch) => self.read_watch(shard, watch).await,
                Err(error @ CallError::TimedOut { .. }) => error,
                Err(error) => {
                    tracing::warn!(shard, %error, "cannot watch the suppression list; the queue is asked about each recipient");
                    self.with_mirror(shard, KeyCache::begin_load);
                    tokio::time::sleep(REJECTED_WATCH_DELAY).await;
                    continue;
                }
            };
            self.with_mirror(shard, KeyCache::disconnect);
            tracing::debug!(shard, %error, "restarting the watch on the suppression list");
            tokio::time::sleep(WATCH_RESTART_DELAY).await;
        }
    }

    /// Applies key changes until the watch ends, and returns the error that ended it.
    async fn read_watch(&self, shard: u32, mut watch: KeyWatch) -> CallError {
        self.with_mirror(shard, KeyCache::begin_load);
        loop {
            let changes = match watch.next().await {
                Ok(changes) => changes,
                Err(error) => return error,
            };
            let added: Vec<u32> = changes.added.iter().map(|key| self.hash(key)).collect();
            let removed: Vec<u32> = changes.removed.iter().map(|key| self.hash(key)).collect();
            self.with_mirror(shard, |mirror| {
                mirror.apply(&added, &removed, changes.synced)
            });
        }
    }

    fn hash(&self, key: &[u8]) -> u32 {
        self.hasher.hash_one(key) as u32
    }

    fn with_mirror<T>(&self, shard: u32, action: impl FnOnce(&mut KeyCache) -> T) -> T {
        let mut mirrors = self.mirrors.lock();
        action(mirrors.entry(shard).or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::RULE_ACTOR;

    #[test]
    fn either_entry_suppresses_and_a_missing_answer_defers() {
        let candidate = |address, is_domain| Candidate {
            shard: 0,
            key: key("shop", address),
            presence: Presence::Possible,
            is_domain,
        };
        let (own, domain) = ("bob@a.example", "*@a.example");
        let lookup = PendingLookup {
            candidates: vec![candidate(own, false), candidate(domain, true)],
        };
        let entry = |address: &str, actor: &str| Entry {
            address: address.into(),
            actor: actor.into(),
            ..Entry::default()
        };
        // Each simulated queue response is an address and, if it has a suppression entry, that
        // entry's actor.
        let status = |answers: &[(&str, Option<&str>)]| {
            let answers = answers.iter().map(|&(address, actor)| {
                (key("shop", address), actor.map(|by| entry(address, by)))
            });
            lookup.status(&answers.collect())
        };
        let suppressed = |address| Status::Suppressed(entry(address, "ann"));
        assert_eq!(status(&[(own, Some("ann"))]), suppressed(own));
        assert_eq!(status(&[(domain, Some("ann"))]), suppressed(domain));
        assert_eq!(status(&[(own, None)]), Status::Unknown);
        assert_eq!(status(&[(own, None), (domain, None)]), Status::Clear);
        let automatic = [(own, None), (domain, Some(RULE_ACTOR))];
        assert_eq!(status(&automatic), Status::Clear);
    }
}
