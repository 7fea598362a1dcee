//! Tests of commands that inspect and act on waiting mail.

use std::net::TcpListener;
use std::time::{Duration, Instant};

use free_port::free_port;
use serde_json::Value;

use super::combined_output;
use crate::list;
use crate::world::{Sink, TestEnv};

/// Two tenants that send from a.example and b.example. Only b has smart hosts of its own.
fn relay(pool_hosts: &str, own_hosts: &str) -> TestEnv {
    let place = TestEnv::new(free_port().unwrap());
    let resource = |kind: &str, namespace: &str, spec: String| {
        format!(
            "apiVersion: postroad.dev/v1alpha1\nkind: {kind}\n\
             metadata: {{name: one, namespace: {namespace}}}\nspec: {spec}\n"
        )
    };
    let domain = |tenant: &str, hosts: &str| {
        let spec = format!(
            "{{domain: {tenant}.example, outbound: {{networks: [127.0.0.0/8], \
             dkim: {{mode: 'Off'}}, smartHosts: [{hosts}]}}}}"
        );
        resource("RelayDomain", tenant, spec)
    };
    let egress = format!("{{egress: {{smartHosts: [{pool_hosts}]}}}}");
    place.declare("pool", &resource("DeliveryPool", "default", egress));
    place.declare("a", &domain("a", ""));
    place.declare("b", &domain("b", own_hosts));
    place
}

fn host(port: u16, more: &str) -> String {
    format!("{{host: 127.0.0.1, port: {port}, tls: Opportunistic, {more}}}")
}

fn send(place: &TestEnv, tenant: &str, to: &str, count: usize) {
    let (from, server) = (format!("app@{tenant}.example"), place.server().to_string());
    for _ in 0..count {
        let out = place.run(&["send", "--from", &from, "--to", to, "--server", &server]);
        assert!(out.status.success(), "{}", combined_output(&out));
    }
}

fn json(place: &TestEnv, arguments: &[&str]) -> Value {
    let out = place.run(&[arguments, &["-o", "json"]].concat());
    assert!(out.status.success(), "{}", combined_output(&out));
    serde_json::from_slice(&out.stdout).unwrap()
}

/// Repeats a command until its output has all of these parts.
#[track_caller]
fn wait_for(place: &TestEnv, arguments: &[&str], parts: &[&str]) -> String {
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        let text = combined_output(&place.run(arguments));
        if parts.iter().all(|part| text.contains(part)) {
            return text;
        }
        assert!(Instant::now() < deadline, "{parts:?} not in:\n{text}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[track_caller]
fn wait_for_summary(place: &TestEnv, field: &str, count: u64) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while json(place, &["queue", "summary"])[field] != count {
        assert!(Instant::now() < deadline, "{field} is never {count}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn rate_limited_mail_is_listed_and_can_be_held_or_dropped() {
    let sink = Sink::start();
    let slow = "recipientDomains: [slow.example], limits: {messagesPerHour: 1}";
    let hosts = format!("{}, {}", host(sink.port, slow), host(sink.port, ""));
    let place = relay(&hosts, "");
    let up = place.up(&[]);
    send(&place, "a", "bob@slow.example", 9);
    sink.next();
    wait_for(&place, &["queue", "summary"], &["8 waiting, 0 leased"]);
    let waiting = list(&place, &["--state", "waiting"]);
    let items = waiting["items"].as_array().unwrap();
    assert_eq!(items.len(), 8);
    assert!(items.iter().any(|item| item["node"] != ""), "{waiting}");
    for item in items {
        // Mail that arrived during the first transaction waited for its connection first.
        let limit = "waiting for a limit: smart host 127.0.0.1 is limited to 1 ";
        let reason = item["reason"].as_str().unwrap();
        assert!(reason.starts_with(limit), "{item}");
    }
    let parts = ["limited to 1 message an hour", "Waiting: 8 message(s)"];
    wait_for(&place, &["why", "slow.example"], &parts);
    // The other smart host entry for the same server has no limit.
    let other = combined_output(&place.run(&["why", "fast.example"]));
    assert!(other.contains("Held by: nothing\n"), "{other}");
    assert!(
        other.contains(" 0 message(s) for fast.example\n"),
        "{other}"
    );

    let take_back = |action: &str| {
        let began = Instant::now();
        let answer = json(&place, &["queue", action, "--all", "--yes"]);
        let [done, marked] = ["done", "marked"].map(|name| answer[name].as_u64().unwrap());
        assert_eq!(done + marked, 8, "{answer}");
        // The command waits this long for the delivery node to release the items.
        let timed_out = began.elapsed() >= Duration::from_secs(3);
        assert!(marked == 0 || timed_out, "{answer}");
    };
    take_back("hold");
    wait_for_summary(&place, "held", 8);
    json(&place, &["queue", "release", "--all", "--yes"]);
    wait_for(&place, &["queue", "summary"], &["8 waiting, 0 leased"]);
    take_back("drop");
    wait_for_summary(&place, "messages", 0);
    assert!(sink.is_silent_for(Duration::ZERO));
    assert!(up.stop().success());
}

#[test]
fn why_gives_each_route_of_a_domain_its_own_count_and_error() {
    let closed = free_port().unwrap();
    // This server accepts connections but never sends a greeting.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let silent_port = silent.local_addr().unwrap().port();
    let place = relay(&host(closed, ""), &host(silent_port, ""));
    let up = place.up(&[]);
    assert_eq!(
        combined_output(&place.run(&["why"])),
        "no mail is waiting\n"
    );
    send(&place, "a", "bob@else.example", 2);
    send(&place, "a", "bob@third.example", 1);
    send(&place, "b", "bob@else.example", 1);

    let text = wait_for(
        &place,
        &["why", "else.example"],
        &["refused", "still connecting", "Waiting: 2 ", "Waiting: 1 "],
    );
    let (of_a, of_b) = text.split_once("\n\n").expect("two routes");
    for (block, port, count) in [(of_a, closed, 2), (of_b, silent_port, 1)] {
        assert!(
            block.contains(&format!("(hosts: 127.0.0.1:{port})")),
            "{text}"
        );
        assert!(
            block.contains(&format!("Waiting: {count} message(s)")),
            "{text}"
        );
        assert!(!block.contains("Held by: nothing"), "{text}");
    }
    assert!(
        !of_a.contains("Last error: -") && of_b.contains("Last error: -"),
        "{text}"
    );
    assert_eq!(json(&place, &["why", "else.example"])["waiting"], 3);
    let narrowed = json(&place, &["why", "else.example", "--tenant", "b"]);
    assert_eq!(narrowed["waiting"], 1);

    let overview = wait_for(&place, &["why"], &["third.example"]);
    let first = overview.lines().nth(1).unwrap();
    assert!(
        first.starts_with("else.example") && first.contains("refused"),
        "{overview}"
    );

    let why_eve = || combined_output(&place.run(&["why", "Eve@else.example"]));
    assert!(!why_eve().contains("Suppressed"));
    // A new queue accepts suppressions only after it has upgraded its storage format.
    let suppress = |address: &str, tenant: &str| {
        let add = ["suppress", "add", address, "--tenant", tenant];
        wait_for(&place, &add, &["Suppressed:"]);
    };
    suppress("eve@else.example", "b");
    let text = why_eve();
    assert!(
        text.contains("on the suppression list of tenant b"),
        "{text}"
    );
    suppress("*@else.example", "a");
    let text = why_eve();
    assert!(text.contains("*@else.example is on the"), "{text}");
    up.kill();
}

#[test]
fn why_names_a_failing_dns_lookup() {
    let place = relay("", "");
    let up = place.up(&[]);
    // The name server of these tests answers SERVFAIL.
    send(&place, "a", "bob@else.example", 1);
    wait_for(
        &place,
        &["queue", "list", "-o", "json"],
        &["\"attempts\": 1"],
    );
    let reason = list(&place, &[])["items"][0]["reason"].clone();
    let why = json(&place, &["why", "else.example"]);
    assert_eq!(why["last_error"], reason, "{why}");
    assert!(why["constraint"].is_object(), "{why}");
    assert!(up.stop().success());
}

#[test]
fn a_selection_that_can_match_nothing_gets_a_warning() {
    let place = relay(&host(free_port().unwrap(), ""), "");
    let up = place.up(&[]);
    wait_for(
        &place,
        &["pause", "gmail"],
        &["warning: outbound mail goes to a smart host"],
    );
    let commands = ["pause", "why", "queue list", "queue drop", "log", "report"];
    for command in commands {
        for (tenant, warns) in [("defualt", true), ("default", false)] {
            let arguments: Vec<&str> = command.split(' ').chain(["--tenant", tenant]).collect();
            let out = place.run(&arguments);
            let text = combined_output(&out);
            assert!(out.status.success(), "{command}: {text}");
            assert_eq!(text.contains("warning"), warns, "{command}: {text}");
            assert_eq!(
                text.contains("did you mean default?"),
                warns,
                "{command}: {text}"
            );
        }
    }
    // An unset variable must not select all mail.
    let empty = place.run(&["queue", "drop", "--tenant", "", "--yes"]);
    assert_eq!(empty.status.code(), Some(2));
    assert!(up.stop().success());
}
