//! Builds and starts the minimal baseline relay in `tests/floor`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use harness::child::Process;
use harness::netns::Namespace;
use harness::program::start;
use serde_json::Value;

use crate::load::{SINK_PORT, SYSTEM_ADDRESS};
use crate::systems::QUEUE_PORT;

/// Starts the baseline as one process, comparable to `postroad up`.
pub fn start_single_process(dir: &Path, namespace: &Namespace) -> Result<Vec<Process>> {
    let sink = address(SINK_PORT);
    start_all(dir, namespace, &[&["alone", SYSTEM_ADDRESS, &sink, "copy"]])
}

/// Starts the baseline as five processes, comparable to three queue nodes, an edge and a delivery
/// node.
pub fn start_cluster(dir: &Path, namespace: &Namespace) -> Result<Vec<Process>> {
    let [leader, first, second, delivery] = [1, 2, 3, 4].map(|n| address(QUEUE_PORT + n));
    let roles: [&[&str]; 5] = [
        &["edge", SYSTEM_ADDRESS, &leader],
        &["leader", &leader, "copy-1", &first, &second, &delivery],
        &["follower", &first, "copy-2"],
        &["follower", &second, "copy-3"],
        &["delivery", &delivery, &address(SINK_PORT)],
    ];
    start_all(dir, namespace, &roles)
}

fn address(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

fn start_all(dir: &Path, namespace: &Namespace, roles: &[&[&str]]) -> Result<Vec<Process>> {
    let program = build()?;
    let one = |(number, arguments): (usize, &&[&str])| {
        let mut command = namespace.command(&program);
        command.current_dir(dir).args(*arguments);
        start(dir, &format!("floor-{number}"), &mut command)
    };
    roles.iter().enumerate().map(one).collect()
}

/// Builds the baseline relay with the `dist` profile; a slower build would flatter Postroad.
fn build() -> Result<PathBuf> {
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
