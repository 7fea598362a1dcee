//! End-to-end tests of `trace`, `log`, `report` and `queue show` against a running `postroad up`.

mod accounts;
mod relay;
mod reputation;
mod tags;

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::sync::mpsc;
use std::time::Instant;

use harness::child::Process;
use harness::wait::hang_timeout;
use serde_json::Value;

use crate::world::TestEnv;
use relay::{env_with_history, send_numbered_message, split_arguments, until};

const DID_IT_ARRIVE_PAGE: &str = include_str!("../../../../docs/guides/did-it-arrive.md");
const DOC_EXAMPLE_HEADINGS: [&str; 5] = [
    "Did Bob get it?",
    "What became of this Message-ID?",
    "Why is it still waiting?",
    "What bounced?",
    "How did the last week go?",
];
/// The message id that `docs/guides/did-it-arrive.md` uses for its example of a waiting message.
const DOC_WAITING_MESSAGE_ID: &str = "01MAP9FMHJERDD1QHNJXCXA2XB";

/// Splits each line into words and replaces values that differ between runs with placeholders.
fn normalize_output(text: &str) -> Vec<Vec<&str>> {
    fn mask_variable_word(word: &str) -> &str {
        match word.trim_end_matches([',', '.']).as_bytes() {
            id @ [b'0', ..] if id.len() == 26 => "ID",
            [b'2', .., b'Z'] => "TIME",
            [b'0'..=b'9', .., b's'] => "DURATION",
            address if address.starts_with(b"127.0.0.1:") => "127.0.0.1:PORT",
            _ => word,
        }
    }
    text.lines()
        .map(|line| line.split_whitespace().map(mask_variable_word).collect())
        .collect()
}

fn run_and_parse_json(env: &TestEnv, command: &str) -> Value {
    serde_json::from_str(&until(env, &format!("{command} -o json"), |_| true)).unwrap()
}

#[track_caller]
fn assert_command_fails(env: &TestEnv, command: &str, code: i32, reason: &str) {
    let out = env.run_postroad(&split_arguments(command));
    assert_eq!(out.status.code(), Some(code), "{command}: {out:?}");
    assert!(
        String::from_utf8_lossy(&out.stderr).contains(reason),
        "{command}: {out:?}"
    );
}

#[test]
fn documented_history_queries_match_their_output() {
    let env = env_with_history(7);
    let _up = env.start(&[]).unwrap();
    let bob = send_numbered_message(&env, "bob@example.net", 17);
    until(&env, "log --result deferred", |text| text.contains(&bob));
    run_and_parse_json(&env, &format!("queue retry {bob}"));
    send_numbered_message(&env, "carol@example.org", 18);
    let dave = send_numbered_message(&env, "dave@example.net", 19);
    send_numbered_message(&env, "erin@example.net", 20);
    for question in DOC_EXAMPLE_HEADINGS {
        let (_, section) = DID_IT_ARRIVE_PAGE
            .split_once(&format!("\n## {question}\n"))
            .unwrap();
        let block = section
            .split("```")
            .nth(1)
            .unwrap()
            .replace(DOC_WAITING_MESSAGE_ID, &dave);
        let (command, expected) = block
            .strip_prefix("console\n$ postroad ")
            .unwrap()
            .split_once('\n')
            .unwrap();
        println!(
            "$ postroad {command}\n{}",
            until(&env, command, |text| normalize_output(text)
                == normalize_output(expected))
        );
    }

    let shown = run_and_parse_json(&env, &format!("queue show {bob}"));
    assert_eq!(shown["finished"], "delivered");
    assert_eq!(
        shown["timeline"],
        run_and_parse_json(&env, &format!("trace {bob}"))["messages"][0]
    );
    let newest = run_and_parse_json(&env, "trace --to @Example.NET --limit 2");
    assert_eq!(newest["messages"].as_array().unwrap().len(), 2);
    assert_eq!(newest["more"], true);

    // `log` must print the same history events in the same order with and without `--since`,
    // although one searches and the other reads every shard.
    let all = until(&env, "log -o json", |text| text.lines().count() == 11);
    until(&env, "log -o json --since 1h", |text| text == all);
    for (flags, count) in [
        ("--from <>", 2),
        ("--tenant other", 0),
        ("--class other", 0),
        ("--until 1h", 0),
        ("--limit 3", 3),
    ] {
        until(&env, &format!("log {flags}"), |text| {
            text.lines().count() == count
        });
    }
    let top = run_and_parse_json(&env, "report --top 1");
    assert_eq!(top["rows"][0]["bounced_unknown_recipient"], 1);
    assert_eq!(top["total"]["accepted"], 5);
    assert_eq!(top["more"], true);
    until(&env, "report --by day,domain,tenant,class -o csv", |text| {
        text.starts_with("day,domain,tenant,class,accepted,")
            && text.contains(",example.org,default,default,1,0,")
    });

    for (action, status) in [("hold", "held"), ("drop", "dropped")] {
        run_and_parse_json(&env, &format!("queue {action} {dave} --yes"));
        until(&env, &format!("trace {dave}"), |text| {
            text.contains(&format!("dave@example.net: {status}."))
        });
    }
    for (command, code, reason) in [
        ("trace bob@example.net", 1, "use --to"),
        ("trace 01ARZ3NDEKTSV4RRFFQ69G5FAV", 1, "no matching message"),
        ("trace --to bob", 2, "@example.com"),
        ("log --result lost", 2, "bounced"),
        ("log --since 1d --until 2d", 2, "later than"),
        ("log --limit 10001", 2, "cannot exceed"),
        ("report --by day,day", 2, "duplicate column"),
    ] {
        assert_command_fails(&env, command, code, reason);
    }

    let odd = send_numbered_message(&env, "odd@example.net", 21);
    for command in [
        format!("trace {odd}"),
        format!("queue show {odd}"),
        "log".into(),
    ] {
        for output in ["table", "json"] {
            let text = until(&env, &format!("{command} -o {output}"), |text| {
                text.contains("odd reply")
            });
            assert!(!text.contains(['\x1b', '\u{9b}', '\u{202e}']), "{text:?}");
        }
    }
    let reply =
        &run_and_parse_json(&env, "log --result deferred --to odd@example.net")["attempt"]["text"];
    assert!(
        reply.as_str().unwrap().ends_with("\u{202e}odd reply"),
        "{reply}"
    );
}

#[test]
fn follow_prints_events_once_and_exits_on_closed_pipe() {
    let env = env_with_history(7);
    let up = env.start(&[]).unwrap();
    let first = send_numbered_message(&env, "carol@example.org", 1);
    let mut command = env.postroad_command(&split_arguments("log --follow --result accepted"));
    let mut follower =
        Process::start_disposable("log", command.stdout(Stdio::piped()), None).unwrap();
    let lines = BufReader::new(follower.child().stdout.take().unwrap()).lines();
    let (sender, printed) = mpsc::channel();
    std::thread::spawn(move || {
        lines
            .take(3)
            .try_for_each(|line| sender.send(line.unwrap()))
    });
    let next_is = |id: String| {
        let line = printed.recv_timeout(hang_timeout()).unwrap();
        assert!(line.contains(&id), "{id}: {line}");
    };
    next_is(first);
    next_is(send_numbered_message(&env, "carol@example.org", 2));
    up.kill();
    let _up = env.start(&[]).unwrap();
    next_is(send_numbered_message(&env, "carol@example.org", 3));

    let began = Instant::now();
    while follower.try_wait().unwrap().is_none() {
        assert!(began.elapsed() < hang_timeout(), "it outlives its reader");
        send_numbered_message(&env, "carol@example.org", 4);
    }
    assert!(follower.try_wait().unwrap().unwrap().success());
}

#[test]
fn queue_show_needs_no_history() {
    let env = env_with_history(0);
    let _up = env.start(&[]).unwrap();
    let id = send_numbered_message(&env, "carol@example.org", 1);
    let expected = format!("message {id}\nfinished: delivered\n");
    until(&env, &format!("queue show {id}"), |text| text == expected);
    for command in ["trace --to carol@example.org", "log --follow", "report"] {
        assert_command_fails(&env, command, 1, "spec.events.days");
    }
}

#[test]
fn trace_and_log_name_the_address_that_got_redirected_mail() {
    let env = env_with_history(7);
    let cluster = std::fs::read_to_string(env.resource_dir().join("postroad.yaml")).unwrap();
    let delivery = "delivery: {onlyTo: [example.net], redirectTo: qa@example.net}, events:";
    env.write_resource_file("postroad", &cluster.replace("events:", delivery));
    let _up = env.start(&[]).unwrap();
    let id = send_numbered_message(&env, "carol@example.org,ann@example.net", 1);
    let text = until(&env, &format!("trace {id}"), |text| {
        text.contains("(finished)")
    });
    for expected in [
        "ann@example.net: delivered. The recipient's server",
        "carol@example.org: delivered. Redirected to qa@example.net",
        "The server for qa@example.net (127.0.0.1) accepted the message",
    ] {
        assert!(text.contains(expected), "{text}");
    }
    let traced = run_and_parse_json(&env, "trace --to carol@example.org");
    let carol = &traced["messages"][0]["recipients"][0];
    assert_eq!(carol["redirected_to"], "qa@example.net");
    let line = until(
        &env,
        "log --result delivered --to carol@example.org",
        |_| true,
    );
    assert!(line.contains("redirected to qa@example.net"), "{line}");
}
