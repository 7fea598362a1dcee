//! Sets `POSTROAD_VERSION` to the version and the commit, like `0.2.0 (1a2b3c4d)`. The operator
//! uses this script too.
//!
//! A build outside a Git checkout takes the commit from `POSTROAD_COMMIT`.

use std::env;
use std::path::Path;
use std::process::Command;

/// Hexadecimal digits of the commit that are shown.
const SHORT_COMMIT_HASH_DIGITS: usize = 8;

fn main() {
    println!("cargo::rerun-if-env-changed=POSTROAD_COMMIT");
    let commit = env::var("POSTROAD_COMMIT")
        .ok()
        .filter(|commit| !commit.is_empty())
        .or_else(checked_out_commit);
    let commit = commit.as_deref().map_or("unknown commit", |commit| {
        commit.get(..SHORT_COMMIT_HASH_DIGITS).unwrap_or(commit)
    });
    let version = env!("CARGO_PKG_VERSION");
    println!("cargo::rustc-env=POSTROAD_VERSION={version} ({commit})");
}

fn checked_out_commit() -> Option<String> {
    // Sources that were unpacked inside another repository must not report its commit.
    run_git(&["ls-files", "--error-unmatch", "Cargo.toml"])?;
    // Git appends to the reflog whenever HEAD moves. Cargo would always rebuild for a missing file.
    for name in ["HEAD", "logs/HEAD"] {
        let path = run_git(&["rev-parse", "--git-path", name])?;
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    run_git(&["rev-parse", "HEAD"])
}

fn run_git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
