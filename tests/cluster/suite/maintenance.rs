//! Tests pod placement, drains and maintenance windows with the manual's commands.

use std::net::TcpStream;
use std::time::{Duration, SystemTime};

use anyhow::{Result, ensure};
use harness::wait::hang_timeout;
use serde_json::json;

use crate::administrator;
use crate::machines::ExtraKubernetesNodes;
use crate::readme::manual_shell_block;
use crate::relay::{POD_STARTUP_TIMEOUT, Relay};
use crate::traffic::BackgroundMailTraffic;

const MANUAL_PAGE: &str = "docs/operations/maintenance.md";
/// Longest allowed gap between 250 replies: one or two leader elections.
const MAX_ACCEPT_GAP: Duration = Duration::from_secs(20);
/// Longer than the default `acceptSeconds` (how long a terminating edge keeps accepting
/// connections), and well below the value that the manual sets.
const PAST_DEFAULT_ACCEPT_PERIOD: Duration = Duration::from_secs(7);

fn run_manual_section(relay: &Relay<'_>, page: &str, section: &str) -> Result<String> {
    let lines = manual_shell_block(page, &format!("\n## {section}\n"), 0)?;
    relay.cluster.run_shell(&lines)
}

fn wait_for_reason(relay: &Relay<'_>, kind: &str, type_: &str, reason: &str) -> Result<()> {
    let path = format!("{{.status.conditions[?(@.type=='{type_}')].reason}}");
    relay.poll_until_ok(
        &format!("{type_} of the {kind} is {reason}"),
        hang_timeout(),
        || {
            let found = relay.get_jsonpath(&format!("{kind}/postroad"), &path)?;
            ensure!(found == reason, "{found}");
            Ok(())
        },
    )
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn replicas_spread_over_nodes_and_survive_a_drain_under_load() {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        wait_for_reason(&relay, "queuepool", "CopiesSpread", "TooFewMachines")?;
        let machines = ExtraKubernetesNodes::start_nodes(2);
        let names = machines.all_node_names();
        let traffic = BackgroundMailTraffic::start(&relay, "machines")?;
        // Delete the queue pods one by one so that they are rescheduled, as the `CopiesSpread`
        // condition's message advises.
        for pod in &relay.pod_names("queuepool")?[1..] {
            relay.kubectl(&["delete", "pod", pod])?;
            relay.wait_for_replicas("queuepool", 3)?;
        }
        wait_for_reason(&relay, "queuepool", "CopiesSpread", "AsDeclared")?;
        let in_status = run_manual_section(
            &relay,
            "docs/operations/scale.md",
            "Spread over Kubernetes nodes",
        )?;
        let in_queue = administrator::run_admin_command(&relay, &["members", "list"])?;
        for listed in [in_status, in_queue] {
            ensure!(names.iter().all(|name| listed.contains(name)), "{listed}");
        }

        // Cordon the other two nodes and scale up, so that the node to be drained gets a pod of
        // every pool.
        cluster.kubectl(&["cordon", &names[0], &names[2]])?;
        for pool in ["edgepool", "deliverypool"] {
            relay.scale_pool(pool, 3)?;
            relay.wait_for_replicas(pool, 3)?;
        }
        cluster.kubectl(&["uncordon", &names[0]])?;
        let there = format!("--field-selector=spec.nodeName={}", names[1]);
        let pods = || relay.kubectl(&["get", "pods", &there, "-o", "name"]);
        ensure!(pods()?.lines().count() == 3, "{}", pods()?);
        // The cluster autoscaler evicts only pods that are annotated as safe to evict, so check for
        // the annotations.
        let manifests = relay.kubectl(&["get", "pods", &there, "-o", "yaml"])?;
        for note in ["evict: \"true\"", "evict-local-volumes: journal"] {
            let note = format!("cluster-autoscaler.kubernetes.io/safe-to-{note}");
            ensure!(manifests.contains(&note), "no pod has {note}");
        }
        run_manual_section(&relay, MANUAL_PAGE, "Drain a Kubernetes node")?;
        for pool in ["queuepool", "edgepool", "deliverypool"] {
            relay.wait_for_replicas(pool, 3)?;
        }
        traffic.wait_for_acks(100)?;
        traffic.stop_and_verify(MAX_ACCEPT_GAP)
    });
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn restarts_wait_for_window_and_terminating_edge_still_accepts() {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        let next = run_manual_section(&relay, MANUAL_PAGE, "Maintenance windows")?;
        ensure!(next.contains(":00:00Z"), "{next}");

        let hour = (SystemTime::UNIX_EPOCH.elapsed()?.as_secs() / 3600 + 12) % 24;
        let closed = json!([{"start": format!("{hour:02}:00"), "durationMinutes": 60}]);
        let pods = || relay.get_jsonpath("pods", "{.items[*].metadata.uid}");
        let before = pods()?;
        let change = json!({"maintenanceWindows": closed, "template": {"podLabels": {"a": "b"}}});
        relay.patch_spec("relaycluster", &change)?;
        for kind in ["queuepool", "deliverypool", "edgepool", "relaycluster"] {
            wait_for_reason(&relay, kind, "Ready", "OutsideMaintenanceWindow")?;
        }
        relay.patch_spec("relaycluster", &json!({"template": null}))?;
        relay.kubectl_wait(
            "relaycluster/postroad",
            "condition=Ready",
            POD_STARTUP_TIMEOUT,
        )?;
        run_manual_section(&relay, MANUAL_PAGE, "Load balancers")?;
        wait_for_reason(&relay, "relaycluster", "Ready", "OutsideMaintenanceWindow")?;
        ensure!(pods()? == before, "pods restarted outside the window");

        run_manual_section(&relay, MANUAL_PAGE, "Override the windows")?;
        relay.wait_for_replicas("edgepool", 2)?;
        let pod = relay.pod_names("edgepool")?.remove(0);
        let edge = relay.edge_pod_address(&pod)?;
        relay.kubectl(&["delete", "pod", &pod, "--wait=false"])?;
        std::thread::sleep(PAST_DEFAULT_ACCEPT_PERIOD);
        let connection = TcpStream::connect_timeout(&edge, hang_timeout());
        ensure!(connection.is_ok(), "the leaving edge: {connection:?}");
        Ok(())
    });
}
