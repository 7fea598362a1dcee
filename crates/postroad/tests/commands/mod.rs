//! End-to-end tests of `postroad queue ...`.

use std::process::Stdio;
use std::time::{Duration, Instant};

use free_port::free_port;
use harness::child::combined_output;
use harness::wait::{check_time_limit, wait_until};
use test_support::smtp_server::SmtpServer;

use crate::queue_list_json;
use crate::world::TestEnv;

mod waiting;

const MESSAGE: &[u8] = b"Subject: waits\n\nx\n";

/// Number of messages whose consecutive connection failures make the delivery node back off from a
/// host.
pub const MESSAGES_TO_TRIGGER_BACKOFF: usize = 6;

/// Waits until the delivery node backs off from the host.
pub fn wait_for_backoff(env: &TestEnv) {
    let is_dead =
        |line: &str| line.starts_with("postroad_dead_sites_total") && !line.ends_with(" 0");
    wait_until(|| env.metrics().lines().any(is_dead));
}

/// A manual retry must skip the backoff, which could otherwise delay mail to a recovered host by up
/// to ten minutes.
#[test]
fn manual_retry_skips_connection_backoff() {
    let port = free_port().unwrap();
    let env = TestEnv::new(port);
    let up = env.start(&[]).unwrap();
    for _ in 0..MESSAGES_TO_TRIGGER_BACKOFF {
        env.send_message(MESSAGE);
    }
    wait_for_backoff(&env);
    let waiting = queue_list_json(&env, &["--state", "waiting"]);
    for item in waiting["items"].as_array().unwrap() {
        assert_ne!(item["reason"], "", "{item}");
    }
    // Check that a failed connection is counted as a delivery attempt.
    let tried = |item: &serde_json::Value| item["attempts"].as_u64() > Some(0);
    assert!(
        waiting["items"].as_array().unwrap().iter().any(tried),
        "{waiting}"
    );

    let sink =
        SmtpServer::builder().start_on(std::net::TcpListener::bind(("127.0.0.1", port)).unwrap());
    let started = Instant::now();
    let out = env.run_postroad(&["queue", "retry", "--destination", "EXAMPLE.com.", "--yes"]);
    assert!(out.status.success(), "{}", combined_output(&out));
    for _ in 0..MESSAGES_TO_TRIGGER_BACKOFF {
        sink.next_message();
    }
    // The shortest backoff is longer than 10 s, so faster delivery proves that it was skipped.
    check_time_limit("the retry", started.elapsed(), Duration::from_secs(10)).unwrap();
    up.stop().unwrap();
}

#[test]
fn queue_commands_normalize_addresses_and_respond_consistently() {
    let env = TestEnv::new(free_port().unwrap());
    let up = env.start(&[]).unwrap();
    env.send_message(MESSAGE);
    let found = |selection: &[&str]| {
        queue_list_json(&env, selection)["items"]
            .as_array()
            .unwrap()
            .len()
    };
    assert_eq!(found(&["--recipient", "<B@Example.COM>"]), 1);
    assert_eq!(found(&["--sender", "A@ELSEWHERE.example"]), 1);
    assert_eq!(found(&["--sender", "<>"]), 0);
    let half = env.run_postroad(&["queue", "list", "--recipient", "bob"]);
    assert_eq!(half.status.code(), Some(2));
    assert!(
        combined_output(&half).contains("as bob@example.com"),
        "{}",
        combined_output(&half)
    );

    let hold = env.run_postroad(&["queue", "hold", "--all", "--reason", "to look at"]);
    assert!(
        combined_output(&hold).starts_with("hold: "),
        "{}",
        combined_output(&hold)
    );
    let held = |env: &TestEnv| queue_list_json(env, &["--state", "held"]);
    wait_until(|| !held(&env)["items"].as_array().unwrap().is_empty());
    let held = held(&env);
    let reason = held["items"][0]["reason"].as_str().unwrap();
    assert_eq!(reason, "to look at");
    assert_eq!(held["items"][0]["recipients_total"], 1);
    for (action, words) in [
        ("retry", "1 item(s) were held"),
        ("release", "release: 1 item(s)"),
    ] {
        let out = env.run_postroad(&["queue", action, "--all"]);
        assert!(
            combined_output(&out).contains(words),
            "{}",
            combined_output(&out)
        );
    }
    let unknown = "01ARZ3NDEKTSV4RRFFQ69G5FAV";
    let shown = env.run_postroad(&["queue", "show", unknown]);
    assert_eq!(shown.status.code(), Some(1));
    assert!(combined_output(&shown).contains(&format!("message {unknown} not found")));
    let dropped = env.run_postroad(&["queue", "drop", unknown, "--yes"]);
    assert!(
        combined_output(&dropped).starts_with("drop: 0 item(s) matched"),
        "{}",
        combined_output(&dropped)
    );

    // Simulates `postroad queue list | head -1` where `head` exits first.
    let all: [&[&str]; 5] = [
        &["queue", "list"],
        &["queue", "summary", "-o", "json"],
        &["status"],
        &["members", "list"],
        &["get"],
    ];
    for arguments in all {
        let baseline = env.run_postroad(arguments);
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let mut command = env.postroad_command(arguments);
        command.stdout(writer).stderr(Stdio::piped());
        let out = command.spawn().unwrap().wait_with_output().unwrap();
        assert!(
            out.status.success(),
            "{arguments:?}: {}",
            combined_output(&out)
        );
        // A closed standard output must not add anything to standard error.
        assert_eq!(
            combined_output(&out),
            String::from_utf8_lossy(&baseline.stderr),
            "{arguments:?}"
        );
    }
    up.stop().unwrap();
}

#[test]
fn commands_say_that_a_killed_up_is_not_running() {
    let env = TestEnv::new(9);
    env.start(&[]).unwrap().kill();
    for command in [
        "status",
        "queue summary",
        "config status",
        "suppress list",
        "log",
    ] {
        let out = env.run_postroad(&command.split(' ').collect::<Vec<_>>());
        let text = combined_output(&out);
        assert_eq!(out.status.code(), Some(3), "{command}: {text}");
        assert!(
            text.contains("is not running") && !text.contains("--pki"),
            "{text}"
        );
    }
    let json = env.run_postroad(&["status", "-o", "json"]).stdout;
    let json: serde_json::Value = serde_json::from_slice(&json).unwrap();
    assert!(json["nodes"][0]["error"].is_string(), "{json}");

    // Commands still reach a running `postroad up` whose lock file is missing.
    let _up = env.start(&[]).unwrap();
    std::fs::remove_file(env.data_dir().join("LOCK")).unwrap();
    let summary = env.run_postroad(&["queue", "summary"]);
    assert!(summary.status.success(), "{}", combined_output(&summary));
}

#[test]
fn queue_commands_ignore_node_environment_variables() {
    let env = TestEnv::new(9);
    for (name, value) in [
        ("POSTROAD_LISTEN", "127.0.0.1:25,127.0.0.1:587"),
        ("POSTROAD_NODE_ID", "edge-1"),
    ] {
        let run = |arguments| {
            env.postroad_command(arguments)
                .env(name, value)
                .output()
                .unwrap()
        };
        // The command must ignore the invalid variable and fail only because the data directory
        // holds no queue.
        let summary = combined_output(&run(&["queue", "summary"][..]));
        let expected = format!(
            "no queue found in data directory {}",
            env.data_dir().display()
        );
        assert!(summary.contains(&expected), "{summary}");
        let node = combined_output(&run(&["queue"][..]));
        assert!(node.contains(&format!("invalid value '{value}'")), "{node}");
    }
}
