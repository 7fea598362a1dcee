//! Salvages a corrupt single replica: readable messages are exported and unreadable ones are
//! listed.

use std::collections::BTreeMap;
use std::path::Path;

use harness::process::damage::file_sizes_recursive;
use harness::process::records::{WalRecord, flip_bit, read_wal_records};
use harness::process::{Cluster, ClusterSpec, LoadGenerator, MailWorkload};
use harness::program::program;
use harness::queue::wait_until_flushed;
use harness::wait::hang_timeout;

/// Runs `postroad queue salvage`. Returns its exit code and the files that it wrote, by name.
fn run_salvage_command(data: &Path, out: &Path) -> (Option<i32>, BTreeMap<String, Vec<u8>>) {
    let ran = std::process::Command::new(program().unwrap())
        .args(["queue", "salvage", "--data"])
        .arg(data)
        .arg("--out")
        .arg(out)
        .output()
        .unwrap();
    println!("{}", String::from_utf8_lossy(&ran.stdout));
    println!("{}", String::from_utf8_lossy(&ran.stderr));
    let files = std::fs::read_dir(out).unwrap().map(|entry| {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        (name, std::fs::read(path).unwrap())
    });
    (ran.status.code(), files.collect())
}

/// Counts the client's messages that appear byte for byte among the `.eml` files.
fn count_intact_messages(
    client: &LoadGenerator,
    count: u64,
    files: &BTreeMap<String, Vec<u8>>,
) -> usize {
    let bodies: Vec<_> = files.iter().filter(|(n, _)| n.ends_with(".eml")).collect();
    let of = |id: u64| {
        let sent = client.load.message_content(id);
        bodies
            .iter()
            .filter(|(_, body)| body.ends_with(&sent))
            .count()
    };
    let found: Vec<usize> = (0..count).map(of).collect();
    assert!(found.iter().all(|n| *n <= 1));
    assert_eq!(
        found.iter().sum::<usize>(),
        bodies.len(),
        "nothing else is written"
    );
    bodies.len()
}

#[tokio::test(flavor = "multi_thread")]
async fn salvage_exports_readable_messages_and_lists_damaged_ones() {
    const MESSAGE_COUNT: u64 = 50;
    let mut spec = ClusterSpec::with_default_nodes(&[("d0.test", 1)]);
    (spec.queues, spec.edges, spec.deliveries) = (1, 1, 0);
    let mut cluster = Cluster::start(spec).await.unwrap();
    let admin = cluster.admin_client().unwrap();
    admin.wait_for_topology(hang_timeout()).await.unwrap();
    let load = |first, count| MailWorkload {
        size_range: (3_000, 9_000),
        first_id: first,
        ..MailWorkload::new(count, &["d0.test"])
    };
    let mut client = LoadGenerator::start(&cluster.edges, load(0, MESSAGE_COUNT - 10));
    client.wait_until_done().await.unwrap();
    wait_until_flushed(&cluster.admin_client().unwrap()).await;
    // The last messages exist only in the log, not yet in the metadata.
    let mut last = LoadGenerator::start(&cluster.edges, load(MESSAGE_COUNT - 10, 10));
    last.wait_until_done().await.unwrap();
    cluster.kill("queue-1").unwrap();
    let data = cluster.data_dir("queue-1");
    let all = read_wal_records(&data).unwrap();
    let bodies: Vec<&WalRecord> = all
        .iter()
        .filter(|r| r.kind == 1 && r.payload_len > 3_000)
        .collect();
    assert_eq!(bodies.len() as u64, MESSAGE_COUNT);
    flip_bit(&bodies[3].file, bodies[3].offset_inside_body()).unwrap();
    flip_bit(&bodies[10].file, bodies[10].offset + 22).unwrap();
    let before = file_sizes_recursive(&data.join("log")).unwrap();
    let out = tempfile::tempdir().unwrap();

    let (code, files) = run_salvage_command(&data, &out.path().join("1"));
    assert_eq!(
        (code, count_intact_messages(&client, MESSAGE_COUNT, &files)),
        (Some(1), 48)
    );
    let report = String::from_utf8_lossy(&files["salvage.json"]).into_owned();
    for lost in [bodies[3], bodies[10]] {
        assert!(
            report.contains(&format!("offset {}", lost.offset)),
            "{report}"
        );
    }
    let envelopes = files
        .iter()
        .filter(|(n, _)| n.ends_with(".json") && *n != "salvage.json");
    let envelopes: Vec<_> = envelopes.map(|(_, e)| String::from_utf8_lossy(e)).collect();
    assert_eq!(envelopes.len(), 50, "the envelopes of all are known");
    assert!(
        envelopes.iter().all(|e| e.contains("@d0.test")),
        "{envelopes:?}"
    );

    // Salvage must also work from the log alone.
    std::fs::rename(data.join("meta"), data.join("meta.away")).unwrap();
    let (code, files) = run_salvage_command(&data, &out.path().join("2"));
    assert_eq!(
        (code, count_intact_messages(&client, MESSAGE_COUNT, &files)),
        (Some(1), 48)
    );
    let after = file_sizes_recursive(&data.join("log")).unwrap();
    assert_eq!(after, before, "the log is as it was");
}
