//! Autoscaling of edge and delivery pools, and queue volumes that grow by themselves.

use std::cell::RefCell;
use std::os::unix::fs::chown;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use harness::child::run;
use harness::kubernetes::TEST_HOST_IP;
use harness::process::disk::SmallDisk;
use harness::process::{FakeNextHop, FinalDotVerdict, LoadGenerator, MailWorkload, check_delivery};
use harness::wait::hang_timeout;
use serde_json::json;
use tokio::runtime::Runtime;

use crate::relay::{IMAGE_UID, MAIL_NAMESPACE, Relay};
use crate::traffic::create_relay_domain;

const POOLS: [&str; 2] = ["edgepool", "deliverypool"];
/// Time that a delivery pool would need to scale up: three measurements, and one to spare.
const THROTTLED_TIME: Duration = Duration::from_secs(40);

/// The sizes that the Deployments of [`POOLS`] have had, in order.
#[derive(Default)]
struct SizeLog(RefCell<[Vec<u32>; 2]>);

impl SizeLog {
    fn update(&self, relay: &Relay<'_>) -> Result<[Vec<u32>; 2]> {
        let mut all = self.0.borrow_mut();
        for (sizes, role) in all.iter_mut().zip(["edge", "delivery"]) {
            let deployment = format!("deployment/postroad-{role}");
            sizes.push(
                relay
                    .get_jsonpath(&deployment, "{.spec.replicas}")?
                    .parse()?,
            );
            sizes.dedup();
        }
        Ok(all.clone())
    }

    fn wait_for(&self, relay: &Relay<'_>, what: &str, wanted: [&[u32]; 2]) -> Result<()> {
        relay.poll_until_ok(what, hang_timeout(), || {
            let sizes = self.update(relay)?;
            let events = pool_events(relay)?;
            ensure!(sizes == wanted, "edges and delivery: {sizes:?}\n{events}");
            Ok(())
        })
    }
}

fn pool_events(relay: &Relay<'_>) -> Result<String> {
    let line = "{.involvedObject.kind} {.reason}: {.message}{\"\\n\"}";
    let path = format!("jsonpath={{range .items[*]}}{line}{{end}}");
    let ours = "--field-selector=involvedObject.name=postroad";
    relay.kubectl(&["get", "events", ours, "-o", &path])
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn a_burst_scales_pools_up_and_down_but_throttled_mail_does_not() {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        // An edge takes 20 sessions, and a delivery node sends 8 messages a second. The label
        // replaces the pods, so that they have these limits from their start.
        let limits = [json!({"connections": 20}), json!({"connectionsPerSite": 2})];
        for (pool, limits) in POOLS.into_iter().zip(limits) {
            let template = json!({"podLabels": {"size": "small"}});
            let spec = json!({"replicas": 1, "limits": limits, "template": template});
            relay.patch_spec(pool, &spec)?;
        }
        let tenant = json!({"name": MAIL_NAMESPACE, "limits": {"messagesPerSecond": 2}});
        let retry = json!({"firstSeconds": 30, "maxSeconds": 30});
        let spec = json!({"pacing": {"tenants": [tenant]}, "retry": retry});
        relay.patch_spec("relaycluster", &spec)?;
        for pool in POOLS {
            relay.wait_for_replicas(pool, 1)?;
        }
        let runtime = Runtime::new()?;
        let (is_throttling, offered) = (Arc::new(AtomicBool::new(false)), AtomicU32::new(0));
        let defers = is_throttling.clone();
        // While it throttles, the next hop defers three of four messages with 451.
        let judge = Box::new(move |_: u64| {
            let number = offered.fetch_add(1, Ordering::Relaxed);
            if defers.load(Ordering::Relaxed) && !number.is_multiple_of(4) {
                FinalDotVerdict::Defer
            } else {
                FinalDotVerdict::Accept
            }
        });
        let slow = FakeNextHop::start_slow_at(TEST_HOST_IP, judge, Duration::from_millis(250));
        let sink = runtime.block_on(slow)?;
        create_relay_domain(&relay, "burst", sink.port)?;

        // 18 sessions send 12 messages a second.
        let mut load = MailWorkload::new(u64::MAX, &["burst.test"]);
        (load.connections, load.pause) = (18, Duration::from_millis(1500));
        let mut client = {
            let _inside = runtime.enter();
            LoadGenerator::start_with_addresses(vec![relay.edge_address()?], load)
        };
        runtime.block_on(client.wait_for_acks(36))?;
        for (pool, max) in POOLS.into_iter().zip([4, 2]) {
            let range = json!({"minReplicas": 1, "maxReplicas": max, "scaleDownAfterSeconds": 30});
            relay.patch_spec(pool, &json!({"autoscaling": range}))?;
        }
        let (sizes, start) = (SizeLog::default(), Instant::now());
        sizes.wait_for(&relay, "only the edges scale up", [&[1, 2], &[1]])?;
        std::thread::sleep(THROTTLED_TIME.saturating_sub(start.elapsed()));
        let (accepted, sent) = (
            client.attempt_log.acked_count(),
            sink.distinct_message_count() as u64,
        );
        ensure!(sent > 0 && accepted > 2 * sent, "{sent} of {accepted} sent");
        let throttled = sizes.update(&relay)?;
        ensure!(throttled[1] == [1], "{}", pool_events(&relay)?);

        // Now the next hop's replies hold the mail back instead of a configured limit.
        is_throttling.store(true, Ordering::Relaxed);
        relay.patch_spec("relaycluster", &json!({"pacing": null}))?;
        let Err(rejection) = relay.scale_pool("deliverypool", 3) else {
            bail!("kubectl scale reported success on an autoscaled pool");
        };
        let rejection = format!("{rejection:#}");
        ensure!(rejection.contains("replicas has no effect"), "{rejection}");
        std::thread::sleep(THROTTLED_TIME);
        let sent_since = sink.distinct_message_count() as u64 - sent;
        ensure!(sent_since > 0, "the throttling next hop got no mail");
        let throttled = sizes.update(&relay)?;
        ensure!(throttled[1] == [1], "{}", pool_events(&relay)?);

        // Once the next hop accepts everything, the same backlog is a reason for more nodes.
        is_throttling.store(false, Ordering::Relaxed);
        sizes.wait_for(&relay, "delivery scales up", [&[1, 2], &[1, 2]])?;
        runtime.block_on(client.stop());
        sizes.wait_for(&relay, "both scale down", [&[1, 2, 1], &[1, 2, 1]])?;
        let tally = relay.poll_until_ok("all mail arrives", hang_timeout(), || {
            let tally = check_delivery(&client, &[&sink], &[]);
            ensure!(tally.lost.is_empty(), "{tally}");
            Ok(tally)
        })?;
        ensure!(tally.describe_violation().is_none(), "{tally}");
        eprintln!("{tally}; up and down in {:?}", start.elapsed());

        relay.poll_until_ok("each step is explained", hang_timeout(), || {
            let events = pool_events(&relay)?;
            for kind in ["EdgePool", "DeliveryPool"] {
                for step in [
                    "ScaledUp: scaled from 1 to 2",
                    "ScaledDown: scaled from 2 to 1",
                ] {
                    ensure!(events.contains(&format!("{kind} {step}")), "{events}");
                }
            }
            Ok(())
        })?;
        for pool in POOLS {
            let path = "{.spec.replicas} {.status.autoscaledReplicas}";
            let counts = relay.get_jsonpath(&format!("{pool}/postroad"), path)?;
            ensure!(counts == "1 1", "{pool}: {counts}");
            relay.patch_spec(pool, &json!({"autoscaling": null}))?;
            relay.scale_pool(pool, 2)?;
        }
        sizes.wait_for(&relay, "kubectl scale works", [&[1, 2, 1, 2]; 2])
    });
}

/// The cluster has no volume driver, so the claim's request grows but its capacity does not.
#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn a_filling_queue_volume_is_expanded_once() {
    let namespace = "growing";
    crate::run_in_own_namespace(namespace, |cluster| {
        Relay::install_or_reset(cluster)?;
        let name = format!("growing-{}", std::process::id());
        let disk = SmallDisk::mount(&cluster.dir.join("volumes"), &name, 2048)?;
        chown(disk.path(), Some(IMAGE_UID), Some(IMAGE_UID))?;
        let class = json!({
            "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": name},
            "provisioner": "kubernetes.io/no-provisioner", "allowVolumeExpansion": true,
        });
        let volume = json!({
            "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name},
            "spec": {
                "capacity": {"storage": "2Gi"}, "accessModes": ["ReadWriteOnce"],
                "storageClassName": name, "hostPath": {"path": disk.path()},
            },
        });
        cluster.kubectl_apply(&class.to_string())?;
        cluster.kubectl_apply(&volume.to_string())?;
        cluster.run_shell(&format!(
            "helm install small charts/postroad-cluster -n {namespace} --create-namespace --wait \
             --set edge.enabled=false,delivery.enabled=false,queue.spec.shards=2 \
             --set queue.spec.replicas=1,queue.spec.replicationFactor=1 \
             --set queue.spec.storage.size=2Gi,queue.spec.storage.maxSize=8Gi \
             --set queue.spec.storage.storageClassName={name}"
        ))?;
        let check_request = |wanted: &str| {
            let path = "{.spec.resources.requests.storage}";
            let size = cluster.get_jsonpath(namespace, "pvc/data-postroad-queue-1", path)?;
            ensure!(size == wanted, "the claim requests {size}, not {wanted}");
            Ok(())
        };
        check_request("2Gi")?;

        let filler = disk.path().join("filler");
        run(Command::new("fallocate").args(["-l", "1400M"]).arg(filler))?;
        cluster.poll_until_ok("the claim grows", hang_timeout(), || check_request("3Gi"))?;
        // The changed claim triggers a reconcile at once, which must wait for the expansion.
        std::thread::sleep(Duration::from_secs(5));
        check_request("3Gi")?;
        let declared =
            cluster.get_jsonpath(namespace, "queuepool/postroad", "{.spec.storage.size}")?;
        ensure!(declared == "2Gi", "the spec was changed to {declared}");
        let events = cluster.kubectl(&["-n", namespace, "get", "events"])?;
        let explanation = "full; growing the queue's volumes to 3Gi";
        ensure!(events.contains(explanation), "{events}");
        Ok(())
    });
}
