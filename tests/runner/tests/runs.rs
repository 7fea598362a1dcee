//! Tests the runner, using a shell script as the test executable.

use std::fs;
use std::process::Command;

use serde_json::json;

/// A shell script that acts as a libtest executable. Its tests `meets_a` and `meets_b` pass only if
/// they run at the same time.
const FAKE_TEST_EXECUTABLE_SCRIPT: &str = r#"#!/bin/sh
case "$*" in
    --list*--ignored) echo 'slow: test'; exit ;;
    --list*) printf '%s: test\n' fails hangs meets_a meets_b passes skips slow; exit ;;
esac
case "$2" in
    fails) echo 'assertion failed'; exit 101 ;;
    hangs) exec sleep 600 ;;
    skips) echo 'skipped: no tool' >&2 ;;
    meets_*)
        touch "$2"
        until [ -e meets_a ] && [ -e meets_b ]; do sleep 0.05; done ;;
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
fn light_tests_share_a_core() {
    let (success, text) = run_test_runner("p/unit/meets 25% # They wait.\n", "meets --cores=1");
    assert!(success, "{text}");
    assert!(text.ends_with("2 passed, 0 failed, 0 skipped\n"), "{text}");
}

#[test]
fn each_test_is_in_the_first_tier_that_a_rule_gives_it() {
    let schedule = "p/unit/ 50%\np/unit/passes quick\np/unit/ long\n";
    for (arguments, counts) in [
        ("--tier=quick", "1 passed, 0 failed, 0 skipped\n"),
        (
            "--tier=long passes fails",
            "0 passed, 1 failed, 0 skipped\n",
        ),
        ("passes fails", "1 passed, 1 failed, 0 skipped\n"),
    ] {
        let (_, text) = run_test_runner(schedule, arguments);
        assert!(text.ends_with(counts), "{arguments}: {text}");
    }
}

#[test]
fn tests_that_miss_the_deadline_are_named() {
    let (success, text) = run_test_runner("", "fails passes --deadline=1");
    assert!(success, "{text}");
    assert!(text.contains("LEFT OUT for lack of time: 2 tests of p/unit\n"));
    assert!(text.ends_with("0 passed, 0 failed, 2 skipped\n"), "{text}");
}

#[test]
fn a_stale_rule_and_a_filter_without_a_match_are_errors() {
    let (success, text) = run_test_runner("p/unit/renamed long", "skips");
    assert!(!success && text.contains("applies to no test"), "{text}");
    let (success, text) = run_test_runner("", "misspelt");
    assert!(!success && text.contains("no test matches"), "{text}");
}
