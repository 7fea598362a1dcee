//! `postroad account` beside a node that reads the same directory.

use std::fs;
use std::process::Output;

use super::{DOMAIN, Files, said, setting};
use crate::world::Place;

fn files_of(place: &Place) -> Files<'_> {
    place.declare("shop", DOMAIN);
    let dir = place.resources();
    Files { place, dir }
}

/// What the relay says to a login and a message.
fn send(place: &Place, password: &str) -> String {
    let server = place.server().to_string();
    let mut command = place.command(&["send", "--server", &server, "--user", "web@default"]);
    command.args(["--from", "ann@shop.example", "--to", "b@example.com"]);
    said(&command.env("POSTROAD_PASSWORD", password).output().unwrap())
}

#[track_caller]
fn assert_says(text: &str, expected: &str) {
    assert!(text.contains(expected), "{text}");
}

#[test]
fn each_change_is_in_effect_when_the_command_ends() {
    let place = Place::new(9);
    let files = files_of(&place);
    let _up = place.up(&[]);
    let told = files.done(&["account", "add", "web", "--sender", "shop.example"]);
    assert_says(&told, "account web is in effect");
    let old = setting(&told, "password");
    assert_says(&send(&place, old), "queued as");
    files.done(&["account", "suspend", "web"]);
    assert_says(&send(&place, old), "535");
    files.done(&["account", "resume", "web"]);
    assert_says(&send(&place, old), "queued as");
    let told = files.done(&["account", "password", "web"]);
    let new = setting(&told, "password");
    assert_says(&send(&place, new), "queued as");
    files.done(&["account", "password", "web", "--drop-previous"]);
    assert_says(&send(&place, old), "535");
    files.done(&["account", "remove", "web"]);
    assert!(!send(&place, new).contains("queued as"));
}

#[test]
fn a_change_that_the_node_rejects_fails_with_the_cause() {
    let place = Place::new(9);
    let files = files_of(&place);
    place.declare("old", &DOMAIN.replace("shop", "old"));
    let told = files.done(&["account", "add", "web", "--sender", "shop.example"]);
    let password = setting(&told, "password");
    let _up = place.up(&[]);
    place.declare("old", "# commented out\n");
    let rejected = |arguments: &[&str]| -> Output {
        let output = files.ask(arguments);
        assert_eq!(output.status.code(), Some(1), "{}", said(&output));
        assert_says(&said(&output), "previous configuration: ");
        assert_says(&said(&output), "old.yaml is empty, or holds no resources");
        output
    };
    // The second time the file needs no change.
    for _ in 0..2 {
        let output = rejected(&["account", "suspend", "web"]);
        assert!(!said(&output).contains("logins are refused"));
    }
    assert_says(&send(&place, password), "queued as");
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
    assert_says(
        &files.done(&["account", "suspend", "web"]),
        "logins are refused",
    );
    assert_says(&send(&place, password), "535");
}
