//! Inspects and signals the operator's processes directly from the test host.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};
use rustix::process::{Pid, Signal, kill_process};

use crate::relay::{OPERATOR_NAMESPACE, Relay};

/// The operator's process name, which the kernel truncates to 15 characters.
const PROCESS_NAME: &str = "postroad-operat";

/// The operator's Deployment.
const OPERATOR_DEPLOYMENT: &str = "deployment/postroad-operator";
/// The file written by `operator/src/fail_point.rs`, relative to the kubelet's pod directory.
const FAIL_POINT_LOG: &str = "volumes/kubernetes.io~empty-dir/state/died-after";

/// Environment setting that makes the operator crash after each write for a queue pool.
pub const CRASH_AFTER_WRITES: &str = "POSTROAD_FAIL_POINTS=all";
/// Environment setting that makes the operator honour the annotation that speeds up a domain's DKIM
/// key clock.
pub const ENABLE_TEST_CLOCK_ENV: &str = "POSTROAD_TEST_CLOCK=true";
/// `kubectl set env` arguments that unset the variables that tests set.
const UNSET_TEST_ENV: &[&str] = &[
    "POSTROAD_FAIL_POINTS-",
    "POSTROAD_TEST_CLOCK-",
    "POSTROAD_DNS_ZONES-",
];

/// Restarts the operator with `variable` in its environment.
pub fn restart_with_env(relay: &Relay<'_>, variable: &str) -> Result<()> {
    set_env(relay, &[variable])
}

/// Restores the operator's environment to the chart's defaults.
pub fn reset_env(relay: &Relay<'_>) -> Result<()> {
    set_env(relay, UNSET_TEST_ENV)
}

fn set_env(relay: &Relay<'_>, variables: &[&str]) -> Result<()> {
    let operator_kubectl = |rest: &[&str]| {
        let all = [["--namespace", OPERATOR_NAMESPACE].as_slice(), rest].concat();
        relay.cluster.kubectl(&all).map(drop)
    };
    operator_kubectl(&[["set", "env", OPERATOR_DEPLOYMENT].as_slice(), variables].concat())?;
    operator_kubectl(&["rollout", "status", OPERATOR_DEPLOYMENT, "--timeout=5m"])
}

/// Returns the names of the Kubernetes API writes after which a fail point crashed the operator
/// since the last call. Deletes each crashed pod, so that its replacement starts without backoff.
pub fn take_crash_points(relay: &Relay<'_>) -> Result<Vec<String>> {
    let cluster = relay.cluster;
    let operator_kubectl =
        |rest: &[&str]| cluster.kubectl(&[["-n", OPERATOR_NAMESPACE].as_slice(), rest].concat());
    let uids = "jsonpath={range .items[*]}{.metadata.name} {.metadata.uid}{\"\\n\"}{end}";
    let mut writes = Vec::new();
    for line in operator_kubectl(&["get", "pods", "-o", uids])?.lines() {
        let Some((pod, uid)) = line.split_once(' ') else {
            continue;
        };
        // The fail point log exists only after a crash, so treat a missing file as empty.
        let notes = cluster
            .dir
            .join("kubelet/pods")
            .join(uid)
            .join(FAIL_POINT_LOG);
        let notes = fs::read_to_string(notes).unwrap_or_default();
        if notes.is_empty() {
            continue;
        }
        writes.extend(notes.lines().map(str::to_owned));
        operator_kubectl(&["delete", "pod", pod, "--force", "--grace-period=0"])?;
    }
    Ok(writes)
}

/// Returns the `/proc` directories of all operator processes on this host.
fn operator_proc_dirs() -> Result<Vec<PathBuf>> {
    let all = fs::read_dir("/proc")?.flatten().map(|entry| entry.path());
    // A process that has just exited has no `comm` file.
    let comm = |process: &PathBuf| fs::read_to_string(process.join("comm")).unwrap_or_default();
    Ok(all
        .filter(|process| comm(process).trim() == PROCESS_NAME)
        .collect())
}

/// Sends SIGKILL to the Lease holder, so that it cannot release the Lease. Returns `false` if the
/// holder is not running, for example because it was already killed.
pub fn kill_leader(relay: &Relay<'_>) -> Result<bool> {
    let lease = "lease/postroad-leader";
    let holder = relay
        .cluster
        .get_jsonpath(OPERATOR_NAMESPACE, lease, "{.spec.holderIdentity}")?;
    let Some((pod, _)) = holder.split_once('_') else {
        return Ok(false);
    };
    let own = format!("POD_NAME={pod}");
    for process in operator_proc_dirs()? {
        let environment = fs::read(process.join("environ")).unwrap_or_default();
        let mut variables = environment.split(|byte| *byte == 0);
        if !variables.any(|variable| variable == own.as_bytes()) {
            continue;
        }
        let number = process.file_name().and_then(|name| name.to_str());
        let number = number.and_then(|number| number.parse().ok());
        let pid = number.and_then(Pid::from_raw).context("a process id")?;
        return Ok(kill_process(pid, Signal::KILL).is_ok());
    }
    Ok(false)
}

/// Returns the largest resident set size of the operator processes, in KiB.
pub fn max_rss_kib() -> Result<u64> {
    let mut largest = None;
    for process in operator_proc_dirs()? {
        // The process may have exited since it was listed.
        let status = fs::read_to_string(process.join("status")).unwrap_or_default();
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let rss = line.and_then(|line| line.trim().trim_end_matches(" kB").parse().ok());
        largest = largest.max(rss);
    }
    largest.context("no operator runs")
}
