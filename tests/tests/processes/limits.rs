//! Rate limits shared by several nodes: a smart host's daily limit and a network's hourly limit.

use harness::process::{Cluster, ClusterSpec, FakeNextHop, LoadGenerator, MailWorkload};
use harness::wait::poll_until_ok;

use crate::config::wait_for_config_sync;

fn write_daily_limit_config(cluster: &Cluster, port: u16, recipients: u32) {
    let text = format!(
        "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: all}}\n\
         spec: {{domain: '*', outbound: {{networks: [127.0.0.0/8], dkim: {{mode: 'Off'}}}}}}\n---\n\
         apiVersion: postroad.dev/v1alpha1\nkind: DeliveryPool\nmetadata: {{name: out}}\n\
         spec: {{egress: {{smartHost: {{host: 127.0.0.1, port: {port}, tls: Opportunistic, limits: {{recipientsPerDay: {recipients}}}}}}}}}\n"
    );
    std::fs::write(cluster.resources_dir().join("all.yaml"), text).unwrap();
}

/// Waits until the queue holds exactly `messages` messages and, if there are any, lists the daily
/// recipient limit as their reason for waiting.
async fn wait_for_queued(cluster: &Cluster, messages: u64) {
    let admin = cluster.admin_client().unwrap();
    poll_until_ok(async || {
        let list = cluster
            .run_cli(&["queue", "list", "-o", "json"])
            .await
            .unwrap();
        let list = String::from_utf8_lossy(&list.stdout);
        let queued = cluster.queued_message_count(&admin).await.ok();
        if queued == Some(messages) && (messages == 0 || list.contains("recipientsPerDay")) {
            return Ok(());
        }
        Err(format!(
            "{queued:?} messages wait instead of {messages}: {list}"
        ))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn daily_limit_holds_across_nodes_and_restarts_until_raised() {
    let sink = FakeNextHop::start().await.unwrap();
    let spec = ClusterSpec {
        queues: 1,
        edges: 1,
        ..ClusterSpec::with_default_nodes(&[])
    };
    let mut cluster = Cluster::new_unstarted(spec).unwrap();
    write_daily_limit_config(&cluster, sink.port, 10);
    // Six messages are sent. After a full restart, four more are sent and four wait.
    for (first, count, left) in [(0, 6, 0), (6, 8, 4)] {
        for name in cluster.node_names_with_prefix("") {
            if first > 0 {
                cluster.terminate(&name).await.unwrap();
            }
            cluster.spawn_node(&name).unwrap();
        }
        for name in cluster.node_names_with_prefix("") {
            cluster.wait_until_ready(&name).await.unwrap();
        }
        let load = MailWorkload {
            first_id: first,
            ..MailWorkload::new(count, &["a.test", "b.test"])
        };
        LoadGenerator::start(&cluster.edges, load)
            .wait_until_done()
            .await
            .unwrap();
        wait_for_queued(&cluster, left).await;
    }
    assert_eq!(sink.distinct_message_count(), 10);
    write_daily_limit_config(&cluster, sink.port, 20);
    wait_for_queued(&cluster, 0).await;
    assert_eq!(sink.distinct_message_count(), 14);
}

#[tokio::test(flavor = "multi_thread")]
async fn two_edges_share_the_hourly_limit_of_a_network() {
    let spec = ClusterSpec {
        queues: 1,
        deliveries: 0,
        config_from_queue: true,
        ..ClusterSpec::with_default_nodes(&[])
    };
    let cluster = Cluster::start(spec).await.unwrap();
    let text = "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {name: shop}\n\
                spec: {domain: shop.test, outbound: {networks: [127.0.0.0/8], limits: {messagesPerHour: 6}}}\n";
    std::fs::write(cluster.resources_dir().join("all.yaml"), text).unwrap();
    // The number of connected edges comes with the configuration. Each takes half of the limit.
    wait_for_config_sync(&cluster, 3).await;
    let files = cluster.resources_dir();
    let apply = ["apply", "-f", files.to_str().unwrap()];
    let applied = cluster.run_cli(&apply).await.unwrap();
    assert!(applied.status.success(), "{applied:?}");
    for port in &cluster.edges {
        let server = format!("127.0.0.1:{port}");
        let send = [
            "send",
            "--server",
            &server,
            "--from",
            "a@shop.test",
            "--to",
            "b@else.test",
        ];
        for accepted in [true, true, true, false] {
            let output = cluster.run_cli(&send).await.unwrap();
            assert_eq!(output.status.success(), accepted, "{output:?}");
        }
    }
}
