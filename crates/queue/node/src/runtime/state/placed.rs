//! Creates and removes this node's replicas as directed by the control group.

use std::collections::BTreeSet;

use leader::GroupOrder;
use leader::placement::{HostedReplica, ReplicaChange, replica_change};
use queue::control::Placement;
use queue::control::{log_group, node_of, peer_of};
use replica::node::{Group, GroupConfig, Plan};
use replica::storage::GroupLog;
use wal::HardState;

use super::super::control::{Control, not_leader, redirect_put};
use super::super::recover::initial_membership;
use super::{Shard, StateThread};
use crate::config::Error;
use crate::event::{LogEvent, MembersCall, PutCall, RaftEvent, StateEvent};

impl StateThread {
    /// Applies the control group leader's placement orders. They are resent periodically, so they
    /// are not stored.
    pub(super) fn apply_orders(&mut self, orders: Vec<GroupOrder>) {
        let own = self.directory.own();
        let mut plans = Vec::new();
        for order in orders {
            let hosted = self.replica(order.group).map(|replica| HostedReplica {
                peer: peer_of(own, replica),
                created_at_version: self.placement_versions.get(&replica).copied().unwrap_or(0),
                leaving: self.leaving.contains(&order.group),
            });
            match replica_change(own, &order, hosted, &self.removed_replicas) {
                Some(ReplicaChange::Create(peer)) => self.create(peer, &order),
                Some(ReplicaChange::Destroy(peer)) => self.destroy(order.group, peer),
                None => {}
            }
            if self.local_peer_id(order.group).is_some() {
                plans.push((order.group, plan(&order.placement)));
            }
        }
        self.mailboxes.raft.put(RaftEvent::Plans(plans));
    }

    /// Returns the log group ID of this node's replica of a group.
    pub(super) fn replica(&self, group: u32) -> Option<u32> {
        match group {
            queue::control::CONTROL_GROUP => Some(self.control.as_ref()?.replica()),
            _ => Some(self.shards.get(&group)?.rows.group()),
        }
    }

    /// The peer id of this node's replica of a group.
    fn local_peer_id(&self, group: u32) -> Option<u64> {
        let replica = self.replica(group)?;
        Some(peer_of(self.directory.own(), replica))
    }

    fn create(&mut self, peer: u64, order: &GroupOrder) {
        let group = order.group;
        let first = Placement {
            voters: order.first.iter().copied().collect(),
            ..Placement::default()
        };
        match self.create_empty_replica(group, peer, &first, order.placement.version) {
            Ok(made) => {
                tracing::info!(group, peer, "this node is given a replica");
                self.mailboxes.raft.send(RaftEvent::Create(Box::new(made)));
            }
            Err(Error::Store(error)) => {
                self.store_failed(
                    &format!("a replica of group {group} cannot be made"),
                    &error,
                );
            }
            Err(error) => {
                self.health.stop_permanently(&format!(
                    "a replica of group {group} cannot be made: {error}"
                ));
                self.mailboxes.raft.send(RaftEvent::Stop);
            }
        }
    }

    /// Creates an empty replica with the group's initial membership, in case it replays the log
    /// from the start. A snapshot carries its own membership.
    fn create_empty_replica(
        &mut self,
        group: u32,
        peer: u64,
        first: &Placement,
        version: u64,
    ) -> Result<Group, Error> {
        let replica = log_group(group, peer);
        let members = initial_membership(first);
        let row = replica::wire::members::to_bytes(&members);
        self.store.create(replica, &row, version)?;
        self.placement_versions.insert(replica, version);
        let rows = self.store.group(replica)?;
        let voters = members.voters.iter().map(|peer| node_of(*peer)).collect();
        self.directory.set_voters(group, voters);
        let mut config = GroupConfig::new(group, peer, members);
        config.log_group = replica;
        config.limits.silent_ticks = self.silent_ticks;
        config.carries_mail = replica::wire::log::carries_mail;
        let log = GroupLog::new(self.budget.clone());
        let made = Group::new(config, log, HardState::default(), 0)?;
        if group == queue::control::CONTROL_GROUP {
            let control = Control::new(rows, self.control_settings.clone());
            self.control = Some(control.map_err(|e| Error::Recovered(e.to_string()))?);
        } else {
            self.history.host(group - 1, 0);
            self.shards.insert(group, Shard::new(rows));
        }
        Ok(made)
    }

    fn destroy(&mut self, group: u32, peer: u64) {
        if self.leaving.insert(group) {
            self.mailboxes.raft.send(RaftEvent::Destroy { group, peer });
        }
    }

    /// Cancels the removal of a replica that a leader still depends on.
    pub(super) fn cancel_removal(&mut self, group: u32) {
        self.leaving.remove(&group);
        tracing::debug!(
            group,
            "a replica that should go stays while a leader speaks to it"
        );
    }

    /// Finishes removing a replica after the Raft thread has dropped it. It produces no more events
    /// and must never be recreated.
    pub(super) fn finish_removal(&mut self, group: u32, peer: u64) {
        if self.local_peer_id(group) != Some(peer) {
            self.leaving.remove(&group);
            return;
        }
        match self.installing.remove(&group) {
            // A snapshot install is running. Finish the removal when it ends, and create no
            // replacement until then.
            Some(None) => {
                self.installing.insert(group, None);
                self.removed_during_install.insert(group, peer);
                return;
            }
            Some(Some(made)) => self.snapshots.discard(group, made.id),
            None => {}
        }
        tracing::info!(
            group,
            peer,
            "this node gave up a replica: it is no member any more"
        );
        self.leaving.remove(&group);
        let replica = log_group(group, peer);
        if let Err(error) = self.store.mark_removed(replica) {
            self.store_failed(
                &format!("the replica of group {group} cannot be given up"),
                &error,
            );
            return;
        }
        if group == queue::control::CONTROL_GROUP {
            self.control = None;
        } else {
            self.end_leader(group);
            self.history.retire(group - 1);
            self.shards.remove(&group);
        }
        self.placement_versions.remove(&replica);
        self.removed_replicas.insert(replica);
        self.to_sweep.insert(replica);
        let _ = self.log.send(LogEvent::ReplicaRemoved(replica));
    }

    /// Deletes the rows of removed replicas on a helper thread, unless a flush or snapshot install
    /// may still write them.
    pub(super) fn sweep_if_due(&mut self) {
        if self.flushing
            || self.sweeping
            || !self.installing.is_empty()
            || self.health.stopped().is_some()
        {
            return;
        }
        let Some(replica) = self.to_sweep.pop_first() else {
            return;
        };
        let sweep = self.store.sweep(replica);
        self.publish_durable_state();
        self.sweeping = true;
        let state = self.mailboxes.state.clone();
        let spawned = self.helpers.spawn("sweep", move |helper| {
            let _ = state.send(StateEvent::Swept(sweep.run(|| helper.should_stop())));
        });
        if let Err(error) = spawned {
            // The next start sweeps them.
            tracing::warn!(%error, "cannot start a thread to delete the rows of a removed replica");
            self.sweeping = false;
        }
    }

    pub(super) fn swept(&mut self, result: Result<usize, replica::state::StoreError>) {
        self.sweeping = false;
        match result {
            Ok(rows) => tracing::debug!(rows, "deleted the rows of a removed replica"),
            Err(error) => tracing::warn!(
                %error,
                "cannot delete the rows of a removed replica; retrying at the next start"
            ),
        }
    }

    pub(super) fn members_call(&mut self, call: MembersCall) {
        let leader = self.directory.leader_address(queue::control::CONTROL_GROUP);
        let Some(control) = &mut self.control else {
            return not_leader(call, &leader);
        };
        let proposal = control.call(call, &leader, std::time::Instant::now());
        self.propose_control(proposal.into_iter().collect());
    }

    pub(super) fn put_call(&mut self, call: PutCall) {
        let leader = self.directory.leader_address(queue::control::CONTROL_GROUP);
        let proposal = match &mut self.control {
            Some(control) => control.put(call, leader),
            None => {
                redirect_put(call, leader);
                None
            }
        };
        self.propose_control(proposal.into_iter().collect());
    }

    pub(super) fn propose_control(&self, proposals: Vec<replica::node::Proposal>) {
        if !proposals.is_empty() {
            self.mailboxes.raft.send(RaftEvent::Propose {
                group: queue::control::CONTROL_GROUP,
                proposals,
                replies: Vec::new(),
            });
        }
    }
}

fn plan(placement: &Placement) -> Plan {
    let voters: BTreeSet<u64> = placement.voters.clone();
    let leader = placement.peer_on(placement.leader).unwrap_or(0);
    Plan {
        version: placement.version,
        voters,
        leader,
    }
}
