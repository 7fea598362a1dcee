//! Builds and starts the minimal baseline relay in `tests/floor`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use harness::child::{Process, start_with_log_file};
use harness::netns::NetworkNamespace;
use serde_json::Value;

use crate::load::{SMTP_SINK_PORT, SYSTEM_UNDER_TEST_ADDRESS};
use crate::systems::FIRST_QUEUE_PORT;

/// Starts the baseline as one process, comparable to `postroad up`.
pub fn start_single_process(dir: &Path, namespace: &NetworkNamespace) -> Result<Vec<Process>> {
    let sink = loopback_address(SMTP_SINK_PORT);
    start_baseline_processes(
        dir,
        namespace,
        &[&["alone", SYSTEM_UNDER_TEST_ADDRESS, &sink, "copy"]],
    )
}

/// Starts the baseline as five processes, comparable to three queue nodes, an edge and a delivery
/// node.
pub fn start_cluster(dir: &Path, namespace: &NetworkNamespace) -> Result<Vec<Process>> {
    let [leader, first, second, delivery] =
        [1, 2, 3, 4].map(|n| loopback_address(FIRST_QUEUE_PORT + n));
    let roles: [&[&str]; 5] = [
        &["edge", SYSTEM_UNDER_TEST_ADDRESS, &leader],
        &["leader", &leader, "copy-1", &first, &second, &delivery],
        &["follower", &first, "copy-2"],
        &["follower", &second, "copy-3"],
        &["delivery", &delivery, &loopback_address(SMTP_SINK_PORT)],
    ];
    start_baseline_processes(dir, namespace, &roles)
}

fn loopback_address(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

fn start_baseline_processes(
    dir: &Path,
    namespace: &NetworkNamespace,
    roles: &[&[&str]],
) -> Result<Vec<Process>> {
    let program = build_baseline_relay()?;
    let one = |(number, arguments): (usize, &&[&str])| {
        let mut command = namespace.command(&program);
        command.current_dir(dir).args(*arguments);
        start_with_log_file(dir, &format!("floor-{number}"), &mut command)
    };
    roles.iter().enumerate().map(one).collect()
}

/// Builds the baseline relay with the `dist` profile; a slower build would flatter Postroad.
fn build_baseline_relay() -> Result<PathBuf> {
    let built = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .args(["build", "--quiet", "--profile=dist", "-p", "floor"])
        .arg("--message-format=json-render-diagnostics")
        .stderr(Stdio::inherit())
        .output()?;
    ensure!(built.status.success(), "cannot build tests/floor");
    let messages = serde_json::Deserializer::from_slice(&built.stdout).into_iter::<Value>();
    let mut messages = messages.flatten();
    let program = messages.find_map(|message| Some(message["executable"].as_str()?.into()));
    program.context("cargo built tests/floor and named no program")
}
