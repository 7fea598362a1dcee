//! Detects replica divergence by comparing digests of the state machine's rows at the same log
//! index.
//!
//! Each replica sends its digests to all others, since the leader may be the one that diverged. A
//! replica that differs from an agreeing majority stops itself. If no majority agrees, an operator
//! must investigate.

use std::collections::BTreeMap;

/// Number of recent log indexes per Raft group for which replica digests are remembered. A replica
/// further behind is compared at later indexes.
const DIGEST_HISTORY_PER_GROUP_MAX: usize = 64;

/// Number of recent state digests per Raft group that are resent to peers, since messages may be
/// lost.
const GOSSIPED_DIGESTS_PER_GROUP_MAX: usize = 8;

/// A 16-byte digest of a range of a replica's state, used to check that replicas agree.
type DigestBytes = [u8; 16];

/// One group's digests, by entry index and node.
type DigestsByIndexAndNode = BTreeMap<u64, BTreeMap<u64, DigestBytes>>;

/// Result of comparing the replicas' state digests at one log index.
#[derive(Debug, PartialEq, Eq)]
pub enum DigestComparison {
    /// The digests agree, or too few replicas have reported.
    NoMismatch,
    /// This replica differs from a majority that agrees.
    OwnDiffers {
        /// Raft index of the digest entry.
        index: u64,
        /// The nodes in the majority.
        with: Vec<u64>,
    },
    /// Another replica differs from the majority. That replica detects the mismatch itself.
    OtherDiffers {
        /// Raft index of the digest entry.
        index: u64,
        /// The node that differs.
        node: u64,
    },
    /// The replicas' digests differ, and no majority agrees.
    Split {
        /// Raft index of the digest entry.
        index: u64,
    },
}

/// Recent replica state digests of all Raft groups, used to detect divergence.
#[derive(Debug, Default)]
pub struct ReplicaDigestTracker {
    groups: BTreeMap<u32, DigestsByIndexAndNode>,
}

impl ReplicaDigestTracker {
    /// Records the digest that `node` computed at a group's entry `index`, and compares it. `own`
    /// is this node's ID.
    pub fn record_and_compare(
        &mut self,
        own: u64,
        voters: &[u64],
        (group, index): (u32, u64),
        node: u64,
        digest: DigestBytes,
    ) -> DigestComparison {
        let known = self.groups.entry(group).or_default();
        let before = known.entry(index).or_default().insert(node, digest);
        while known.len() > DIGEST_HISTORY_PER_GROUP_MAX {
            known.pop_first();
        }
        match known.get(&index) {
            Some(at) if before != Some(digest) => compare_digests(own, voters, index, node, at),
            _ => DigestComparison::NoMismatch,
        }
    }

    /// Drops a group's digests when its local replica is removed.
    pub fn forget_group(&mut self, group: u32) {
        self.groups.remove(&group);
    }

    /// Returns this node's recent digests, to send to peers.
    pub fn recent_own_digests(&self, own: u64) -> Vec<(u32, u64, DigestBytes)> {
        let group_digests = |(group, known): (&u32, &DigestsByIndexAndNode)| {
            let newest = known.iter().rev();
            let own = newest.filter_map(move |(index, at)| Some((*index, *at.get(&own)?)));
            let group = *group;
            own.take(GOSSIPED_DIGESTS_PER_GROUP_MAX)
                .map(move |(index, digest)| (group, index, digest))
                .collect::<Vec<_>>()
        };
        self.groups.iter().flat_map(group_digests).collect()
    }
}

fn compare_digests(
    own: u64,
    voters: &[u64],
    index: u64,
    node: u64,
    at: &BTreeMap<u64, DigestBytes>,
) -> DigestComparison {
    let mut counts: BTreeMap<DigestBytes, Vec<u64>> = BTreeMap::new();
    for (voter, digest) in at.iter().filter(|(node, _)| voters.contains(node)) {
        counts.entry(*digest).or_default().push(*voter);
    }
    let all_agree = at.values().all(|digest| Some(digest) == at.get(&node));
    if all_agree {
        return DigestComparison::NoMismatch;
    }
    let majority = counts
        .into_iter()
        .find(|(_, nodes)| nodes.len() > voters.len() / 2);
    match (majority, at.get(&own)) {
        (Some((digest, with)), Some(mine)) if *mine != digest => {
            DigestComparison::OwnDiffers { index, with }
        }
        (Some((digest, _)), _) => {
            let other = at.iter().find(|(_, found)| **found != digest);
            other.map_or(DigestComparison::NoMismatch, |(node, _)| {
                DigestComparison::OtherDiffers { index, node: *node }
            })
        }
        // A voter that has not reported yet could still decide the outcome.
        (None, _) if voters.iter().any(|voter| !at.contains_key(voter)) => {
            DigestComparison::NoMismatch
        }
        (None, _) => DigestComparison::Split { index },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIGEST_A: DigestBytes = [1; 16];
    const DIGEST_B: DigestBytes = [2; 16];
    const DIGEST_C: DigestBytes = [3; 16];

    /// Records each `(node, digest)` in turn on node 1 of a three-node group, and returns the
    /// comparison result after each.
    fn record_digests(found: &[(u64, DigestBytes)]) -> Vec<DigestComparison> {
        let mut digests = ReplicaDigestTracker::default();
        let each = found.iter().map(|(node, digest)| {
            digests.record_and_compare(1, &[1, 2, 3], (4, 9), *node, *digest)
        });
        each.collect()
    }

    #[test]
    fn minority_replica_is_flagged() {
        let differs = DigestComparison::OwnDiffers {
            index: 9,
            with: vec![2, 3],
        };
        assert_eq!(
            record_digests(&[(1, DIGEST_A), (2, DIGEST_B), (3, DIGEST_B), (3, DIGEST_B)]),
            [
                DigestComparison::NoMismatch,
                DigestComparison::NoMismatch,
                differs,
                DigestComparison::NoMismatch
            ]
        );
        let other = DigestComparison::OtherDiffers { index: 9, node: 3 };
        assert_eq!(
            record_digests(&[(3, DIGEST_B), (2, DIGEST_A), (1, DIGEST_A)]).pop(),
            Some(other)
        );
    }

    #[test]
    fn no_replica_is_flagged_without_a_majority() {
        let split = DigestComparison::Split { index: 9 };
        assert_eq!(
            record_digests(&[(1, DIGEST_A), (2, DIGEST_B), (3, DIGEST_C)]).pop(),
            Some(split)
        );
        assert_eq!(
            record_digests(&[(1, DIGEST_A), (2, DIGEST_A), (3, DIGEST_A)]).pop(),
            Some(DigestComparison::NoMismatch)
        );
    }

    #[test]
    fn non_voter_cannot_outvote_and_history_is_bounded() {
        let mut digests = ReplicaDigestTracker::default();
        digests.record_and_compare(1, &[1], (4, 9), 1, DIGEST_A);
        let learner = digests.record_and_compare(1, &[1], (4, 9), 7, DIGEST_B);
        assert_eq!(
            learner,
            DigestComparison::OtherDiffers { index: 9, node: 7 }
        );
        for index in 0..1000 {
            digests.record_and_compare(1, &[1], (4, index), 1, DIGEST_A);
        }
        assert_eq!(digests.groups[&4].len(), DIGEST_HISTORY_PER_GROUP_MAX);
        assert_eq!(
            digests.recent_own_digests(1).len(),
            GOSSIPED_DIGESTS_PER_GROUP_MAX
        );
        assert_eq!(digests.recent_own_digests(1)[0], (4, 999, DIGEST_A));
        digests.forget_group(4);
        assert!(digests.recent_own_digests(1).is_empty());
    }
}
