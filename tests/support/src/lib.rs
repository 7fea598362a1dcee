//! Servers, fixtures and helpers that the tests of several crates share.

pub mod fake_dns;
pub mod knot;
pub mod log;
pub mod smtp_server;
pub mod spf_cases;

use std::io::Write;
use std::time::Duration;

/// The limit on a test's wait for an event. Only a hang reaches it, even on a busy machine.
pub const DEADLINE: Duration = Duration::from_secs(120);

/// A timeout that no test reaches, because [`DEADLINE`] ends the test first.
pub const NEVER: Duration = Duration::from_secs(600);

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

/// Reports that the calling test is skipped, in whole or in part, because the machine lacks
/// something, such as root or a program. `reason` names it.
///
/// # Panics
/// Panics if `POSTROAD_TEST_STRICT` is set.
#[track_caller]
pub fn skip(reason: &str) {
    assert!(
        std::env::var_os("POSTROAD_TEST_STRICT").is_none(),
        "POSTROAD_TEST_STRICT is set, so this test cannot be skipped: {reason}"
    );
    // `cargo test` would hide the output of `eprintln!`.
    let _ = std::io::stderr().write_all(format!("skipped: {reason}\n").as_bytes());
}
