//! Reconciles a group's membership with the desired one, one step at a time, on the leader.
//!
//! A new replica starts as a learner. Once it has caught up, a joint configuration promotes it and
//! demotes the outgoing replica. Any leader leaves a joint configuration as soon as it is applied
//! (raft-rs may never do so itself: etcd#12136). A demoted replica is removed last, so that it
//! learns of its demotion. An outgoing leader first transfers leadership (redpanda#3055). Each step
//! depends only on the current members and the plan, so a crash or leader change needs no saved
//! progress.

use std::collections::{BTreeMap, BTreeSet};

use raft::ProgressState;
use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2};

use super::planted::Mutation;
use super::{Group, Membership};

/// Ticks between reconciliation checks: 200 ms.
const STEP_TICKS: u64 = 4;
/// Ticks for which a learner must have been caught up before it is promoted (raft-rs#457): one
/// second.
const CAUGHT_UP_TICKS: u64 = 20;
/// Ticks the preferred leader must be healthy before receiving leadership: five seconds. A
/// restarted node has other work first, and each transfer rejects proposals for about as long as an
/// election.
const FIT_TICKS: u64 = 100;
/// Ticks between attempts to transfer leadership to the preferred leader: ten seconds, since
/// nothing waits for it.
const TRANSFER_RETRY_TICKS: u64 = 200;
/// Ticks between transfer attempts by a leader that is being removed: two seconds.
const OUTGOING_LEADER_RETRY_TICKS: u64 = 40;

/// Desired membership of a group, set by the control group.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Plan {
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
    plan: Option<Plan>,
    /// Tick since which each learner has been caught up.
    caught_up: BTreeMap<u64, u64>,
    /// Tick since which the preferred leader has been eligible to lead.
    fit_since: Option<u64>,
    /// No transfer before this tick.
    next_transfer: u64,
    /// Term in which this replica last entered a joint configuration. Used only by an injected bug.
    swapped_in: u64,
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
pub(super) struct PeerView<'a> {
    pub(super) own: u64,
    /// Learners that may be promoted.
    pub(super) ready: &'a dyn Fn(u64) -> bool,
    /// Returns whether a peer was heard from recently or is this replica.
    pub(super) alive: &'a dyn Fn(u64) -> bool,
}

/// Returns the next membership step, or `None` if the membership is correct or the change must
/// wait.
pub(super) fn next_step(
    members: &Membership,
    plan: Option<&Plan>,
    sight: &PeerView<'_>,
) -> Option<MembershipStep> {
    let PeerView { own, ready, alive } = *sight;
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
    // The new configuration must be able to commit from its first moment.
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
    // No remaining voter exists (a single replica is moving) or responds. Promote the new replicas
    // first so that one can lead.
    let demote = Vec::new();
    (!missing.is_empty()).then_some(MembershipStep::Swap {
        promote: missing,
        demote,
    })
}

impl Group {
    pub(super) fn plan(&mut self, plan: Plan) {
        let known = self.steps.plan.as_ref();
        if known.is_none_or(|known| known.version <= plan.version) && known != Some(&plan) {
            self.steps.plan = Some(plan);
            self.steps.fit_since = None;
            self.steps.next_transfer = 0;
        }
    }

    /// Resets the reconciliation state for a new leader.
    pub(super) fn reset_reconciler(&mut self) {
        self.steps.caught_up.clear();
        self.steps.fit_since = None;
        self.steps.next_transfer = 0;
    }

    /// Takes the next step when it is time for one. Called at each tick.
    pub(super) fn reconcile_membership(&mut self) {
        let raft = &self.raw.raft;
        if !self.is_leader()
            || raft.lead_transferee.is_some()
            || !self.ticks.is_multiple_of(STEP_TICKS)
        {
            return;
        }
        self.update_caught_up_learners();
        let raft = &self.raw.raft;
        let log = &raft.raft_log;
        // Wait for a commit in this term, which proves that any earlier leader's change is
        // complete.
        let settled = log.term(log.committed).is_ok_and(|term| term == raft.term);
        if raft.has_pending_conf() || !settled {
            return;
        }
        let step = next_step(
            &self.members,
            self.steps.plan.as_ref(),
            &PeerView {
                own: self.config.peer_id,
                ready: &|peer| self.is_ready(peer),
                alive: &|peer| self.is_alive(peer),
            },
        );
        match step {
            Some(MembershipStep::Lead(to)) => {
                if self.ticks >= self.steps.next_transfer {
                    self.steps.next_transfer = self.ticks + OUTGOING_LEADER_RETRY_TICKS;
                    self.transfer_leader(Some(to));
                }
            }
            Some(step) => self.propose_step(&step),
            None => self.prefer_leader(),
        }
    }

    fn propose_step(&mut self, step: &MembershipStep) {
        let single = |kind: ConfChangeType, peer: u64| {
            let mut change = ConfChangeSingle::default();
            change.set_change_type(kind);
            change.node_id = peer;
            change
        };
        let mut change = ConfChangeV2::default();
        let term = self.raw.raft.term;
        match step {
            MembershipStep::LeaveJoint
                if self.planted(Mutation::StayJoint) && self.steps.swapped_in != term =>
            {
                return;
            }
            // An empty change leaves the joint configuration.
            MembershipStep::LeaveJoint | MembershipStep::Lead(_) => {}
            MembershipStep::AddLearner(peer) => {
                change
                    .mut_changes()
                    .push(single(ConfChangeType::AddLearnerNode, *peer));
            }
            MembershipStep::Drop(peer) => {
                change
                    .mut_changes()
                    .push(single(ConfChangeType::RemoveNode, *peer));
            }
            MembershipStep::Swap { promote, demote } => {
                self.steps.swapped_in = term;
                let first = self.planted(Mutation::RemoveFirst) && !demote.is_empty();
                let promote = if first { &[][..] } else { promote };
                change.set_transition(ConfChangeTransition::Explicit);
                let promote = promote
                    .iter()
                    .map(|peer| single(ConfChangeType::AddNode, *peer));
                let demote = demote
                    .iter()
                    .map(|peer| single(ConfChangeType::AddLearnerNode, *peer));
                change.set_changes(promote.chain(demote).collect::<Vec<_>>().into());
            }
        }
        tracing::info!(group = self.config.group, ?step, members = ?self.members, "changing the group's members");
        // The proposal is dropped if too much is uncommitted. The next check retries.
        if let Err(error) = self.raw.propose_conf_change(Vec::new(), change) {
            tracing::debug!(group = self.config.group, %error, "a change of membership is not taken now");
        }
    }

    fn update_caught_up_learners(&mut self) {
        let raft = &self.raw.raft;
        let caught_up: BTreeMap<u64, u64> = self
            .members
            .learners
            .iter()
            .filter(|learner| {
                let progress = raft.prs().get(**learner);
                progress.is_some_and(|progress| self.is_caught_up(progress) && progress.matched > 0)
            })
            .map(|learner| {
                let since = self.steps.caught_up.get(learner);
                (*learner, since.copied().unwrap_or(self.ticks))
            })
            .collect();
        self.steps.caught_up = caught_up;
    }

    /// Whether a replica has, or nearly has, what is committed.
    fn is_caught_up(&self, progress: &raft::Progress) -> bool {
        let log = &self.raw.raft.raft_log;
        match progress.state {
            ProgressState::Replicate => {
                progress.matched + self.config.limits.caught_up_entries >= log.committed
            }
            // raft-rs leaves this state only when a new entry is acknowledged, which an idle group
            // may never have.
            ProgressState::Probe => progress.matched == log.last_index(),
            ProgressState::Snapshot => false,
        }
    }

    fn is_ready(&self, learner: u64) -> bool {
        let since = self.steps.caught_up.get(&learner);
        since.is_some_and(|since| self.ticks - since >= CAUGHT_UP_TICKS)
            || self.planted(Mutation::PromoteEarly)
    }

    /// Heard of within an election timeout, or this replica.
    pub(super) fn is_alive(&self, peer: u64) -> bool {
        let heard = self.last_heard.get(&peer).copied().unwrap_or(0);
        peer == self.config.peer_id
            || self.ticks.saturating_sub(heard) <= self.config.election_ticks.end as u64
    }

    /// Transfers leadership to the preferred leader once it has been healthy long enough.
    fn prefer_leader(&mut self) {
        let own = self.config.peer_id;
        let preferred = self.steps.plan.as_ref().map_or(0, |plan| plan.leader);
        let is_caught_up = |progress| self.is_caught_up(progress);
        let fit = preferred != own
            && self.members.voters.contains(&preferred)
            && self.is_alive(preferred)
            && !self.full.contains(&preferred)
            && self.raw.raft.prs().get(preferred).is_some_and(is_caught_up);
        if !fit {
            self.steps.fit_since = None;
            return;
        }
        let since = *self.steps.fit_since.get_or_insert(self.ticks);
        if self.ticks - since >= FIT_TICKS && self.ticks >= self.steps.next_transfer {
            self.steps.next_transfer = self.ticks + TRANSFER_RETRY_TICKS;
            self.transfer_leader(Some(preferred));
        }
    }
}

#[cfg(test)]
#[path = "tests/steps.rs"]
mod tests;
