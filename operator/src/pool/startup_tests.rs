//! Pods as the scheduler and the kubelet report them, and the conditions that follow.

use serde_json::{Value, json};

use super::*;
use crate::conditions::find;

const START: &str = "1970-01-01T00:00:00Z";
/// The scheduler's message for a claim that nothing provisions.
pub const UNBOUND: &str =
    "0/3 nodes are available: pod has unbound immediate PersistentVolumeClaims.";
/// The scheduler's message for a pod that requests too much CPU.
pub const NO_CPU: &str = "0/3 nodes are available: 3 Insufficient cpu.";

/// Returns an unschedulable pod created at second 0.
pub fn pending(message: &str) -> Value {
    let refused = json!({"type": "PodScheduled", "status": "False", "message": message});
    json!({
        "metadata": {"name": "a", "creationTimestamp": START},
        "status": {"phase": "Pending", "conditions": [refused]},
    })
}

fn started(state: Value, last: Value) -> Value {
    json!({"metadata": {"name": "a"}, "spec": {"nodeName": "m", "containers": []}, "status": {
        "conditions": [{"type": "Ready", "status": "False", "lastTransitionTime": START}],
        "containerStatuses": [{
            "name": "postroad", "image": "example/relay:1", "imageID": "", "ready": false,
            "restartCount": 3, "state": state, "lastState": {"terminated": last},
        }],
    }})
}

fn waits(reason: &str) -> Value {
    let state = json!({"waiting": {"reason": reason, "message": "from the kubelet"}});
    started(state, Value::Null)
}

fn exit(reason: &str) -> Value {
    json!({"exitCode": 7, "reason": reason, "startedAt": START, "finishedAt": START})
}

fn obstacle(pod: &Value, claim: &Value, second: i64) -> Option<Obstacle> {
    let pod: Pod = serde_json::from_value(pod.clone()).unwrap();
    let claim: Option<PersistentVolumeClaim> = serde_json::from_value(claim.clone()).unwrap();
    Obstacle::diagnose(
        &pod,
        claim.as_ref(),
        Timestamp::from_second(second).unwrap(),
    )
}

/// Returns whether the pool is stalled, with the reason and message of `Ready`.
fn summary(obstacles: Vec<Obstacle>) -> (bool, String, String) {
    let mut conditions = Conditions::new(&[], Some(1), Timestamp::UNIX_EPOCH);
    conditions.set("Ready", false, Reason::Working, "0 of 2");
    report(obstacles, &mut conditions);
    conditions.summarize();
    let stalled = conditions.is("Stalled");
    let all = conditions.finish(&[]);
    let ready = find(&all, "Ready").unwrap();
    (stalled, ready.reason.clone(), ready.message.clone())
}

#[test]
fn every_cause_is_named_at_once_and_stalls_within_five_minutes() {
    let none = Value::Null;
    let classless = json!({"metadata": {"name": "data"}});
    let classed = json!({"spec": {"storageClassName": "fast"}});
    let bound = json!({"status": {"phase": "Bound"}});
    let back_off = json!({"waiting": {"reason": "CrashLoopBackOff"}});
    let crashed = |reason| started(back_off.clone(), exit(reason));
    let elsewhere = "3 node(s) didn't match PersistentVolume's node affinity";
    for (pod, claim, reason, words) in [
        (
            pending(UNBOUND),
            &classless,
            "VolumeNotBound",
            "StorageClass as the default",
        ),
        (
            pending(UNBOUND),
            &classed,
            "VolumeNotBound",
            "StorageClass fast exists",
        ),
        (
            pending(NO_CPU),
            &classed,
            "Unschedulable",
            "Insufficient cpu). Add a node",
        ),
        (pending(NO_CPU), &none, "Unschedulable", "spec.template"),
        (pending(elsewhere), &bound, "Unschedulable", "node affinity"),
        (
            waits("ErrImagePull"),
            &none,
            "ImagePullFailed",
            "example/relay:1",
        ),
        (
            waits("ImagePullBackOff"),
            &bound,
            "ImagePullFailed",
            "imagePullSecrets",
        ),
        (
            waits("CreateContainerConfigError"),
            &none,
            "ContainerNotCreated",
            "from the kubelet",
        ),
        (
            crashed("Error"),
            &none,
            "CrashLoop",
            "code 7. Correct what `kubectl logs",
        ),
        (crashed("OOMKilled"), &none, "CrashLoop", "out of memory"),
    ] {
        for (second, stalls, expected) in [(30, false, "Working"), (299, true, reason)] {
            let (stalled, found, text) = summary(Vec::from_iter(obstacle(&pod, claim, second)));
            assert_eq!((stalled, &*found), (stalls, expected), "{text}");
            assert!(text.contains(words), "{text}");
        }
    }
}

#[test]
fn an_image_that_is_not_loaded_stalls_at_once_unless_the_pod_is_outdated() {
    for outdated in [false, true] {
        let found = obstacle(&waits("ErrImageNeverPull"), &Value::Null, 0).unwrap();
        let (stalled, reason, text) = summary(vec![found.outdated_if(outdated)]);
        assert_eq!(
            (stalled, reason == "ImageNotLoaded"),
            (!outdated, !outdated)
        );
        assert!(text.contains("cluster.image"), "{text}");
    }
}

#[test]
fn a_crash_loop_is_told_apart_from_a_pod_that_only_waits() {
    let stalls = |pod: &Value, second| obstacle(pod, &Value::Null, second).map(|one| one.stalls);
    let running = json!({"running": {"startedAt": "1970-01-01T00:05:00Z"}});
    let restarted = started(running.clone(), exit("Error"));
    assert_eq!(stalls(&restarted, 301), Some(true));
    // The container stays up, and is not ready for another reason.
    assert_eq!(stalls(&restarted, 3600), None);
    let exited = started(json!({"terminated": exit("Error")}), exit("Error"));
    assert_eq!(stalls(&exited, 301), Some(true));
    let mut long_run = exit("Error");
    long_run["startedAt"] = json!("1969-12-31T00:00:00Z");
    assert_eq!(stalls(&started(running, long_run), 301), None);

    let creating = waits("ContainerCreating");
    let found = [10, 300, 600].map(|second| stalls(&creating, second));
    assert_eq!(found, [None, Some(false), Some(true)]);
    let mut leaving = pending(NO_CPU);
    leaving["metadata"]["deletionTimestamp"] = json!(START);
    assert_eq!(stalls(&leaving, 3600), None);
}

#[test]
fn every_cause_is_reported_once_however_many_pods_have_it() {
    let pods = std::iter::repeat_n(pending(NO_CPU), 500).chain([waits("ErrImagePull")]);
    let (_, _, text) = summary(
        pods.filter_map(|pod| obstacle(&pod, &Value::Null, 300))
            .collect(),
    );
    assert_eq!(text.matches("Insufficient cpu").count(), 1, "{text}");
    assert!(
        text.contains("495 more") && text.contains("cannot be pulled"),
        "{text}"
    );
}
