//! Skips a test on a machine that lacks root or a program. With `POSTROAD_TEST_STRICT`, the test
//! fails instead. A test never calls sudo and installs nothing.

use std::path::PathBuf;

use anyhow::Result;
use test_support::skip;

/// Returns whether a program is on `PATH`, or in the folders of system programs, which a user's
/// `PATH` often lacks.
pub fn program_exists(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let system = ["/usr/sbin", "/sbin"].map(PathBuf::from);
    let mut dirs = std::env::split_paths(&path).chain(system);
    dirs.any(|dir| dir.join(program).is_file())
}

/// Returns whether all these programs are installed. If not, the caller must skip its test.
pub fn has_programs(programs: &[&str]) -> bool {
    let missing = programs.iter().find(|it| !program_exists(it));
    missing.inspect(|it| skip(&format!("needs {it}"))).is_none()
}

/// Returns whether the test runs as root. If not, the caller must skip it.
pub fn has_root() -> bool {
    let is_root = rustix::process::geteuid().is_root();
    if !is_root {
        skip("needs root");
    }
    is_root
}

/// Returns whether an attempt to use `what` succeeded. If not, the caller must skip its test. Even
/// root may lack a privilege, for example in a container.
pub fn can_use<T>(what: &str, attempt: Result<T>) -> bool {
    let report = |error: &anyhow::Error| skip(&format!("needs {what}: {error:#}"));
    attempt.inspect_err(report).is_ok()
}
