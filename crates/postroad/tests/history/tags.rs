//! Tests that the commands show tags, metadata, subjects and send times, and select by tag.

use std::fs;

use serde_json::{Value, json};

use super::relay::{env_with_history, send_with_header, until};
use super::{assert_command_fails, run_and_parse_json};

const TAGS_PAGE: &str = include_str!("../../../../docs/guides/tags.md");

fn code_block(language: &str) -> &'static str {
    let (_, rest) = TAGS_PAGE.split_once(&format!("```{language}\n")).unwrap();
    rest.split_once("```").unwrap().0
}

fn accepted_by_tag(report: &Value) -> Vec<(&str, u64)> {
    let rows = report["rows"].as_array().unwrap().iter();
    rows.map(|row| {
        (
            row["tag"].as_str().unwrap(),
            row["accepted"].as_u64().unwrap(),
        )
    })
    .collect()
}

#[test]
fn labels_and_send_times_are_shown_and_survive_a_crash() {
    let env = env_with_history(7);
    let domain = fs::read_to_string(env.resource_dir().join("domain.yaml")).unwrap();
    env.write_resource_file(
        "domain",
        &domain.replace("dkim:", "recordSubject: true, dkim:"),
    );
    let up = env.start(&[]).unwrap();
    let header = format!(
        "Subject: =?utf-8?q?Gr=C3=BC=C3=9Fe?=\n{}",
        code_block("text")
    );
    let tagged = send_with_header(&env, "carol@example.org", &header);
    let tomorrow = jiff::Timestamp::now() + jiff::SignedDuration::from_hours(24);
    let header = format!("X-Postroad-Tag: receipt\nX-Postroad-Send-At: {tomorrow}\n");
    let scheduled = send_with_header(&env, "carol@example.org", &header);
    send_with_header(&env, "carol@example.org", "");
    until(&env, "log --result relayed", |text| {
        text.lines().count() == 2
    });
    up.kill();
    let _up = env.start(&[]).unwrap();

    let command = format!("trace <{tagged}@email.amazonses.com>");
    let text = until(&env, &command, |text| text.contains("relayed."));
    let lines = "\nsubject  Grüße\ntags     receipt, eu\nmetadata order=1042\n";
    assert!(text.contains(lines), "{text}");
    let event = run_and_parse_json(&env, "log --tag eu --result relayed --limit 1");
    assert_eq!(
        json!([event["subject"], event["tags"], event["metadata"]]),
        json!(["Grüße", ["receipt", "eu"], { "order": "1042" }])
    );
    assert_eq!(until(&env, "log --tag EU --since 1h", |_| true), "");
    assert_command_fails(&env, "log --tag=", 2, "a tag must be");

    for (command, expected) in [
        (
            format!("trace {scheduled}"),
            "carol@example.org: scheduled.",
        ),
        (format!("why {scheduled}"), "State: scheduled"),
        (format!("queue show {scheduled}"), "tags     receipt\n"),
        ("queue list".into(), " Scheduled "),
        ("queue list".into(), " [receipt]\n"),
    ] {
        let text = until(&env, &command, |_| true);
        assert!(text.contains(expected), "{command}: {text}");
    }
    let found = run_and_parse_json(&env, "trace --tag receipt");
    assert_eq!(found["messages"].as_array().unwrap().len(), 2);

    // The queue nodes compute the first report, and the command computes the second.
    for command in ["report --by tag", "report --by account,tag"] {
        let report = run_and_parse_json(&env, command);
        let mut rows = accepted_by_tag(&report);
        rows.sort_unstable();
        assert_eq!(rows, [("", 1), ("eu", 1), ("receipt", 2)], "{command}");
        assert_eq!(report["total"]["accepted"], 3);
    }
    assert_eq!(
        run_and_parse_json(&env, "report --by tag --top 1")["more"],
        true
    );
    assert_eq!(
        run_and_parse_json(&env, "report --tag eu")["total"]["accepted"],
        1
    );
    for line in code_block("sh").lines() {
        until(&env, line.strip_prefix("postroad ").unwrap(), |_| true);
    }
}
