//! A queue that was down for longer than its message lifetime.

use std::time::Duration;

use bytes::Bytes;
use harness::deliver::lease_and_settle_all_items;
use harness::queue::{InProcessQueueCluster, QueueClusterOptions, append_message};
use harness::wait::hang_timeout;
use queue::retry::RetryPolicy;
use tokio::sync::watch;

/// Time after which mail expires.
const MESSAGE_LIFETIME: Duration = Duration::from_secs(3);

/// Overdue mail must not bounce at startup, before a delivery node has connected.
#[tokio::test(flavor = "multi_thread")]
async fn mail_that_expired_while_the_queue_was_off_is_delivered() {
    let dir = tempfile::tempdir().unwrap();
    let options = QueueClusterOptions {
        retry: watch::channel(RetryPolicy {
            first_delay_ms: 1_000,
            unreached_first_ms: 1_000,
            lifetime_ms: MESSAGE_LIFETIME.as_millis() as u64,
            notice_ms: None,
            ..RetryPolicy::default()
        })
        .1,
        ..QueueClusterOptions::default()
    };
    let mut queue = InProcessQueueCluster::start(dir.path(), options)
        .await
        .unwrap();
    let edge = queue.client_for_role("edge").unwrap();
    edge.wait_for_topology(hang_timeout()).await.unwrap();
    let body = Bytes::from_static(b"Subject: overdue\r\n\r\n");
    for _ in 0..20 {
        append_message(&edge, "r@off.test", &body).await;
    }
    queue.stop_node(1).await.unwrap().unwrap();
    tokio::time::sleep(MESSAGE_LIFETIME).await;
    queue.start_node(1).unwrap();
    queue.wait_until_ready(1).await.unwrap();
    // Wait before connecting the delivery node, as if it started last. The overdue mail must stay
    // queued meanwhile.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let admin = queue.client_for_role("admin").unwrap();
    let left = admin.admin_client().queue_summary(0).await.unwrap();
    assert_eq!((left.messages, left.waiting), (20, 20), "and no reports");
    let delivery = queue.client_for_role("delivery").unwrap();
    lease_and_settle_all_items(&delivery, 4, 20).await.unwrap();
    assert_eq!(
        admin
            .admin_client()
            .queue_summary(0)
            .await
            .unwrap()
            .messages,
        0
    );
}
