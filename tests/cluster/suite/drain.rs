//! Uninstalls a relay with `whenDeleted: Delete` while mail is queued. The volumes must remain
//! while the next hop is down, and be deleted once all mail is delivered.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use harness::child::run;
use harness::process::FinalDotVerdict;
use harness::wait::hang_timeout;
use serde_json::json;

use crate::administrator;
use crate::relay::{MAIL_NAMESPACE, POD_STARTUP_TIMEOUT, Relay};
use crate::traffic::BackgroundMailTraffic;

/// Number of queued messages.
const QUEUED_MESSAGE_COUNT: u64 = 1_000;
/// How long the next hop keeps deferring after the uninstall. Longer than one retry interval.
const NEXT_HOP_OUTAGE_DURATION: Duration = Duration::from_secs(45);
/// Longest allowed gap between 250 replies. The relay is not disturbed while it accepts mail.
const MAX_ACCEPT_GAP: Duration = Duration::from_secs(10);

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn uninstall_delivers_queued_mail_before_deleting_volumes() {
    check_uninstall_drains_queue("drains", "background");
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn uninstall_with_foreground_cascade_delivers_queued_mail() {
    check_uninstall_drains_queue("drains-first", "foreground");
}

fn check_uninstall_drains_queue(name: &str, cascade: &str) {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        // Mail from earlier tests to hosts that no longer exist would keep the volumes for days.
        administrator::run_admin_command(&relay, &["queue", "drop", "--all", "--yes"])?;
        relay.patch_spec(
            "relaycluster",
            &json!({"retry": {"firstSeconds": 30, "maxSeconds": 30}}),
        )?;
        relay.patch_spec("queuepool", &json!({"storage": {"whenDeleted": "Delete"}}))?;
        relay.poll_until_ok(
            "delivery nodes do not go with their pool",
            hang_timeout(),
            || {
                let owners = "{.metadata.ownerReferences}";
                let owners = relay.get_jsonpath("deployment/postroad-delivery", owners)?;
                ensure!(owners.is_empty(), "{owners}");
                Ok(())
            },
        )?;
        let next_hop_up = Arc::new(AtomicBool::new(false));
        let is_next_hop_up = next_hop_up.clone();
        let judge = move |_| {
            if is_next_hop_up.load(Ordering::SeqCst) {
                FinalDotVerdict::Accept
            } else {
                FinalDotVerdict::Defer
            }
        };
        let mut traffic =
            BackgroundMailTraffic::start_with_verdicts(&relay, name, Box::new(judge))?;
        traffic.wait_for_acks(QUEUED_MESSAGE_COUNT)?;
        traffic.stop();

        if cascade == "foreground" {
            // Delete the RelayDomain first. Its route must remain until the queued mail is
            // delivered.
            relay.kubectl(&["delete", "relaydomain", name])?;
        }
        let start = Instant::now();
        let uninstall = [
            "uninstall",
            "relay",
            "--namespace",
            MAIL_NAMESPACE,
            "--cascade",
            cascade,
        ];
        run(&mut relay.cluster.tool_command("helm4", &uninstall))?;
        let claims = ["get", "pvc", "-o", "name"];
        let before = relay.kubectl(&claims)?;
        relay.poll_until_ok("the pool says what holds it", POD_STARTUP_TIMEOUT, || {
            let message = "{.status.conditions[?(@.type=='ScaleBlocked')].message}";
            let message = relay.get_jsonpath("queuepool/postroad", message)?;
            let ways = [
                "queued mail would be lost with the volumes",
                "whenDeleted: Retain",
            ];
            ensure!(ways.iter().all(|way| message.contains(way)), "{message}");
            Ok(())
        })?;
        std::thread::sleep(NEXT_HOP_OUTAGE_DURATION.saturating_sub(start.elapsed()));
        ensure!(
            relay.kubectl(&claims)? == before,
            "volumes went with mail in them"
        );
        ensure!(
            relay.pod_names("edgepool")?.is_empty(),
            "somebody still accepts mail"
        );

        next_hop_up.store(true, Ordering::SeqCst);
        let start = Instant::now();
        traffic.verify_delivery(MAX_ACCEPT_GAP)?;
        eprintln!(
            "all of it arrived {:?} after the next hop came back",
            start.elapsed()
        );
        let mut left = vec![
            "get",
            "queuepools,deployments,pods,pvc,configmaps",
            "-o",
            "name",
        ];
        left.extend(["-l", "app.kubernetes.io/managed-by=postroad-operator"]);
        relay.poll_until_ok("nothing of it is left", POD_STARTUP_TIMEOUT, || {
            let left = relay.kubectl(&left)?;
            ensure!(left.is_empty(), "{left}");
            Ok(())
        })?;
        delete_released_volumes(&relay)
    });
}

/// Deletes released volumes to make room for new ones.
fn delete_released_volumes(relay: &Relay<'_>) -> Result<()> {
    let all = "jsonpath={range .items[?(@.status.phase=='Released')]}{.metadata.name} {.spec.hostPath.path}{\"\\n\"}{end}";
    let released = relay.cluster.kubectl(&["get", "pv", "-o", all])?;
    for line in released.lines() {
        let Some((name, path)) = line.split_once(' ') else {
            continue;
        };
        relay.cluster.kubectl(&["delete", "pv", name])?;
        fs::remove_dir_all(path)?;
    }
    Ok(())
}
