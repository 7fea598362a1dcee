//! Checks whether recipients are on a suppression list. A local cache of the list's keys rules out
//! most recipients; the rest are looked up in the queue.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use rpc::client::{RECORDS_MIN_STATE_MACHINE_VERSION, RecordKeyWatch, RecordsClient};
use rpc::{CallError, QueueClient};

use crate::entry::{
    RECORD_KEY_PREFIX, SuppressionEntry, class_record_key, normalize_address, record_key,
    whole_domain_pattern,
};
use crate::key_cache::{CachedKeyPresence, SuppressionKeyCache};

/// How long mail waits for the queue to confirm a suppression before it is deferred. Must outlast a
/// failover: a call to a dead machine takes five seconds to fail, and only then is the new leader
/// queried.
const SUPPRESSION_LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay before restarting a watch on the suppression keys, to avoid flooding a leader that ends
/// each watch immediately.
const WATCH_RESTART_DELAY: Duration = Duration::from_millis(100);
/// Delay before retrying a watch on the suppression list that the queue rejected. Only an
/// administrator can fix the rejection.
const REJECTED_WATCH_DELAY: Duration = Duration::from_secs(30);

/// A possibly suppressed recipient that must be confirmed with the queue.
pub struct PendingSuppressionLookup {
    /// The suppression list keys to look up: the recipient's address, its domain, or both, each for
    /// all classes or the message's.
    candidates: Vec<CandidateSuppressionKey>,
}

/// A suppression list key that the local cache cannot rule out, so it must be looked up in the
/// queue.
struct CandidateSuppressionKey {
    shard: u32,
    key: Bytes,
    presence: CachedKeyPresence,
    is_domain: bool,
}

/// The `(shard, key hash)` of each suppression key that was absent from the local cache. Used to
/// detect recipients that are suppressed while their message waits to be sent.
#[derive(Default, Debug)]
pub struct UnlistedKeyHashes(Vec<(u32, u32)>);

/// Whether a recipient is suppressed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SuppressionStatus {
    /// The recipient is not suppressed.
    Clear,
    /// The recipient is suppressed by this entry.
    Suppressed(SuppressionEntry),
    /// The recipient may be suppressed, but the queue did not respond.
    Unknown,
}

/// Suppression lookup results by key: the entry, or `None` if there is none. A key is missing if
/// the queue did not respond.
type LookupResults = HashMap<Bytes, Option<SuppressionEntry>>;

impl PendingSuppressionLookup {
    fn resolve_status(&self, answers: &LookupResults) -> SuppressionStatus {
        let mut status = SuppressionStatus::Clear;
        for candidate in &self.candidates {
            match answers.get(&candidate.key) {
                Some(Some(entry)) if !candidate.is_domain || entry.covers_whole_domain() => {
                    return SuppressionStatus::Suppressed(entry.clone());
                }
                None if candidate.presence == CachedKeyPresence::Possible => {
                    status = SuppressionStatus::Unknown
                }
                _ => {}
            }
        }
        status
    }
}

/// A delivery node's view of all tenants' suppression lists.
pub struct SuppressionChecker {
    queue: QueueClient,
    records: RecordsClient,
    /// Hashes suppression keys for the local cache. Randomly keyed, so that an attacker cannot
    /// choose colliding addresses.
    hasher: RandomState,
    key_caches: Mutex<BTreeMap<u32, SuppressionKeyCache>>,
}

impl SuppressionChecker {
    /// Creates a checker. It queries the queue for every recipient until
    /// [`SuppressionChecker::sync_key_cache`] has loaded the local key cache.
    pub fn new(queue: QueueClient) -> SuppressionChecker {
        SuppressionChecker {
            records: queue.records_client(),
            queue,
            hasher: RandomState::new(),
            key_caches: Mutex::default(),
        }
    }

    /// Checks a recipient against the cached keys of entries for all classes. Returns `None` if it
    /// is not suppressed, or else a lookup to confirm with the queue.
    pub fn check_local_cache(
        &self,
        tenant: &str,
        address: &str,
    ) -> Option<PendingSuppressionLookup> {
        self.check_cache_tracking_misses(tenant, address, "", &mut UnlistedKeyHashes::default())
    }

    /// Checks a recipient against the local cache of suppression keys, and adds the keys that are
    /// not cached to `unlisted` for [`SuppressionChecker::is_any_newly_listed`]. Returns `None` if
    /// the recipient is not suppressed, or else a lookup to confirm with the queue.
    pub fn check_cache_tracking_misses(
        &self,
        tenant: &str,
        address: &str,
        class: &str,
        unlisted: &mut UnlistedKeyHashes,
    ) -> Option<PendingSuppressionLookup> {
        if !self.records.is_supported() {
            return None;
        }
        let address = normalize_address(address).ok()?;
        let domain = whole_domain_pattern(&address).map(|domain| (domain, true));
        let keys = std::iter::once((address, false)).chain(domain);
        let keys = keys.flat_map(|(address, is_domain)| {
            let key = record_key(tenant, &address);
            let shard = self.records.known_shard_for(&key);
            let of_class = (!class.is_empty()).then(|| class_record_key(tenant, &address, class));
            std::iter::once(key)
                .chain(of_class)
                .map(move |key| (shard, key, is_domain))
        });
        let mut candidates = Vec::new();
        for (shard, key, is_domain) in keys {
            let hash = self.hash(&key);
            let (presence, is_listed) = self.with_shard_key_cache(shard, |key_cache| {
                (key_cache.lookup_presence(hash), key_cache.contains(hash))
            });
            if !is_listed {
                unlisted.0.push((shard, hash));
            }
            if presence != CachedKeyPresence::Absent {
                candidates.push(CandidateSuppressionKey {
                    shard,
                    key,
                    presence,
                    is_domain,
                });
            }
        }
        (!candidates.is_empty()).then_some(PendingSuppressionLookup { candidates })
    }

    /// Returns whether any key in `unlisted`, which was absent when first checked, may since have
    /// been added to the suppression list.
    pub fn is_any_newly_listed(&self, unlisted: &UnlistedKeyHashes) -> bool {
        let mut keys = unlisted.0.iter();
        keys.any(|&(shard, hash)| {
            self.with_shard_key_cache(shard, |key_cache| key_cache.contains(hash))
        })
    }

    /// Asks the queue whether possibly suppressed recipients are really suppressed, using one call
    /// per shard. Results are in the order of `lookups`.
    pub async fn confirm_with_queue(
        &self,
        lookups: &[PendingSuppressionLookup],
    ) -> Vec<SuppressionStatus> {
        let mut by_shard: BTreeMap<u32, BTreeSet<Bytes>> = BTreeMap::new();
        for candidate in lookups.iter().flat_map(|lookup| &lookup.candidates) {
            let keys = by_shard.entry(candidate.shard).or_default();
            keys.insert(candidate.key.clone());
        }
        let mut calls = Vec::new();
        for (shard, keys) in &by_shard {
            calls.push(tokio::time::timeout(
                SUPPRESSION_LOOKUP_TIMEOUT,
                self.records.get(*shard, keys.iter().cloned().collect()),
            ));
        }
        let results = join_all(calls).await;
        let mut answers = LookupResults::new();
        for (keys, result) in by_shard.into_values().zip(results) {
            let Ok(Ok(found)) = result else { continue };
            for (key, record) in keys.into_iter().zip(found) {
                answers.insert(key, record.as_ref().map(SuppressionEntry::from_record));
            }
        }
        let statuses = lookups.iter().map(|lookup| lookup.resolve_status(&answers));
        statuses.collect()
    }

    /// Keeps the local cache of suppression keys up to date until the future is dropped. First
    /// waits until the queue's storage format supports key-value records.
    pub async fn sync_key_cache(&self) {
        let mut topology = self.queue.subscribe_topology();
        let shards = topology
            .wait_for(|view| {
                view.shard_count() > 0 && view.state_machine() >= RECORDS_MIN_STATE_MACHINE_VERSION
            })
            .await
            .map_or(0, |view| view.shard_count());
        join_all((0..shards).map(|shard| self.sync_shard_key_cache(shard))).await;
    }

    async fn sync_shard_key_cache(&self, shard: u32) {
        loop {
            let error = match self
                .records
                .watch_keys(shard, Bytes::from(RECORD_KEY_PREFIX))
                .await
            {
                Ok(watch) => self.apply_watched_changes(shard, watch).await,
                Err(error @ CallError::TimedOut { .. }) => error,
                Err(error) => {
                    tracing::warn!(shard, %error, "failed to subscribe to suppression list \
                     changes; falling back to querying the queue for each recipient");
                    self.with_shard_key_cache(shard, SuppressionKeyCache::begin_reload);
                    tokio::time::sleep(REJECTED_WATCH_DELAY).await;
                    continue;
                }
            };
            self.with_shard_key_cache(shard, SuppressionKeyCache::handle_leader_loss);
            tracing::debug!(shard, %error, "stopped receiving suppression list changes from the \
             queue; reconnecting");
            tokio::time::sleep(WATCH_RESTART_DELAY).await;
        }
    }

    /// Applies key changes until the watch ends, and returns the error that ended it.
    async fn apply_watched_changes(&self, shard: u32, mut watch: RecordKeyWatch) -> CallError {
        self.with_shard_key_cache(shard, SuppressionKeyCache::begin_reload);
        loop {
            let changes = match watch.next().await {
                Ok(changes) => changes,
                Err(error) => return error,
            };
            let added: Vec<u32> = changes.added.iter().map(|key| self.hash(key)).collect();
            let removed: Vec<u32> = changes.removed.iter().map(|key| self.hash(key)).collect();
            self.with_shard_key_cache(shard, |key_cache| {
                key_cache.apply_key_changes(&added, &removed, changes.synced)
            });
        }
    }

    fn hash(&self, key: &[u8]) -> u32 {
        self.hasher.hash_one(key) as u32
    }

    fn with_shard_key_cache<T>(
        &self,
        shard: u32,
        action: impl FnOnce(&mut SuppressionKeyCache) -> T,
    ) -> T {
        let mut key_caches = self.key_caches.lock();
        action(key_caches.entry(shard).or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::AUTOMATIC_ACTOR_NAME;

    #[test]
    fn either_entry_suppresses_and_a_missing_answer_defers() {
        let candidate = |address, is_domain| CandidateSuppressionKey {
            shard: 0,
            key: record_key("shop", address),
            presence: CachedKeyPresence::Possible,
            is_domain,
        };
        let (own, domain) = ("bob@a.example", "*@a.example");
        let lookup = PendingSuppressionLookup {
            candidates: vec![candidate(own, false), candidate(domain, true)],
        };
        let entry = |address: &str, actor: &str| SuppressionEntry {
            address: address.into(),
            actor: actor.into(),
            ..SuppressionEntry::default()
        };
        // Each simulated queue response is an address and, if it has a suppression entry, that
        // entry's actor.
        let status = |answers: &[(&str, Option<&str>)]| {
            let answers = answers.iter().map(|&(address, actor)| {
                (
                    record_key("shop", address),
                    actor.map(|by| entry(address, by)),
                )
            });
            lookup.resolve_status(&answers.collect())
        };
        let suppressed = |address| SuppressionStatus::Suppressed(entry(address, "ann"));
        assert_eq!(status(&[(own, Some("ann"))]), suppressed(own));
        assert_eq!(status(&[(domain, Some("ann"))]), suppressed(domain));
        assert_eq!(status(&[(own, None)]), SuppressionStatus::Unknown);
        assert_eq!(
            status(&[(own, None), (domain, None)]),
            SuppressionStatus::Clear
        );
        let automatic = [(own, None), (domain, Some(AUTOMATIC_ACTOR_NAME))];
        assert_eq!(status(&automatic), SuppressionStatus::Clear);
    }
}
