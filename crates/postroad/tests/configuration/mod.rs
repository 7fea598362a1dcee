//! Tests of config status reporting, and of the config used while the new one is invalid.

use harness::child::combined_output;
use harness::wait::{wait_for_text, wait_until};
use test_support::smtp_server::SmtpServer;

use crate::world::TestEnv;

/// Waits until the `/readyz` response contains `text`, and returns the response.
fn wait_for_readyz(env: &TestEnv, text: &str) -> String {
    wait_for_text(
        || env.http_get("/readyz").unwrap().body,
        |ready| ready.contains(text),
    )
}

#[test]
fn emptied_file_is_reported_and_previous_config_stays() {
    let sink = SmtpServer::start();
    let env = TestEnv::new(sink.port());
    let up = env.start(&[]).unwrap();
    let file = env.resource_dir().join("domain.yaml");
    let declared = std::fs::read(&file).unwrap();
    std::fs::write(&file, "").unwrap();
    let ready = wait_for_readyz(&env, "the previous configuration is in use");
    assert!(env.http_get("/readyz").unwrap().is_success(), "{ready}");
    assert!(ready.contains("domain.yaml is now empty"), "{ready}");
    let unusable = |count: u8| {
        let metrics = env.metrics();
        let mut lines = metrics.lines();
        let line = lines.find(|line| line.starts_with("postroad_config_unusable_count{"));
        assert!(line.unwrap().ends_with(&format!(" {count}")), "{line:?}");
    };
    unusable(1);
    env.send_message(b"Subject: still taken\n\nhello\n");
    sink.next_message();
    std::fs::write(&file, declared).unwrap();
    wait_for_readyz(&env, "ready\n");
    wait_until(|| !env.http_get("/readyz").unwrap().body.contains("previous"));
    unusable(0);
    up.stop().unwrap();
}

#[test]
fn apply_and_get_report_actual_state() {
    let env = TestEnv::new(9);
    let up = env.start(&[]).unwrap();
    let dir = env.resource_dir();
    let dir = dir.to_str().unwrap();
    wait_for_config_status(&env, 0, "");
    let applied = env.run_postroad(&["apply", "-f", dir]);
    assert!(applied.status.success(), "{}", combined_output(&applied));
    for node in ["edge", "delivery"] {
        let warning = format!(
            "{node} node up reads its configuration from {dir} (-f) and ignores `postroad apply`"
        );
        assert!(
            combined_output(&applied).contains(&warning),
            "{}",
            combined_output(&applied)
        );
    }
    let got = env.run_postroad(&["get", "relaydomains", "D"]);
    assert!(
        combined_output(&got).contains("RelayDomain/default/d"),
        "{}",
        combined_output(&got)
    );
    let got = env.run_postroad(&["get", "NOSUCHKIND"]);
    assert_eq!(got.status.code(), Some(2));
    assert!(
        combined_output(&got).contains("RelayDomain, RelayCluster, SubmissionAccount"),
        "{}",
        combined_output(&got)
    );

    // Pruning with an empty directory is usually a mistake, so it must require `--yes`.
    let empty = tempfile::tempdir().unwrap();
    let prune = [
        "apply",
        "--prune",
        "complete",
        "-f",
        empty.path().to_str().unwrap(),
    ];
    let refused = env.run_postroad(&prune);
    assert_eq!(
        refused.status.code(),
        Some(2),
        "{}",
        combined_output(&refused)
    );
    assert!(
        combined_output(&refused).contains("will remove RelayDomain/default/d"),
        "{}",
        combined_output(&refused)
    );
    assert!(combined_output(&env.run_postroad(&["get"])).contains("RelayDomain/default/d"));
    let pruned = env.run_postroad(&[&prune[..], &["--yes"]].concat());
    assert!(pruned.status.success(), "{}", combined_output(&pruned));
    assert!(!combined_output(&env.run_postroad(&["get"])).contains("RelayDomain/default/d"));
    up.stop().unwrap();
}

/// Repeats `config status` until it exits with `code`, lists both nodes and prints `text`. Returns
/// its output.
fn wait_for_config_status(env: &TestEnv, code: i32, text: &str) -> String {
    let read = || {
        let output = env.run_postroad(&["config", "status"]);
        format!("{}{}", combined_output(&output), output.status)
    };
    wait_for_text(read, |shown| {
        shown.ends_with(&format!("exit status: {code}"))
            && shown.matches("(-f)").count() == 2
            && shown.contains(text)
    })
}

#[test]
fn both_status_commands_show_a_rejected_directory() {
    let env = TestEnv::new(9);
    let _up = env.start(&[]).unwrap();
    wait_for_config_status(&env, 0, "");
    env.write_resource_file("broken", "kind: [");
    let cause = "broken.yaml, line 1";
    let shown = wait_for_config_status(&env, 1, cause);
    assert!(shown.contains("(-f); configuration rejected"), "{shown}");
    let status = env.run_postroad(&["status"]);
    let shown = combined_output(&status);
    assert!(status.status.success(), "{shown}");
    assert!(shown.contains(cause) && !shown.contains(" ok\n"), "{shown}");
    let json = env.run_postroad(&["status", "-o", "json"]).stdout;
    let json: serde_json::Value = serde_json::from_slice(&json).unwrap();
    assert!(
        json["rejected"][0]["text"]
            .as_str()
            .unwrap()
            .contains(cause)
    );

    // Applying a different, valid directory must succeed although the nodes have rejected their own
    // resource directory.
    let other = TestEnv::new(9);
    let applied = env.run_postroad(&["apply", "-f", other.resource_dir().to_str().unwrap()]);
    assert!(applied.status.success(), "{}", combined_output(&applied));

    std::fs::remove_file(env.resource_dir().join("broken.yaml")).unwrap();
    wait_for_config_status(&env, 0, "");
    assert!(combined_output(&env.run_postroad(&["status"])).ends_with(" ok\n"));
}

#[test]
fn a_missing_secret_is_reported_by_the_role_that_needs_it() {
    let env = TestEnv::new(9);
    let pool = "apiVersion: postroad.dev/v1alpha1\nkind: DeliveryPool\nmetadata: {name: out}\n\
                spec: {egress: {smartHost: {host: smtp.example, auth: {secretName: provider}}}}\n";
    env.write_resource_file("pool", pool);
    let _up = env.start(&[]).unwrap();
    let shown = wait_for_config_status(&env, 1, "delivery node up rejected");
    assert!(!shown.contains("edge node up rejected"), "{shown}");
}
