//! Queue nodes in one process, over real TLS and real disks: append, lease, settle, restart.

use std::time::Duration;

use bytes::Bytes;
use harness::deliver::lease_and_settle_all_items;
use harness::queue::{InProcessQueueCluster, QueueClusterOptions, append_message};
use harness::wait::hang_timeout;
use proto::v1;
use rpc::client::{AppendResult, QueueClient, SummaryCompleteness};

fn sample_body(n: usize) -> Bytes {
    Bytes::from(format!("Subject: {n}\r\n\r\n{}\r\n", "x".repeat(1000)))
}

async fn append_messages(client: &QueueClient, count: usize) {
    let mut tasks = tokio::task::JoinSet::new();
    for n in 0..count {
        let client = client.clone();
        tasks.spawn(async move {
            append_message(&client, &format!("r{n}@d{}.test", n % 7), &sample_body(n))
                .await
                .1
        });
    }
    while let Some(done) = tasks.join_next().await {
        assert!(
            matches!(
                done.unwrap(),
                AppendResult::Created | AppendResult::AlreadyQueued
            ),
            "every message is taken"
        );
    }
}

async fn queued_count(client: &QueueClient) -> u64 {
    client
        .admin_client()
        .queue_summary(10)
        .await
        .unwrap()
        .messages
}

#[tokio::test(flavor = "multi_thread")]
async fn appended_mail_is_leased_once_and_removed_when_delivered() {
    let dir = tempfile::tempdir().unwrap();
    let queue = InProcessQueueCluster::start(dir.path(), QueueClusterOptions::default())
        .await
        .unwrap();
    let edge = queue.client_for_role("edge").unwrap();
    edge.wait_for_topology(hang_timeout()).await.unwrap();
    append_messages(&edge, 500).await;
    let admin = queue.client_for_role("admin").unwrap();
    assert_eq!(queued_count(&admin).await, 500);
    let delivery = queue.client_for_role("delivery").unwrap();
    let delivered = lease_and_settle_all_items(&delivery, 4, 500).await.unwrap();
    let once = delivered.leases_received == 500 || delivered.session_open_rounds > 1;
    assert!(once, "without a cause: {delivered:?}");
    assert_eq!(queued_count(&admin).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn three_replicas_take_mail_and_keep_it_over_a_restart_of_all() {
    let dir = tempfile::tempdir().unwrap();
    let mut queue = InProcessQueueCluster::start(
        dir.path(),
        QueueClusterOptions {
            replicas: 3,
            ..QueueClusterOptions::default()
        },
    )
    .await
    .unwrap();
    let edge = queue.client_for_role("edge").unwrap();
    edge.wait_for_topology(hang_timeout()).await.unwrap();
    append_messages(&edge, 500).await;
    for node in 1..=3 {
        queue.stop_node(node).await.unwrap().unwrap();
    }
    for node in 1..=3 {
        queue.start_node(node).unwrap();
    }
    for node in 1..=3 {
        queue.wait_until_ready(node).await.unwrap();
    }
    let admin = queue.client_for_role("admin").unwrap();
    assert_eq!(queued_count(&admin).await, 500);
    let delivery = queue.client_for_role("delivery").unwrap();
    lease_and_settle_all_items(&delivery, 4, 500).await.unwrap();
    assert_eq!(queued_count(&admin).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_node_with_old_id_is_rejected_with_advice() {
    let dir = tempfile::tempdir().unwrap();
    let mut queue = InProcessQueueCluster::start(
        dir.path(),
        QueueClusterOptions {
            replicas: 3,
            ..QueueClusterOptions::default()
        },
    )
    .await
    .unwrap();
    queue.stop_node(2).await.unwrap().unwrap();
    std::fs::remove_dir_all(queue.data_dir(2)).unwrap();
    queue.start_node(2).unwrap();
    let error = queue
        .wait_for_exit(2)
        .await
        .unwrap()
        .expect_err("it must not take part")
        .to_string();
    assert!(
        error.contains("was already used") && error.contains("unused ID"),
        "{error}"
    );
}

/// Checks that the client pages through a long queue. A queue node scans 10,000 items per call and
/// returns 1,000 destinations per summary; without paging, `queue drop` would drop less than it
/// reports.
#[tokio::test(flavor = "multi_thread")]
async fn list_and_summary_page_through_a_long_queue() {
    const MESSAGE_COUNT: usize = 12;
    const ITEMS_PER_MESSAGE: usize = 1_000;
    let dir = tempfile::tempdir().unwrap();
    let options = QueueClusterOptions {
        shards: 1,
        ..QueueClusterOptions::default()
    };
    let queue = InProcessQueueCluster::start(dir.path(), options)
        .await
        .unwrap();
    let edge = queue.client_for_role("edge").unwrap();
    edge.wait_for_topology(hang_timeout()).await.unwrap();
    for n in 0..MESSAGE_COUNT {
        let body = sample_body(n);
        let id = edge.new_message_id(harness::queue::unix_time_ms(), rand::random());
        let mut append = harness::queue::sample_append_message(id, "x@x.test", &body);
        let facts = append.facts.as_mut().unwrap();
        let item = |destination: String| v1::ItemFacts {
            recipients: vec![v1::RecipientFacts {
                address: format!("x@{destination}"),
                ..Default::default()
            }],
            destination,
            ..Default::default()
        };
        facts.items = (0..ITEMS_PER_MESSAGE)
            .map(|i| item(format!("d{n}-{i}.test")))
            .collect();
        // Give the most items to the destination that sorts last, in the last message, so that only
        // a full scan finds them.
        if n == MESSAGE_COUNT - 1 {
            facts.items.extend((0..3).map(|_| item("zz.test".into())));
        }
        let what = v1::append_request::What::Append(append);
        assert_eq!(edge.append(0, what).await, AppendResult::Created);
    }
    let admin = queue.client_for_role("admin").unwrap().admin_client();
    let filter = v1::ItemFilter {
        destination: "zz.test".into(),
        ..Default::default()
    };
    let (found, more) = admin.list_queue_items(&filter, 100).await.unwrap();
    assert_eq!((found.len(), more), (3, false));
    let summary = admin.queue_summary(2).await.unwrap();
    assert_eq!(
        summary.waiting,
        (MESSAGE_COUNT * ITEMS_PER_MESSAGE + 3) as u64
    );
    let (first, count) = (
        &summary.destinations[0].destination,
        summary.destinations.len(),
    );
    assert_eq!((first.as_str(), count), ("zz.test", 2));
    let all = admin.queue_summary(0).await.unwrap().destinations;
    assert_eq!(all.len(), MESSAGE_COUNT * ITEMS_PER_MESSAGE + 1);
    // A summary with no time budget still has exact totals, and reports that destinations are
    // missing.
    for limit in [None, Some(2)] {
        let (quick, counted) = admin
            .queue_summary_with_time_budget(limit, Duration::ZERO)
            .await
            .unwrap();
        assert_eq!(
            (quick.waiting, counted),
            (summary.waiting, SummaryCompleteness::TotalsOnly)
        );
    }
    assert_eq!(
        admin.destination_summary("zz.test").await.unwrap().waiting,
        3
    );
    assert_eq!(
        admin
            .destination_summary("absent.test")
            .await
            .unwrap()
            .waiting,
        0
    );
    // One action can cover all listed items.
    let all = admin
        .list_queue_items(&v1::ItemFilter::default(), 3_000)
        .await
        .unwrap();
    let items: Vec<_> = all.0.into_iter().filter_map(|item| item.item).collect();
    let held = admin
        .apply_action(v1::AdminAction::Hold, items, "test", "why")
        .await;
    assert_eq!(held.unwrap().done, 3_000);
}
