//! Single-bit corruption in each record type and file type of one node (nats#7549, rabbit#4251).
//! The body is repaired from another replica, or the node refuses to start with advice. The other
//! nodes keep serving, nothing is deleted, and every message arrives intact.
//!
//! See `collected` for relocated bodies, `files` for auxiliary files and sealed metadata journals,
//! and `salvage` for corruption of the only replica.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use harness::process::damage::{
    DAMAGED_NODE, NodeStartOutcome, STARTUP_REFUSAL_LOG_PHRASES, STATE_FLUSH_WAIT,
    copy_dir_recursive, damaged_node_log_tail, deliver_and_verify, file_sizes_recursive,
    queue_mail_and_stop_node, start_damaged_node, stop_damaged_node, wait_for_healthy_nodes,
    wait_until_repaired,
};
use harness::process::records::{RECORD_HEADER_BYTES, WalRecord, flip_bit, read_wal_records};
use harness::process::{
    Cluster, ClusterSpec, FakeNextHop, LoadGenerator, MailWorkload, pick_by_test_size,
};
use harness::queue::wait_until_flushed;

async fn cluster_with_queued_mail(sink: &FakeNextHop) -> (Cluster, LoadGenerator) {
    let load = MailWorkload {
        size_range: (3_000, 9_000),
        ..MailWorkload::new(pick_by_test_size(320, 2_000), &["d0.test"])
    };
    // Use small segments, so that there is a second one, which starts with STATE records.
    queue_mail_and_stop_node(sink, "1MiB", load).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn trap_9_corruption_in_each_record_and_file_type_loses_no_mail() {
    let sink = FakeNextHop::start().await.unwrap();
    let (mut cluster, client) = cluster_with_queued_mail(&sink).await;
    let data = cluster.data_dir(DAMAGED_NODE);
    // Covers all types except `RELOCATED_BODY`, which an undamaged log lacks. Types 4, 5 and 8 are
    // never written; finding one fails the test.
    let all = read_wal_records(&data).unwrap();
    let first = |what: &str, wanted: &dyn Fn(&WalRecord) -> bool| {
        let found = all.iter().find(|r| wanted(r));
        found
            .cloned()
            .unwrap_or_else(|| panic!("no {what} in {} records", all.len()))
    };
    let body = |r: &WalRecord| r.kind == 1 && r.payload_len > 3_000;
    let (entry, hard_state, state, mark, end) = (
        first("body", &body),
        first("HARDSTATE", &|r| r.kind == 2),
        first("STATE", &|r| r.kind == 3),
        first("DURABLE_MARK", &|r| r.kind == 7),
        first("BATCH_END", &|r| r.kind == 9),
    );
    let log_text = ["is corrupt at offset"];
    let mut cases: Vec<(String, PathBuf, usize, &[&str])> = vec![
        (
            "header of an ENTRY".into(),
            entry.file.clone(),
            entry.offset + 20,
            &log_text,
        ),
        (
            "HARDSTATE".into(),
            hard_state.file,
            hard_state.offset + 50,
            &log_text,
        ),
        ("STATE".into(), state.file, state.offset + 50, &log_text),
        ("DURABLE_MARK".into(), mark.file, mark.offset + 4, &log_text),
        ("BATCH_END".into(), end.file, end.offset + 60, &log_text),
        (
            "header of a segment".into(),
            entry.file.clone(),
            20,
            &log_text,
        ),
        (
            "IDENTITY".into(),
            data.join("IDENTITY"),
            60,
            &["IDENTITY is corrupt", "new node ID"],
        ),
    ];
    // Pick one metadata file of each kind, identified by directory depth and name without digits.
    let mut kinds = BTreeMap::new();
    for (path, length) in file_sizes_recursive(&data.join("meta"))
        .unwrap()
        .into_iter()
        .filter(|(_, l)| *l > 0)
    {
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        let kind: String = name.chars().filter(|c| !c.is_ascii_digit()).collect();
        let depth = path.components().count();
        kinds.entry((depth, kind)).or_insert((path, length));
    }
    for ((_, kind), (path, length)) in kinds {
        let at = (length as usize / 2).min(40);
        cases.push((
            format!("metadata {kind}: {}", path.display()),
            path,
            at,
            &STARTUP_REFUSAL_LOG_PHRASES,
        ));
    }
    let kept = data.with_extension("kept");
    copy_dir_recursive(&data.join("meta"), &kept).unwrap();
    for (what, file, at, text) in cases {
        let before = file_sizes_recursive(&data).unwrap();
        flip_bit(&file, at).unwrap();
        let started = start_damaged_node(&mut cluster).await.unwrap();
        println!("{what}: {started:?}");
        match started {
            NodeStartOutcome::Refused(output) => {
                let always = STARTUP_REFUSAL_LOG_PHRASES
                    .iter()
                    .filter(|_| what != "IDENTITY");
                let has_advice = text.iter().chain(always).all(|t| output.contains(t));
                assert!(has_advice, "{what}: {output}");
            }
            // The node may start despite corrupt metadata, because some metadata bytes are unused
            // or dispensable.
            NodeStartOutcome::Ready => {
                assert!(what.starts_with("metadata"), "{what}");
                stop_damaged_node(&mut cluster).await.unwrap();
            }
        }
        let after = file_sizes_recursive(&data).unwrap();
        // Check that no file was deleted. Exclude the metadata store, which cleans up when it
        // opens; anything that it drops is still in the log or on other replicas.
        let ours = before
            .keys()
            .filter(|path| !path.starts_with(data.join("meta")))
            // A node that did start may have turned a spare file into a segment.
            .filter(|path| !path.to_string_lossy().contains("/spare-"));
        for path in ours {
            assert!(
                after.contains_key(path),
                "{what}: {} is gone",
                path.display()
            );
        }
        if what.starts_with("metadata") {
            std::fs::remove_dir_all(data.join("meta")).unwrap();
            copy_dir_recursive(&kept, &data.join("meta")).unwrap();
        } else {
            flip_bit(&file, at).unwrap()
        }
        wait_for_healthy_nodes(&mut cluster).await.unwrap();
    }
    // Check that the healthy nodes still accept mail.
    let more = MailWorkload {
        first_id: 1_000_000,
        ..MailWorkload::new(20, &["d0.test"])
    };
    let mut meanwhile = LoadGenerator::start(&cluster.edges, more);
    meanwhile.wait_until_done().await.unwrap();

    // Padding after a batch is ignored, and corrupt bodies are repaired from another replica.
    let gap = all.iter().zip(all.iter().skip(1)).find(|(a, b)| {
        a.kind == 9 && a.file == b.file && b.offset > a.offset + RECORD_HEADER_BYTES + a.payload_len
    });
    flip_bit(&gap.unwrap().0.file, gap.unwrap().1.offset - 1).unwrap();
    let bodies: Vec<&WalRecord> = all.iter().filter(|r| body(r)).take(5).collect();
    for body in &bodies {
        flip_bit(&body.file, body.offset_inside_body()).unwrap();
    }
    assert_eq!(
        start_damaged_node(&mut cluster).await.unwrap(),
        NodeStartOutcome::Ready
    );
    let bodies: BTreeSet<_> = bodies.into_iter().map(WalRecord::group_and_index).collect();
    wait_until_repaired(&mut cluster, 0, &bodies).await.unwrap();
    // Once the new locations are durable, the node no longer needs its peers for these bodies.
    tokio::time::sleep(STATE_FLUSH_WAIT).await;
    stop_damaged_node(&mut cluster).await.unwrap();
    assert_eq!(
        start_damaged_node(&mut cluster).await.unwrap(),
        NodeStartOutcome::Ready
    );
    deliver_and_verify(&mut cluster, &[&client, &meanwhile], &sink)
        .await
        .unwrap();
}

/// Simulates a log segment deleted by an administrator or by fsck. If a group's log still needs its
/// entries, the node refuses to start with advice. Otherwise startup detects the missing bodies and
/// fetches them from other replicas.
#[tokio::test(flavor = "multi_thread")]
async fn deleted_segment_is_detected_and_no_mail_is_lost() {
    let sink = FakeNextHop::start().await.unwrap();
    let (mut cluster, client) = cluster_with_queued_mail(&sink).await;
    // Write more segments, so that later ones record the first as truncated.
    assert_eq!(
        start_damaged_node(&mut cluster).await.unwrap(),
        NodeStartOutcome::Ready
    );
    let more = MailWorkload {
        first_id: 1_000_000,
        size_range: (3_000, 9_000),
        ..MailWorkload::new(pick_by_test_size(600, 2_000), &["d0.test"])
    };
    let mut second = LoadGenerator::start(&cluster.edges, more);
    second.wait_until_done().await.unwrap();
    wait_until_flushed(&cluster.admin_client().unwrap()).await;
    stop_damaged_node(&mut cluster).await.unwrap();
    let all = read_wal_records(&cluster.data_dir(DAMAGED_NODE)).unwrap();
    let oldest = all[0].file.clone();
    let bodies = all.iter().filter(|r| r.file == oldest && r.kind == 1);
    let bodies = bodies.filter(|r| r.payload_len > 3_000);
    let bodies: BTreeSet<_> = bodies.map(WalRecord::group_and_index).collect();
    assert!(
        bodies.len() > 20,
        "{} in {}",
        bodies.len(),
        oldest.display()
    );
    std::fs::remove_file(&oldest).unwrap();
    if let NodeStartOutcome::Refused(output) = start_damaged_node(&mut cluster).await.unwrap() {
        // On a busy machine, the node may not have started a second segment.
        let is_only_segment = all.iter().all(|record| record.file == oldest);
        let cause = match is_only_segment {
            true => "has no segment files",
            false => "are missing",
        };
        assert!(
            output.contains(cause) && output.contains("add a node with a new node ID"),
            "{output}"
        );
        return deliver_and_verify(&mut cluster, &[&client, &second], &sink)
            .await
            .unwrap();
    }
    let missing = "a Raft log segment file that contained queued mail is missing";
    // Search the full log, because the line may no longer be in the tail.
    let full_log = cluster.full_log(DAMAGED_NODE).unwrap();
    assert!(
        full_log.contains(missing),
        "{}",
        damaged_node_log_tail(&mut cluster)
    );
    wait_until_repaired(&mut cluster, 0, &bodies).await.unwrap();
    tokio::time::sleep(STATE_FLUSH_WAIT).await;
    stop_damaged_node(&mut cluster).await.unwrap();
    // After the repair, the node must start without reporting a missing segment.
    assert_eq!(
        start_damaged_node(&mut cluster).await.unwrap(),
        NodeStartOutcome::Ready
    );
    assert!(!damaged_node_log_tail(&mut cluster).contains(missing));
    deliver_and_verify(&mut cluster, &[&client, &second], &sink)
        .await
        .unwrap();
}

/// Simulates an empty volume mounted in place of the log. A node that has lost its vote record must
/// not vote (rabbit#12366, restate#2415).
#[tokio::test(flavor = "multi_thread")]
async fn trap_14_node_with_identity_but_no_log_refuses_to_start() {
    let mut spec = ClusterSpec::with_default_nodes(&[("d0.test", 1)]);
    (spec.edges, spec.deliveries) = (0, 0);
    let mut cluster = Cluster::start(spec).await.unwrap();
    cluster.kill(DAMAGED_NODE).unwrap();
    let data = cluster.data_dir(DAMAGED_NODE);
    for part in ["log", "meta"] {
        std::fs::remove_dir_all(data.join(part)).unwrap();
    }
    let NodeStartOutcome::Refused(output) = start_damaged_node(&mut cluster).await.unwrap() else {
        panic!("it took part again");
    };
    let has_advice = STARTUP_REFUSAL_LOG_PHRASES
        .iter()
        .all(|t| output.contains(t));
    assert!(
        has_advice && output.contains("was already a cluster member"),
        "{output}"
    );
    wait_for_healthy_nodes(&mut cluster).await.unwrap();
}
