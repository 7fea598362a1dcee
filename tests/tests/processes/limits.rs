//! Rate limits shared by several nodes: a smart host's daily limit and a network's hourly limit.

use std::time::{Duration, Instant};

use harness::process::{Cluster, ClusterSpec, FakeNextHop, LoadGenerator, MailWorkload};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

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
    let (admin, until) = (
        cluster.admin_client().unwrap(),
        Instant::now() + WAIT_TIMEOUT,
    );
    loop {
        let list = cluster
            .run_cli(&["queue", "list", "-o", "json"])
            .await
            .unwrap();
        let list = String::from_utf8_lossy(&list.stdout);
        let queued = cluster.queued_message_count(&admin).await.ok();
        if queued == Some(messages) && (messages == 0 || list.contains("recipientsPerDay")) {
            return;
        }
        assert!(
            Instant::now() < until,
            "{queued:?} messages wait instead of {messages}: {list}"
        );
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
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
                cluster.terminate(&name, WAIT_TIMEOUT).await.unwrap();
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
            .wait_until_done(WAIT_TIMEOUT)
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
        ..ClusterSpec::with_default_nodes(&[])
    };
    let mut cluster = Cluster::new_unstarted(spec).unwrap();
    let text = "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {name: shop}\n\
                spec: {domain: shop.test, outbound: {networks: [127.0.0.0/8], limits: {messagesPerHour: 6}}}\n";
    std::fs::write(cluster.resources_dir().join("all.yaml"), text).unwrap();
    for name in ["queue-1", "edge-1", "edge-2"] {
        cluster.spawn_node(name).unwrap();
        cluster.wait_until_ready(name).await.unwrap();
    }
    // Wait until each edge knows that there are two edges and takes half of the limit. Edges
    // refresh that count every five seconds.
    tokio::time::sleep(Duration::from_secs(8)).await;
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
