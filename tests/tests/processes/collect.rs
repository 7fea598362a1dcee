//! Log garbage collection on a small disk. Several times the disk's capacity passes through while a
//! few messages stay queued. `SIZE=full` sends 20 GB through 2 GB, with 1 in 10,000 staying queued.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use harness::process::sink::FinalDotVerdict;
use harness::process::{
    Cluster, ClusterSpec, FakeNextHop, LoadGenerator, MailWorkload, check_delivery,
    pick_by_test_size,
};
use harness::wait::{Deadline, hang_timeout};
use proto::v1::AdminAction;
use proto::v1::{DiskStatus, ItemFilter};
use rpc::client::QueueClient;

/// Interval between disk usage checks.
const DISK_USAGE_POLL_INTERVAL: Duration = Duration::from_millis(250);

async fn disk_status_by_node(admin: &QueueClient) -> BTreeMap<u64, DiskStatus> {
    let statuses = admin.admin_client().all_node_statuses().await;
    let statuses = statuses.into_iter().filter_map(|(_, status)| status.ok());
    statuses
        .map(|s| (s.node, s.disk.unwrap_or_default()))
        .collect()
}

/// Returns the sum of the first log indexes of all groups and nodes. It grows as logs are
/// truncated.
async fn sum_of_first_log_indexes(admin: &QueueClient) -> u64 {
    let statuses = admin.admin_client().all_node_statuses().await;
    let statuses = statuses.into_iter().filter_map(|(_, status)| status.ok());
    statuses
        .flat_map(|s| s.groups)
        .map(|group| group.first_index)
        .sum()
}

/// Checks that a few long-queued messages do not pin log segments while several times the disk's
/// capacity passes through. Covers the bugs rabbit#15473, #12141, #13113 and tikv#14700 with real
/// processes and a real disk.
#[tokio::test(flavor = "multi_thread")]
async fn deferred_mail_does_not_pin_log_segments() {
    // One in this many messages stays queued, so that each log segment holds about one of them.
    let deferred_one_in = pick_by_test_size(25, 10_000);
    let (disk, segment) = pick_by_test_size(("64MiB", "1MiB"), ("2GiB", "64MiB"));
    // At full size, 50 messages stay queued across 310 segments, which would be 3.2 GB if each
    // pinned its segment.
    let (count, message_bytes) = pick_by_test_size((5_000, 45_000), (500_000, 40_000));
    let open = Arc::new(AtomicBool::new(false));
    let gate = open.clone();
    let deferring_sink = FakeNextHop::start_with_verdicts(
        Box::new(move |_| {
            if gate.load(Ordering::SeqCst) {
                FinalDotVerdict::Accept
            } else {
                FinalDotVerdict::Defer
            }
        }),
        Duration::ZERO,
    );
    let (sink, deferring_sink) = (
        FakeNextHop::start().await.unwrap(),
        deferring_sink.await.unwrap(),
    );
    let mut spec = ClusterSpec::with_default_nodes(&[
        ("d0.test", sink.port),
        ("parked.test", deferring_sink.port),
    ]);
    for node in ["queue-1", "queue-2", "queue-3"] {
        spec = spec.with_node_args(node, &["--disk-bytes", disk, "--segment-bytes", segment]);
    }
    let mut cluster = Cluster::start(spec).await.unwrap();
    let admin = cluster.admin_client().unwrap();
    admin.wait_for_topology(hang_timeout()).await.unwrap();
    let mut domains = vec!["d0.test"; deferred_one_in - 1];
    domains.push("parked.test");
    let load = MailWorkload {
        size_range: (message_bytes - 2_000, message_bytes),
        connections: 20,
        ..MailWorkload::new(count, &domains)
    };
    let begun = Instant::now();
    let mut client = LoadGenerator::start(&cluster.edges, load);
    let mut most = BTreeMap::<u64, u64>::new();
    let mut limit = 0;
    let mut next_report = Duration::ZERO;
    let mut deadline = Deadline::start();
    while client.attempt_log.acked_count() < count {
        deadline.note_progress(client.attempt_log.acked_count());
        cluster.check_all_running().unwrap();
        assert!(
            deadline.is_ahead(),
            "{:?}",
            disk_status_by_node(&admin).await
        );
        for (node, disk) in disk_status_by_node(&admin).await {
            let used = most.entry(node).or_default();
            *used = disk.used_bytes.max(*used);
            limit = disk.limit_bytes;
            assert!(disk.used_bytes <= limit, "node {node}: {disk:?}");
        }
        if begun.elapsed() > next_report {
            next_report += pick_by_test_size(Duration::from_secs(5), Duration::from_secs(60));
            println!(
                "{:.0?}: {} messages, {:?}",
                begun.elapsed(),
                client.attempt_log.acked_count(),
                disk_status_by_node(&admin).await.values().next()
            );
        }
        tokio::time::sleep(DISK_USAGE_POLL_INTERVAL).await;
    }
    client.stop().await;
    let passed = count * message_bytes as u64;
    println!(
        "{count} messages, {} MB through {} MB in {:.1?}; most used, MB: {:?}; refusals: {:?}; first indexes {}",
        passed / 1_000_000,
        limit / 1_000_000,
        begun.elapsed(),
        most.values()
            .map(|used| used / 1_000_000)
            .collect::<Vec<_>>(),
        client.attempt_log.rejection_counts(),
        sum_of_first_log_indexes(&admin).await,
    );
    assert!(passed > 3 * limit, "several times the disk");
    // Check that the logs were truncated. The expected index sum assumes at most 64 messages per
    // log entry, on three nodes.
    assert!(
        sum_of_first_log_indexes(&admin).await > 3 * count / 64 / 2,
        "the logs are truncated"
    );
    let parked = count / deferred_one_in as u64;
    assert!(cluster.queued_message_count(&admin).await.unwrap() >= parked);

    // Let the next hop accept the deferred messages, to check that all of them are still intact.
    open.store(true, Ordering::SeqCst);
    let filter = ItemFilter::default();
    let deadline = Deadline::start();
    while cluster.queued_message_count(&admin).await.unwrap() > 0 {
        assert!(deadline.is_ahead());
        if let Ok((items, _)) = admin.admin_client().list_queue_items(&filter, 1_000).await {
            let of: Vec<_> = items.iter().filter_map(|i| i.item.clone()).collect();
            let _ = admin
                .admin_client()
                .apply_action(
                    AdminAction::Retry,
                    of,
                    "test",
                    "the next hop takes mail now",
                )
                .await;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    let tally = check_delivery(&client, &[&sink, &deferring_sink], &[]);
    println!("{tally}");
    tally.assert_ok();
    assert_eq!(deferring_sink.distinct_message_count() as u64, parked);
}
