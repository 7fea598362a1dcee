//! Unplanned disruptions under load. No mail may be lost, and the relay must converge to its spec
//! again.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use harness::process::pick_by_test_size;
use harness::wait::hang_timeout;

use crate::operator;
use crate::relay::{POD_STARTUP_TIMEOUT, Relay};
use crate::traffic::BackgroundMailTraffic;

/// Longest allowed gap between 250 replies: one or two leader elections.
const MAX_ACCEPT_GAP: Duration = Duration::from_secs(20);
/// Minimum number of node replacement steps during which the operator must be killed. Only two
/// steps are long enough to interrupt reliably: a node joining, and a node handing over its Raft
/// groups. The other steps take under a second on a fast machine; the fail points in `scale.rs`
/// cover each of their writes.
const MIN_OPERATOR_KILLS: usize = 2;

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn of_two_queue_nodes_that_are_evicted_at_once_the_second_stays() {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        let traffic = BackgroundMailTraffic::start(&relay, "evicted")?;
        let pods = relay.pod_names("queuepool")?;
        let first = pod_uid(&relay, &pods[0])?;
        evict(&relay, &pods[0])?;
        let refusal = evict(&relay, &pods[1])
            .err()
            .map(|error| error.to_string())
            .unwrap_or_default();
        ensure!(
            refusal.contains("disruption budget"),
            "the second was not refused: {refusal}"
        );
        wait_for_restart(&relay, &pods[0], &first)?;
        relay.wait_for_replicas("queuepool", 3)?;
        ensure!(relay.pod_names("queuepool")? == pods, "not the same nodes");
        // The first pod is ready again, so the disruption budget now allows evicting the second.
        let second = pod_uid(&relay, &pods[1])?;
        relay.poll_until_ok("the second is evicted", hang_timeout(), || {
            evict(&relay, &pods[1])
        })?;
        wait_for_restart(&relay, &pods[1], &second)?;
        relay.wait_for_replicas("queuepool", 3)?;
        traffic.stop_and_verify(MAX_ACCEPT_GAP)
    });
}

fn pod_uid(relay: &Relay<'_>, pod: &str) -> Result<String> {
    relay.get_jsonpath(&format!("pod/{pod}"), "{.metadata.uid}")
}

/// Waits until a new pod with this name is ready. Before that, the pool's status may be stale.
fn wait_for_restart(relay: &Relay<'_>, pod: &str, old_uid: &str) -> Result<()> {
    relay.poll_until_ok(&format!("{pod} is back"), hang_timeout(), || {
        let ready = "{.status.conditions[?(@.type=='Ready')].status}";
        let ready = relay.get_jsonpath(&format!("pod/{pod}"), ready)?;
        ensure!(pod_uid(relay, pod)? != old_uid, "it has not gone yet");
        ensure!(ready == "True", "it is not ready");
        Ok(())
    })
}

/// Evicts a pod through the Eviction API, as `kubectl drain` does.
fn evict(relay: &Relay<'_>, pod: &str) -> Result<()> {
    let path = format!("/api/v1/namespaces/mail/pods/{pod}/eviction");
    let eviction = format!(
        "{{\"apiVersion\":\"policy/v1\",\"kind\":\"Eviction\",\"metadata\":{{\"name\":\"{pod}\",\"namespace\":\"mail\"}}}}"
    );
    relay
        .cluster
        .kubectl_with_stdin(&["create", "--raw", &path, "-f", "-"], &eviction)
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn node_with_lost_volume_is_replaced_despite_operator_kills() {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        let traffic = BackgroundMailTraffic::start(&relay, "volume")?;
        let pods = relay.pod_names("queuepool")?;
        let lost = pods.last().cloned().unwrap_or_default();
        let start = Instant::now();
        relay.kubectl(&["delete", "pvc", &format!("data-{lost}"), "--wait=false"])?;
        relay.kubectl(&["delete", "pod", &lost, "--force", "--grace-period=0"])?;
        let (mut seen, mut killed_in) = (BTreeSet::new(), BTreeSet::new());
        while !(is_queue_member_replaced(&relay, &lost)?
            && relay.pod_names("queuepool")?.len() == 3)
        {
            if start.elapsed() > POD_STARTUP_TIMEOUT {
                bail!("not replaced; steps seen: {seen:?}");
            }
            let step = current_queue_pool_operation(&relay)?;
            let new = !step.is_empty() && !killed_in.contains(&step);
            // Count the kill only if the step did not advance meanwhile.
            if new
                && operator::kill_leader(&relay)?
                && current_queue_pool_operation(&relay)? == step
            {
                eprintln!("the operator was killed at {:?}: {step}", start.elapsed());
                killed_in.insert(step.clone());
            }
            seen.insert(step);
            std::thread::sleep(Duration::from_millis(100));
        }
        relay.wait_for_replicas("queuepool", 3)?;
        eprintln!("replaced after {:?}; steps seen: {seen:?}", start.elapsed());
        ensure!(
            killed_in.len() >= MIN_OPERATOR_KILLS,
            "the operator was killed in these steps only: {killed_in:?}"
        );
        traffic.stop_and_verify(MAX_ACCEPT_GAP)
    });
}

/// Returns whether the queue has three members and `pod` is not one of them.
fn is_queue_member_replaced(relay: &Relay<'_>, pod: &str) -> Result<bool> {
    let members = relay.get_jsonpath("queuepool/postroad", "{.status.members[*].podName}")?;
    let members: Vec<&str> = members.split_whitespace().collect();
    Ok(members.len() == 3 && !members.contains(&pod))
}

/// Returns the operator's current operation and step, or an empty string if it is idle.
fn current_queue_pool_operation(relay: &Relay<'_>) -> Result<String> {
    let step = "{.status.operation.type} {.status.operation.nodeID} {.status.operation.step}";
    let step = relay.get_jsonpath("queuepool/postroad", step)?;
    Ok(step.trim().to_owned())
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn mail_flows_during_api_server_outage_and_pools_converge() {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        let traffic = BackgroundMailTraffic::start(&relay, "headless")?;
        let outage = Duration::from_secs(pick_by_test_size(30, 120));
        // Changes requested just before the outage must be applied after it.
        relay.scale_pool("edgepool", 3)?;
        relay.scale_pool("queuepool", 4)?;
        ensure!(
            cluster
                .script_command("apiserver")
                .arg("stop")
                .status()?
                .success()
        );
        let start = Instant::now();
        while start.elapsed() < outage {
            traffic.wait_for_acks(20)?;
        }
        ensure!(
            cluster
                .script_command("apiserver")
                .arg("start")
                .status()?
                .success()
        );
        let back = Instant::now();
        relay.wait_for_replicas("edgepool", 3)?;
        relay.wait_for_replicas("queuepool", 4)?;
        eprintln!(
            "as declared {:?} after the API server came back",
            back.elapsed()
        );
        traffic.stop_and_verify(MAX_ACCEPT_GAP)
    });
}
