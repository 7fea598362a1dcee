//! Tests that data directories of earlier releases open without loss: every acknowledged message
//! arrives exactly once.

use std::collections::{HashMap, HashSet};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use harness::needs::has_programs;
use test_support::smtp_server::SmtpServer;

use crate::world::TestEnv;

mod version_6;

/// The next hop address in the configuration stored in the fixture data directories.
const NEXT_HOP_ADDRESS: &str = "127.0.0.1:24002";

fn fixture_path(release: u32, name: &str) -> std::path::PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join(format!("tests/data/release-{release}"))
        .join(name)
}

/// Reads the fixture file `name` of a release, and maps each message id to the SMTP reply code that
/// its sender got. Omits messages that were delivered before the fixture was saved.
fn load_undelivered_reply_codes(release: u32, name: &str) -> HashMap<String, String> {
    let got = std::fs::read_to_string(fixture_path(release, "up-stopped.got.txt")).unwrap();
    let got: HashSet<&str> = got
        .lines()
        .filter_map(|line| line.split(' ').next())
        .collect();
    let sent = std::fs::read_to_string(fixture_path(release, name)).unwrap();
    let each = sent.lines().filter_map(|line| line.split_once(' '));
    each.filter(|(id, _)| !got.contains(id))
        .map(|(id, reply)| (id.to_owned(), reply.to_owned()))
        .collect()
}

/// Verifies a message's body digest and returns its id.
pub fn verified_message_id(message: &[u8]) -> String {
    let blank = message.windows(4).position(|four| four == b"\r\n\r\n");
    let (head, body) = message.split_at(blank.expect("a header ends") + 4);
    let head = String::from_utf8_lossy(head);
    let field = |name: &str| {
        let mut values = head.lines().filter_map(|line| line.strip_prefix(name));
        values.next().expect(name).trim().to_owned()
    };
    let digest = digest(&SHA256, body);
    let digest: String = digest.as_ref()[..8]
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    assert_eq!(digest, field("X-Digest:"), "{}", field("X-Id:"));
    field("X-Id:")
}

/// Unpacks the archive `name` of a release beside the data directory of `env`.
fn unpack_fixture(release: u32, name: &str, env: &TestEnv) {
    let unpacked = Command::new("tar")
        .args(["--no-same-owner", "-xzf"])
        .arg(fixture_path(release, &format!("{name}.tar.gz")))
        .arg("-C")
        .arg(env.data_dir().parent().unwrap())
        .stderr(Stdio::inherit())
        .status();
    assert!(unpacked.unwrap().success());
}

fn assert_opens_without_loss(release: u32, name: &str, dir: &str, sink: &SmtpServer) {
    let env = TestEnv::new(0);
    unpack_fixture(release, name, &env);
    std::fs::rename(env.data_dir().with_file_name(dir), env.data_dir()).unwrap();

    let up = env.start_without_files(&[]).unwrap();
    let documents = env.run_postroad(&["get", "-o", "json"]);
    let documents: serde_json::Value = serde_json::from_slice(&documents.stdout).unwrap();
    assert_eq!(documents["documents"].as_array().unwrap().len(), 5);

    for action in ["release", "retry"] {
        let done = env.run_postroad(&["queue", action, "--all", "--yes"]);
        assert!(done.status.success(), "{done:?}");
    }
    let sent = load_undelivered_reply_codes(release, &format!("{name}.sent.txt"));
    let mut pending: HashSet<&String> = HashSet::new();
    pending.extend(
        sent.iter()
            .filter(|(_, reply)| *reply == "250")
            .map(|(id, _)| id),
    );
    let mut arrived = HashSet::new();
    while !pending.is_empty() {
        let id = verified_message_id(&sink.next_message().body);
        assert!(
            sent.contains_key(&id),
            "{id} was never sent, or had arrived before"
        );
        pending.remove(&id);
        assert!(arrived.insert(id.clone()), "{id} came twice");
    }
    if release >= 2 {
        assert_account_and_suppressions(release, &env);
    }
    up.stop().unwrap();
    // Messages whose senders got no reply may have arrived too. Drain them, so that the check of
    // the next data directory does not see them.
    while !sink.is_silent_for(Duration::from_millis(200)) {}
}

fn assert_account_and_suppressions(release: u32, env: &TestEnv) {
    let list = env.run_postroad(&["suppress", "list", "-o", "json"]);
    let list: serde_json::Value = serde_json::from_slice(&list.stdout).unwrap();
    let entries = list["entries"].as_array().unwrap().iter();
    let addresses: Vec<_> = entries.map(|entry| entry["address"].clone()).collect();
    assert_eq!(
        addresses,
        ["gone1@else.test", "gone2@else.test", "gone3@else.test"]
    );

    let password = std::fs::read_to_string(fixture_path(release, "password.txt")).unwrap();
    // Check that the stored account can log in. The recipient's domain is paused or unknown, so
    // this message never reaches the mock next hop.
    let sent = env
        .postroad_command(&["send", "--server", &env.smtp_address().to_string()])
        .args(["--user", "shop@default", "--from", "shop@out.test"])
        .args(["--to", "ann@paused.test"])
        .env("POSTROAD_PASSWORD", password.trim())
        .output()
        .unwrap();
    assert!(sent.status.success(), "{sent:?}");
}

/// One test covers the data directories of all releases, because they all deliver to the same fixed
/// port.
#[test]
fn data_of_each_release_opens_without_loss() {
    if !has_programs(&["tar", "gzip"]) {
        return;
    }
    let sink = SmtpServer::builder().start_on(TcpListener::bind(NEXT_HOP_ADDRESS).unwrap());
    for release in [1, 2, 3] {
        assert_opens_without_loss(release, "up-stopped", "d1", &sink);
        assert_opens_without_loss(release, "up-killed", "d2", &sink);
    }
}
