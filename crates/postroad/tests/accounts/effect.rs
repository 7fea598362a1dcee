//! Tests of `postroad account` while a node reads the same directory.

use std::fs;
use std::process::Output;

use super::{DOMAIN, Files, combined_output, setting};
use crate::world::TestEnv;

fn files_of(place: &TestEnv) -> Files<'_> {
    place.declare("shop", DOMAIN);
    let dir = place.resources();
    Files { place, dir }
}

/// Logs in, sends a message and returns the command's output.
fn send(place: &TestEnv, password: &str) -> String {
    let server = place.server().to_string();
    let mut command = place.command(&["send", "--server", &server, "--user", "web@default"]);
    command.args(["--from", "ann@shop.example", "--to", "b@example.com"]);
    combined_output(&command.env("POSTROAD_PASSWORD", password).output().unwrap())
}

#[track_caller]
fn assert_contains(text: &str, expected: &str) {
    assert!(text.contains(expected), "{text}");
}

#[test]
fn each_change_is_in_effect_when_the_command_ends() {
    let place = TestEnv::new(9);
    let files = files_of(&place);
    let _up = place.up(&[]);
    let stdout = files.run_ok(&["account", "add", "web", "--sender", "shop.example"]);
    assert_contains(&stdout, "account web is in effect");
    let old = setting(&stdout, "password");
    assert_contains(&send(&place, old), "queued as");
    files.run_ok(&["account", "suspend", "web"]);
    assert_contains(&send(&place, old), "535");
    files.run_ok(&["account", "resume", "web"]);
    assert_contains(&send(&place, old), "queued as");
    let stdout = files.run_ok(&["account", "password", "web"]);
    let new = setting(&stdout, "password");
    assert_contains(&send(&place, new), "queued as");
    files.run_ok(&["account", "password", "web", "--drop-previous"]);
    assert_contains(&send(&place, old), "535");
    files.run_ok(&["account", "remove", "web"]);
    assert!(!send(&place, new).contains("queued as"));
}

#[test]
fn a_change_that_the_node_rejects_fails_with_the_cause() {
    let place = TestEnv::new(9);
    let files = files_of(&place);
    place.declare("old", &DOMAIN.replace("shop", "old"));
    let stdout = files.run_ok(&["account", "add", "web", "--sender", "shop.example"]);
    let password = setting(&stdout, "password");
    let _up = place.up(&[]);
    place.declare("old", "# commented out\n");
    let rejected = |arguments: &[&str]| -> Output {
        let output = files.run(arguments);
        assert_eq!(
            output.status.code(),
            Some(1),
            "{}",
            combined_output(&output)
        );
        assert_contains(&combined_output(&output), "previous configuration: ");
        assert_contains(
            &combined_output(&output),
            "old.yaml is empty, or holds no resources",
        );
        output
    };
    // The second time the file needs no change.
    for _ in 0..2 {
        let output = rejected(&["account", "suspend", "web"]);
        assert!(!combined_output(&output).contains("logins are refused"));
    }
    assert_contains(&send(&place, password), "queued as");
    let added = rejected(&[
        "account",
        "add",
        "new",
        "--sender",
        "shop.example",
        "-o",
        "json",
    ]);
    let added: serde_json::Value = serde_json::from_slice(&added.stdout).unwrap();
    assert!(added["password"].is_string() && added["in_effect"] == false);

    fs::remove_file(files.dir.join("old.yaml")).unwrap();
    assert_contains(
        &files.run_ok(&["account", "suspend", "web"]),
        "logins are refused",
    );
    assert_contains(&send(&place, password), "535");
}
