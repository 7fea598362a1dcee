//! Tests of filtering and grouping `postroad log` and `postroad report` by submission account.

use std::fs;

use super::relay::{env_with_history, send_numbered_message, split_arguments, until};
use super::{assert_command_fails, run_and_parse_json};

#[test]
fn log_and_report_attribute_later_events_to_the_account() {
    let env = env_with_history(7);
    env.write_resource_file(
        "web",
        "apiVersion: postroad.dev/v1alpha1\nkind: SubmissionAccount\nmetadata: {name: web}\n\
         spec: {senders: [example.com], secretName: web}\n",
    );
    let (secret, password) = (env.resource_dir().join("secrets/web"), "cORRECT-horse-7");
    fs::create_dir_all(&secret).unwrap();
    fs::write(secret.join("password"), password).unwrap();
    let _up = env.start(&[]).unwrap();
    send_numbered_message(&env, "carol@example.org", 1);
    let line = format!(
        "send --server {} --user web@default --from app@example.com --to dave@example.net",
        env.smtp_address()
    );
    let mut command = env.postroad_command(&split_arguments(&line));
    let sent = command.env("POSTROAD_PASSWORD", password).output().unwrap();
    assert!(sent.status.success(), "{sent:?}");
    until(&env, "log", |text| {
        text.contains("relayed") && text.contains("deferred")
    });

    let text = until(&env, "log --account web", |_| true);
    assert!(
        text.contains("accepted") && text.contains("deferred"),
        "{text}"
    );
    assert!(!text.contains("carol@"), "{text}");
    let text = until(&env, "log --account web@default --result deferred", |_| {
        true
    });
    assert!(
        text.contains("deferred") && !text.contains("accepted"),
        "{text}"
    );
    assert_eq!(until(&env, "log --account other", |_| true), "");
    assert_command_fails(&env, "log --account web --limit 1", 2, "--limit");

    let report = run_and_parse_json(&env, "report --by account,domain");
    let rows = report["rows"].as_array().unwrap();
    let row = |account: &str| rows.iter().find(|row| row["account"] == account).unwrap();
    assert_eq!(row("web@default")["domain"], "example.net");
    assert_ne!(row("web@default")["deferred"], 0);
    assert_eq!(row("")["relayed"], 1);
    assert_eq!(report["total"]["accepted"], 2);
    assert_eq!(
        run_and_parse_json(&env, "report --account web")["total"]["accepted"],
        1
    );
}
