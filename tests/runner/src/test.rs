//! Finds the tests that Cargo built, and runs one of them in a process of its own.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, WaitId, WaitIdOptions, geteuid, waitid};
use serde_json::Value;

/// A test that cannot run, in whole or in part, prints a line with this prefix and the reason.
const SKIPPED_LINE_PREFIX: &str = "skipped: ";
/// The exit code of timeout(1) when the time ran out.
const TIMEOUT_EXIT_CODE: i32 = 124;

/// One test function.
pub struct Test {
    /// `PACKAGE/TARGET/FUNCTION`, where the target of unit tests is `unit`.
    pub name: String,
    pub ignored: bool,
    function: String,
    executable: PathBuf,
    package: PathBuf,
}

/// How a test ended.
pub enum TestVerdict {
    Passed,
    /// Skipped, with the reason.
    Skipped(String),
    /// Failed, with the test's output.
    Failed(String),
}

/// A test's result, wall time and CPU time.
pub struct TestOutcome {
    pub verdict: TestVerdict,
    pub elapsed: Duration,
    /// CPU time of the test, including the processes that it started and waited for.
    pub cpu: Duration,
}

/// Lists the tests of all executables in the output of `cargo test --message-format=json`.
pub fn discover_tests(messages: &str) -> Result<Vec<Test>> {
    let mut tests = Vec::new();
    for line in messages.lines() {
        let message: Value = serde_json::from_str(line).context("invalid message from Cargo")?;
        let executable = message["executable"].as_str();
        let Some(executable) = executable.filter(|_| message["profile"]["test"] == true) else {
            continue;
        };
        let manifest = Path::new(message["manifest_path"].as_str().unwrap_or_default());
        let package = manifest.parent().context("Cargo named no manifest")?;
        let target = match message["target"]["kind"][0].as_str() {
            Some("test") => message["target"]["name"].as_str().unwrap_or_default(),
            _ => "unit",
        };
        let package_name = package.file_name().unwrap_or_default().display();
        let ignored = list_test_functions(executable, &["--ignored"])?;
        tests.extend(
            list_test_functions(executable, &[])?
                .into_iter()
                .map(|function| Test {
                    name: format!("{package_name}/{target}/{function}"),
                    ignored: ignored.contains(&function),
                    function,
                    executable: executable.into(),
                    package: package.into(),
                }),
        );
    }
    tests.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(tests)
}

fn list_test_functions(executable: &str, flags: &[&str]) -> Result<Vec<String>> {
    let output = Command::new(executable)
        .args(["--list", "--format=terse"])
        .args(flags)
        .output()
        .with_context(|| format!("cannot run {executable}"))?;
    ensure!(output.status.success(), "{executable} --list: {output:?}");
    let text = String::from_utf8(output.stdout)?;
    let names = text.lines().filter_map(|line| line.strip_suffix(": test"));
    Ok(names.map(str::to_owned).collect())
}

impl Test {
    /// Runs the test, through sudo if it needs root and this process is not root.
    pub fn run(&self, needs_root: bool, timeout_seconds: u32) -> Result<TestOutcome> {
        // Collect the output in a file. With a pipe, a process that the test leaves behind would
        // keep the runner waiting.
        let log = tempfile::NamedTempFile::new()?;
        let mut command = Command::new("env");
        if needs_root && !geteuid().is_root() {
            // sudo replaces PATH even with --preserve-env.
            let path = format!("PATH={}", std::env::var("PATH").unwrap_or_default());
            command.args(["sudo", "--non-interactive", "--preserve-env", "env", &path]);
        }
        let started = Instant::now();
        let mut child = command
            .args(["timeout", "--foreground", "--kill-after=10"])
            .arg(timeout_seconds.to_string())
            .arg(&self.executable)
            .args([
                "--exact",
                &self.function,
                "--include-ignored",
                "--nocapture",
            ])
            .current_dir(&self.package)
            .stdin(Stdio::null())
            .stdout(log.as_file().try_clone()?)
            .stderr(log.as_file().try_clone()?)
            .spawn()?;
        // Wait for the exit without reaping the process, so that its CPU time can still be read
        // from `/proc`.
        let pid = Pid::from_child(&child);
        waitid(
            WaitId::Pid(pid),
            WaitIdOptions::EXITED | WaitIdOptions::NOWAIT,
        )?;
        let cpu = cpu_time(child.id()).unwrap_or_default();
        let status = child.wait()?;

        let output = String::from_utf8_lossy(&fs::read(log.path())?).into_owned();
        // With one thread, libtest prints `test NAME ... ` before the test's first line.
        let reason = output.lines().find_map(|line| {
            let line = line.split_once(" ... ").map_or(line, |(_, rest)| rest);
            line.strip_prefix(SKIPPED_LINE_PREFIX)
        });
        let verdict = match (status.code(), reason) {
            (Some(0), None) => TestVerdict::Passed,
            (Some(0), Some(reason)) => TestVerdict::Skipped(reason.to_owned()),
            (Some(TIMEOUT_EXIT_CODE), _) => {
                TestVerdict::Failed(format!("{output}\ntimed out after {timeout_seconds} s"))
            }
            _ => TestVerdict::Failed(format!("{output}\n{status}")),
        };
        Ok(TestOutcome {
            verdict,
            elapsed: started.elapsed(),
            cpu,
        })
    }
}

/// Returns the CPU time of a process and its reaped children: the sum of utime, stime, cutime and
/// cstime in proc_pid_stat(5).
fn cpu_time(pid: u32) -> Option<Duration> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let fields = stat.rsplit_once(") ")?.1.split(' ').skip(11).take(4);
    let ticks: u64 = fields.filter_map(|field| field.parse::<u64>().ok()).sum();
    let milliseconds = ticks * 1000 / rustix::param::clock_ticks_per_second();
    Some(Duration::from_millis(milliseconds))
}
