//! A delivery node's local copy of one shard's suppression keys, stored as 32-bit hashes. Does no
//! I/O.

use std::collections::HashSet;

/// A multiset of key hashes. When two keys share a hash, removing one must leave the other.
#[derive(Default)]
struct HashMultiset {
    distinct: HashSet<u32>,
    /// Extra occurrences of colliding hashes, sorted. A million keys have about a hundred
    /// collisions.
    repeats: Vec<u32>,
}

impl HashMultiset {
    fn insert(&mut self, hash: u32) {
        if !self.distinct.insert(hash) {
            let at = self.repeats.partition_point(|other| *other < hash);
            self.repeats.insert(at, hash);
        }
    }

    fn remove(&mut self, hash: u32) {
        if let Ok(at) = self.repeats.binary_search(&hash) {
            self.repeats.remove(at);
        } else {
            self.distinct.remove(&hash);
        }
    }
}

/// The result of looking up a suppression key in a delivery node's local cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CachedKeyPresence {
    /// The key has no suppression entry.
    Absent,
    /// The key was absent from the last complete local copy, but a newer copy is still loading. The
    /// leader is queried; if it does not respond, the mail is sent.
    WasAbsent,
    /// The key may have a suppression entry. The shard's leader is queried; if it does not respond,
    /// the mail is deferred.
    Possible,
}

#[derive(Default)]
pub(crate) struct SuppressionKeyCache {
    complete: Option<HashMultiset>,
    /// The replacement copy of the shard's key hashes, while it is being loaded from the leader.
    loading: Option<HashMultiset>,
}

impl SuppressionKeyCache {
    /// Starts reloading the cached suppression keys from the shard's leader, which may have entries
    /// that the cache lacks.
    pub(crate) fn begin_reload(&mut self) {
        self.loading = Some(HashMultiset::default());
    }

    /// Handles loss of the connection to the shard's leader. No suppression entries can be added
    /// until there is a new leader, so the last complete copy of the keys plus the keys received
    /// since remain valid. That copy is later replaced, never updated.
    pub(crate) fn handle_leader_loss(&mut self) {
        if let (Some(partial), Some(complete)) = (self.loading.take(), &mut self.complete) {
            complete.distinct.extend(partial.distinct);
        }
    }

    pub(crate) fn apply_key_changes(&mut self, added: &[u32], removed: &[u32], synced: bool) {
        if let Some(hashes) = self.loading.as_mut().or(self.complete.as_mut()) {
            added.iter().for_each(|hash| hashes.insert(*hash));
            removed.iter().for_each(|hash| hashes.remove(*hash));
        }
        if synced && self.loading.is_some() {
            self.complete = self.loading.take();
        }
    }

    /// Whether the key hash is in the last complete copy of the suppression keys or in the copy
    /// being loaded.
    pub(crate) fn contains(&self, hash: u32) -> bool {
        let mut copies = self.complete.iter().chain(&self.loading);
        copies.any(|hashes| hashes.distinct.contains(&hash))
    }

    pub(crate) fn lookup_presence(&self, hash: u32) -> CachedKeyPresence {
        let lacks = |hashes: &HashMultiset| !hashes.distinct.contains(&hash);
        match (&self.complete, &self.loading) {
            (Some(complete), None) if lacks(complete) => CachedKeyPresence::Absent,
            (Some(complete), Some(partial)) if lacks(complete) && lacks(partial) => {
                CachedKeyPresence::WasAbsent
            }
            _ => CachedKeyPresence::Possible,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::CachedKeyPresence::{Absent, Possible, WasAbsent};
    use super::*;

    #[test]
    fn only_a_complete_copy_rules_keys_out() {
        let seen = |cache: &SuppressionKeyCache| [1, 2, 3].map(|hash| cache.lookup_presence(hash));
        let mut cache = SuppressionKeyCache::default();
        cache.begin_reload();
        cache.apply_key_changes(&[1], &[], false);
        assert_eq!(seen(&cache), [Possible; 3]);
        cache.apply_key_changes(&[], &[], true);
        cache.handle_leader_loss();
        assert_eq!(seen(&cache), [Possible, Absent, Absent]);
        cache.begin_reload();
        cache.apply_key_changes(&[2], &[], false);
        assert_eq!(seen(&cache), [Possible, Possible, WasAbsent]);
        cache.handle_leader_loss();
        assert_eq!(seen(&cache), [Possible, Possible, Absent]);
        cache.begin_reload();
        cache.apply_key_changes(&[3], &[], true);
        assert_eq!(seen(&cache), [Absent, Absent, Possible]);
    }

    #[test]
    fn removing_a_key_keeps_another_with_the_same_hash() {
        let mut cache = SuppressionKeyCache::default();
        cache.begin_reload();
        cache.apply_key_changes(&[7, 7], &[], true);
        for expected in [Possible, Absent] {
            cache.apply_key_changes(&[], &[7], true);
            assert_eq!(cache.lookup_presence(7), expected);
        }
    }
}
