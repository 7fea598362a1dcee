//! Tests of commands that inspect and act on waiting mail.

use std::net::TcpListener;
use std::time::{Duration, Instant};

use free_port::free_port;
use harness::child::combined_output;
use harness::wait::{wait_for_text, wait_until};
use serde_json::Value;
use test_support::smtp_server::SmtpServer;

use crate::queue_list_json;
use crate::world::TestEnv;

/// Creates a test environment with tenants `a` and `b`, which send from a.example and b.example.
/// The delivery pool uses the smart hosts `pool_hosts`; only tenant `b` has its own, `own_hosts`.
fn two_tenant_env(pool_hosts: &str, own_hosts: &str) -> TestEnv {
    let env = TestEnv::new(free_port().unwrap());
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
    env.write_resource_file("pool", &resource("DeliveryPool", "default", egress));
    env.write_resource_file("a", &domain("a", ""));
    env.write_resource_file("b", &domain("b", own_hosts));
    env
}

fn smart_host_yaml(port: u16, more: &str) -> String {
    format!("{{host: 127.0.0.1, port: {port}, tls: Opportunistic, {more}}}")
}

fn send_tenant_messages(env: &TestEnv, tenant: &str, to: &str, count: usize) {
    let (from, server) = (
        format!("app@{tenant}.example"),
        env.smtp_address().to_string(),
    );
    for _ in 0..count {
        let out = env.run_postroad(&["send", "--from", &from, "--to", to, "--server", &server]);
        assert!(out.status.success(), "{}", combined_output(&out));
    }
}

fn run_and_parse_json(env: &TestEnv, arguments: &[&str]) -> Value {
    let out = env.run_postroad(&[arguments, &["-o", "json"]].concat());
    assert!(out.status.success(), "{}", combined_output(&out));
    serde_json::from_slice(&out.stdout).unwrap()
}

/// Repeats a command until its output contains every string in `parts`, and returns that output.
#[track_caller]
fn wait_for_output(env: &TestEnv, arguments: &[&str], parts: &[&str]) -> String {
    let read = || combined_output(&env.run_postroad(arguments));
    wait_for_text(read, |text| parts.iter().all(|part| text.contains(part)))
}

#[track_caller]
fn wait_for_summary_count(env: &TestEnv, field: &str, count: u64) {
    wait_until(|| run_and_parse_json(env, &["queue", "summary"])[field] == count);
}

#[test]
fn rate_limited_mail_is_listed_and_can_be_held_or_dropped() {
    let sink = SmtpServer::start();
    let slow = "recipientDomains: [slow.example], limits: {messagesPerHour: 1}";
    let hosts = format!(
        "{}, {}",
        smart_host_yaml(sink.port(), slow),
        smart_host_yaml(sink.port(), "")
    );
    let env = two_tenant_env(&hosts, "");
    let up = env.start(&[]).unwrap();
    send_tenant_messages(&env, "a", "bob@slow.example", 9);
    sink.next_message();
    wait_for_output(&env, &["queue", "summary"], &["8 waiting, 0 leased"]);
    let waiting = queue_list_json(&env, &["--state", "waiting"]);
    let items = waiting["items"].as_array().unwrap();
    assert_eq!(items.len(), 8);
    assert!(items.iter().any(|item| item["node"] != ""), "{waiting}");
    for item in items {
        // Match only a prefix: mail that arrived during the first transaction may still name the
        // connection limit instead of the rate limit.
        let limit = "waiting for a limit: smart host 127.0.0.1 is limited to 1 ";
        let reason = item["reason"].as_str().unwrap();
        assert!(reason.starts_with(limit), "{item}");
    }
    let parts = ["limited to 1 message an hour", "Waiting: 8 message(s)"];
    wait_for_output(&env, &["why", "slow.example"], &parts);
    // fast.example uses the same server through the second smart host entry, which has no rate
    // limit, so its mail is not delayed.
    let other = combined_output(&env.run_postroad(&["why", "fast.example"]));
    assert!(other.contains("Delayed by: nothing\n"), "{other}");
    assert!(
        other.contains(" 0 message(s) for fast.example\n"),
        "{other}"
    );

    let take_back = |action: &str| {
        let began = Instant::now();
        let answer = run_and_parse_json(&env, &["queue", action, "--all", "--yes"]);
        let [done, marked] = ["done", "marked"].map(|name| answer[name].as_u64().unwrap());
        assert_eq!(done + marked, 8, "{answer}");
        // The command waits 3 s for the delivery node to return its leased queue items. Only if
        // that wait timed out may items be reported as `marked` (action pending) instead of `done`.
        let timed_out = began.elapsed() >= Duration::from_secs(3);
        assert!(marked == 0 || timed_out, "{answer}");
    };
    take_back("hold");
    wait_for_summary_count(&env, "held", 8);
    run_and_parse_json(&env, &["queue", "release", "--all", "--yes"]);
    wait_for_output(&env, &["queue", "summary"], &["8 waiting, 0 leased"]);
    take_back("drop");
    wait_for_summary_count(&env, "messages", 0);
    assert!(sink.is_silent_for(Duration::ZERO));
    up.stop().unwrap();
}

#[test]
fn why_command_shows_count_and_error_per_route() {
    let closed = free_port().unwrap();
    // This server accepts connections but never sends a greeting.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let silent_port = silent.local_addr().unwrap().port();
    let env = two_tenant_env(
        &smart_host_yaml(closed, ""),
        &smart_host_yaml(silent_port, ""),
    );
    let up = env.start(&[]).unwrap();
    assert_eq!(
        combined_output(&env.run_postroad(&["why"])),
        "no mail is waiting\n"
    );
    send_tenant_messages(&env, "a", "bob@else.example", 2);
    send_tenant_messages(&env, "a", "bob@third.example", 1);
    send_tenant_messages(&env, "b", "bob@else.example", 1);

    let text = wait_for_output(
        &env,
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
        assert!(!block.contains("Delayed by: nothing"), "{text}");
    }
    assert!(
        !of_a.contains("Last error: -") && of_b.contains("Last error: -"),
        "{text}"
    );
    assert_eq!(
        run_and_parse_json(&env, &["why", "else.example"])["waiting"],
        3
    );
    let narrowed = run_and_parse_json(&env, &["why", "else.example", "--tenant", "b"]);
    assert_eq!(narrowed["waiting"], 1);

    let overview = wait_for_output(&env, &["why"], &["third.example"]);
    let first = overview.lines().nth(1).unwrap();
    assert!(
        first.starts_with("else.example") && first.contains("refused"),
        "{overview}"
    );

    let why_eve = || combined_output(&env.run_postroad(&["why", "Eve@else.example"]));
    assert!(!why_eve().contains("Suppressed"));
    // A new queue accepts suppressions only after it has upgraded its storage format.
    let suppress = |address: &str, tenant: &str| {
        let add = ["suppress", "add", address, "--tenant", tenant];
        wait_for_output(&env, &add, &["Suppressed:"]);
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
fn why_command_reports_failed_dns_lookup() {
    let env = two_tenant_env("", "");
    let up = env.start(&[]).unwrap();
    // The name server of these tests answers SERVFAIL.
    send_tenant_messages(&env, "a", "bob@else.example", 1);
    wait_for_output(&env, &["queue", "list", "-o", "json"], &["\"attempts\": 1"]);
    let reason = queue_list_json(&env, &[])["items"][0]["reason"].clone();
    let why = run_and_parse_json(&env, &["why", "else.example"]);
    assert_eq!(why["last_error"], reason, "{why}");
    assert!(why["constraint"].is_object(), "{why}");
    up.stop().unwrap();
}

#[test]
fn a_selection_that_can_match_nothing_gets_a_warning() {
    let env = two_tenant_env(&smart_host_yaml(free_port().unwrap(), ""), "");
    let up = env.start(&[]).unwrap();
    wait_for_output(
        &env,
        &["pause", "gmail"],
        &[
            "warning: pausing provider gmail does not stop outbound mail, because that mail goes \
             through a smart host",
        ],
    );
    let commands = ["pause", "why", "queue list", "queue drop", "log", "report"];
    for command in commands {
        for (tenant, warns) in [("defualt", true), ("default", false)] {
            let arguments: Vec<&str> = command.split(' ').chain(["--tenant", tenant]).collect();
            let out = env.run_postroad(&arguments);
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
    // An empty `--tenant`, as from an unset shell variable, must be rejected rather than select all
    // mail.
    let empty = env.run_postroad(&["queue", "drop", "--tenant", "", "--yes"]);
    assert_eq!(empty.status.code(), Some(2));
    up.stop().unwrap();
}
