//! A delivery node's local copy of one shard's suppression keys, stored as 32-bit hashes. Does no
//! I/O.

use std::collections::HashSet;

/// A multiset: when two keys share a hash, removing one must leave the other.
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

/// The result of looking up a key in the local copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Presence {
    /// The key has no suppression entry.
    Absent,
    /// The key was absent from the last complete local copy, but a newer copy is still loading. The
    /// leader is queried; if it does not respond, the mail is sent.
    WasAbsent,
    /// The key may have an entry. The leader is queried; if it does not respond, the mail is
    /// deferred.
    Possible,
}

#[derive(Default)]
pub(crate) struct KeyCache {
    complete: Option<HashMultiset>,
    /// The replacement copy of the shard's key hashes, while it is being loaded from the leader.
    loading: Option<HashMultiset>,
}

impl KeyCache {
    /// Starts loading a new copy from the shard's leader, which may have entries that this copy
    /// lacks.
    pub(crate) fn begin_load(&mut self) {
        self.loading = Some(HashMultiset::default());
    }

    /// Handles loss of the leader. No entries can be added until there is a new one, so the last
    /// complete copy plus the keys received since remain valid. That copy is later replaced, never
    /// updated.
    pub(crate) fn disconnect(&mut self) {
        if let (Some(partial), Some(complete)) = (self.loading.take(), &mut self.complete) {
            complete.distinct.extend(partial.distinct);
        }
    }

    pub(crate) fn apply(&mut self, added: &[u32], removed: &[u32], synced: bool) {
        if let Some(hashes) = self.loading.as_mut().or(self.complete.as_mut()) {
            added.iter().for_each(|hash| hashes.insert(*hash));
            removed.iter().for_each(|hash| hashes.remove(*hash));
        }
        if synced && self.loading.is_some() {
            self.complete = self.loading.take();
        }
    }

    /// Whether the hash is in the complete copy or in the one being loaded.
    pub(crate) fn contains(&self, hash: u32) -> bool {
        let mut copies = self.complete.iter().chain(&self.loading);
        copies.any(|hashes| hashes.distinct.contains(&hash))
    }

    pub(crate) fn presence(&self, hash: u32) -> Presence {
        let lacks = |hashes: &HashMultiset| !hashes.distinct.contains(&hash);
        match (&self.complete, &self.loading) {
            (Some(complete), None) if lacks(complete) => Presence::Absent,
            (Some(complete), Some(partial)) if lacks(complete) && lacks(partial) => {
                Presence::WasAbsent
            }
            _ => Presence::Possible,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Presence::{Absent, Possible, WasAbsent};
    use super::*;

    #[test]
    fn only_a_complete_copy_rules_keys_out() {
        let seen = |mirror: &KeyCache| [1, 2, 3].map(|hash| mirror.presence(hash));
        let mut mirror = KeyCache::default();
        mirror.begin_load();
        mirror.apply(&[1], &[], false);
        assert_eq!(seen(&mirror), [Possible; 3]);
        mirror.apply(&[], &[], true);
        mirror.disconnect();
        assert_eq!(seen(&mirror), [Possible, Absent, Absent]);
        mirror.begin_load();
        mirror.apply(&[2], &[], false);
        assert_eq!(seen(&mirror), [Possible, Possible, WasAbsent]);
        mirror.disconnect();
        assert_eq!(seen(&mirror), [Possible, Possible, Absent]);
        mirror.begin_load();
        mirror.apply(&[3], &[], true);
        assert_eq!(seen(&mirror), [Absent, Absent, Possible]);
    }

    #[test]
    fn removing_a_key_keeps_another_with_the_same_hash() {
        let mut mirror = KeyCache::default();
        mirror.begin_load();
        mirror.apply(&[7, 7], &[], true);
        for expected in [Possible, Absent] {
            mirror.apply(&[], &[7], true);
            assert_eq!(mirror.presence(7), expected);
        }
    }
}
