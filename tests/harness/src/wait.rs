//! Waits for events. Every wait has the same deadline, which only a hang can reach, so that tests
//! pass on a slow or busy machine.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

/// Returns `full` if `SIZE=full` is set. Otherwise returns `small`, which fits CI's time budget.
pub fn pick_by_test_size<T>(small: T, full: T) -> T {
    if std::env::var("SIZE").is_ok_and(|size| size == "full") {
        full
    } else {
        small
    }
}

/// Returns the time after which anything that a test waits for counts as hung.
///
/// At the usual size it is shorter than the default delay before a retry, five minutes less 10 %.
/// Mail that arrives in time has therefore not waited for one.
pub fn hang_timeout() -> Duration {
    Duration::from_secs(pick_by_test_size(240, 1_800))
}

/// The end of a wait, [`hang_timeout`] after its start or its latest progress.
#[derive(Debug)]
pub struct Deadline {
    since: Instant,
    progress: u64,
}

impl Deadline {
    /// Starts a wait.
    pub fn start() -> Deadline {
        Deadline {
            since: Instant::now(),
            progress: 0,
        }
    }

    /// Returns whether the wait may go on.
    pub fn is_ahead(&self) -> bool {
        self.since.elapsed() < hang_timeout()
    }

    /// Starts the wait again if `count` has changed. A large load may then take any time.
    pub fn note_progress(&mut self, count: u64) {
        if std::mem::replace(&mut self.progress, count) != count {
            self.since = Instant::now();
        }
    }

    /// The interval grows, because many checks start a process.
    fn poll_interval(&self) -> Duration {
        (self.since.elapsed() / 4).clamp(Duration::from_millis(5), Duration::from_millis(500))
    }
}

/// Polls until `probe` returns a value.
///
/// # Errors
/// Fails if `probe` fails, or at the deadline.
pub fn wait_for<T>(what: &str, mut probe: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let deadline = Deadline::start();
    loop {
        if let Some(value) = probe()? {
            return Ok(value);
        }
        ensure!(deadline.is_ahead(), "timed out waiting for {what}");
        std::thread::sleep(deadline.poll_interval());
    }
}

/// Polls until a condition holds. Returns `false` at the deadline.
pub fn poll_until(mut holds: impl FnMut() -> bool) -> bool {
    wait_for("a condition", || Ok(holds().then_some(()))).is_ok()
}

/// Polls until a condition holds. Panics at the deadline.
#[track_caller]
pub fn wait_until(holds: impl FnMut() -> bool) {
    assert!(poll_until(holds), "the condition never held");
}

/// Polls until `is_wanted` accepts the result of `read`, and returns it. Panics with the last
/// result at the deadline.
#[track_caller]
pub fn wait_for_text(mut read: impl FnMut() -> String, is_wanted: impl Fn(&str) -> bool) -> String {
    let mut text = String::new();
    let is_found = poll_until(|| {
        text = read();
        is_wanted(&text)
    });
    assert!(is_found, "timed out waiting for other text than:\n{text}");
    text
}

/// Polls until `check` succeeds. Panics with its last error at the deadline.
pub async fn poll_until_ok<T>(mut check: impl AsyncFnMut() -> Result<T, String>) -> T {
    let deadline = Deadline::start();
    loop {
        match check().await {
            Ok(value) => return value,
            Err(last) => assert!(deadline.is_ahead(), "timed out: {last}"),
        }
        tokio::time::sleep(deadline.poll_interval()).await;
    }
}

/// Polls until a condition holds. Panics at the deadline.
pub async fn eventually(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    poll_until_ok(async || holds().await.then_some(()).ok_or_else(|| what.to_owned())).await;
}

/// Prints how long something took. The limit is enforced only with `SIZE=full`, which is run as a
/// benchmark on a quiet machine.
///
/// # Errors
/// Fails if an enforced limit is exceeded.
pub fn check_time_limit(what: &str, took: Duration, limit: Duration) -> Result<()> {
    let figure = format!("{what}: {took:.2?}, with a limit of {limit:.0?}");
    println!("{figure}");
    ensure!(pick_by_test_size(true, took <= limit), figure);
    Ok(())
}

/// Returns the flag that makes this `postroad` command wait for the nodes until the deadline,
/// instead of ten seconds.
pub(crate) fn wait_flag(arguments: &[&str]) -> Option<String> {
    let waits = match arguments {
        ["apply", ..] => true,
        ["account", action, ..] => *action != "list",
        _ => false,
    };
    let flag = format!("--wait={}", hang_timeout().as_secs());
    (waits && !arguments.contains(&"--wait")).then_some(flag)
}
