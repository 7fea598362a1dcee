//! Tests the planner against a model of Kubernetes and the queue, with faults: operator crashes,
//! evicted or stuck pods, lost volumes and scaling. No id may be used twice, no needed node may be
//! removed, and the pool must converge once the faults stop.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;
use model::{Fault, NEVER_STARTING_IMAGE, QueuePoolModel};

#[path = "plan_model.rs"]
mod model;

/// An upper bound on the planner steps that a modeled queue pool needs to converge, including steps
/// spent waiting.
const CONVERGENCE_STEPS_MAX: usize = 400;

fn fault_sequences() -> impl Strategy<Value = Vec<Fault>> {
    let one = prop_oneof![
        6 => Just(Fault::None),
        2 => Just(Fault::OperatorDies),
        1 => Just(Fault::QueueSilent),
        2 => (1..9_u64).prop_map(Fault::PodGone),
        1 => (1..9_u64).prop_map(Fault::Evicted),
        1 => (1..9_u64).prop_map(Fault::VolumeGone),
        1 => (1..9_u64).prop_map(Fault::StuckTerminating),
        1 => (1..9_u64, 0..5_u8).prop_map(|(node, turns)| Fault::PodTerminates(node, turns)),
        1 => Just(Fault::AllPodsTerminate),
        1 => (1..7_usize).prop_map(Fault::Scale),
        1 => prop_oneof![Just(1_usize), Just(3), Just(5)].prop_map(Fault::Copies),
        1 => (0..4_u8).prop_map(Fault::Image),
        1 => (1..30_u8).prop_map(Fault::Unschedulable),
        1 => (1..16_u8, any::<bool>())
            .prop_map(|(turns, control)| Fault::Leaderless(turns, control)),
    ];
    prop::collection::vec(one, 0..120)
}

proptest! {
    #[test]
    fn pool_converges_after_any_faults(
        replicas in 1..7_usize,
        factor in prop_oneof![Just(1_usize), Just(3), Just(5)],
        troubles in fault_sequences(),
    ) {
        let mut model = QueuePoolModel::new(replicas, factor);
        for trouble in &troubles {
            model.inject_fault(trouble);
            let observed = model.observe(matches!(trouble, Fault::QueueSilent));
            let step = plan_next_step(&model.desired, &observed);
            if !matches!(trouble, Fault::OperatorDies) {
                model.execute(&step);
            }
            model.tick();
        }
        if model.desired.template_hash == NEVER_STARTING_IMAGE {
            model.desired.template_hash = "good".into();
        }
        let mut last = PlannedStep::Done;
        for _ in 0..CONVERGENCE_STEPS_MAX {
            last = plan_next_step(&model.desired, &model.observe(false));
            if model.is_planner_idle(&last) && model.matches_spec() {
                return Ok(());
            }
            model.execute(&last);
            model.tick();
        }
        prop_assert!(false, "still {last:?} after {CONVERGENCE_STEPS_MAX} steps");
    }
}

/// Runs the planner until the pool is idle, and returns the steps taken.
fn run_planner_until_idle(model: &mut QueuePoolModel) -> Vec<PlannedStep> {
    let mut steps = Vec::new();
    for _ in 0..60 {
        let step = plan_next_step(&model.desired, &model.observe(false));
        model.execute(&step);
        model.tick();
        if !matches!(step, PlannedStep::Done | PlannedStep::Wait(_)) {
            steps.push(step);
        }
    }
    steps
}

#[test]
fn lost_disk_is_replaced_with_new_id_before_node_removal() {
    let mut model = QueuePoolModel::new(3, 3);
    run_planner_until_idle(&mut model);
    model.inject_fault(&Fault::VolumeGone(2));
    let steps = run_planner_until_idle(&mut model);
    let expected = [
        PlannedStep::CreateClaim {
            node: 4,
            initial: None,
        },
        PlannedStep::CreatePod { node: 4 },
        PlannedStep::AddNode { node: 4 },
        PlannedStep::RemoveNode { node: 2 },
    ];
    assert_eq!(steps, expected);
}

/// When all pods have terminated, the queue cannot respond, and must still recover without manual
/// pod deletion.
#[test]
fn terminated_pods_are_replaced_while_queue_is_down() {
    let mut model = QueuePoolModel::new(3, 3);
    run_planner_until_idle(&mut model);
    model.inject_fault(&Fault::AllPodsTerminate);
    assert!(model.observe(false).queue.is_none());
    let next = plan_next_step(&model.desired, &model.observe(false));
    assert_eq!(next, replace_pods_step([1, 2, 3]), "all in one look");
    model.execute(&next);
    assert_eq!(run_planner_until_idle(&mut model), []);
    assert!(model.matches_spec() && model.observe(false).queue.is_some());
}

fn replace_pods_step<const N: usize>(nodes: [u64; N]) -> PlannedStep {
    PlannedStep::ReplacePods {
        nodes: nodes.into(),
    }
}

#[test]
fn pod_in_backoff_blocks_no_other_replacement() {
    let mut model = QueuePoolModel::new(3, 3);
    // Disable the replacement of silent nodes, so that node 1 does not count as lost during its
    // backoff.
    model.desired.replace_after_ms = None;
    run_planner_until_idle(&mut model);
    model.inject_fault(&Fault::PodTerminates(1, 3));
    model.inject_fault(&Fault::PodTerminates(2, 0));
    let next = plan_next_step(&model.desired, &model.observe(false));
    assert_eq!(next, replace_pods_step([2]));
    model.execute(&next);
    let next = plan_next_step(&model.desired, &model.observe(false));
    assert!(
        matches!(next, PlannedStep::Wait(wait) if wait.contains("node 1 keeps terminating shortly after it starts"))
    );
    assert_eq!(run_planner_until_idle(&mut model), [replace_pods_step([1])]);
}

#[test]
fn draining_pool_keeps_its_nodes_running() {
    let mut model = QueuePoolModel::new(3, 3);
    run_planner_until_idle(&mut model);
    model.inject_fault(&Fault::AllPodsTerminate);
    assert_eq!(
        plan_draining(&model.observe(false)),
        replace_pods_step([1, 2, 3])
    );
    model.inject_fault(&Fault::PodGone(2));
    assert_eq!(
        plan_draining(&model.observe(false)),
        replace_pods_step([1, 3])
    );
    model.execute(&replace_pods_step([1, 3]));
    assert_eq!(
        plan_draining(&model.observe(false)),
        PlannedStep::CreatePod { node: 2 }
    );
}

/// A queue node's machine has died and its Node object is never deleted, so the pod terminates
/// forever.
#[test]
fn stuck_pod_blocks_neither_scaling_nor_upgrades() {
    let mut model = QueuePoolModel::new(3, 3);
    run_planner_until_idle(&mut model);
    model.inject_fault(&Fault::StuckTerminating(2));
    run_planner_until_idle(&mut model);
    assert!(model.matches_spec(), "replaced: {:?}", model.members);
    model.inject_fault(&Fault::Scale(4));
    run_planner_until_idle(&mut model);
    model.inject_fault(&Fault::Image(1));
    run_planner_until_idle(&mut model);
    assert!(model.matches_spec(), "it goes on: {:?}", model.members);
    let observed = model.observe(false);
    let wait = plan_next_step(&model.desired, &observed);
    assert_eq!(
        wait,
        PlannedStep::Wait(terminating_pod_message(2, &observed.pods[&2]))
    );
    assert!(
        !observed.claims[&2].retired,
        "its pod may still write there"
    );
    model.inject_fault(&Fault::PodGone(2));
    assert_eq!(
        run_planner_until_idle(&mut model),
        [PlannedStep::Retire { node: 2 }]
    );
}

/// The new node's pod was scheduled to a machine that died. Another node is added, and the first is
/// cleaned up when its pod goes.
#[test]
fn a_new_node_whose_pod_never_ends_is_not_waited_for() {
    let mut model = QueuePoolModel::new(3, 3);
    run_planner_until_idle(&mut model);
    model.inject_fault(&Fault::Unschedulable(3));
    model.inject_fault(&Fault::Scale(4));
    while !model.observe(false).pods.contains_key(&4) {
        let step = plan_next_step(&model.desired, &model.observe(false));
        model.execute(&step);
    }
    model.inject_fault(&Fault::StuckTerminating(4));
    run_planner_until_idle(&mut model);
    assert!(model.matches_spec(), "5 came: {:?}", model.members);
    model.inject_fault(&Fault::Image(1));
    run_planner_until_idle(&mut model);
    assert!(model.matches_spec(), "it goes on: {:?}", model.members);
    model.inject_fault(&Fault::PodGone(4));
    assert_eq!(
        run_planner_until_idle(&mut model),
        [PlannedStep::Retire { node: 4 }]
    );
}

/// One machine has died and the other two nodes have a broken image. Their pods are still
/// recreated.
#[test]
fn overdue_pod_does_not_block_replacing_broken_ones() {
    let desired = QueuePoolModel::new(3, 3).desired;
    let mut observed = outdated_unready_pool(false);
    let dead = observed.pods.get_mut(&2).expect("there");
    (dead.running, dead.terminating) = (true, true);
    assert!(matches!(
        plan_next_step(&desired, &observed),
        PlannedStep::Wait(_)
    ));
    observed.pods.get_mut(&2).expect("there").overdue = true;
    assert_eq!(
        plan_next_step(&desired, &observed),
        PlannedStep::DeletePod { node: 1 }
    );
}

#[test]
fn scale_down_removes_newest_node_of_fullest_zone() {
    let mut model = QueuePoolModel::new(4, 3);
    for _ in 0..60 {
        let step = plan_next_step(&model.desired, &model.observe(false));
        model.execute(&step);
        model.tick();
    }
    model.desired.replicas = 3;
    let mut observed = model.observe(false);
    let queue = observed.queue.as_mut().expect("it answers");
    for (node, crowd) in [(1, 1), (2, 2), (3, 2), (4, 1)] {
        queue
            .members
            .get_mut(&node)
            .expect("a member")
            .nodes_in_zone = crowd;
    }
    assert_eq!(
        plan_next_step(&model.desired, &observed),
        PlannedStep::RemoveNode { node: 3 },
        "4 would leave two in one zone and none in its own"
    );
}

/// The pool was scaled from five nodes to one, node 1's disk was lost, and the remaining pod is
/// being recreated. Neither the queue nor a pod can show that the queue has already bootstrapped.
#[test]
fn lost_initial_disk_is_not_recreated() {
    let model = QueuePoolModel::new(1, 1);
    let claim = ObservedVolumeClaim {
        initial: Some((1..=5).collect()),
        used: true,
        retired: false,
    };
    let observed = ObservedState {
        claims: BTreeMap::from([(2, claim)]),
        ..ObservedState::default()
    };
    assert_eq!(
        plan_next_step(&model.desired, &observed),
        PlannedStep::CreatePod { node: 2 }
    );
}

/// Returns three unready nodes with an outdated image.
fn outdated_unready_pool(runs: bool) -> ObservedState {
    let pod = |hash: &str, runs| ObservedPod {
        hash: hash.into(),
        running: runs,
        ready: false,
        terminating: false,
        overdue: false,
        replace_in_ms: None,
    };
    let claim = ObservedVolumeClaim {
        initial: Some(BTreeSet::from([1, 2, 3])),
        used: true,
        retired: false,
    };
    ObservedState {
        claims: (1..=3).map(|node| (node, claim.clone())).collect(),
        pods: (1..=3).map(|node| (node, pod("old", runs))).collect(),
        queue: None,
    }
}

#[test]
fn unready_pods_are_not_deleted_while_a_group_has_no_leader() {
    let desired = QueuePoolModel::new(3, 3).desired;
    let mut observed = outdated_unready_pool(true);
    assert!(matches!(
        plan_next_step(&desired, &observed),
        PlannedStep::Wait(_)
    ));
    let members = (1..=3).map(|node| (node, QueueMember::default()));
    observed.queue = Some(ObservedQueue {
        members: members.collect(),
        highest_node: 3,
        replication_factor: 3,
        leaderless_groups: 1,
        settled: false,
    });
    assert!(matches!(
        plan_next_step(&desired, &observed),
        PlannedStep::Wait(_)
    ));
    // A pod is deleted if the others are healthy, or the queue already works without it.
    let mut well = observed.clone();
    for node in [1, 3] {
        well.pods.get_mut(&node).expect("there").ready = true;
    }
    assert_eq!(
        plan_next_step(&desired, &well),
        PlannedStep::DeletePod { node: 2 }
    );
    let queue = observed.queue.as_mut().expect("it answers");
    queue.members.get_mut(&3).expect("there").silent_ms = SILENT_AFTER_MS;
    assert_eq!(
        plan_next_step(&desired, &observed),
        PlannedStep::DeletePod { node: 3 }
    );
}

#[test]
fn never_started_pods_are_replaced_one_at_a_time() {
    let desired = QueuePoolModel::new(3, 3).desired;
    let mut observed = outdated_unready_pool(false);
    assert_eq!(
        plan_next_step(&desired, &observed),
        PlannedStep::DeletePod { node: 1 }
    );
    observed.pods.get_mut(&1).expect("there").terminating = true;
    assert!(matches!(
        plan_next_step(&desired, &observed),
        PlannedStep::Wait(_)
    ));
    let new = ObservedPod {
        hash: desired.template_hash.clone(),
        terminating: false,
        ..observed.pods[&1].clone()
    };
    observed.pods.insert(1, new);
    assert!(matches!(
        plan_next_step(&desired, &observed),
        PlannedStep::Wait(_)
    ));
    observed.pods.get_mut(&1).expect("there").running = true;
    assert_eq!(
        plan_next_step(&desired, &observed),
        PlannedStep::DeletePod { node: 2 }
    );
}

/// Scaling a three-node pool to four can be reverted while the fourth node's pod cannot be
/// scheduled.
#[test]
fn unschedulable_scale_up_can_be_reverted() {
    for turns in 0..6 {
        let mut model = QueuePoolModel::new(3, 3);
        let go_on = |model: &mut QueuePoolModel, turns: usize| {
            for _ in 0..turns {
                let step = plan_next_step(&model.desired, &model.observe(false));
                model.execute(&step);
                model.tick();
            }
        };
        go_on(&mut model, 20);
        model.inject_fault(&Fault::Unschedulable(u8::MAX));
        model.inject_fault(&Fault::Scale(4));
        go_on(&mut model, turns);
        assert!(
            turns < 1 || model.claims.len() == 4,
            "the fourth is asked for"
        );
        model.inject_fault(&Fault::Scale(3));
        go_on(&mut model, 20);
        assert!(
            model.matches_spec(),
            "after {turns} turns: {:?}",
            model.members
        );
    }
}

#[test]
fn queue_that_lost_all_volumes_is_not_bootstrapped_again() {
    let mut model = QueuePoolModel::new(3, 3);
    model.desired.bootstrapped = true;
    let nothing = ObservedState::default();
    assert!(matches!(
        plan_next_step(&model.desired, &nothing),
        PlannedStep::Wait(_)
    ));
    model.desired.bootstrapped = false;
    let queue = ObservedQueue {
        highest_node: 3,
        ..ObservedQueue::default()
    };
    let observed = ObservedState {
        queue: Some(queue),
        ..ObservedState::default()
    };
    assert!(matches!(
        plan_next_step(&model.desired, &observed),
        PlannedStep::Wait(_)
    ));
}

#[test]
fn outside_a_window_only_broken_pods_are_replaced_and_scaling_goes_on() {
    let mut model = QueuePoolModel::new(3, 3);
    run_planner_until_idle(&mut model);
    model.desired.template_hash = "next".into();
    model.desired.may_restart = false;
    assert!(run_planner_until_idle(&mut model).is_empty());
    let mut observed = model.observe(false);
    observed.pods.get_mut(&2).unwrap().ready = false;
    assert_eq!(
        plan_next_step(&model.desired, &observed),
        PlannedStep::DeletePod { node: 2 }
    );
    model.desired.replicas = 4;
    assert!(run_planner_until_idle(&mut model).contains(&PlannedStep::AddNode { node: 4 }));
    model.desired.may_restart = true;
    assert!(run_planner_until_idle(&mut model).contains(&PlannedStep::DeletePod { node: 1 }));
}

#[test]
fn scale_down_prefers_undersized_volume_then_shared_machine() {
    let mut model = QueuePoolModel::new(4, 3);
    run_planner_until_idle(&mut model);
    model.desired.replicas = 3;
    let mut observed = model.observe(false);
    for (node, member) in &mut observed.queue.as_mut().unwrap().members {
        member.nodes_on_machine = if *node <= 2 { 2 } else { 1 };
    }
    assert_eq!(
        plan_next_step(&model.desired, &observed),
        PlannedStep::RemoveNode { node: 2 }
    );
    model.desired.undersized.insert(3);
    assert_eq!(
        plan_next_step(&model.desired, &observed),
        PlannedStep::RemoveNode { node: 3 }
    );
}

#[test]
fn nodes_whose_claims_are_being_deleted_are_replaced_before_their_pods_end() {
    for copies in [1, 3] {
        let mut model = QueuePoolModel::new(copies, copies);
        run_planner_until_idle(&mut model);
        model.desired.deleting_claims = model.members.keys().copied().collect();
        // Also change the template. The rollout must not delete these pods, because their volumes
        // would be deleted with them.
        model.desired.template_hash = "b".into();
        for _ in 0..CONVERGENCE_STEPS_MAX {
            let step = plan_next_step(&model.desired, &model.observe(false));
            if let PlannedStep::DeletePod { node } = &step {
                assert!(!model.members.contains_key(node), "{step:?}");
            }
            model.execute(&step);
            model.tick();
        }
        assert_eq!(model.members.len(), copies);
        assert!(model.members.keys().all(|node| *node > copies as u64));
    }
}

#[test]
fn a_broken_pod_is_not_restarted_while_its_claim_is_being_deleted() {
    let mut desired = QueuePoolModel::new(3, 3).desired;
    let mut observed = outdated_unready_pool(true);
    for node in [1, 3] {
        observed.pods.get_mut(&node).expect("there").ready = true;
    }
    assert_eq!(
        plan_next_step(&desired, &observed),
        PlannedStep::DeletePod { node: 2 }
    );
    desired.deleting_claims.insert(2);
    assert!(matches!(
        plan_next_step(&desired, &observed),
        PlannedStep::Wait(_)
    ));
}
