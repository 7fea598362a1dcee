//! Reconciles a group's membership with the desired one, one step at a time, on the leader.
//!
//! A new replica starts as a learner. Once it has caught up, a joint configuration promotes it and
//! demotes the outgoing replica. Any leader leaves a joint configuration as soon as it is applied
//! (raft-rs may never do so itself: etcd#12136). A demoted replica is removed last, so that it
//! learns of its demotion. An outgoing leader first transfers leadership (redpanda#3055). Each step
//! depends only on the current members and the plan, so a crash or leader change needs no saved
//! progress.

use std::collections::{BTreeMap, BTreeSet};

use super::Membership;

/// Desired membership of a group, set by the control group.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MembershipPlan {
    /// Plan version. Plans older than the current one are ignored.
    pub version: u64,
    /// Peer IDs of the desired voters. All other members are removed.
    pub voters: BTreeSet<u64>,
    /// Peer ID of the preferred leader, or 0 for no preference.
    pub leader: u64,
}

/// State of membership reconciliation.
#[derive(Debug, Default)]
pub(super) struct MembershipReconciler {
    pub(super) plan: Option<MembershipPlan>,
    /// Tick since which each learner has been caught up.
    pub(super) caught_up_since: BTreeMap<u64, u64>,
    /// Tick since which the preferred leader has been eligible to lead.
    pub(super) preferred_healthy_since: Option<u64>,
    /// Earliest tick at which the next leadership transfer may be attempted.
    pub(super) next_transfer_tick: u64,
    /// Term in which this replica last entered a joint configuration. Used only by an injected bug.
    pub(super) joint_entered_term: u64,
}

/// One step towards the desired membership.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum MembershipStep {
    LeaveJoint,
    AddLearner(u64),
    Drop(u64),
    Swap {
        promote: Vec<u64>,
        demote: Vec<u64>,
    },
    /// Transfer leadership to this peer, which continues the change.
    Lead(u64),
}

/// The leader's view of its peers.
pub(super) struct PeerHealthView<'a> {
    pub(super) own: u64,
    /// Returns whether a learner has caught up and may be promoted.
    pub(super) ready: &'a dyn Fn(u64) -> bool,
    /// Returns whether a peer was heard from recently or is this replica.
    pub(super) alive: &'a dyn Fn(u64) -> bool,
}

/// Returns the next membership step, or `None` if the membership is correct or the change must
/// wait.
pub(super) fn next_membership_step(
    members: &Membership,
    plan: Option<&MembershipPlan>,
    peers: &PeerHealthView<'_>,
) -> Option<MembershipStep> {
    let PeerHealthView { own, ready, alive } = *peers;
    let successor = |wanted: &dyn Fn(u64) -> bool| {
        let voters = members.voters.iter().copied();
        let mut successors = voters.filter(|peer| *peer != own && wanted(*peer) && alive(*peer));
        let preferred = plan.map_or(0, |plan| plan.leader);
        successors
            .clone()
            .find(|peer| *peer == preferred)
            .or_else(|| successors.next())
    };
    if !members.voters.contains(&own)
        && let Some(successor) = successor(&|_| true)
    {
        return Some(MembershipStep::Lead(successor));
    }
    if !members.voters_outgoing.is_empty() {
        return Some(MembershipStep::LeaveJoint);
    }
    let plan = plan?;
    let wanted = |peer: &u64| plan.voters.contains(peer);
    let mut learners = members.learners.iter().copied();
    if let Some(learner) = learners.find(|learner| !wanted(learner) && *learner != own) {
        return Some(MembershipStep::Drop(learner));
    }
    let missing = plan.voters.iter().copied();
    let missing: Vec<u64> = missing
        .filter(|peer| !members.voters.contains(peer))
        .collect();
    if let Some(new) = missing
        .iter()
        .find(|peer| !members.learners.contains(*peer))
    {
        return Some(MembershipStep::AddLearner(*new));
    }
    let surplus = members.voters.iter().copied();
    let surplus: Vec<u64> = surplus.filter(|peer| !wanted(peer)).collect();
    let whole = missing.is_empty() && surplus.is_empty();
    if whole || !missing.iter().all(|peer| ready(*peer)) {
        return None;
    }
    // Wait unless a majority of the new voters is alive, so that the new configuration can commit
    // immediately.
    let living = plan.voters.iter().filter(|peer| alive(**peer)).count();
    if living <= plan.voters.len() / 2 {
        return None;
    }
    if !surplus.contains(&own) {
        let (promote, demote) = (missing, surplus);
        return Some(MembershipStep::Swap { promote, demote });
    }
    if let Some(successor) = successor(&|peer| plan.voters.contains(&peer)) {
        return Some(MembershipStep::Lead(successor));
    }
    // None of the current voters that stay can take over: there is none (the group's only replica
    // is moving) or none responds. Promote the new replicas first, so that one of them can lead.
    let demote = Vec::new();
    (!missing.is_empty()).then_some(MembershipStep::Swap {
        promote: missing,
        demote,
    })
}

#[cfg(test)]
#[path = "tests/steps.rs"]
mod tests;
