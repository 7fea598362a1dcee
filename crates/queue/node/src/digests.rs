//! Detects replica divergence by comparing digests of the state machine's rows at the same log
//! index.
//!
//! Each replica sends its digests to all others, since the leader may be the one that diverged. A
//! replica that differs from an agreeing majority stops itself. If no majority agrees, an operator
//! must investigate.

use std::collections::BTreeMap;

/// Number of recent digest entries remembered per group. A replica further behind is compared at
/// later entries.
const ENTRIES_MAX: usize = 64;

/// Number of recent digests per group that are resent to peers, since frames may be lost.
const GOSSIP_MAX: usize = 8;

/// A 16-byte row digest.
type DigestBytes = [u8; 16];

/// One group's digests, by entry index and node.
type GroupDigests = BTreeMap<u64, BTreeMap<u64, DigestBytes>>;

/// Result of comparing row digests.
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
    /// Another replica differs from the majority. It detects this itself.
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

/// Recent row digests of all groups.
#[derive(Debug, Default)]
pub struct Digests {
    groups: BTreeMap<u32, GroupDigests>,
}

impl Digests {
    /// Records the digest that `node` computed at a group's entry `index`, and compares it. `own`
    /// is this node's ID.
    pub fn record(
        &mut self,
        own: u64,
        voters: &[u64],
        (group, index): (u32, u64),
        node: u64,
        digest: DigestBytes,
    ) -> DigestComparison {
        let known = self.groups.entry(group).or_default();
        let before = known.entry(index).or_default().insert(node, digest);
        while known.len() > ENTRIES_MAX {
            known.pop_first();
        }
        match known.get(&index) {
            Some(at) if before != Some(digest) => compare(own, voters, index, node, at),
            _ => DigestComparison::NoMismatch,
        }
    }

    /// Drops a group's digests when its local replica is removed.
    pub fn forget(&mut self, group: u32) {
        self.groups.remove(&group);
    }

    /// Returns this node's recent digests, to send to peers.
    pub fn recent_own_digests(&self, own: u64) -> Vec<(u32, u64, DigestBytes)> {
        let group_digests = |(group, known): (&u32, &GroupDigests)| {
            let newest = known.iter().rev();
            let own = newest.filter_map(move |(index, at)| Some((*index, *at.get(&own)?)));
            let group = *group;
            own.take(GOSSIP_MAX)
                .map(move |(index, digest)| (group, index, digest))
                .collect::<Vec<_>>()
        };
        self.groups.iter().flat_map(group_digests).collect()
    }
}

fn compare(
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

    const A: DigestBytes = [1; 16];
    const B: DigestBytes = [2; 16];
    const C: DigestBytes = [3; 16];

    /// Records each `(node, digest)` in turn on node 1 of a three-node group, and returns the
    /// comparison result after each.
    fn record_digests(found: &[(u64, DigestBytes)]) -> Vec<DigestComparison> {
        let mut digests = Digests::default();
        let each = found
            .iter()
            .map(|(node, digest)| digests.record(1, &[1, 2, 3], (4, 9), *node, *digest));
        each.collect()
    }

    #[test]
    fn minority_replica_is_flagged() {
        let differs = DigestComparison::OwnDiffers {
            index: 9,
            with: vec![2, 3],
        };
        assert_eq!(
            record_digests(&[(1, A), (2, B), (3, B), (3, B)]),
            [
                DigestComparison::NoMismatch,
                DigestComparison::NoMismatch,
                differs,
                DigestComparison::NoMismatch
            ]
        );
        let other = DigestComparison::OtherDiffers { index: 9, node: 3 };
        assert_eq!(record_digests(&[(3, B), (2, A), (1, A)]).pop(), Some(other));
    }

    #[test]
    fn no_replica_is_flagged_without_a_majority() {
        let split = DigestComparison::Split { index: 9 };
        assert_eq!(record_digests(&[(1, A), (2, B), (3, C)]).pop(), Some(split));
        assert_eq!(
            record_digests(&[(1, A), (2, A), (3, A)]).pop(),
            Some(DigestComparison::NoMismatch)
        );
    }

    #[test]
    fn non_voter_cannot_outvote_and_history_is_bounded() {
        let mut digests = Digests::default();
        digests.record(1, &[1], (4, 9), 1, A);
        let learner = digests.record(1, &[1], (4, 9), 7, B);
        assert_eq!(
            learner,
            DigestComparison::OtherDiffers { index: 9, node: 7 }
        );
        for index in 0..1000 {
            digests.record(1, &[1], (4, index), 1, A);
        }
        assert_eq!(digests.groups[&4].len(), ENTRIES_MAX);
        assert_eq!(digests.recent_own_digests(1).len(), GOSSIP_MAX);
        assert_eq!(digests.recent_own_digests(1)[0], (4, 999, A));
        digests.forget(4);
        assert!(digests.recent_own_digests(1).is_empty());
    }
}
