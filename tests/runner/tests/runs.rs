//! Tests the runner, using a shell script as the test executable.

use std::fs;
use std::process::Command;

use serde_json::json;

/// A shell script that acts as a libtest executable. Its tests `meets_a` and `meets_b` pass only if
/// they run at the same time, and `solitary` only if no other test is running.
const FAKE_TEST_EXECUTABLE_SCRIPT: &str = r#"#!/bin/sh
case "$*" in
    --list*--ignored) echo 'slow: test'; exit ;;
    --list*) printf '%s: test\n' fails hangs meets_a meets_b skips slow solitary; exit ;;
esac
case "$2" in
    fails) echo 'assertion failed'; exit 101 ;;
    hangs) exec sleep 600 ;;
    skips) echo 'skipped: no tool' >&2 ;;
    meets_*)
        touch "$2" "$2.running"
        until [ -e meets_a ] && [ -e meets_b ]; do sleep 0.05; done
        sleep 0.5; rm "$2.running" ;;
    solitary) sleep 0.2; ! ls ./*.running ;;
esac
"#;

/// Returns whether the runner succeeded, and its output.
fn run_test_runner(schedule: &str, arguments: &str) -> (bool, String) {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    let artifact = json!({
        "executable": path("tests"), "manifest_path": path("p/Cargo.toml"),
        "profile": {"test": true}, "target": {"kind": ["lib"]},
    });
    fs::create_dir(path("p")).unwrap();
    fs::write(path("script"), FAKE_TEST_EXECUTABLE_SCRIPT).unwrap();
    fs::write(path("artifacts"), artifact.to_string()).unwrap();
    fs::write(path("schedule"), schedule).unwrap();
    // Copy the script with install(1). A file written by this process may still be open in a child
    // forked by another thread, and executing it would fail with ETXTBSY.
    let mut install = Command::new("install");
    assert!(
        install
            .arg(path("script"))
            .arg(path("tests"))
            .status()
            .unwrap()
            .success()
    );
    let output = Command::new(env!("CARGO_BIN_EXE_runner"))
        .current_dir(dir.path())
        .args(["--artifacts=artifacts", "--schedule=schedule"])
        .args(arguments.split(' '))
        .output()
        .unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.success(), text)
}

#[test]
fn failures_and_skips_are_counted() {
    for (arguments, counts) in [
        ("fails skips slow", "0 passed, 1 failed, 2 skipped\n"),
        ("fails skips slow --all", "1 passed, 1 failed, 1 skipped\n"),
    ] {
        let (success, text) = run_test_runner("", arguments);
        assert!(!success && text.ends_with(counts), "{text}");
        assert!(text.contains("assertion failed"), "{text}");
        assert!(text.contains("1 skipped: no tool"), "{text}");
    }
}

#[test]
fn a_hung_test_fails() {
    let (success, text) = run_test_runner("", "hangs --timeout=1");
    assert!(!success && text.contains("timed out after 1 s"), "{text}");
}

#[test]
fn light_tests_run_together_and_exclusive_test_runs_alone() {
    let schedule = "p/unit/solitary 10% alone\np/unit/meets 25% # They wait.\n";
    let (success, text) = run_test_runner(schedule, "meets solitary --cores=1 --timeout=60");
    assert!(success, "{text}");
    assert!(text.ends_with("3 passed, 0 failed, 0 skipped\n"), "{text}");
}

#[test]
fn a_stale_rule_and_a_filter_without_a_match_are_errors() {
    let (success, text) = run_test_runner("p/unit/renamed alone", "skips");
    assert!(!success && text.contains("applies to no test"), "{text}");
    let (success, text) = run_test_runner("", "misspelt");
    assert!(!success && text.contains("no test matches"), "{text}");
}
