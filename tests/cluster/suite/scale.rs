//! Scales each pool out and in with `kubectl scale` under load.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use harness::wait::hang_timeout;

use crate::operator;
use crate::relay::{POD_STARTUP_TIMEOUT, Relay};
use crate::traffic::BackgroundMailTraffic;

/// Longest allowed gap between 250 replies. Draining nodes must not block clients.
const MAX_ACCEPT_GAP: Duration = Duration::from_secs(10);
/// Longest allowed gap between 250 replies when leaders move: one or two elections.
const MAX_ELECTION_GAP: Duration = Duration::from_secs(20);
/// Zone of the single Kubernetes node (see `tests/cluster/up`).
const NODE_TOPOLOGY_ZONE: &str = "a";
/// The names of the Kubernetes API writes that the operator makes when it adds a queue node. Each
/// is a fail point in `operator/src/queue_pool/execute.rs`.
const SCALE_OUT_WRITES: [&str; 5] = [
    "claim-created",
    "certificate-made",
    "claim-marked",
    "pod-created",
    "node-added",
];
const SCALE_IN_WRITES: [&str; 3] = ["node-removed", "pod-deleted", "claim-retired"];

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn edges_and_delivery_nodes_come_and_go_under_load_and_no_mail_is_lost_or_refused() {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        let traffic = BackgroundMailTraffic::start(&relay, "stateless")?;
        for nodes in [4, 2] {
            let start = Instant::now();
            // Scale both at once, since the pools are independent.
            relay.scale_pool("edgepool", nodes)?;
            relay.scale_pool("deliverypool", nodes)?;
            relay.wait_for_replicas("edgepool", nodes)?;
            relay.wait_for_replicas("deliverypool", nodes)?;
            eprintln!(
                "edges and delivery nodes: {nodes} after {:?}",
                start.elapsed()
            );
            traffic.wait_for_acks(100)?;
        }
        traffic.stop_and_verify(MAX_ACCEPT_GAP)
    });
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn queue_nodes_come_and_go_under_load_and_no_mail_is_lost_or_refused() {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        let before = relay.pod_names("queuepool")?;
        let traffic = BackgroundMailTraffic::start(&relay, "queue")?;
        for nodes in [5, 3] {
            let start = Instant::now();
            relay.scale_pool("queuepool", nodes)?;
            relay.wait_for_replicas("queuepool", nodes)?;
            let groups = relay.get_jsonpath("queuepool/postroad", "{.status.groups}")?;
            eprintln!(
                "queue nodes: {nodes} after {:?}; groups {groups}",
                start.elapsed()
            );
            relay.poll_until_ok("copies are shared out", hang_timeout(), || {
                check_replicas_balanced(&relay, nodes)
            })?;
            let zones = relay.get_jsonpath("queuepool/postroad", "{.status.members[*].zone}")?;
            ensure!(
                zones.split(' ').eq(vec![NODE_TOPOLOGY_ZONE; nodes]),
                "{zones}"
            );
            traffic.wait_for_acks(100)?;
        }
        traffic.stop_and_verify(MAX_ELECTION_GAP)?;
        // The newest queue nodes are removed first, and their PersistentVolumeClaims are annotated
        // with the retired node IDs.
        ensure!(
            relay.pod_names("queuepool")? == before,
            "other nodes stayed"
        );
        let retired = "{.items[*].metadata.annotations.postroad\\.dev/retired-node-id}";
        let retired = relay.get_jsonpath("persistentvolumeclaims", retired)?;
        ensure!(
            retired.split_whitespace().count() >= 2,
            "volumes that are kept do not say so: {retired}"
        );
        Ok(())
    });
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn queue_pool_scales_despite_operator_crash_after_each_write() {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        let traffic = BackgroundMailTraffic::start(&relay, "frail")?;
        operator::restart_with_env(&relay, operator::CRASH_AFTER_WRITES)?;
        let all = RefCell::new(BTreeSet::new());
        for (nodes, writes) in [(4, SCALE_OUT_WRITES.as_slice()), (3, &SCALE_IN_WRITES)] {
            let start = Instant::now();
            relay.scale_pool("queuepool", nodes)?;
            relay.poll_until_ok("the operator gets there", POD_STARTUP_TIMEOUT, || {
                let died = operator::take_crash_points(&relay)?;
                all.borrow_mut().extend(died);
                let all = all.borrow();
                let missing: Vec<_> = writes
                    .iter()
                    .filter(|write| !all.contains(**write))
                    .collect();
                let pods = relay.pod_names("queuepool")?;
                ensure!(
                    missing.is_empty() && pods.len() == nodes,
                    "{pods:?}, died after {all:?}"
                );
                Ok(())
            })?;
            relay.wait_for_replicas("queuepool", nodes)?;
            eprintln!("queue nodes: {nodes} after {:?}", start.elapsed());
        }
        eprintln!("the operator died after each of: {:?}", all.borrow());
        operator::reset_env(&relay)?;
        traffic.stop_and_verify(MAX_ELECTION_GAP)
    });
}

/// Checks that the three replicas of each of the 17 Raft groups are spread evenly over all queue
/// nodes.
fn check_replicas_balanced(relay: &Relay<'_>, nodes: usize) -> Result<()> {
    let held = relay.get_jsonpath("queuepool/postroad", "{.status.members[*].groups}")?;
    let held: Vec<usize> = held
        .split_whitespace()
        .map(str::parse)
        .collect::<Result<_, _>>()
        .with_context(|| held.clone())?;
    let (least, most) = (held.iter().min(), held.iter().max());
    let (least, most) = least.zip(most).context("no members")?;
    ensure!(
        held.len() == nodes && held.iter().sum::<usize>() == 3 * 17 && most - least <= 1,
        "copies that the nodes hold: {held:?}"
    );
    Ok(())
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn api_server_rejects_replicas_below_replication_factor() {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        let refusal = relay
            .scale_pool("queuepool", 2)
            .err()
            .map(|error| error.to_string())
            .unwrap_or_default();
        let text = "replicas must be at least replicationFactor";
        ensure!(refusal.contains(text), "not refused: {refusal}");
        relay.wait_for_replicas("queuepool", 3)
    });
}
