//! Queue pods that the kubelet terminated permanently. Only the operator can recreate them.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::relay::{POD_STARTUP_TIMEOUT, Relay};
use crate::traffic::BackgroundMailTraffic;

/// Longest allowed gap between 250 replies. The kubelet terminates a pod within seconds of its
/// deadline; new pods then start and elect leaders.
const MAX_ACCEPT_GAP: Duration = Duration::from_secs(60);

fn queue_pod_uids(relay: &Relay<'_>) -> Result<BTreeSet<String>> {
    let queue = ["get", "pods", "-l", "app.kubernetes.io/component=queue"];
    let uids = ["-o", "jsonpath={.items[*].metadata.uid}"];
    let uids = relay.kubectl(&[queue.as_slice(), &uids].concat())?;
    Ok(uids.split_whitespace().map(str::to_owned).collect())
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn queue_recovers_without_loss_after_all_pods_terminate() {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        let traffic = BackgroundMailTraffic::start(&relay, "ended")?;
        let (before, pods) = (queue_pod_uids(&relay)?, relay.pod_names("queuepool")?);
        ensure!((before.len(), pods.len()) == (3, 3), "{pods:?}");
        let start = Instant::now();
        for pod in &pods {
            let deadline = "{\"spec\":{\"activeDeadlineSeconds\":1}}";
            relay.kubectl(&["patch", "pod", pod, "--type=merge", "-p", deadline])?;
        }
        relay.poll_until_ok("all of them are other pods", POD_STARTUP_TIMEOUT, || {
            let now = queue_pod_uids(&relay)?;
            ensure!(
                now.len() == 3 && now.is_disjoint(&before),
                "{before:?} {now:?}"
            );
            Ok(())
        })?;
        eprintln!("all pods are new after {:?}", start.elapsed());
        traffic.wait_for_acks(20)?;
        eprintln!("it accepts again after {:?}", start.elapsed());
        relay.wait_for_replicas("queuepool", 3)?;
        ensure!(relay.pod_names("queuepool")? == pods, "not the same nodes");
        traffic.stop_and_verify(MAX_ACCEPT_GAP)
    });
}
