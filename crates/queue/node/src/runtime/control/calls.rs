//! Membership requests to the control group's leader: adding and removing nodes, and moving
//! leadership.

use std::time::Instant;

use leader::placement::UNRESPONSIVE_AFTER;
use proto::v1;
use queue::control::{ControlCommand, ControlEffect, GroupName, LeadershipPause, node_of};
use replica::node::Proposal;
use tokio::sync::oneshot;

use super::Control;
use crate::event::MembersCall;

/// Duration of a leadership pause in milliseconds, unless the node restarts first. Ten minutes is
/// enough to drain a machine.
const LEADERSHIP_PAUSE_MS: u64 = 10 * 60 * 1000;

type Answer = oneshot::Sender<v1::ChangeMembersResponse>;

impl Control {
    /// Responds to a request, or returns a proposal and responds when it is applied. `leader` is
    /// the redirect address.
    pub fn call(&mut self, call: MembersCall, leader: &str, now: Instant) -> Option<Proposal> {
        // A new leader has no node reports yet. It would treat every node as down, and a leadership
        // pause without a process ID would end at the node's first report. The client retries
        // shortly.
        let lacks_reports = !matches!(call, MembersCall::List(_) | MembersCall::Add(..))
            && !self.controller.is_warmed_up(now);
        if !self.ready || self.leads.is_none() || self.state.cluster.is_none() || lacks_reports {
            not_leader(call, leader);
            return None;
        }
        let (command, answer) = match call {
            MembersCall::List(answer) => {
                let _ = answer.send(self.list(now));
                return None;
            }
            MembersCall::Add(add, answer) => {
                let command = ControlCommand::AddNode {
                    node: add.node,
                    peer_address: add.peer_address.into(),
                    client_address: add.client_address.into(),
                    zone: add.zone.into(),
                };
                (command, answer)
            }
            MembersCall::Remove(node, answer) => {
                if let Err(refusal) = self.may_remove(node, now) {
                    refuse(answer, refusal);
                    return None;
                }
                (ControlCommand::RemoveNode { node }, answer)
            }
            MembersCall::MoveLeaders(node, answer) => {
                let heard = self.controller.last_report.get(&node);
                let rest = LeadershipPause {
                    // A node that is down leads nothing, and its next process may lead.
                    process: heard.map_or(0, |heard| heard.report.process),
                    until_ms: self.wall_ms + LEADERSHIP_PAUSE_MS,
                };
                (ControlCommand::PauseLeadership { node, rest }, answer)
            }
            MembersCall::SetFactor(factor, answer) => {
                let command = ControlCommand::SetReplicationFactor { factor };
                // Members whose program is older would halt at the entry.
                if self.state.version_in_force() < command.min_version() {
                    let text = "an older program takes part in the control group: bring all queue nodes to one version first";
                    refuse(answer, text.to_owned());
                    return None;
                }
                (command, answer)
            }
            MembersCall::Upgrade(request, answer) => {
                return self.handle_upgrade_command(request, answer, now);
            }
        };
        let proposal = self.proposal(&command);
        self.waiting.insert(proposal.ticket, answer);
        Some(proposal)
    }

    /// Rejects removing a node if one of its groups has no leader. That group cannot change members
    /// and may be about to lose mail, so an operator must check first.
    fn may_remove(&self, node: u64, now: Instant) -> Result<(), String> {
        if self.state.leaving.contains(&node) {
            return Ok(());
        }
        for (id, placement) in &self.state.groups {
            if placement.peer_on(node).is_some() && self.controller.leader_of(*id, now).is_none() {
                let voters: Vec<String> = placement
                    .voters
                    .iter()
                    .map(|peer| node_of(*peer).to_string())
                    .collect();
                let silent: Vec<String> = placement
                    .voters
                    .iter()
                    .map(|peer| node_of(*peer))
                    .filter(|node| {
                        self.controller
                            .silence(*node, now)
                            .is_none_or(|s| s >= UNRESPONSIVE_AFTER)
                    })
                    .map(|node| node.to_string())
                    .collect();
                let silent = match silent.is_empty() {
                    true => "all of them answer, so an election is under way; try again in a few seconds".to_owned(),
                    false => format!("start node {} again first", silent.join(" or node ")),
                };
                return Err(format!(
                    "{} has no leader now and would lose its quorum for good; it is on nodes {}: {silent}",
                    GroupName(*id),
                    voters.join(", ")
                ));
            }
        }
        Ok(())
    }

    /// Responds to the request that was waiting for entry `index`.
    pub(super) fn answer(&mut self, index: u64, effects: &[ControlEffect]) {
        let later = self.by_index.split_off(&(index + 1));
        let reached = std::mem::replace(&mut self.by_index, later);
        let answer = reached
            .get(&index)
            .and_then(|ticket| self.waiting.remove(ticket));
        let (Some(answer), Some(effect)) = (answer, effects.first()) else {
            return;
        };
        let done = match effect {
            ControlEffect::Refused { why, .. } => return refuse(answer, why.to_string()),
            ControlEffect::Added { node } if self.state.joining.contains(node) => format!(
                "node {node} may join: start it with --initial-cluster-state existing; it gets its replicas by itself"
            ),
            ControlEffect::Added { node } => {
                format!("node {node} is a member; its address is changed")
            }
            ControlEffect::Leaving { node } => format!(
                "node {node} leaves: its replicas move to other nodes first; it is gone when `postroad members list` does not \
                 show it any more"
            ),
            ControlEffect::Gone { node } => format!("node {node} is gone already"),
            ControlEffect::LeadershipPauseChanged { node } => format!(
                "node {node} hands over what it leads, and does not lead until its process starts anew, or for 10 minutes"
            ),
            ControlEffect::Copies { factor } => format!(
                "every group is to have {factor} copies: they come and go one by one, see `postroad members list`"
            ),
            ControlEffect::Created(_)
            | ControlEffect::AlreadyCreated(_)
            | ControlEffect::Announced { .. }
            | ControlEffect::Placed { .. } => String::new(),
        };
        let _ = answer.send(v1::ChangeMembersResponse {
            done,
            ..Default::default()
        });
    }
}

fn refuse(answer: Answer, refusal: String) {
    let _ = answer.send(v1::ChangeMembersResponse {
        refusal,
        ..Default::default()
    });
}

/// Redirects a membership request to the leader.
pub fn not_leader(call: MembersCall, leader: &str) {
    let not_leader = Some(v1::NotLeader {
        leader_address: leader.to_owned(),
    });
    match call {
        MembersCall::List(answer) => {
            let _ = answer.send(v1::MembersResponse {
                not_leader,
                ..Default::default()
            });
        }
        MembersCall::Add(_, answer)
        | MembersCall::Remove(_, answer)
        | MembersCall::MoveLeaders(_, answer)
        | MembersCall::SetFactor(_, answer)
        | MembersCall::Upgrade(_, answer) => {
            let _ = answer.send(v1::ChangeMembersResponse {
                not_leader,
                ..Default::default()
            });
        }
    }
}
