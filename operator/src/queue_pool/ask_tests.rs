//! Tests of how the queue's reports are interpreted.

use proto::v1::{GroupStatus, MemberGroup, NodeAddress, ReplicaProgress};

use super::*;

fn raft_group_status(group: u32, role: &str, matched: u64) -> GroupStatus {
    let copy = |node: u64, matched: u64| ReplicaProgress {
        node,
        matched,
        recent_active: true,
        ..ReplicaProgress::default()
    };
    GroupStatus {
        group,
        role: role.into(),
        last_index: 50_000,
        progress: match role {
            "Leader" => vec![copy(1, 50_000), copy(2, matched)],
            _ => Vec::new(),
        },
        ..GroupStatus::default()
    }
}

fn node_status(node: u64, groups: Vec<GroupStatus>) -> NodeStatus {
    let nodes = [1, 2, 3].map(|node| NodeAddress {
        node,
        ..NodeAddress::default()
    });
    NodeStatus {
        node,
        groups,
        nodes: nodes.to_vec(),
        ..NodeStatus::default()
    }
}

#[test]
fn detects_silent_nodes_leaderless_groups_and_lagging_replicas() {
    let first = node_status(
        1,
        vec![
            raft_group_status(0, "Leader", 49_999),
            raft_group_status(1, "Leader", 3),
            raft_group_status(2, "Follower", 0),
        ],
    );
    let second = node_status(
        2,
        vec![
            raft_group_status(0, "Follower", 0),
            raft_group_status(1, "Follower", 0),
            raft_group_status(2, "Follower", 0),
        ],
    );
    let answer = report_from_node_statuses(&[first, second]);
    assert_eq!(
        (
            answer.groups,
            answer.groups_with_leader,
            answer.groups_in_sync
        ),
        (3, 2, 1)
    );
    assert_eq!(answer.nodes.len(), 3);
    assert_eq!(
        (answer.nodes[&1].led_groups, answer.nodes[&3].stage),
        (2, MembershipState::Silent)
    );
    assert_eq!(answer.overview, None, "single nodes are no overview");
}

#[test]
fn group_is_in_sync_when_placed_and_all_voters_report() {
    let node = |node: u64, state: &str| MemberNode {
        node,
        state: state.into(),
        ..MemberNode::default()
    };
    let group = |voters: &[u64], placed: &[u64], lag: u64| MemberGroup {
        leader_node: 1,
        voters: voters.to_vec(),
        placed: placed.to_vec(),
        lag,
        ..MemberGroup::default()
    };
    let members = MembersResponse {
        nodes: vec![
            node(1, "Ready"),
            node(2, "Leaving"),
            node(3, "Ready"),
            node(4, "Silent"),
        ],
        groups: vec![
            group(&[1, 2, 3], &[1, 2, 3], 20),
            group(&[1, 2, 3], &[1, 2, 3], 20_000),
            group(&[1, 2, 3], &[1, 3, 4], 0),
            group(&[1, 3, 4], &[1, 3, 4], 0),
            MemberGroup::default(),
        ],
        highest_node: 7,
        replication_factor: 3,
        moves_left: 1,
        ..MembersResponse::default()
    };
    let answer = report_from_members(&members);
    assert_eq!(
        (
            answer.groups,
            answer.groups_with_leader,
            answer.groups_in_sync
        ),
        (5, 4, 1)
    );
    assert_eq!(answer.nodes[&2].stage, MembershipState::Leaving);
    let overview = answer.overview.expect("its leader answered");
    assert_eq!((overview.highest_node, overview.moves_left), (7, 1));
    assert_eq!(overview.replication_factor, 3);
}
