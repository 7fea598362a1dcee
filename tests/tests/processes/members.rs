//! Adds and removes real queue node processes under load, without losing acknowledged mail.
//! `SIZE=full` scales from 3 to 6 to 3 nodes with 16 shards.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use harness::process::{
    Cluster, ClusterSpec, FakeNextHop, LoadGenerator, MailWorkload, check_delivery,
    pick_by_test_size,
};
use harness::wait::{hang_timeout, poll_until_ok};
use proto::v1::{AddNodeRequest, MembersResponse};
use rpc::QueueClient;

const RECIPIENT_DOMAINS: [&str; 3] = ["d0.test", "d1.test", "d2.test"];
/// Number of further 250 replies that show that mail is flowing.
const ACKS_PROVING_PROGRESS: u64 = 50;
const POLL_INTERVAL: Duration = Duration::from_millis(250);

fn cluster_spec_routing_to(sink: &FakeNextHop) -> ClusterSpec {
    let relays: Vec<(&str, u16)> = RECIPIENT_DOMAINS.iter().map(|d| (*d, sink.port)).collect();
    ClusterSpec {
        edges: 1,
        deliveries: 1,
        shards: pick_by_test_size(4, 16),
        ..ClusterSpec::with_default_nodes(&relays)
    }
}

/// Waits until the membership satisfies `done`. On timeout, panics with the last response.
async fn wait_for_members(
    admin: &QueueClient,
    what: &str,
    done: impl Fn(&MembersResponse) -> bool,
) -> MembersResponse {
    poll_until_ok(async || match admin.admin_client().list_members().await {
        Ok(members) if done(&members) => Ok(members),
        seen => Err(format!("{what}: {seen:#?}")),
    })
    .await
}

fn node_ids(members: &MembersResponse) -> Vec<u64> {
    members.nodes.iter().map(|node| node.node).collect()
}

/// Returns whether every group has a leader and three voters among `on`, with no moves pending.
fn is_placement_converged(members: &MembersResponse, on: &[u64]) -> bool {
    is_placement_converged_with_factor(members, on, 3)
}

/// Returns whether every Raft group has a leader and exactly `copies` voters, all on the nodes in
/// `on`, with no replica moves pending.
fn is_placement_converged_with_factor(
    members: &MembersResponse,
    on: &[u64],
    copies: usize,
) -> bool {
    members.moves_left == 0
        && members.groups.iter().all(|group| {
            group.leader_node != 0
                && group.voters.len() == copies
                && group.learners.is_empty()
                && group.outgoing.is_empty()
                && group.voters.iter().all(|node| on.contains(node))
        })
}

/// Returns whether replica and leader counts differ by at most one between nodes.
fn are_replicas_and_leaders_balanced(members: &MembersResponse) -> bool {
    let mut held: BTreeMap<u64, (u32, u32)> = node_ids(members)
        .into_iter()
        .map(|id| (id, (0, 0)))
        .collect();
    for group in &members.groups {
        for voter in &group.voters {
            held.entry(*voter).or_default().0 += 1;
        }
        held.entry(group.leader_node).or_default().1 += 1;
    }
    let spread = |of: fn(&(u32, u32)) -> u32| {
        let counts = || held.values().map(of);
        counts().max().unwrap_or(0) - counts().min().unwrap_or(0)
    };
    spread(|(replicas, _)| *replicas) <= 1 && spread(|(_, leads)| *leads) <= 1
}

fn add_node_request(node: u64, peer: String) -> AddNodeRequest {
    AddNodeRequest {
        node,
        peer_address: peer,
        ..AddNodeRequest::default()
    }
}

async fn start_load(count: u64, cluster: &Cluster) -> LoadGenerator {
    let load = MailWorkload {
        pause: Duration::from_millis(30),
        ..MailWorkload::new(count, &RECIPIENT_DOMAINS)
    };
    LoadGenerator::start(&cluster.edges, load)
}

/// Kills the only delivery node and starts an endless load. The mail stays queued, so every replica
/// move involves bodies.
async fn start_undelivered_load(cluster: &mut Cluster) -> LoadGenerator {
    cluster.kill("delivery-1").unwrap();
    let client = start_load(u64::MAX, cluster).await;
    client.wait_for_acks(ACKS_PROVING_PROGRESS).await.unwrap();
    client
}

/// Checks that mail is still accepted, then stops the client and waits for the queue to drain.
async fn finish_and_drain(cluster: &mut Cluster, admin: &QueueClient, client: &mut LoadGenerator) {
    let acked = client.attempt_log.acked_count();
    client
        .wait_for_acks(acked + ACKS_PROVING_PROGRESS)
        .await
        .unwrap();
    client.stop().await;
    cluster.wait_until_drained(admin).await.unwrap();
}

/// Checks that invalid requests are rejected with advice, and that a node can join and leave,
/// whether or not its replicas have arrived.
#[tokio::test(flavor = "multi_thread")]
async fn node_joins_and_leaves_under_load_without_loss() {
    let sink = FakeNextHop::start().await.unwrap();
    let mut cluster = Cluster::start(cluster_spec_routing_to(&sink))
        .await
        .unwrap();
    let admin = cluster.admin_client().unwrap();
    admin.wait_for_topology(hang_timeout()).await.unwrap();
    let mut client = start_load(pick_by_test_size(600, 4_000), &cluster).await;
    let three = [1, 2, 3];
    wait_for_members(&admin, "three nodes, evenly", |m| {
        is_placement_converged(m, &three) && are_replicas_and_leaders_balanced(m)
    })
    .await;

    let refused = admin
        .admin_client()
        .remove_node(2)
        .await
        .unwrap_err()
        .to_string();
    assert!(
        refused.contains("2 node(s) would remain for the 3 replicas of the control group"),
        "{refused}"
    );
    let refused = admin
        .admin_client()
        .add_node(add_node_request(0, "127.0.0.1:1".into()))
        .await
        .unwrap_err();
    assert!(refused.to_string().contains("out of range"), "{refused}");

    let peer = cluster.spawn_joining_node(4).unwrap();
    admin
        .admin_client()
        .add_node(add_node_request(4, peer.clone()))
        .await
        .unwrap();
    admin
        .admin_client()
        .add_node(add_node_request(4, peer))
        .await
        .unwrap();
    let ready = |m: &MembersResponse| m.nodes.iter().any(|n| n.node == 4 && n.state == "Ready");
    wait_for_members(&admin, "node 4 takes part", ready).await;
    cluster.wait_until_ready("queue-4").await.unwrap();
    wait_for_members(&admin, "node 4 is given replicas", |m| {
        m.nodes.iter().any(|n| n.node == 4 && n.groups > 0)
    })
    .await;

    admin.admin_client().remove_node(4).await.unwrap();
    admin.admin_client().remove_node(4).await.unwrap();
    wait_for_members(&admin, "node 4 is gone", |m| {
        node_ids(m) == three && is_placement_converged(m, &three)
    })
    .await;
    let status = cluster
        .node_process("queue-4")
        .unwrap()
        .wait_for_exit()
        .await
        .unwrap();
    assert!(!status.success());
    let log = cluster.node_process("queue-4").unwrap().log_tail();
    assert!(log.contains("node 4 was removed from the cluster"), "{log}");
    let refused = admin
        .admin_client()
        .add_node(add_node_request(4, "127.0.0.1:1".into()))
        .await
        .unwrap_err();
    assert!(refused.to_string().contains("greater than 4"), "{refused}");

    admin.admin_client().move_leaders_off_node(1).await.unwrap();
    wait_for_members(&admin, "node 1 leads nothing", |m| {
        m.groups
            .iter()
            .all(|group| ![0, 1].contains(&group.leader_node))
    })
    .await;
    cluster.kill("queue-4").unwrap();
    client.wait_until_done().await.unwrap();
    cluster.wait_until_drained(&admin).await.unwrap();
    check_delivery(&client, &[&sink], &[]).assert_ok();
}

/// A node that has lost its disk cannot rejoin under its old ID.
#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_node_is_refused_under_its_old_id() {
    let sink = FakeNextHop::start().await.unwrap();
    let mut spec = cluster_spec_routing_to(&sink);
    (spec.edges, spec.deliveries) = (0, 0);
    let mut cluster = Cluster::start(spec).await.unwrap();
    let admin = cluster.admin_client().unwrap();
    wait_for_members(&admin, "three nodes", |m| {
        is_placement_converged(m, &[1, 2, 3])
    })
    .await;
    cluster.kill("queue-3").unwrap();
    cluster.restart_with_empty_disk(3).unwrap();
    let process = cluster.node_process("queue-3").unwrap();
    let status = process.wait_for_exit().await.unwrap();
    let log = process.log_tail();
    assert!(!status.success(), "{status}");
    assert!(
        log.contains("node ID 3 was already used") && log.contains("unused ID"),
        "{log}"
    );
}

/// The full cycle: nodes join, replicas and leaders rebalance, a lost disk is replaced, and nodes
/// leave.
#[tokio::test(flavor = "multi_thread")]
async fn queue_scales_out_and_back_in_under_load() {
    let sink = FakeNextHop::start().await.unwrap();
    let mut cluster = Cluster::start(cluster_spec_routing_to(&sink))
        .await
        .unwrap();
    let admin = cluster.admin_client().unwrap();
    admin.wait_for_topology(hang_timeout()).await.unwrap();
    let mut client = start_undelivered_load(&mut cluster).await;
    let mut now = vec![1, 2, 3];
    for node in 4..=pick_by_test_size(5, 6) {
        let peer = cluster.spawn_joining_node(node).unwrap();
        admin
            .admin_client()
            .add_node(add_node_request(node.into(), peer))
            .await
            .unwrap();
        now.push(node.into());
    }
    wait_for_members(&admin, "more nodes, evenly", |m| {
        node_ids(m) == now
            && is_placement_converged(m, &now)
            && are_replicas_and_leaders_balanced(m)
    })
    .await;
    // Simulate a lost disk: kill node 2 and replace it with a new node.
    cluster.kill("queue-2").unwrap();
    let new = pick_by_test_size(6, 7);
    let peer = cluster.spawn_joining_node(new).unwrap();
    admin
        .admin_client()
        .add_node(add_node_request(new.into(), peer))
        .await
        .unwrap();
    admin.admin_client().remove_node(2).await.unwrap();
    now.retain(|node| *node != 2);
    now.push(new.into());
    wait_for_members(&admin, "the lost one is replaced", |m| {
        node_ids(m) == now
            && is_placement_converged(m, &now)
            && are_replicas_and_leaders_balanced(m)
    })
    .await;
    // The delivery node is configured with the first three nodes, and must discover the others
    // before those leave.
    cluster.spawn_node("delivery-1").unwrap();
    cluster.wait_until_ready("delivery-1").await.unwrap();
    while now.len() > 3 {
        let node = now.remove(0);
        admin.admin_client().remove_node(node).await.unwrap();
        wait_for_members(&admin, "one goes", |m| {
            node_ids(m) == now
                && is_placement_converged(m, &now)
                && are_replicas_and_leaders_balanced(m)
        })
        .await;
        cluster.kill(&format!("queue-{node}")).unwrap();
    }
    finish_and_drain(&mut cluster, &admin, &mut client).await;
    check_delivery(&client, &[&sink], &[]).assert_ok();
}

/// Raises the replication factor from 1 to 3 under load. The queue then survives the loss of a
/// node.
#[tokio::test(flavor = "multi_thread")]
async fn raised_replication_factor_survives_node_loss() {
    let sink = FakeNextHop::start().await.unwrap();
    let mut spec = cluster_spec_routing_to(&sink);
    for queue in ["queue-1", "queue-2", "queue-3"] {
        spec = spec.with_node_args(queue, &["--replication-factor", "1"]);
    }
    let mut cluster = Cluster::start(spec).await.unwrap();
    let admin = cluster.admin_client().unwrap();
    admin.wait_for_topology(hang_timeout()).await.unwrap();
    let mut client = start_undelivered_load(&mut cluster).await;
    let three = [1, 2, 3];
    wait_for_members(&admin, "single copies", |m| {
        is_placement_converged_with_factor(m, &three, 1)
    })
    .await;
    let refused = admin
        .admin_client()
        .set_replication_factor(5)
        .await
        .unwrap_err();
    let text = refused.to_string();
    assert!(
        text.contains("requires 5 queue nodes, but only 3 can host a replica"),
        "{text}"
    );
    // The control group accepts the command once it knows every node's software version.
    let end = Instant::now() + hang_timeout();
    while let Err(refused) = admin.admin_client().set_replication_factor(3).await {
        let text = refused.to_string();
        assert!(text.contains("older release"), "{text}");
        assert!(Instant::now() < end, "{text}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    wait_for_members(&admin, "three copies, evenly", |m| {
        is_placement_converged(m, &three) && are_replicas_and_leaders_balanced(m)
    })
    .await;
    cluster.kill("queue-2").unwrap();
    cluster.spawn_node("delivery-1").unwrap();
    finish_and_drain(&mut cluster, &admin, &mut client).await;
    check_delivery(&client, &[&sink], &[]).assert_ok();
}
