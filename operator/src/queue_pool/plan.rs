//! What to do next with a queue pool. Pure: from what is declared and what was seen comes one [`Step`], and the next step
//! is decided from what is seen then. So the operator may die anywhere and go on.
//!
//! The order of things, and why:
//! * The first nodes are fixed by their volume claims, each of which carries the whole list; a list half made is completed,
//!   until one of them gets a pod, which its claim keeps in mind: from then on a claim that is missing is a lost disk.
//! * A node comes as claim, pod, then AddNode: the queue hears of a node that is there.
//! * A node goes as RemoveNode, then, when the queue has forgotten it, pod and claim. The queue refuses to let one go
//!   that is needed, and its refusal is final here: the spec is never rewritten.
//! * The number of copies rises when the nodes for it are there, and falls before nodes go.
//! * One change of membership at a time, and none while a group has no leader.
//! * A lost node is replaced: another one is added first, then it is removed, under which the queue's own gate lies. Its pod may
//!   never end: nobody is there to end it while its Kubernetes node is dead. What is left of it holds up nothing.
//! * A pod that ended for good (evicted, its Kubernetes node shut down, its deadline passed) has no process that would write, and none
//!   will start in it: another takes its place on the same volume at once, also when all of them ended and nobody answers.
//! * Pods are made anew one at a time, each after its leaderships were moved away and all copies are in step. A pod that
//!   is not ready and out of date is made anew without that where nobody counts on it. That it is not ready does not say so:
//!   none is while a group has no leader.

pub use super::state::{Claim, Desired, Member, Observed, Pod, Queue, Step};

/// The queue does without a node of which it heard nothing for so long; it takes it for silent itself by then.
const SILENT_AFTER_MS: u64 = 10_000;

/// Decides. See the module for the order.
pub fn plan(desired: &Desired, observed: &Observed) -> Step {
    create_initial_claims(desired, observed)
        .or_else(|| cancel_pending_node(desired, observed))
        .or_else(|| replace_ended_pods(observed))
        .or_else(|| missing_pod(observed))
        .or_else(|| broken_pod(desired, observed))
        .or_else(|| {
            let Some(queue) = &observed.queue else {
                return Some(wait_for_queue(desired, observed));
            };
            clean_up_removed(observed, queue)
                .or_else(|| membership(desired, observed, queue))
                .or_else(|| {
                    rolling_restart(desired, observed, queue).filter(|_| desired.may_restart)
                })
                .or_else(|| wait_for_termination(observed, queue))
                .or_else(|| wait_for_backoff(observed))
                .or_else(|| wait_until_settled(queue))
        })
        .unwrap_or(Step::Done)
}

/// The claims that the queue begins with: all of them, or there would never be a majority.
fn create_initial_claims(desired: &Desired, observed: &Observed) -> Option<Step> {
    let list = observed
        .claims
        .values()
        .find_map(|claim| claim.initial.clone());
    let initial = match list {
        Some(list) => list,
        None if observed.claims.is_empty() => {
            // A queue that had members and has no claims has lost all its volumes. It is not begun anew: people would not hear of
            // the mail that went with them, and node ids would come again.
            if observed.queue.is_some() || desired.bootstrapped {
                return Some(Step::Wait(
                    "every volume claim is gone: restore them, or delete this QueuePool and apply it again to begin without their mail".into(),
                ));
            }
            (1..=desired.replication_factor as u64).collect()
        }
        None => return None,
    };
    // All were there when the first of them got its pod; one that is missing since was lost, and its id is not given again.
    if observed.queue.is_some() || observed.claims.values().any(|claim| claim.used) {
        return None;
    }
    let node = initial
        .iter()
        .copied()
        .find(|node| !observed.claims.contains_key(node))?;
    let initial = Some(initial);
    Some(Step::CreateClaim { node, initial })
}

/// What is left to do for a pool that is on its way out and has mail in it: its nodes run until it is delivered.
pub fn plan_draining(observed: &Observed) -> Step {
    let reason = || Step::Wait("the pool goes when its mail is delivered".into());
    replace_ended_pods(observed)
        .or_else(|| missing_pod(observed))
        .or_else(|| wait_for_backoff(observed))
        .unwrap_or_else(reason)
}

/// Pods that ended for good, of nodes that have their volume and that the queue has not forgotten, as far as it says anything. With
/// each the milliseconds until another one comes.
fn ended(observed: &Observed) -> impl Iterator<Item = (u64, u64)> {
    let comes_again = |node: u64| {
        let claim = observed.claims.get(&node);
        let mut queue = observed.queue.iter();
        claim.is_some_and(|claim| !claim.retired) && !queue.any(|queue| is_removed(queue, node))
    };
    let pods = observed.pods.iter().filter(|(_, pod)| !pod.terminating);
    let ended = pods.filter_map(|(node, pod)| Some((*node, pod.replace_in_ms?)));
    ended.filter(move |(node, _)| comes_again(*node))
}

/// Others take the place of pods that ended, those that are due.
fn replace_ended_pods(observed: &Observed) -> Option<Step> {
    let due = ended(observed).filter(|(_, ms)| *ms == 0);
    let nodes: Vec<u64> = due.map(|(node, _)| node).collect();
    (!nodes.is_empty()).then_some(Step::ReplacePods { nodes })
}

/// A pod ended soon after it was made, as those before it did: the next one waits, or pods would come and go without a pause.
fn wait_for_backoff(observed: &Observed) -> Option<Step> {
    let (node, ms) = ended(observed).next()?;
    Some(Step::Wait(format!(
        "the pods of node {node} end soon after they start: the next one comes in {} s; see the events of this pool",
        ms.div_ceil(1000)
    )))
}

/// A node that was to come and did not yet, when there are enough without it again: a pod that found no room must not stand in
/// the way of the scale that takes it back.
fn cancel_pending_node(desired: &Desired, observed: &Observed) -> Option<Step> {
    let queue = observed.queue.as_ref()?;
    let healthy = queue.members.len() - lost(desired, observed, queue).len();
    if healthy < desired.replicas {
        return None;
    }
    let node = pending_node(observed, queue)?;
    Some(match observed.pods.get(&node) {
        Some(pod) if pod.terminating => Step::Wait(termination_message(node, pod)),
        Some(_) => Step::DeletePod { node },
        None => Step::Retire { node },
    })
}

/// A node that has a volume and of which the queue did not hear yet. Not one whose pod is overdue: another comes in its place.
fn pending_node(observed: &Observed, queue: &Queue) -> Option<u64> {
    let waits = |(node, claim): &(&u64, &Claim)| {
        let overdue = observed.pods.get(node).is_some_and(|pod| pod.overdue);
        let known = **node <= queue.highest_node || queue.members.contains_key(node);
        !claim.retired && !overdue && !known
    };
    observed.claims.iter().find(waits).map(|(node, _)| *node)
}

/// Every claim whose node is or will be in the queue has a pod.
fn missing_pod(observed: &Observed) -> Option<Step> {
    let live = observed.claims.iter().filter(|(_, claim)| !claim.retired);
    let bare = |node: &u64| !observed.pods.contains_key(node);
    let node = live.map(|(node, _)| *node).find(bare)?;
    // A node that the queue has forgotten gets no pod any more: its claim is retired below.
    let queue = observed.queue.as_ref();
    if queue.is_some_and(|queue| is_removed(queue, node)) {
        return None;
    }
    Some(Step::CreatePod { node })
}

/// A pod that is out of date and not ready, and that nobody counts on.
fn broken_pod(desired: &Desired, observed: &Observed) -> Option<Step> {
    let mut broken =
        broken(desired, observed).filter(|node| is_safe_to_delete(desired, observed, *node));
    broken.next().map(|node| Step::DeletePod { node })
}

/// Nodes whose pods are out of date and not ready. A pod whose claim is being deleted does not
/// count: Kubernetes would delete the volume with it.
fn broken(desired: &Desired, observed: &Observed) -> impl Iterator<Item = u64> {
    let pods = observed.pods.iter();
    let broken =
        pods.filter(move |(_, pod)| !pod.ready && !pod.terminating && pod.hash != desired.hash);
    broken
        .map(|(node, _)| *node)
        .filter(move |node| !desired.losing_claims.contains(node))
}

/// Nothing gets worse when the pod of this node, which is not ready, goes: all others are well, or the queue does without it.
/// Of a queue that does not answer one that has no process goes, and the next one only when the new one has a process:
/// what is declared may be as bad as what was. One that is overdue is waited for by nobody.
fn is_safe_to_delete(desired: &Desired, observed: &Observed, node: u64) -> bool {
    let sound = |other: &u64| {
        let pod = observed.pods.get(other);
        pod.is_some_and(|pod| pod.ready && !pod.terminating)
    };
    let Some(queue) = &observed.queue else {
        let mut others = observed.pods.keys().filter(|other| **other != node);
        let new = |pod: &Pod| pod.hash == desired.hash;
        let at_rest = |pod: &Pod| pod.overdue || !pod.terminating && (pod.running || !new(pod));
        return others.all(sound)
            || !observed.pods[&node].running && observed.pods.values().all(at_rest);
    };
    let is_reporting = |member: &Member| !member.joining && member.silent_ms < SILENT_AFTER_MS;
    let mut others = queue.members.keys().filter(|other| **other != node);
    !queue.members.get(&node).is_some_and(is_reporting) || others.all(sound)
}

/// Nothing is known of a queue that does not answer, and a pod that seems to be of no use may be one that it lacks.
fn wait_for_queue(desired: &Desired, observed: &Observed) -> Step {
    let mut pods = observed.pods.iter();
    if let Some((node, pod)) = pods.find(|(_, pod)| pod.overdue) {
        let ends = termination_message(*node, pod);
        return Step::Wait(format!("the queue does not answer, and {ends}"));
    }
    if let Some(wait) = wait_for_backoff(observed) {
        return wait;
    }
    let broken: Vec<String> = broken(desired, observed)
        .map(|node| node.to_string())
        .collect();
    Step::Wait(match broken.is_empty() {
        true => "the queue does not answer yet".into(),
        false => format!(
            "the queue does not answer; pods of these nodes are out of date and stay, for it may need them: {}; delete one to have it made anew",
            broken.join(", ")
        ),
    })
}

/// It was in the queue, or was to be, and the queue does without it for good.
fn is_removed(queue: &Queue, node: u64) -> bool {
    node <= queue.highest_node && !queue.members.contains_key(&node)
}

/// What is left of nodes that the queue has forgotten. A pod that was told to go is not waited for, and its volume has time until
/// it has ended: it may write there until then.
fn clean_up_removed(observed: &Observed, queue: &Queue) -> Option<Step> {
    let mut pods = observed.pods.iter();
    let left = pods.find(|(node, pod)| is_removed(queue, **node) && !pod.terminating);
    if let Some((node, _)) = left {
        return Some(Step::DeletePod { node: *node });
    }
    let is_left = |(node, claim): &(&u64, &Claim)| {
        !claim.retired && is_removed(queue, **node) && !observed.pods.contains_key(node)
    };
    let (node, _) = observed.claims.iter().find(is_left)?;
    Some(Step::Retire { node: *node })
}

/// A pod that nobody needs, or nobody can have, has not ended yet.
fn wait_for_termination(observed: &Observed, queue: &Queue) -> Option<Step> {
    let mut pods = observed.pods.iter();
    let left = pods.find(|(node, pod)| pod.overdue || is_removed(queue, **node));
    left.map(|(node, pod)| Step::Wait(termination_message(*node, pod)))
}

/// What is waited for when a pod is on its way out, and what to do when that is in vain.
fn termination_message(node: u64, pod: &Pod) -> String {
    match pod.overdue {
        true => format!(
            "the pod of node {node} does not end: if its Kubernetes node is dead, delete that Node object"
        ),
        false => format!("the pod of node {node} ends"),
    }
}

/// Who comes and who goes.
fn membership(desired: &Desired, observed: &Observed, queue: &Queue) -> Option<Step> {
    if let Some((node, _)) = queue.members.iter().find(|(_, member)| member.leaving) {
        return Some(Step::Wait(format!(
            "node {node} hands its groups to the others"
        )));
    }
    if queue.leaderless > 0 {
        return Some(Step::Wait(format!(
            "{} groups have no leader",
            queue.leaderless
        )));
    }
    let lost: Vec<u64> = lost(desired, observed, queue);
    let healthy = queue.members.len() - lost.len();
    if let Some(node) = pending_node(observed, queue) {
        return Some(match observed.pods.get(&node) {
            Some(pod) if !pod.terminating && pod.replace_in_ms.is_none() => Step::AddNode { node },
            _ => Step::Wait(format!("the pod of node {node} starts")),
        });
    }
    let mut members = queue.members.iter();
    if let Some((node, _)) = members.rfind(|(node, member)| member.joining && !lost.contains(node))
    {
        // It has no copy of anything: it goes without harm when it is not wanted any more.
        return Some(match healthy > desired.replicas {
            true => Step::RemoveNode { node: *node },
            false => Step::Wait(format!("node {node} joins")),
        });
    }
    if healthy < desired.replicas {
        let node = next_id(observed, queue);
        return Some(Step::CreateClaim {
            node,
            initial: None,
        });
    }
    // A lost one goes before more copies are made, and keeps none from going: the queue could not do without it else.
    let fewer = desired.replication_factor < queue.replication_factor;
    let other = desired.replication_factor != queue.replication_factor;
    if other && (queue.settled || fewer && !lost.is_empty()) {
        let factor = desired.replication_factor;
        return Some(Step::SetReplicationFactor { factor });
    }
    if other && lost.is_empty() {
        let reason = "copies are brought in step before their number changes";
        return Some(Step::Wait(reason.into()));
    }
    if queue.members.len() > desired.replicas {
        // A lost one first, then one whose volume is too small, else the youngest on the fullest machine and in the fullest zone.
        let still_serves = |node: &u64| {
            desired.losing_claims.contains(node)
                && observed.pods.get(node).is_some_and(|pod| pod.ready)
        };
        let down = lost.iter().copied().rfind(|node| !still_serves(node));
        let victim = down.or(lost.last().copied());
        let crowded = || {
            let members = queue.members.iter();
            members.max_by_key(|(node, member)| {
                let undersized = desired.undersized.contains(*node);
                (undersized, member.on_machine, member.in_zone, **node)
            })
        };
        let node = victim.or_else(|| crowded().map(|(node, _)| *node))?;
        return Some(match queue.settled || down.is_some() {
            true => Step::RemoveNode { node },
            false => Step::Wait("copies are brought in step before a node goes".into()),
        });
    }
    None
}

/// Nodes that will not come back: their volume claim is gone or being deleted, or they were silent for long and have no pod that is ready.
pub fn lost(desired: &Desired, observed: &Observed, queue: &Queue) -> Vec<u64> {
    let is_lost = |node: u64, member: &Member| {
        let ready = observed.pods.get(&node).is_some_and(|pod| pod.ready);
        let silent = desired
            .replace_after_ms
            .is_some_and(|limit| member.silent_ms > limit && !ready);
        !observed.claims.contains_key(&node) || desired.losing_claims.contains(&node) || silent
    };
    let members = queue.members.iter();
    members
        .filter(|(node, member)| is_lost(**node, member))
        .map(|(node, _)| *node)
        .collect()
}

/// An id that no disk ever had.
fn next_id(observed: &Observed, queue: &Queue) -> u64 {
    let claimed = observed
        .claims
        .keys()
        .next_back()
        .copied()
        .unwrap_or_default();
    let running = observed
        .pods
        .keys()
        .next_back()
        .copied()
        .unwrap_or_default();
    claimed.max(running).max(queue.highest_node) + 1
}

/// Pods that are not as declared, one at a time. Those of nodes that the queue has forgotten, or never heard of before their pod was
/// overdue, are nobody's concern.
fn rolling_restart(desired: &Desired, observed: &Observed, queue: &Queue) -> Option<Step> {
    let mut pods = observed.pods.iter();
    let concern = |(node, pod): &(&u64, &Pod)| {
        let comes = !pod.overdue && !is_removed(queue, **node);
        comes || queue.members.contains_key(node)
    };
    let old = |(_, pod): &(&u64, &Pod)| pod.hash != desired.hash;
    let (node, pod) = pods.clone().filter(concern).find(old)?;
    if pod.terminating {
        return Some(Step::Wait(termination_message(*node, pod)));
    }
    let away = |(_, pod): &(&u64, &Pod)| !pod.ready || pod.terminating;
    if let Some((other, _)) = pods.find(|pod| concern(pod) && away(pod)) {
        return Some(Step::Wait(format!("node {other} is not ready")));
    }
    if !queue.settled {
        return Some(Step::Wait(
            "copies are brought in step before the next pod".into(),
        ));
    }
    let member = queue.members.get(node).copied().unwrap_or_default();
    let alone = queue.members.len() < 2;
    Some(match member.leads > 0 && !alone {
        true if member.avoids_leadership => {
            Step::Wait(format!("others take over what node {node} leads"))
        }
        true => Step::MoveLeaders { node: *node },
        false => Step::DeletePod { node: *node },
    })
}

/// It is as declared only when all copies are where they should be.
fn wait_until_settled(queue: &Queue) -> Option<Step> {
    let reason = match queue.leaderless {
        0 => "copies move to where they should be".into(),
        groups => format!("{groups} groups have no leader"),
    };
    (!queue.settled).then_some(Step::Wait(reason))
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
