//! Single-bit corruption in rewritten bodies (`RELOCATED_BODY`). The garbage collector writes them
//! to its own segments, which startup does not read. A node also writes them to the log when it
//! repairs a body from another replica. `read_wal_records` covers the other record types.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use harness::process::damage::{
    DAMAGED_NODE, HEALTHY_NODES, NodeStartOutcome, STARTUP_REFUSAL_LOG_PHRASES, STATE_FLUSH_WAIT,
    file_sizes_recursive, parse_repaired_entries, start_damaged_node, stop_damaged_node,
    wait_for_healthy_nodes, wait_until_repaired,
};
use harness::process::records::{RECORD_HEADER_BYTES, WalRecord, flip_bit, read_wal_records};
use harness::process::sink::FinalDotVerdict;
use harness::process::{
    Cluster, ClusterSpec, FakeNextHop, LoadGenerator, MailWorkload, check_delivery,
};
use harness::wait::{Deadline, hang_timeout};
use proto::v1::{AdminAction, ItemFilter};
use rpc::client::QueueClient;

/// The log record type number of `RELOCATED_BODY`, a message body that was rewritten elsewhere in
/// the log.
const RELOCATED_BODY: u8 = 6;
/// One in this many messages stays queued, so that every segment has bodies to copy when it is
/// collected.
const DEFERRED_ONE_IN: u64 = 10;
/// Number of relocated bodies to wait for.
const RELOCATED_BODIES_MIN: usize = 40;
/// Number of records to corrupt, split among the header, the body and the collector's digest.
const RECORDS_TO_CORRUPT: usize = 4 * 3;
/// A number of messages so large that the load generator keeps sending until the test stops it.
const UNLIMITED_MESSAGE_COUNT: u64 = 1_000_000;
/// Interval between polls of the cluster's state.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

fn should_defer_message(id: u64) -> bool {
    id % DEFERRED_ONE_IN == DEFERRED_ONE_IN - 1
}

/// Returns the records that the garbage collector has copied so far.
fn gc_relocated_records(data: &Path) -> Vec<WalRecord> {
    // A segment may be deleted during the read. The caller polls again.
    let all = read_wal_records(data).unwrap_or_default();
    let copied = |r: &WalRecord| r.kind == RELOCATED_BODY && r.is_in_gc_segment();
    all.into_iter().filter(copied).collect()
}

/// Returns the IDs of the messages in a record.
fn message_ids_in_record(record: &WalRecord) -> Vec<u64> {
    let bytes = std::fs::read(&record.file).unwrap();
    let from = record.offset + RECORD_HEADER_BYTES;
    let text = String::from_utf8_lossy(&bytes[from..from + record.payload_len]);
    let begun = text.split("\nX-Id: ").skip(1);
    begun
        .filter_map(|rest| rest.split('\r').next()?.parse().ok())
        .collect()
}

/// Returns the garbage collector's copies of still-queued message bodies, by Raft group and log
/// index. An entry may have been copied more than once.
fn relocated_records_of_queued_mail(data: &Path) -> BTreeMap<(u32, u64), Vec<WalRecord>> {
    let mut living: BTreeMap<_, Vec<WalRecord>> = BTreeMap::new();
    for copy in gc_relocated_records(data) {
        if message_ids_in_record(&copy)
            .into_iter()
            .any(should_defer_message)
        {
            living.entry(copy.group_and_index()).or_default().push(copy);
        }
    }
    living
}

/// Sends mail until enough bodies are relocated, then waits for collection to stop.
async fn send_until_collected(cluster: &mut Cluster, client: &mut LoadGenerator) {
    let data = cluster.data_dir(DAMAGED_NODE);
    let mut deadline = Deadline::start();
    let mut seen = 0;
    while seen < RELOCATED_BODIES_MIN {
        deadline.note_progress(seen as u64);
        cluster.check_all_running().unwrap();
        let refusals = client.attempt_log.rejection_counts();
        assert!(deadline.is_ahead(), "{seen} copies; {refusals:?}");
        tokio::time::sleep(POLL_INTERVAL).await;
        seen = gc_relocated_records(&data).len();
    }
    client.stop().await;
    let until = Instant::now() + hang_timeout();
    // Collection continues under disk pressure, and a copy takes effect only after the next state
    // flush.
    loop {
        tokio::time::sleep(2 * STATE_FLUSH_WAIT).await;
        let now = gc_relocated_records(&data).len();
        if std::mem::replace(&mut seen, now) == now {
            return;
        }
        assert!(Instant::now() < until, "{now} copies, and ever others");
    }
}

/// Retries all waiting items, which makes the leader read their bodies.
async fn retry_waiting_items(admin: &QueueClient) {
    let waiting = ItemFilter {
        state: "Waiting".to_owned(),
        ..ItemFilter::default()
    };
    // Ignore errors: items of a leaderless shard are retried automatically a little later.
    if let Ok((items, _)) = admin.admin_client().list_queue_items(&waiting, 1_000).await {
        let items = items.into_iter().filter_map(|i| i.item).collect();
        let (action, reason) = (AdminAction::Retry, "its body is to be read");
        let _ = admin
            .admin_client()
            .apply_action(action, items, "test", reason)
            .await;
    }
}

/// Waits until the corrupted node leads all groups.
async fn wait_until_leads_all(admin: &QueueClient) {
    let until = Instant::now() + hang_timeout();
    loop {
        let seen = admin.admin_client().list_members().await;
        let led = seen.as_ref().is_ok_and(|members| {
            let mut groups = members.groups.iter();
            !members.groups.is_empty() && groups.all(|group| group.leader_node == 2)
        });
        if led {
            return;
        }
        assert!(
            Instant::now() < until,
            "{DAMAGED_NODE} leads not all: {seen:#?}"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Flips one bit in several of the garbage collector's copies of still-queued message bodies.
/// Returns the Raft group and log index of each.
fn corrupt_relocated_records(data: &Path) -> BTreeSet<(u32, u64)> {
    let living = relocated_records_of_queued_mail(data);
    assert!(
        living.len() >= RECORDS_TO_CORRUPT,
        "{} living copies",
        living.len()
    );
    let corrupted: Vec<_> = living.into_iter().take(RECORDS_TO_CORRUPT).collect();
    for (n, (_, copies)) in corrupted.iter().enumerate() {
        for copy in copies {
            let at = match n % 3 {
                0 => copy.offset + 20,
                1 => copy.offset_inside_body(),
                _ => copy.offset + RECORD_HEADER_BYTES + 5,
            };
            flip_bit(&copy.file, at).unwrap();
        }
    }
    // Also corrupt a segment header and a batch end. The node must tolerate this: apart from the
    // scrubber, it reads only referenced records of these segments.
    let segment = &corrupted[0].1[0].file;
    flip_bit(segment, 20).unwrap();
    let all = read_wal_records(data).unwrap();
    let end = all.iter().find(|r| r.kind == 9 && r.file == *segment);
    let end = end.expect("each batch has an end");
    flip_bit(segment, end.offset + 60).unwrap();
    corrupted.into_iter().map(|(entry, _)| entry).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn trap_9_corrupt_relocated_body_loses_no_mail() {
    let open = Arc::new(AtomicBool::new(false));
    let gate = open.clone();
    let verdict = move |id| {
        if should_defer_message(id) && !gate.load(Ordering::SeqCst) {
            FinalDotVerdict::Defer
        } else {
            FinalDotVerdict::Accept
        }
    };
    let sink = FakeNextHop::start_with_verdicts(Box::new(verdict), Duration::ZERO)
        .await
        .unwrap();
    let mut spec =
        ClusterSpec::with_default_nodes(&[("live.test", sink.port), ("parked.test", sink.port)]);
    (spec.edges, spec.deliveries) = (1, 1);
    // A small disk comes under pressure early, so the collector waits seconds instead of a minute.
    for name in HEALTHY_NODES.into_iter().chain([DAMAGED_NODE]) {
        let disk = ["--disk-bytes", "64MiB", "--segment-bytes", "1MiB"];
        spec = spec.with_node_args(name, &disk);
    }
    let mut cluster = Cluster::start(spec).await.unwrap();
    let admin = cluster.admin_client().unwrap();
    admin.wait_for_topology(hang_timeout()).await.unwrap();
    let mut domains = vec!["live.test"; DEFERRED_ONE_IN as usize - 1];
    domains.push("parked.test");
    let load = MailWorkload {
        size_range: (12_000, 36_000),
        ..MailWorkload::new(UNLIMITED_MESSAGE_COUNT, &domains)
    };
    let mut client = LoadGenerator::start(&cluster.edges, load);
    send_until_collected(&mut cluster, &mut client).await;
    stop_damaged_node(&mut cluster).await.unwrap();
    // Remove the disk pressure, so that live bodies are not moved again.
    cluster
        .set_node_argument(DAMAGED_NODE, "--disk-bytes", "1GiB")
        .unwrap();

    // Startup does not read the collector's segments. Corruption is found on read and repaired from
    // another replica.
    let data = cluster.data_dir(DAMAGED_NODE);
    let corrupted = corrupt_relocated_records(&data);
    let from = cluster.full_log(DAMAGED_NODE).unwrap().len();
    assert_eq!(
        start_damaged_node(&mut cluster).await.unwrap(),
        NodeStartOutcome::Ready
    );
    for other in [1, 3] {
        admin
            .admin_client()
            .move_leaders_off_node(other)
            .await
            .unwrap();
    }
    wait_until_leads_all(&admin).await;
    retry_waiting_items(&admin).await;
    wait_until_repaired(&mut cluster, from, &corrupted)
        .await
        .unwrap();
    wait_for_healthy_nodes(&mut cluster).await.unwrap();
    tokio::time::sleep(STATE_FLUSH_WAIT).await;
    let output = cluster.full_log(DAMAGED_NODE).unwrap();
    assert_eq!(
        parse_repaired_entries(&output[from..]),
        corrupted,
        "nothing else was damaged"
    );
    stop_damaged_node(&mut cluster).await.unwrap();

    // Repaired bodies are written to the Raft log, which startup does verify. Corrupt a record
    // header there: the node must refuse to start.
    let all = read_wal_records(&data).unwrap();
    let again: Vec<&WalRecord> = all
        .iter()
        .filter(|r| r.kind == RELOCATED_BODY && !r.is_in_gc_segment())
        .collect();
    let of: BTreeSet<_> = again.iter().map(|r| r.group_and_index()).collect();
    assert!(corrupted.is_subset(&of), "{corrupted:?} and {of:?}");
    let before = file_sizes_recursive(&data.join("log")).unwrap();
    flip_bit(&again[0].file, again[0].offset + 20).unwrap();
    let NodeStartOutcome::Refused(output) = start_damaged_node(&mut cluster).await.unwrap() else {
        panic!("the header of a RELOCATED_BODY in the log");
    };
    let has_advice = STARTUP_REFUSAL_LOG_PHRASES
        .iter()
        .all(|text| output.contains(text));
    assert!(
        has_advice && output.contains("is corrupt at offset"),
        "{output}"
    );
    let after = file_sizes_recursive(&data.join("log")).unwrap();
    assert_eq!(after, before, "nothing is deleted");
    let more = MailWorkload {
        first_id: 2 * UNLIMITED_MESSAGE_COUNT,
        ..MailWorkload::new(20, &["live.test"])
    };
    let mut meanwhile = LoadGenerator::start(&cluster.edges, more);
    meanwhile.wait_until_done().await.unwrap();
    flip_bit(&again[0].file, again[0].offset + 20).unwrap();

    // Corrupt a repaired body: the node must fetch it from another replica again.
    let last = again[again.len() - 1].group_and_index();
    for record in again.iter().filter(|r| r.group_and_index() == last) {
        flip_bit(&record.file, record.offset_inside_body()).unwrap();
    }
    let from = cluster.full_log(DAMAGED_NODE).unwrap().len();
    assert_eq!(
        start_damaged_node(&mut cluster).await.unwrap(),
        NodeStartOutcome::Ready
    );
    wait_until_repaired(&mut cluster, from, &[last].into())
        .await
        .unwrap();

    // Let the next hop accept everything. The corrupted node leads all shards, so all mail is read
    // from its disk.
    wait_until_leads_all(&admin).await;
    open.store(true, Ordering::SeqCst);
    let until = Instant::now() + hang_timeout();
    while cluster.queued_message_count(&admin).await.unwrap_or(1) > 0 {
        assert!(Instant::now() < until, "the queue is not empty");
        retry_waiting_items(&admin).await;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    for client in [&client, &meanwhile] {
        let tally = check_delivery(client, &[&sink], &[]);
        println!("{tally}");
        tally.assert_ok();
    }
    cluster.check_all_running().unwrap();
}
