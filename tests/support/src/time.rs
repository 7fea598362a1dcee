//! Waits and time limits that hold on a slow or busy machine.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// The limit on a test's wait for an event. Only a hang reaches it, even on a busy machine.
pub const DEADLINE: Duration = Duration::from_secs(120);

/// A timeout that no test reaches, because [`DEADLINE`] ends the test first.
pub const NEVER: Duration = Duration::from_secs(600);

/// A timeout that the test means to hit, if it also covers a step that must succeed. That step takes
/// milliseconds.
pub const SHORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Polls `check` until it returns a value. Panics with `what` after [`DEADLINE`].
pub async fn eventually<T>(what: &str, mut check: impl FnMut() -> Option<T>) -> T {
    let until = tokio::time::Instant::now() + DEADLINE;
    loop {
        if let Some(found) = check() {
            return found;
        }
        assert!(tokio::time::Instant::now() < until, "never: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Prints how long something took. Asserts the limit only with `SIZE=full`, which is for a quiet
/// machine.
#[track_caller]
pub fn benchmark(what: &str, took: Duration, limit: Duration) {
    println!("{what}: {took:?} (limit {limit:?})");
    if std::env::var("SIZE").is_ok_and(|size| size == "full") {
        assert!(took < limit, "{what}: {took:?}");
    }
}

/// Asserts that `work` does not take quadratic time for an input of `size`. It must take less than
/// a second of this thread's CPU time, or else grow about linearly from a smaller input.
#[track_caller]
pub fn assert_linear_time(what: &str, size: usize, mut work: impl FnMut(usize)) {
    let now = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).expect("not negative");
    let mut measure = |size| {
        let start = now();
        work(size);
        now() - start
    };
    let large = measure(size);
    if large >= Duration::from_secs(1) {
        // Linear work grows by a factor of 16, and quadratic work by 256.
        let small = measure(size / 16);
        assert!(
            large < 64 * small,
            "{what}: {large:?}, but {small:?} for a sixteenth"
        );
    }
}
