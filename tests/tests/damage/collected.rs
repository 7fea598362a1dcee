//! One byte of one node's disk is not what was written, in bodies that were written again (RELOCATED_BODY): by the collector,
//! in segments of its own that no start reads, and by the node itself, in the log, when a body came from another replica. The
//! other kinds of records are in `records`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use harness::process::damage::{
    DAMAGED_NODE, FLUSH_WAIT, HEALTHY_NODES, REFUSAL_PHRASES, StartOutcome, WAIT_TIMEOUT,
    all_files, repaired_entries, start, stop, wait_for_healthy_nodes, wait_until_repaired,
};
use harness::process::records::{HEADER_BYTES, Record, flip_bit, records};
use harness::process::sink::Verdict;
use harness::process::{Client, Cluster, Load, Sink, Spec, judge};
use proto::client::QueueClient;
use proto::v1::{AdminAction, ItemFilter};

/// RELOCATED_BODY.
const RELOCATED_BODY: u8 = 6;
/// Of what passes the last one of so many is parked: some in each segment, which are copied when the segment is given back.
const PARKED_ONE_IN: u64 = 10;
/// Copies that are waited for.
const COPIES: usize = 40;
/// Bodies of which one octet is turned over: in the header, in the body, in the digest that the collector took of it.
const CORRUPTED_COUNT: usize = 4 * 3;
/// More messages than anybody waits for.
const ENDLESS: u64 = 1_000_000;
/// Between two looks.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

fn is_parked(id: u64) -> bool {
    id % PARKED_ONE_IN == PARKED_ONE_IN - 1
}

/// What the collector copied, at this moment.
fn copies(data: &Path) -> Vec<Record> {
    // A segment may go while they are read: then there is another look.
    let all = records(data).unwrap_or_default();
    let copied = |r: &Record| r.kind == RELOCATED_BODY && r.is_collected();
    all.into_iter().filter(copied).collect()
}

/// The messages in a record.
fn ids(record: &Record) -> Vec<u64> {
    let bytes = std::fs::read(&record.file).unwrap();
    let from = record.offset + HEADER_BYTES;
    let text = String::from_utf8_lossy(&bytes[from..from + record.payload]);
    let begun = text.split("\nX-Id: ").skip(1);
    begun
        .filter_map(|rest| rest.split('\r').next()?.parse().ok())
        .collect()
}

/// The copies that mail refers to, by entry: some are copied a second time.
fn live_copies(data: &Path) -> BTreeMap<(u32, u64), Vec<Record>> {
    let mut living: BTreeMap<_, Vec<Record>> = BTreeMap::new();
    for copy in copies(data) {
        if ids(&copy).into_iter().any(is_parked) {
            living.entry(copy.entry()).or_default().push(copy);
        }
    }
    living
}

/// Lets mail pass until there are copies, and waits until there come no more.
async fn collect(cluster: &mut Cluster, client: &mut Client) {
    let data = cluster.data(DAMAGED_NODE);
    let until = Instant::now() + WAIT_TIMEOUT;
    let mut seen = 0;
    while seen < COPIES {
        cluster.check_all_running().unwrap();
        let refusals = client.ledger.refusals();
        assert!(Instant::now() < until, "{seen} copies; {refusals:?}");
        tokio::time::sleep(POLL_INTERVAL).await;
        seen = copies(&data).len();
    }
    client.stop().await;
    let until = Instant::now() + WAIT_TIMEOUT;
    // It goes on while the disk is pressed, and a copy is what counts after the flush of the state that names it.
    loop {
        tokio::time::sleep(2 * FLUSH_WAIT).await;
        let now = copies(&data).len();
        if std::mem::replace(&mut seen, now) == now {
            return;
        }
        assert!(Instant::now() < until, "{now} copies, and ever others");
    }
}

/// All that waits is tried again: whoever leads reads its body.
async fn retry(admin: &QueueClient) {
    let waiting = ItemFilter {
        state: "Waiting".to_owned(),
        ..ItemFilter::default()
    };
    // Where nobody leads just now it is tried again by itself, a little later.
    if let Ok((items, _)) = admin.admin().list(&waiting, 1_000).await {
        let items = items.into_iter().filter_map(|i| i.item).collect();
        let (action, reason) = (AdminAction::Retry, "its body is to be read");
        let _ = admin.admin().act(action, items, "test", reason).await;
    }
}

/// Waits until the hurt node leads all groups.
async fn wait_until_leads_all(admin: &QueueClient) {
    let until = Instant::now() + WAIT_TIMEOUT;
    loop {
        let seen = admin.admin().members().await;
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

/// Turns over one octet in each of some living copies; which entries they are of.
fn corrupt_copies(data: &Path) -> BTreeSet<(u32, u64)> {
    let living = live_copies(data);
    assert!(
        living.len() >= CORRUPTED_COUNT,
        "{} living copies",
        living.len()
    );
    let hit: Vec<_> = living.into_iter().take(CORRUPTED_COUNT).collect();
    for (n, (_, copies)) in hit.iter().enumerate() {
        for copy in copies {
            let at = match n % 3 {
                0 => copy.offset + 20,
                1 => copy.body_offset(),
                _ => copy.offset + HEADER_BYTES + 5,
            };
            flip_bit(&copy.file, at).unwrap();
        }
    }
    // Of these segments nobody reads more than the records that mail refers to (but the scrubber, some time): their own headers
    // and the ends of their batches say nothing that is needed.
    let segment = &hit[0].1[0].file;
    flip_bit(segment, 20).unwrap();
    let all = records(data).unwrap();
    let end = all.iter().find(|r| r.kind == 9 && r.file == *segment);
    let end = end.expect("each batch has an end");
    flip_bit(segment, end.offset + 60).unwrap();
    hit.into_iter().map(|(entry, _)| entry).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn trap_9_corrupt_relocated_body_loses_no_mail() {
    let open = Arc::new(AtomicBool::new(false));
    let gate = open.clone();
    let verdict = move |id| match is_parked(id) && !gate.load(Ordering::SeqCst) {
        true => Verdict::Defer,
        false => Verdict::Accept,
    };
    let sink = Sink::with(Box::new(verdict), Duration::ZERO).await.unwrap();
    let mut spec = Spec::full(&[("live.test", sink.port), ("parked.test", sink.port)]);
    (spec.edges, spec.deliveries) = (1, 1);
    // A disk that is pressed soon, so that the collector waits for seconds and not for a minute.
    for name in HEALTHY_NODES.into_iter().chain([DAMAGED_NODE]) {
        let disk = ["--disk-bytes", "64MiB", "--segment-bytes", "1MiB"];
        spec = spec.with(name, &disk);
    }
    let mut cluster = Cluster::start(spec).await.unwrap();
    let admin = cluster.admin().unwrap();
    admin.ready(Duration::from_secs(10)).await.unwrap();
    let mut domains = vec!["live.test"; PARKED_ONE_IN as usize - 1];
    domains.push("parked.test");
    let load = Load {
        size_range: (12_000, 36_000),
        ..Load::new(ENDLESS, &domains)
    };
    let mut client = Client::start(&cluster.edges, load);
    collect(&mut cluster, &mut client).await;
    stop(&mut cluster).await.unwrap();
    // From now on what lives stays where it is.
    cluster
        .set_argument(DAMAGED_NODE, "--disk-bytes", "1GiB")
        .unwrap();

    // No start reads the collector's segments: what is damaged is met by whoever reads it, and comes from another replica.
    let data = cluster.data(DAMAGED_NODE);
    let hit = corrupt_copies(&data);
    let from = cluster.full_log(DAMAGED_NODE).unwrap().len();
    assert_eq!(start(&mut cluster).await.unwrap(), StartOutcome::Ready);
    for other in [1, 3] {
        admin.admin().move_leaders(other).await.unwrap();
    }
    wait_until_leads_all(&admin).await;
    retry(&admin).await;
    wait_until_repaired(&mut cluster, from, &hit).await.unwrap();
    wait_for_healthy_nodes(&mut cluster).await.unwrap();
    tokio::time::sleep(FLUSH_WAIT).await;
    let output = cluster.full_log(DAMAGED_NODE).unwrap();
    assert_eq!(
        repaired_entries(&output[from..]),
        hit,
        "nothing else was damaged"
    );
    stop(&mut cluster).await.unwrap();

    // What was mended is in the log, whose batches a start believes as a whole or not at all.
    let all = records(&data).unwrap();
    let again: Vec<&Record> = all
        .iter()
        .filter(|r| r.kind == RELOCATED_BODY && !r.is_collected())
        .collect();
    let of: BTreeSet<_> = again.iter().map(|r| r.entry()).collect();
    assert!(hit.is_subset(&of), "{hit:?} and {of:?}");
    let before = all_files(&data.join("log")).unwrap();
    flip_bit(&again[0].file, again[0].offset + 20).unwrap();
    let StartOutcome::Refused(output) = start(&mut cluster).await.unwrap() else {
        panic!("the header of a RELOCATED_BODY in the log");
    };
    let has_advice = REFUSAL_PHRASES.iter().all(|text| output.contains(text));
    assert!(
        has_advice && output.contains("is damaged at offset"),
        "{output}"
    );
    let after = all_files(&data.join("log")).unwrap();
    assert_eq!(after, before, "nothing is deleted");
    let more = Load {
        first: 2 * ENDLESS,
        ..Load::new(20, &["live.test"])
    };
    let mut meanwhile = Client::start(&cluster.edges, more);
    meanwhile.wait_until_done(WAIT_TIMEOUT).await.unwrap();
    flip_bit(&again[0].file, again[0].offset + 20).unwrap();

    // Their bodies come once more.
    let last = again[again.len() - 1].entry();
    for record in again.iter().filter(|r| r.entry() == last) {
        flip_bit(&record.file, record.body_offset()).unwrap();
    }
    let from = cluster.full_log(DAMAGED_NODE).unwrap().len();
    assert_eq!(start(&mut cluster).await.unwrap(), StartOutcome::Ready);
    wait_until_repaired(&mut cluster, from, &[last].into())
        .await
        .unwrap();

    // All of it arrives, from this node's disk.
    wait_until_leads_all(&admin).await;
    open.store(true, Ordering::SeqCst);
    let until = Instant::now() + WAIT_TIMEOUT;
    while cluster.queued(&admin).await.unwrap_or(1) > 0 {
        assert!(Instant::now() < until, "the queue is not empty");
        retry(&admin).await;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    for client in [&client, &meanwhile] {
        let tally = judge(client, &[&sink], &[]);
        println!("{tally}");
        tally.assert_ok();
    }
    cluster.check_all_running().unwrap();
}
