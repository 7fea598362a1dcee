//! Child processes for tests and benchmarks. They stop on drop, and their CPU time can be measured.

use std::collections::HashMap;
use std::fs;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, kill_process};

/// Time between SIGTERM and SIGKILL.
const SIGTERM_GRACE_PERIOD: Duration = Duration::from_secs(15);
/// Poll interval while waiting for a process to exit.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A child process. On drop it gets SIGTERM, then SIGKILL if it does not exit.
#[derive(Debug)]
pub struct Process {
    child: Child,
    name: String,
}

impl Process {
    /// Starts a process in its own process group, so that Ctrl-C reaches only the parent, which
    /// then stops its children in order.
    ///
    /// # Errors
    /// Fails if the process cannot be spawned.
    pub fn start(name: &str, command: &mut Command) -> Result<Process> {
        let child = command
            .process_group(0)
            .spawn()
            .with_context(|| format!("cannot start {name} ({:?})", command.get_program()))?;
        Ok(Process {
            child,
            name: name.to_owned(),
        })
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
    ///
    /// # Errors
    /// Fails if the status cannot be queried.
    pub fn try_wait(&mut self) -> Result<Option<ExitStatus>> {
        Ok(self.child.try_wait()?)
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

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) {
        if let Some(pid) = Pid::from_raw(self.child.id().cast_signed()) {
            // The process may have just exited.
            let _ = kill_process(pid, signal);
        }
    }

    /// Sends SIGTERM and waits for the process to exit.
    ///
    /// # Errors
    /// Fails if the process had to be killed.
    pub fn stop(&mut self) -> Result<ExitStatus> {
        if let Some(status) = self.child.try_wait()? {
            return Ok(status);
        }
        self.signal(Signal::TERM);
        match self.wait(SIGTERM_GRACE_PERIOD, || true) {
            Ok(status) => Ok(status),
            Err(error) => {
                self.child.kill()?;
                self.child.wait()?;
                Err(error)
            }
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Err(error) = self.stop() {
            eprintln!("{error}; it was killed");
        }
    }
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
        let (out, err) = (
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr),
        );
        bail!("{shown}: {}\n{out}{err}", output.status);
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
        assert!(
            busy.wait(crate::wait::hang_timeout(), || true)
                .unwrap()
                .success()
        );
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
