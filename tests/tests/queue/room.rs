//! Tests disk space handling on a queue node: filling the disk, committing delivery results while
//! it is full, and reclaiming the space.

use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use harness::deliver::lease_and_settle_all_items;
use harness::queue::{
    InProcessQueueCluster, QueueClusterOptions, append_message, report_settings,
    sample_append_message, unix_time_ms,
};
use harness::wait::hang_timeout;
use proto::v1::append_request::What;
use rpc::client::{AppendResult, QueueClient};

/// Log segment size in bytes. Small, so that a test fills many segments.
const SEGMENT_BYTES: u64 = 2 << 20;

fn body_of_size(size: usize) -> Bytes {
    Bytes::from(format!("Subject: room\r\n\r\n{}\r\n", "x".repeat(size)))
}

/// Returns whether an append succeeded. `AlreadyQueued` means that a response was lost and the
/// client retried.
fn is_accepted(result: &AppendResult) -> bool {
    matches!(result, AppendResult::Created | AppendResult::AlreadyQueued)
}

/// Appends from `concurrency` tasks until the queue is full, and returns the number of accepted
/// messages.
async fn append_until_full(edge: &QueueClient, concurrency: usize) -> usize {
    let mut places = tokio::task::JoinSet::new();
    for _ in 0..concurrency {
        let edge = edge.clone();
        places.spawn(async move {
            let mut taken = 0;
            loop {
                match append_message(&edge, "r@full.test", &body_of_size(200_000))
                    .await
                    .1
                {
                    result if is_accepted(&result) => taken += 1,
                    AppendResult::Full => return taken,
                    other => panic!("only Created or Full: {other:?}"),
                }
                assert!(taken < 1_000, "a disk of 48 MiB takes no 1,600 MB");
            }
        });
    }
    places.join_all().await.into_iter().sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disk_accepts_settles_and_recovers() {
    fill_and_recover(1, 8, 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn three_full_disks_accept_settles_and_recover() {
    fill_and_recover(3, 8, 3).await;
}

/// Checks that delivery results (settles) still commit when more mail is in flight than the space
/// reserved for them, so that each shard has settles queued behind mail that does not fit.
#[tokio::test(flavor = "multi_thread")]
async fn overfilled_disk_does_not_block_settles() {
    fill_and_recover(1, 64, 1).await;
}

async fn fill_and_recover(replicas: u64, concurrency: usize, rounds: usize) {
    let dir = tempfile::tempdir().unwrap();
    let unlimited = queue_node::DsnSettings {
        queue_limits: [("default".into(), u64::MAX)].into(),
        ..(*report_settings()).clone()
    };
    let options = QueueClusterOptions {
        replicas,
        report_settings: tokio::sync::watch::channel(Some(unlimited.into())).1,
        disk_bytes: Some(48 << 20),
        segment_bytes: SEGMENT_BYTES,
        ..QueueClusterOptions::default()
    };
    let queue = InProcessQueueCluster::start(dir.path(), options)
        .await
        .unwrap();
    let edge = queue.client_for_role("edge").unwrap();
    let delivery = queue.client_for_role("delivery").unwrap();
    edge.wait_for_topology(hang_timeout()).await.unwrap();
    for round in 0..rounds {
        let taken = append_until_full(&edge, concurrency).await;
        assert!(taken > 0, "round {round}: nothing was taken");
        lease_and_settle_all_items(&delivery, 4, taken)
            .await
            .unwrap();
        let since = Instant::now();
        while !is_accepted(
            &append_message(&edge, "r@back.test", &body_of_size(1_000))
                .await
                .1,
        ) {
            assert!(
                since.elapsed() < hang_timeout(),
                "round {round}: still full, with {} segments",
                log_segment_count(&queue.data_dir(1))
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        lease_and_settle_all_items(&delivery, 4, 1).await.unwrap();
    }
}

/// Returns the number of log segments in use.
fn log_segment_count(data: &Path) -> usize {
    let names = std::fs::read_dir(data.join("log")).unwrap();
    names
        .filter(|name| {
            let name = name.as_ref().unwrap().file_name();
            name.to_string_lossy().starts_with("seg-")
        })
        .count()
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_shards_do_not_pin_segments_of_busy_shard() {
    for replicas in [1, 3] {
        let dir = tempfile::tempdir().unwrap();
        let options = QueueClusterOptions {
            replicas,
            segment_bytes: SEGMENT_BYTES,
            ..QueueClusterOptions::default()
        };
        let queue = InProcessQueueCluster::start(dir.path(), options)
            .await
            .unwrap();
        let edge = queue.client_for_role("edge").unwrap();
        let delivery = queue.client_for_role("delivery").unwrap();
        edge.wait_for_topology(hang_timeout()).await.unwrap();
        for _ in 0..15 {
            for _ in 0..10 {
                let id = loop {
                    let id = edge.new_message_id(unix_time_ms(), rand::random());
                    if edge.current_topology().shard_of_message(id) == 0 {
                        break id;
                    }
                };
                let what = What::Append(sample_append_message(
                    id,
                    "r@busy.test",
                    &body_of_size(200_000),
                ));
                let result = edge.append(0, what).await;
                assert!(is_accepted(&result), "{result:?}");
            }
            lease_and_settle_all_items(&delivery, 4, 10).await.unwrap();
        }
        // 30 MB passed through 15 segments. Even without further writes, all but the last one or
        // two must be released.
        let since = Instant::now();
        for node in 1..=replicas {
            while log_segment_count(&queue.data_dir(node)) > 3 {
                assert!(
                    since.elapsed() < hang_timeout(),
                    "{replicas} replicas: node {node} keeps {} segments",
                    log_segment_count(&queue.data_dir(node))
                );
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}
