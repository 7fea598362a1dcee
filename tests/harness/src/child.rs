//! Child processes for tests and benchmarks. They stop on drop, and their CPU time can be measured.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Seek, SeekFrom};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, kill_process};

pub use rustix::process::Signal;

use crate::wait::{Deadline, hang_timeout};

/// Time between SIGTERM and SIGKILL.
const SIGTERM_GRACE_PERIOD: Duration = Duration::from_secs(15);
/// Poll interval while waiting for a process to exit.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Bytes of log tail printed when a test fails.
const LOG_TAIL_BYTES: u64 = 12_000;

/// A child process, which ends on drop.
#[derive(Debug)]
pub struct Process {
    child: Child,
    name: String,
    /// The file whose tail explains a failure.
    log: Option<PathBuf>,
    /// Whether it gets SIGTERM before SIGKILL on drop.
    is_graceful: bool,
}

impl Process {
    /// Starts a process that gets SIGTERM on drop. It has its own process group, so that Ctrl-C
    /// reaches only the parent, which then stops its children in order.
    pub fn start(name: &str, command: &mut Command) -> Result<Process> {
        let mut process = Process::start_disposable(name, command.process_group(0), None)?;
        process.is_graceful = true;
        Ok(process)
    }

    /// Starts a process that gets SIGKILL on drop. If it writes to `log`, a panic prints the tail
    /// of that file.
    pub fn start_disposable(
        name: &str,
        command: &mut Command,
        log: Option<&Path>,
    ) -> Result<Process> {
        let child = command
            .spawn()
            .with_context(|| format!("cannot start {name} ({:?})", command.get_program()))?;
        Ok(Process {
            child,
            name: name.to_owned(),
            log: log.map(Path::to_owned),
            is_graceful: false,
        })
    }

    /// Starts a process that gets SIGKILL on drop, and returns the lines that it prints.
    pub fn start_with_output(command: &mut Command) -> Result<(Process, OutputLines)> {
        let name = format!("{command:?}");
        let mut process = Process::start_disposable(&name, command.stdout(Stdio::piped()), None)?;
        let stdout = BufReader::new(process.child.stdout.take().context("no pipe")?);
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            let mut lines = stdout.lines().map_while(Result::ok);
            lines.try_for_each(|line| sender.send(line))
        });
        Ok((process, OutputLines(lines)))
    }

    /// Returns the process ID.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the underlying `Child`, for access to its pipes.
    pub fn child(&mut self) -> &mut Child {
        &mut self.child
    }

    /// Returns the exit status, if the process has exited.
    pub fn try_wait(&mut self) -> Result<Option<ExitStatus>> {
        Ok(self.child.try_wait()?)
    }

    /// Fails, with the log tail, if the process has exited.
    pub fn check_running(&mut self) -> Result<()> {
        match self.try_wait()? {
            None => Ok(()),
            Some(status) => bail!("{} ended: {status}\n{}", self.name, self.log_tail()),
        }
    }

    /// Waits for the process to exit.
    ///
    /// # Errors
    /// Fails if `limit` elapses or `keep_waiting` returns `false`.
    pub fn wait(&mut self, limit: Duration, keep_waiting: impl Fn() -> bool) -> Result<ExitStatus> {
        let until = Instant::now() + limit;
        loop {
            if let Some(status) = self.child.try_wait()? {
                return Ok(status);
            }
            if !keep_waiting() {
                bail!("interrupted while {} ran", self.name);
            }
            if Instant::now() >= until {
                bail!("{} did not end within {} s", self.name, limit.as_secs());
            }
            std::thread::sleep(EXIT_POLL_INTERVAL);
        }
    }

    /// Waits for the process to exit, without blocking the runtime.
    pub async fn wait_for_exit(&mut self) -> Result<ExitStatus> {
        let deadline = Deadline::start();
        loop {
            if let Some(status) = self.try_wait()? {
                return Ok(status);
            }
            ensure!(deadline.is_ahead(), "{} does not end", self.name);
            tokio::time::sleep(EXIT_POLL_INTERVAL).await;
        }
    }

    /// Sends a signal, unless the process has exited.
    pub fn signal(&mut self, signal: Signal) -> Result<()> {
        if self.try_wait()?.is_none() {
            kill_process(Pid::from_child(&self.child), signal)?;
        }
        Ok(())
    }

    /// Sends SIGTERM, and fails unless the process then exits successfully.
    pub fn stop(mut self) -> Result<()> {
        self.signal(Signal::TERM)?;
        let status = self.wait(hang_timeout(), || true)?;
        ensure!(
            status.success(),
            "{} ended: {status}\n{}",
            self.name,
            self.log_tail()
        );
        Ok(())
    }

    /// Sends SIGKILL and waits. No handler runs, and written data stays in the page cache.
    pub fn kill(mut self) {
        self.is_graceful = false;
    }

    /// Ends the process as a drop does.
    pub fn end(&mut self) {
        if self.is_graceful
            && self.signal(Signal::TERM).is_ok()
            && let Err(error) = self.wait(SIGTERM_GRACE_PERIOD, || true)
        {
            eprintln!("{error}; it is killed");
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Returns the resident memory in bytes (`VmRSS`).
    pub fn resident_memory_bytes(&self) -> Result<u64> {
        self.proc_status_bytes("VmRSS:")
    }

    /// Returns the peak resident memory in bytes (`VmHWM`).
    pub fn peak_resident_memory_bytes(&self) -> Result<u64> {
        self.proc_status_bytes("VmHWM:")
    }

    fn proc_status_bytes(&self, name: &str) -> Result<u64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id()))?;
        let line = status.lines().find_map(|l| l.strip_prefix(name));
        let kib = line.and_then(|l| l.split_whitespace().next());
        Ok(kib.context("it is in every status")?.parse::<u64>()? * 1024)
    }

    /// Returns the tail of the process's log.
    pub fn log_tail(&self) -> String {
        let mut text = Vec::new();
        if let Some(Ok(mut file)) = self.log.as_ref().map(File::open) {
            let length = file.metadata().map_or(0, |m| m.len());
            let _ = file.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL_BYTES)));
            let _ = file.read_to_end(&mut text);
        }
        String::from_utf8_lossy(&text).into_owned()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let ended = self.try_wait().ok().flatten();
        self.end();
        if std::thread::panicking() && self.log.is_some() {
            let ended = ended.map_or(String::new(), |status| format!(" ({status})"));
            eprintln!("---- {}{ended} ----\n{}", self.name, self.log_tail());
        }
    }
}

/// The lines that a process prints.
#[derive(Debug)]
pub struct OutputLines(mpsc::Receiver<String>);

impl OutputLines {
    /// Waits for the next line, which must start with `label`, and returns the rest of it.
    #[track_caller]
    pub fn next_after(&self, label: &str) -> String {
        let line = self.0.recv_timeout(hang_timeout()).expect(label);
        line.strip_prefix(label).expect(&line).to_owned()
    }
}

/// Calls [`Process::start`] with the output in `DIR/NAME.log`.
///
/// # Errors
/// Fails if the log cannot be created or the process cannot start.
pub fn start_with_log_file(dir: &Path, name: &str, command: &mut Command) -> Result<Process> {
    fs::create_dir_all(dir)?;
    let log = File::create(dir.join(format!("{name}.log")))?;
    command
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log);
    Process::start(name, command)
}

/// Returns the standard output of a command, followed by its standard error.
pub fn combined_output(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

/// Runs a command to completion and returns its stdout.
///
/// # Errors
/// Fails if the command cannot start or exits unsuccessfully. The error includes its output.
pub fn run(command: &mut Command) -> Result<String> {
    let shown = format!("{command:?}");
    let output = command
        .output()
        .with_context(|| format!("cannot run {shown}"))?;
    if !output.status.success() {
        bail!("{shown}: {}\n{}", output.status, combined_output(&output));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns the user and system CPU time of these processes and all their descendants, including
/// exited ones. Linux reports it in ticks, usually of 10 ms.
pub fn process_tree_cpu_time(roots: &[u32]) -> Duration {
    let stats: HashMap<u32, ProcStat> = fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter_map(|pid| Some((pid, read_proc_stat(pid)?)))
        .collect();
    let ours = |mut pid: u32| {
        // Bound the walk, because the process tree may change while it is read.
        for _ in 0..64 {
            if roots.contains(&pid) {
                return true;
            }
            match stats.get(&pid) {
                Some(stat) => pid = stat.parent,
                None => return false,
            }
        }
        false
    };
    let ticks = stats
        .iter()
        .filter(|(pid, _)| ours(**pid))
        .map(|(_, stat)| stat.own_ticks + stat.reaped_ticks)
        .sum();
    duration_from_clock_ticks(ticks)
}

/// Returns the CPU time of this process, excluding its children.
pub fn own_cpu_time() -> Duration {
    read_proc_stat(std::process::id()).map_or(Duration::ZERO, |stat| {
        duration_from_clock_ticks(stat.own_ticks)
    })
}

/// Returns the CPU time of all children of this process that have exited and been waited for.
pub fn reaped_children_cpu_time() -> Duration {
    read_proc_stat(std::process::id()).map_or(Duration::ZERO, |stat| {
        duration_from_clock_ticks(stat.reaped_ticks)
    })
}

struct ProcStat {
    parent: u32,
    own_ticks: u64,
    reaped_ticks: u64,
}

fn read_proc_stat(pid: u32) -> Option<ProcStat> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The command name may contain any character, so split at the last parenthesis.
    let (_, numbers) = text.rsplit_once(") ")?;
    let numbers: Vec<&str> = numbers.split(' ').collect();
    // proc(5) numbers fields from 1, starting at the pid. Its third field, `state`, is index 0
    // here.
    let field = |number: usize| numbers.get(number - 3)?.parse::<u64>().ok();
    Some(ProcStat {
        parent: u32::try_from(field(4)?).ok()?,
        own_ticks: field(14)? + field(15)?,
        reaped_ticks: field(16)? + field(17)?,
    })
}

fn duration_from_clock_ticks(ticks: u64) -> Duration {
    Duration::from_secs_f64(ticks as f64 / rustix::param::clock_ticks_per_second() as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_of_ended_children_is_counted() {
        let before = reaped_children_cpu_time();
        let mut busy = Process::start(
            "busy",
            Command::new("sh").args(["-c", "i=0; while [ $i -lt 300000 ]; do i=$((i+1)); done"]),
        )
        .unwrap();
        assert!(busy.wait(hang_timeout(), || true).unwrap().success());
        assert!(reaped_children_cpu_time() > before);
    }

    #[test]
    fn a_dropped_process_is_gone() {
        let process = Process::start("sleep", Command::new("sleep").arg("1000")).unwrap();
        let pid = process.pid();
        drop(process);
        assert!(!fs::exists(format!("/proc/{pid}")).unwrap());
    }
}
