//! Replica creation, removal and status reporting on the Raft thread.

use proto::v1;
use queue::control::node_of_peer;
use replica::node::{ELECTION_TIMEOUT_TICKS, GroupInput, GroupStatus, RaftGroup, Role};
use replica::wire::members::to_row;

use super::raft_thread::RaftThread;
use crate::event::StateThreadEvent;

impl RaftThread {
    /// Adds a replica to this node.
    pub(super) fn create(&mut self, mut group: RaftGroup) {
        let id = group.status().group;
        for node in &self.disk_full_nodes {
            set_disk_full(&mut group, *node, true);
        }
        self.groups.insert(id, group);
    }

    /// Informs a Raft group of the nodes whose disks are full. Called after a membership change.
    pub(super) fn notify_full_disks(&mut self, group: u32) {
        if let Some(group) = self.groups.get_mut(&group) {
            for node in &self.disk_full_nodes {
                set_disk_full(group, *node, true);
            }
        }
    }

    /// Removes a replica from this node. Pending proposals are answered first, and the state thread
    /// is notified after the replica's last event.
    ///
    /// The replica is kept while its group's leader still depends on it. The control group's leader
    /// may be partitioned, and a group leader with an outdated placement plan may have undone a
    /// membership change that looked complete.
    pub(super) fn destroy_replica(&mut self, id: u32, peer: u64) {
        if let Some(group) = self.groups.get_mut(&id)
            && group.peer_id() == peer
        {
            if group.is_leader_or_hears_from_one() {
                self.state_outbox
                    .send(StateThreadEvent::Needed { group: id });
                return;
            }
            group.handle(GroupInput::Stop);
            self.process_group_actions();
            self.groups.remove(&id);
            self.durable_applied.remove(&id);
            self.led_groups.remove(&id);
            self.directory.forget_group(id);
        }
        self.state_outbox
            .send(StateThreadEvent::Destroyed { group: id, peer });
    }
}

/// Tells a group whether the disk of `node` is full, if that node hosts one of its replicas.
pub fn set_disk_full(group: &mut RaftGroup, node: u64, full: bool) {
    let members = group.members();
    let all = members.voters.iter().chain(&members.learners);
    let all = all.chain(&members.voters_outgoing).copied();
    let mut peers: Vec<u64> = all
        .chain([group.peer_id()])
        .filter(|p| node_of_peer(*p) == node)
        .collect();
    peers.dedup();
    for peer in peers {
        group.handle(GroupInput::PeerFull { peer, full });
    }
}

/// Builds a replica's status report for the control group's leader.
pub fn build_replica_report(s: &GroupStatus) -> v1::ReplicaReport {
    let peers = s.peers.iter().map(|p| v1::PeerReport {
        peer: p.peer,
        matched: p.matched,
        state: if p.needs_snapshot {
            "needs snapshot".to_owned()
        } else {
            p.state.to_owned()
        },
        recent_active: p.silent_ticks < 2 * ELECTION_TIMEOUT_TICKS.end as u64,
    });
    v1::ReplicaReport {
        group: s.group,
        peer: s.peer,
        leads: s.role == Role::Leader,
        term: s.term,
        committed: s.committed,
        applied: s.applied,
        members: Some(to_row(&s.members)),
        peers: peers.collect(),
    }
}
