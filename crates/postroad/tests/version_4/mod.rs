//! Tests opening a data directory of state machine version 4. Its mail must arrive intact with the
//! requested DSNs, and the newest version must become active.

use std::collections::BTreeSet;
use std::process::Command;

use harness::needs::has_programs;
use harness::wait::wait_until;
use test_support::smtp_server::SmtpServer;

use crate::releases::verified_message_id;
use crate::world::TestEnv;

const DATA_DIR_ARCHIVE_PATH: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/tests/data/version-4/up.tar.gz"
);
const ARCHIVED_MESSAGE_COUNT: usize = 20;

fn envelope_id_from_dsn(report: &[u8]) -> String {
    let report = String::from_utf8_lossy(report);
    assert!(report.contains("rfc822;bob@old.example"), "{report}");
    let id = report
        .lines()
        .find_map(|line| line.strip_prefix("Original-Envelope-Id: "));
    id.expect("the report quotes ENVID").to_owned()
}

fn assert_all_arrive(sink: &SmtpServer, id: fn(&[u8]) -> String) {
    let sent: BTreeSet<String> = (0..ARCHIVED_MESSAGE_COUNT)
        .map(|n| format!("m{n}"))
        .collect();
    let arrived: BTreeSet<String> = (0..ARCHIVED_MESSAGE_COUNT)
        .map(|_| id(&sink.next_message().body))
        .collect();
    assert_eq!(arrived, sent);
}

#[test]
fn version_4_data_opens_without_loss() {
    if !has_programs(&["tar", "gzip"]) {
        return;
    }
    let (ours, theirs, sender) = (
        SmtpServer::start(),
        SmtpServer::start(),
        SmtpServer::start(),
    );
    let env = TestEnv::new(ours.port());
    for (name, namespace, port) in [
        ("theirs", "team-b", theirs.port()),
        ("shop", "default", sender.port()),
    ] {
        let domain = format!(
            "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: {name}, namespace: {namespace}}}\n\
             spec: {{domain: {name}.example, inbound: {{targets: [{{host: 127.0.0.1, port: {port}}}]}}}}\n"
        );
        env.write_resource_file(name, &domain);
    }
    let unpacked = Command::new("tar")
        .args(["-xzf", DATA_DIR_ARCHIVE_PATH, "-C"])
        .arg(env.dir.path())
        .status();
    assert!(unpacked.unwrap().success());

    let up = env.start(&[]).unwrap();
    wait_until(|| {
        String::from_utf8_lossy(&env.run_postroad(&["upgrade"]).stdout).contains("latest")
    });
    for action in ["retry", "release"] {
        let done = env.run_postroad(&["queue", action, "--all", "--yes"]);
        assert!(done.status.success(), "{done:?}");
    }
    assert_all_arrive(&ours, verified_message_id);
    assert_all_arrive(&theirs, verified_message_id);
    assert_all_arrive(&sender, envelope_id_from_dsn);
    up.stop().unwrap();
}
