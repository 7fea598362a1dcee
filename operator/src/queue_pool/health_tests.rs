//! When a queue pool is ready, and when its copies count as spread.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde_json::{Value, json};

use super::*;
use crate::conditions::find;
use crate::pool::startup::tests::{UNBOUND, pending};
use crate::queue_pool::ask::{Node, Overview};
use crate::queue_pool::build::tests::with_inputs;
use crate::queue_pool::plan::{Member, Observed, Pod, Queue};

fn reason(conditions: Conditions<'_>, type_: &str) -> String {
    let all = conditions.finish(&[type_]);
    find(&all, type_).unwrap().reason.clone()
}

/// Returns the reason of `Ready` for three healthy nodes, after a change to the first pod or to the
/// queue.
fn ready_after(closed: bool, change: fn(&mut Pod, &mut Queue)) -> String {
    ready_with(closed, json!({}), 0, change)
}

/// Like `ready_after`, but at the given second and with `first` as the first pod's API object.
fn ready_with(closed: bool, first: Value, second: i64, change: fn(&mut Pod, &mut Queue)) -> String {
    let pod = Pod {
        hash: with_inputs(build::hash),
        running: true,
        ready: true,
        terminating: false,
        overdue: false,
        replace_in_ms: None,
    };
    let mut pods: BTreeMap<u64, Pod> = (1..=3).map(|node| (node, pod.clone())).collect();
    let mut queue = Queue {
        members: (1..=3).map(|node| (node, Member::default())).collect(),
        replication_factor: 3,
        settled: true,
        ..Queue::default()
    };
    change(pods.get_mut(&1).unwrap(), &mut queue);
    let seen = PoolSnapshot {
        observed: Observed {
            pods,
            queue: Some(queue),
            ..Observed::default()
        },
        cluster_id: None,
        pods: BTreeMap::from([(1, serde_json::from_value(first).unwrap())]),
        claims: BTreeMap::new(),
        answer: None,
    };
    let mut conditions = Conditions::new(&[], Some(1), Timestamp::from_second(second).unwrap());
    conditions.set("QuorumHealthy", true, Reason::EveryGroupHasALeader, "");
    let closed = closed.then(String::new);
    with_inputs(|parts| readiness(parts, &seen, &Step::Done, closed, &mut conditions));
    reason(conditions, "Ready")
}

#[test]
fn restart_crash_and_failed_start_are_distinguished() {
    for (state, restarts, second, expected) in [
        ("waiting", 0, 600, "Working"),
        ("waiting", 1, 20, "PodsNotReady"),
        ("running", 0, 601, "PodsNotReady"),
        ("waiting", 0, 601, "RolloutStalled"),
        ("waiting", 6, 601, "RolloutStalled"),
    ] {
        let start = "1970-01-01T00:00:00Z";
        let first = json!({"metadata": {"creationTimestamp": start}, "status": {
            "conditions": [{"type": "Ready", "status": "False", "lastTransitionTime": start}],
            "containerStatuses": [{
                "name": "postroad", "image": "i", "imageID": "i", "ready": false,
                "restartCount": restarts, "state": {(state): {}},
            }],
        }});
        let found = ready_with(false, first.clone(), second, |pod, _| pod.ready = false);
        assert_eq!(found, expected, "{state} {restarts} {second}");
        let reverted = ready_with(false, first, second, |pod, _| {
            pod.ready = false;
            pod.hash.clear();
        });
        assert_ne!(reverted, "RolloutStalled");
    }
}

#[test]
fn a_pool_is_ready_only_when_every_node_runs_what_is_declared() {
    assert_eq!(ready_after(true, |_, _| {}), "AsDeclared");
    assert_eq!(ready_after(false, |pod, _| pod.hash.clear()), "Working");
    assert_eq!(
        ready_after(true, |pod, _| pod.hash.clear()),
        "OutsideMaintenanceWindow"
    );
    assert_eq!(
        ready_after(false, |pod, _| pod.terminating = true),
        "Working"
    );
    assert_eq!(
        ready_after(false, |pod, _| (pod.terminating, pod.overdue) =
            (true, true)),
        "PodsNotReady"
    );
    assert_eq!(
        ready_after(false, |_, queue| queue.replication_factor = 1),
        "Working"
    );
    assert_eq!(
        ready_after(false, |_, queue| queue.settled = false),
        "Working"
    );
}

#[test]
fn too_few_machines_are_told_apart_from_copies_that_have_yet_to_move() {
    for (machines, expected) in [
        (["a", "b", "c", "a"], "AsDeclared"),
        (["a", "a", "b", "c"], "MachineShared"),
        (["a", "a", "b", ""], "TooFewMachines"),
        (["a", "", "b", "c"], "NotLookedAt"),
    ] {
        let nodes = machines.map(|machine| Node {
            machine: machine.into(),
            ..Node::default()
        });
        let answer = QueueReport {
            nodes: (1..).zip(nodes).collect(),
            voters: vec![vec![1, 2, 3]],
            overview: Some(Overview {
                replication_factor: 3,
                ..Overview::default()
            }),
            ..QueueReport::default()
        };
        let mut conditions = Conditions::new(&[], Some(1), Timestamp::UNIX_EPOCH);
        report_spread(&answer, &mut conditions);
        assert_eq!(reason(conditions, "CopiesSpread"), expected);
    }
}

/// Returns an unresponsive queue whose node 1 has this pod and claim.
fn only_node(pod: Value, claim: Value) -> PoolSnapshot {
    let planned = Pod {
        hash: with_inputs(build::hash),
        running: false,
        ready: false,
        terminating: false,
        overdue: false,
        replace_in_ms: None,
    };
    PoolSnapshot {
        observed: Observed {
            pods: BTreeMap::from([(1, planned)]),
            ..Observed::default()
        },
        cluster_id: None,
        pods: BTreeMap::from([(1, serde_json::from_value(pod).unwrap())]),
        claims: BTreeMap::from([(1, serde_json::from_value(claim).unwrap())]),
        answer: None,
    }
}

#[test]
fn a_pool_is_degraded_while_the_claim_of_a_member_is_being_deleted() {
    let degraded = |seen: &PoolSnapshot| {
        let mut conditions = Conditions::new(&[], Some(1), Timestamp::UNIX_EPOCH);
        with_inputs(|parts| report_deleted_claims(parts, seen, &mut conditions));
        conditions.finish(&[]).pop()
    };
    assert_eq!(degraded(&only_node(json!({}), json!({}))), None);
    let deleted = json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}});
    let mut seen = only_node(json!({}), deleted);
    let condition = degraded(&seen).unwrap();
    assert_eq!(
        (&*condition.type_, &*condition.reason),
        ("Degraded", "ClaimBeingDeleted")
    );
    assert!(condition.message.contains("data-main-queue-1"));
    // The node has left the queue.
    seen.observed.queue = Some(Queue::default());
    assert_eq!(degraded(&seen), None);
}

#[test]
fn a_queue_without_a_default_storage_class_is_stalled_and_names_the_remedy() {
    let seen = only_node(
        pending(UNBOUND),
        json!({"metadata": {"name": "data-main-queue-1"}}),
    );
    let mut conditions = Conditions::new(&[], Some(1), Timestamp::from_second(300).unwrap());
    let step = Step::Wait("the queue does not answer yet".into());
    with_inputs(|parts| readiness(parts, &seen, &step, None, &mut conditions));
    conditions.summarize();
    assert!(conditions.is("Stalled") && conditions.is("ScaleBlocked"));
    assert!(conditions.is_not("Progressing") && conditions.is_not("Reconciling"));
    for condition in conditions.finish(&[]) {
        assert_eq!(condition.reason, "VolumeNotBound", "{condition:?}");
        let text = condition.message;
        assert!(
            text.contains("data-main-queue-1") && text.contains("StorageClass"),
            "{text}"
        );
    }
}
