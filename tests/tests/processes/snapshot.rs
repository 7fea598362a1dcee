//! A queue node that is down for longer than the log retention catches up by snapshot under load,
//! and has all data when the others die.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use harness::process::client::SubmissionOutcome;
use harness::process::records::{WalRecord, flip_bit, read_wal_records};
use harness::process::sink::FinalDotVerdict;
use harness::process::{
    Cluster, ClusterSpec, FakeNextHop, LoadGenerator, MailWorkload, check_delivery,
    pick_by_test_size,
};
use harness::wait::hang_timeout;
use proto::v1::{AdminAction, ItemFilter};
use rpc::client::QueueClient;

/// Interval between polls of the lagging node's replication progress.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// First ID of the messages that stay queued throughout.
const FIRST_DEFERRED_ID: u64 = 10_000_000;
/// One in this many messages stays queued, so that every log segment has some.
const DEFERRED_ONE_IN: usize = 200;
/// With small log segments, one in this many messages stays queued, so that every segment has some.
const DEFERRED_ONE_IN_SMALL: usize = 12;
/// Number of bodies to corrupt on each snapshot sender, taken from the first queued messages.
const BODIES_TO_CORRUPT_PER_NODE: usize = 6;
/// A number of messages so large that the load generator keeps sending until the test stops it.
const UNLIMITED_MESSAGE_COUNT: u64 = 1_000_000;

/// Returns node 3's progress as seen by the leaders: group, state and number of entries behind.
async fn node_3_progress(admin: &QueueClient) -> Vec<(u32, String, u64)> {
    let statuses = admin.admin_client().all_node_statuses().await;
    let statuses = statuses.into_iter().filter_map(|(_, status)| status.ok());
    let of =
        |status: proto::v1::NodeStatus| status.groups.into_iter().map(move |g| (status.node, g));
    let mut all = Vec::new();
    for (node, group) in statuses.flat_map(of) {
        if node == 3 && group.role == "Leader" {
            all.push((group.group, "leads".to_owned(), 0));
        }
        for replica in group.progress.iter().filter(|p| p.node == 3) {
            let behind = group.last_index.saturating_sub(replica.matched);
            all.push((group.group, replica.state.clone(), behind));
        }
    }
    all
}

/// Waits until node 3's progress satisfies `holds` in all four shards.
async fn wait_for_node_3(admin: &QueueClient, what: &str, holds: impl Fn(&str, u64) -> bool) {
    let begun = Instant::now();
    loop {
        let seen = node_3_progress(admin).await;
        let shards = seen.iter().filter(|(group, ..)| *group > 0);
        let done = shards.filter(|(_, state, behind)| holds(state, *behind));
        if done.count() == 4 {
            return;
        }
        assert!(
            begun.elapsed() < hang_timeout(),
            "waits until {what}: {seen:?}"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Formats the median, p99 and worst time from final dot to 250, for messages acknowledged in the
/// interval.
fn latency_summary(client: &LoadGenerator, from: Instant, to: Instant) -> String {
    let attempts = client.attempt_log.attempts();
    let acked = attempts
        .values()
        .flatten()
        .filter(|a| a.outcome == SubmissionOutcome::Acked && a.ended >= from && a.ended <= to);
    let mut times: Vec<Duration> = acked.map(|a| a.ended - a.started).collect();
    times.sort();
    let at = |percent: usize| times.get(times.len() * percent / 100).copied();
    let (median, p99) = (at(50).unwrap_or_default(), at(99).unwrap_or_default());
    let worst = times.last().copied().unwrap_or_default();
    format!(
        "{} acked: median {median:.1?}, p99 {p99:.1?}, worst {worst:.1?}",
        times.len()
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_restored_by_snapshot_survives_loss_of_either_peer() {
    let open = Arc::new(AtomicBool::new(false));
    let seen = open.clone();
    let parked = move |id| {
        if id < FIRST_DEFERRED_ID || seen.load(Ordering::SeqCst) {
            FinalDotVerdict::Accept
        } else {
            FinalDotVerdict::Defer
        }
    };
    let sink = FakeNextHop::start_with_verdicts(Box::new(parked), Duration::ZERO)
        .await
        .unwrap();
    // Keep some of the mail sent during the outage queued too, so that no log segment becomes
    // entirely dead.
    let seen = open.clone();
    let later = move |_| {
        if seen.load(Ordering::SeqCst) {
            FinalDotVerdict::Accept
        } else {
            FinalDotVerdict::Defer
        }
    };
    let slow = FakeNextHop::start_with_verdicts(Box::new(later), Duration::ZERO)
        .await
        .unwrap();
    let mut spec = ClusterSpec::with_default_nodes(&[
        ("live.test", sink.port),
        ("parked.test", sink.port),
        ("slow.test", slow.port),
    ]);
    for id in 1..=3 {
        let keep = pick_by_test_size("2MiB", "64MiB");
        let segment = pick_by_test_size("1MiB", "16MiB");
        let args = ["--retain-log-bytes", keep, "--segment-bytes", segment];
        spec = spec.with_node_args(&format!("queue-{id}"), &args);
        spec = spec.with_node_args(&format!("queue-{id}"), &["--retain-log-seconds", "1"]);
    }
    let mut cluster = Cluster::start(spec).await.unwrap();
    let admin = cluster.admin_client().unwrap();
    admin.wait_for_topology(hang_timeout()).await.unwrap();
    let waiting = MailWorkload {
        first_id: FIRST_DEFERRED_ID,
        size_range: (5_000, 60_000),
        ..MailWorkload::new(pick_by_test_size(300, 10_000), &["parked.test"])
    };
    let mut waiting = LoadGenerator::start(&cluster.edges, waiting);
    waiting.wait_until_done().await.unwrap();

    // Stop node 3 while more mail passes than the log retains for it.
    cluster.terminate("queue-3").await.unwrap();
    let mut domains =
        vec!["live.test"; pick_by_test_size(DEFERRED_ONE_IN_SMALL, DEFERRED_ONE_IN) - 1];
    domains.push("slow.test");
    let load = MailWorkload {
        size_range: (10_000, 40_000),
        ..MailWorkload::new(UNLIMITED_MESSAGE_COUNT, &domains)
    };
    let mut client = LoadGenerator::start(&cluster.edges, load);
    let away = Instant::now();
    client
        .wait_for_acks(pick_by_test_size(800, 80_000))
        .await
        .unwrap();
    wait_for_node_3(&admin, "its entries are gone", |state, _| {
        state == "needs snapshot"
    })
    .await;
    println!(
        "without: {}",
        latency_summary(&client, away, Instant::now())
    );

    // Corrupt different live bodies on both possible snapshot senders. Each must fetch them from
    // the other.
    let mut corrupted = BTreeSet::new();
    for name in ["queue-1", "queue-2"] {
        let all = read_wal_records(&cluster.data_dir(name)).unwrap();
        let body = |r: &&WalRecord| r.kind == 1 && r.payload_len > 5_000;
        let fresh: Vec<&WalRecord> = all
            .iter()
            .filter(body)
            .filter(|r| !corrupted.contains(&r.group_and_index()))
            .filter(|r| match flip_bit(&r.file, r.offset_inside_body()) {
                Ok(()) => true,
                // The node is running, so its garbage collector may have deleted the segment.
                Err(_) if !r.file.exists() => false,
                Err(error) => panic!("{error:#}"),
            })
            .take(BODIES_TO_CORRUPT_PER_NODE)
            .collect();
        corrupted.extend(fresh.iter().map(|r| r.group_and_index()));
    }
    assert_eq!(corrupted.len(), 2 * BODIES_TO_CORRUPT_PER_NODE);

    // Restart node 3 under load.
    let back = Instant::now();
    cluster.spawn_node("queue-3").unwrap();
    wait_for_node_3(&admin, "it has caught up", |state, behind| {
        state == "leads" || state == "replicate" && behind < 100
    })
    .await;
    println!(
        "back by snapshot after {:.1?}; meanwhile {}",
        back.elapsed(),
        latency_summary(&client, back, Instant::now())
    );
    let metrics = cluster.scrape_metrics("queue-3").await.unwrap();
    let installed = metrics
        .lines()
        .filter(|line| line.starts_with("postroad_snapshot") && !line.ends_with(" 0"))
        .collect::<Vec<_>>();
    println!("{installed:#?}");
    assert!(
        installed.iter().any(|line| line.contains("installed")),
        "{metrics}"
    );

    let mut fetched = 0.0;
    for name in ["queue-1", "queue-2"] {
        let metrics = cluster.scrape_metrics(name).await.unwrap();
        let counts = metrics
            .lines()
            .filter_map(|line| line.strip_prefix("postroad_bodies_fetched_total "));
        fetched += counts.filter_map(|n| n.parse::<f64>().ok()).sum::<f64>();
    }
    println!("{fetched} rotten bodies came from another replica");
    assert!(fetched >= 1.0, "what rots at the sender was met");

    // Node 3 now forms a majority with either other node, so each of those may die.
    for name in ["queue-1", "queue-2"] {
        let dead = Instant::now();
        cluster.kill(name).unwrap();
        client
            .wait_for_acks(client.attempt_log.acked_count() + 200)
            .await
            .unwrap();
        println!("200 more {:.1?} after {name} died", dead.elapsed());
        cluster.spawn_node(name).unwrap();
        cluster.wait_until_ready(name).await.unwrap();
        wait_for_node_3(&admin, "every shard has a leader", |_, _| true).await;
        client
            .wait_for_acks(client.attempt_log.acked_count() + 200)
            .await
            .unwrap();
    }
    client.stop().await;

    // No mail is lost, including the queued mail whose bodies node 3 got by snapshot.
    open.store(true, Ordering::SeqCst);
    let filter = ItemFilter {
        state: "Waiting".to_owned(),
        ..ItemFilter::default()
    };
    let begun = Instant::now();
    while cluster.queued_message_count(&admin).await.unwrap_or(1) > 0 {
        assert!(begun.elapsed() < hang_timeout(), "the queue is not empty");
        if let Ok((items, _)) = admin.admin_client().list_queue_items(&filter, 1_000).await {
            let items = items.into_iter().filter_map(|i| i.item).collect();
            let retry = AdminAction::Retry;
            let _ = admin
                .admin_client()
                .apply_action(retry, items, "test", "it goes on")
                .await;
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    for client in [&waiting, &client] {
        let tally = check_delivery(client, &[&sink, &slow], &[]);
        println!("{tally}");
        tally.assert_ok();
    }
    cluster.check_all_running().unwrap();
}
