//! Tests a queue node that receives its config only shortly after it starts.

use std::time::Duration;

use bytes::Bytes;
use harness::queue::{InProcessQueueCluster, QueueClusterOptions, append_message, report_settings};
use harness::wait::hang_timeout;
use queue::retry::RetryPolicy;
use tokio::sync::watch;

/// Mail that arrives before the config must not get the default lifetime and retry times.
#[tokio::test(flavor = "multi_thread")]
async fn starting_node_waits_for_configured_retry_policy() {
    let dir = tempfile::tempdir().unwrap();
    let (retry_tx, retry) = watch::channel(RetryPolicy::default());
    let (settings_tx, settings_rx) = watch::channel(None);
    let options = QueueClusterOptions {
        retry,
        report_settings: settings_rx,
        ..QueueClusterOptions::default()
    };
    let queue = InProcessQueueCluster::start(dir.path(), options)
        .await
        .unwrap();
    let edge = queue.client_for_role("edge").unwrap();
    edge.wait_for_topology(hang_timeout()).await.unwrap();
    tokio::spawn(async move {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let lifetime_ms = 2 * RetryPolicy::default().lifetime_ms;
        retry_tx.send_replace(RetryPolicy {
            lifetime_ms,
            ..RetryPolicy::default()
        });
        settings_tx.send_replace(Some(report_settings()));
        // Keep the senders alive until the test ends.
        std::future::pending::<()>().await;
        drop((retry_tx, settings_tx));
    });
    let (message, _) = append_message(&edge, "r@declared.test", &Bytes::from_static(b"\r\n")).await;
    let admin = queue.client_for_role("admin").unwrap();
    let shown = admin.admin_client().message_details(message).await.unwrap();
    let item = &shown.items[0];
    let days = (item.expires_ms - item.arrived_ms) / (24 * 60 * 60 * 1000);
    assert_eq!(days, 10);
}
