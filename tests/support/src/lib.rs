//! Servers, fixtures and helpers that the tests of several crates share.

pub mod fake_dns;
pub mod knot;
pub mod log;
pub mod smtp_server;
pub mod spf_cases;
mod time;

use std::io::Write;

pub use time::{DEADLINE, NEVER, SHORT_TIMEOUT, assert_linear_time, benchmark, eventually};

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
