//! One `postroad` process.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};

use crate::wait::Deadline;

/// Bytes of log tail printed when a test fails.
const LOG_TAIL_BYTES: u64 = 12_000;
/// Poll interval while waiting for a process to exit.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A node process, killed on drop.
pub struct Process {
    name: String,
    child: Child,
    log: PathBuf,
    exit_status: Option<ExitStatus>,
}

impl Process {
    /// Starts a `postroad` binary, optionally under the GID `group`. Its output is appended to
    /// `log`.
    pub fn start(
        program: &Path,
        name: &str,
        args: &[String],
        log: &Path,
        group: Option<u32>,
    ) -> Result<Process> {
        Process::start_with_env(program, name, args, &[], log, group)
    }

    /// Starts a `postroad` binary with the extra environment variables `env`, optionally under the
    /// GID `group`. Its output is appended to `log`.
    pub(super) fn start_with_env(
        program: &Path,
        name: &str,
        args: &[String],
        env: &[(&str, String)],
        log: &Path,
        group: Option<u32>,
    ) -> Result<Process> {
        let file = File::options().create(true).append(true).open(log)?;
        let mut command = match group {
            None => Command::new(program),
            Some(group) => {
                let mut command = Command::new("setpriv");
                command.args(["--regid", &group.to_string(), "--clear-groups"]);
                command.arg(program);
                command
            }
        };
        let child = command
            .args(args)
            .envs(env.iter().cloned())
            .stdin(Stdio::null())
            .stdout(file.try_clone()?)
            .stderr(file)
            .spawn()
            .with_context(|| format!("starting {name}"))?;
        Ok(Process {
            name: name.to_owned(),
            child,
            log: log.to_owned(),
            exit_status: None,
        })
    }

    /// Returns the exit status, if the process has exited.
    pub fn exit_status(&mut self) -> Result<Option<ExitStatus>> {
        if self.exit_status.is_none() {
            self.exit_status = self.child.try_wait()?;
        }
        Ok(self.exit_status)
    }

    /// Sends SIGKILL. No handler runs, and written data stays in the page cache.
    pub fn kill(&mut self) -> Result<()> {
        if self.exit_status()?.is_none() {
            self.child.kill()?;
            self.exit_status = Some(self.child.wait()?);
        }
        Ok(())
    }

    /// Sends SIGTERM.
    pub fn terminate(&self) -> Result<()> {
        self.signal(Signal::TERM)
    }

    /// Sends SIGSTOP. The process's sockets stay open but unresponsive.
    pub fn pause(&self) -> Result<()> {
        self.signal(Signal::STOP)
    }

    /// Sends SIGCONT. The process sees its clock jump forward.
    pub fn resume(&self) -> Result<()> {
        self.signal(Signal::CONT)
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let pid = Pid::from_raw(i32::try_from(self.child.id())?).context("a process has an id")?;
        Ok(kill_process(pid, signal)?)
    }

    /// Returns the process ID.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the resident memory in bytes (`VmRSS`).
    pub fn resident_memory_bytes(&self) -> Result<u64> {
        self.proc_status_bytes("VmRSS:")
    }

    /// Waits for the process to exit.
    pub async fn wait_for_exit(&mut self) -> Result<ExitStatus> {
        let deadline = Deadline::start();
        loop {
            if let Some(status) = self.exit_status()? {
                return Ok(status);
            }
            ensure!(deadline.is_ahead(), "{} does not end", self.name);
            tokio::time::sleep(EXIT_POLL_INTERVAL).await;
        }
    }

    /// Fails, with the log tail, if the process has exited.
    pub fn check_running(&mut self) -> Result<()> {
        match self.exit_status()? {
            None => Ok(()),
            Some(status) => bail!("{} ended: {status}\n{}", self.name, self.log_tail()),
        }
    }

    /// Returns the peak resident memory in bytes (`VmHWM`).
    pub fn peak_resident_memory_bytes(&self) -> Result<u64> {
        self.proc_status_bytes("VmHWM:")
    }

    fn proc_status_bytes(&self, name: &str) -> Result<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id()))?;
        let line = status.lines().find_map(|l| l.strip_prefix(name));
        let kib = line.and_then(|l| l.split_whitespace().next());
        Ok(kib.context("it is in every status")?.parse::<u64>()? * 1024)
    }

    /// Returns the tail of the process's log.
    pub fn log_tail(&self) -> String {
        let mut text = Vec::new();
        if let Ok(mut file) = File::open(&self.log) {
            let length = file.metadata().map_or(0, |m| m.len());
            let _ = file.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL_BYTES)));
            let _ = file.read_to_end(&mut text);
        }
        String::from_utf8_lossy(&text).into_owned()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let ended = self.exit_status.map(|status| format!(" ({status})"));
        let _ = self.kill();
        if std::thread::panicking() {
            eprintln!(
                "---- {}{} ----\n{}",
                self.name,
                ended.unwrap_or_default(),
                self.log_tail()
            );
        }
    }
}

/// Returns the path of the `postroad` binary, building it with the test's profile if needed.
/// `POSTROAD_BIN` overrides it.
pub fn program() -> Result<&'static Path> {
    static POSTROAD_BINARY_PATH: OnceLock<Result<PathBuf, String>> = OnceLock::new();
    let found = POSTROAD_BINARY_PATH
        .get_or_init(|| build_postroad_binary().map_err(|error| format!("{error:#}")));
    match found {
        Ok(path) => Ok(path),
        Err(error) => bail!("{error}"),
    }
}

fn build_postroad_binary() -> Result<PathBuf> {
    if let Some(path) = std::env::var_os("POSTROAD_BIN") {
        return Ok(path.into());
    }
    // The running executable is `target/PROFILE/deps/TEST` or `target/PROFILE/PROGRAM`. Find the
    // `PROFILE` directory.
    let own = std::env::current_exe()?;
    let profile = own
        .ancestors()
        .skip(1)
        .find(|dir| !dir.ends_with("deps"))
        .context("a test lies in target/PROFILE/deps")?;
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.current_dir(env!("CARGO_MANIFEST_DIR")).args([
        "build",
        "--quiet",
        "--workspace",
        "--bin",
        "postroad",
    ]);
    // Tests are built with the profile `test`, whose directory is `debug`.
    let directory = profile.file_name().filter(|name| *name != "debug");
    cargo
        .arg("--profile")
        .arg(directory.unwrap_or("test".as_ref()));
    ensure!(cargo.status()?.success(), "postroad could not be built");
    Ok(profile.join("postroad"))
}
