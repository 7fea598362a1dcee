//! A data directory of version 4 of the state machine, opened by this program: its mail arrives whole, with the reports that its
//! sender asked for, and the newest version comes into force.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use crate::releases::id_of_whole;
use crate::world::{Place, Sink};

const ARCHIVE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/tests/data/version-4/up.tar.gz"
);
const MESSAGES: usize = 20;

fn envelope_id(report: &[u8]) -> String {
    let report = String::from_utf8_lossy(report);
    assert!(report.contains("rfc822;bob@old.example"), "{report}");
    let id = report
        .lines()
        .find_map(|line| line.strip_prefix("Original-Envelope-Id: "));
    id.expect("the report quotes ENVID").to_owned()
}

fn each_arrives(sink: &Sink, id: fn(&[u8]) -> String) {
    let sent: BTreeSet<String> = (0..MESSAGES).map(|n| format!("m{n}")).collect();
    let arrived: BTreeSet<String> = (0..MESSAGES).map(|_| id(&sink.next())).collect();
    assert_eq!(arrived, sent);
}

#[test]
fn what_version_4_stored_opens_whole() {
    let (ours, theirs, sender) = (Sink::start(), Sink::start(), Sink::start());
    let place = Place::new(ours.port);
    for (name, namespace, port) in [
        ("theirs", "team-b", theirs.port),
        ("shop", "default", sender.port),
    ] {
        let domain = format!(
            "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: {name}, namespace: {namespace}}}\n\
             spec: {{domain: {name}.example, inbound: {{targets: [{{host: 127.0.0.1, port: {port}}}]}}}}\n"
        );
        place.declare(name, &domain);
    }
    let unpacked = Command::new("tar")
        .args(["-xzf", ARCHIVE, "-C"])
        .arg(place.dir.path())
        .status();
    assert!(unpacked.unwrap().success());

    let up = place.up(&[]);
    let upgraded = (0..300).any(|_| {
        std::thread::sleep(Duration::from_millis(100));
        String::from_utf8_lossy(&place.ask(&["upgrade"]).stdout).contains("newest")
    });
    assert!(upgraded, "{}", place.log());
    for action in ["retry", "release"] {
        let done = place.ask(&["queue", action, "--all", "--yes"]);
        assert!(done.status.success(), "{done:?}");
    }
    each_arrives(&ours, id_of_whole);
    each_arrives(&theirs, id_of_whole);
    each_arrives(&sender, envelope_id);
    assert!(up.stop().success());
}
