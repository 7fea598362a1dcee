//! Tests of `postroad account` while a node reads the same directory.

use std::fs;
use std::process::Output;

use harness::child::combined_output;

use super::{DOMAIN, ResourceDir, find_printed_setting};
use crate::world::TestEnv;

fn resource_dir_with_domain(env: &TestEnv) -> ResourceDir<'_> {
    env.write_resource_file("shop", DOMAIN);
    let dir = env.resource_dir();
    ResourceDir { env, dir }
}

/// Runs `postroad send` as the account `web` with `password`, and returns the command's output.
fn send_with_password(env: &TestEnv, password: &str) -> String {
    let server = env.smtp_address().to_string();
    let mut command = env.postroad_command(&["send", "--server", &server, "--user", "web@default"]);
    command.args(["--from", "ann@shop.example", "--to", "b@example.com"]);
    combined_output(&command.env("POSTROAD_PASSWORD", password).output().unwrap())
}

#[track_caller]
fn assert_contains(text: &str, expected: &str) {
    assert!(text.contains(expected), "{text}");
}

#[test]
fn each_change_is_in_effect_when_the_command_ends() {
    let env = TestEnv::new(9);
    let files = resource_dir_with_domain(&env);
    let _up = env.start(&[]).unwrap();
    let stdout = files.run_ok(&["account", "add", "web", "--sender", "shop.example"]);
    assert_contains(&stdout, "account web is in effect");
    let old = find_printed_setting(&stdout, "password");
    assert_contains(&send_with_password(&env, old), "queued as");
    files.run_ok(&["account", "suspend", "web"]);
    assert_contains(&send_with_password(&env, old), "535");
    files.run_ok(&["account", "resume", "web"]);
    assert_contains(&send_with_password(&env, old), "queued as");
    let stdout = files.run_ok(&["account", "password", "web"]);
    let new = find_printed_setting(&stdout, "password");
    assert_contains(&send_with_password(&env, new), "queued as");
    files.run_ok(&["account", "password", "web", "--drop-previous"]);
    assert_contains(&send_with_password(&env, old), "535");
    files.run_ok(&["account", "remove", "web"]);
    assert!(!send_with_password(&env, new).contains("queued as"));
}

#[test]
fn a_change_that_the_node_rejects_fails_with_the_cause() {
    let env = TestEnv::new(9);
    let files = resource_dir_with_domain(&env);
    env.write_resource_file("old", &DOMAIN.replace("shop", "old"));
    let stdout = files.run_ok(&["account", "add", "web", "--sender", "shop.example"]);
    let password = find_printed_setting(&stdout, "password");
    let _up = env.start(&[]).unwrap();
    env.write_resource_file("old", "# commented out\n");
    let rejected = |arguments: &[&str]| -> Output {
        let output = files.run_postroad(arguments);
        assert_eq!(
            output.status.code(),
            Some(1),
            "{}",
            combined_output(&output)
        );
        assert_contains(&combined_output(&output), "previous configuration: ");
        assert_contains(
            &combined_output(&output),
            "old.yaml is now empty or contains no resources",
        );
        output
    };
    // Run the command twice: it must also fail the second time, when the account file needs no
    // change.
    for _ in 0..2 {
        let output = rejected(&["account", "suspend", "web"]);
        assert!(!combined_output(&output).contains("logins are rejected"));
    }
    assert_contains(&send_with_password(&env, password), "queued as");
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
        "logins are rejected",
    );
    assert_contains(&send_with_password(&env, password), "535");
}
