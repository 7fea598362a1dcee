//! Checks that acknowledged mail is never lost when processes are killed. Uses three queue nodes,
//! two edges, two delivery nodes and a recording client. `SIZE=full` sends 20,000 messages.

use std::time::{Duration, Instant};

use harness::process::judge::KilledNode;
use harness::process::sink::FinalDotVerdict;
use harness::process::{
    Cluster, ClusterSpec, FakeNextHop, LoadGenerator, MailWorkload, check_delivery,
    pick_by_test_size,
};
use harness::wait::hang_timeout;

const RECIPIENT_DOMAINS: [&str; 7] = [
    "d0.test", "d1.test", "d2.test", "d3.test", "d4.test", "d5.test", "d6.test",
];
/// Maximum transactions past the final dot per delivery node: its 20 connections to the one next
/// hop.
const IN_DOUBT_TRANSACTIONS_PER_NODE_MAX: usize = 20;
/// Period after a node is killed over which the test measures gaps and delays in 250 replies.
const POST_KILL_LATENCY_WINDOW: Duration = Duration::from_secs(5);

fn cluster_spec_routing_to(sink: &FakeNextHop) -> ClusterSpec {
    let relays: Vec<(&str, u16)> = RECIPIENT_DOMAINS.iter().map(|d| (*d, sink.port)).collect();
    ClusterSpec::with_default_nodes(&relays)
}

/// Kills a node of each kind in turn while mail flows; each is started again before the next.
#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_mail_survives_kill_of_any_node() {
    // Delay the next hop's 250, so that a delivery node can die while waiting for it.
    let reply_delay = Duration::from_millis(20);
    let sink = FakeNextHop::start_with_verdicts(Box::new(|_| FinalDotVerdict::Accept), reply_delay)
        .await
        .unwrap();
    let mut cluster = Cluster::start(cluster_spec_routing_to(&sink))
        .await
        .unwrap();
    let admin = cluster.admin_client().unwrap();
    admin.wait_for_topology(hang_timeout()).await.unwrap();
    let count = pick_by_test_size(3_000, 20_000);
    // The client sends until it is stopped, so mail is in flight at every kill.
    let victims: &[&str] = &[
        "queue",
        "queue",
        "delivery-1",
        "queue",
        "edge-1",
        "queue",
        "delivery-2",
        "queue",
    ];
    let begun = Instant::now();
    let load = MailWorkload {
        pause: pick_by_test_size(Duration::from_millis(30), Duration::from_millis(3)),
        ..MailWorkload::new(u64::MAX, &RECIPIENT_DOMAINS)
    };
    let mut client = LoadGenerator::start(&cluster.edges, load);
    let (mut killed, mut gaps) = (Vec::new(), Vec::new());
    for (n, victim) in (1u64..).zip(victims) {
        client.wait_for_acks(count * n / 10).await.unwrap();
        let victim = match *victim {
            "queue" => cluster.node_leading_most_shards(&admin).await.unwrap(),
            other => other.to_owned(),
        };

        cluster.kill(&victim).unwrap();
        let at = Instant::now();
        gaps.push((victim.clone(), at));
        if victim.starts_with("delivery") {
            let hostname = format!("{victim}.chaos.test");
            killed.push(KilledNode { hostname, at });
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
        cluster.spawn_node(&victim).unwrap();
        cluster.wait_until_ready(&victim).await.unwrap();
    }
    let more = client.attempt_log.acked_count() + 1;
    client.wait_for_acks(count.max(more)).await.unwrap();
    client.stop().await;
    let acked = begun.elapsed();
    let manually_retried = cluster.wait_until_drained(&admin).await.unwrap();
    let tally = check_delivery(&client, &[&sink], &killed);
    println!("{tally}");
    println!(
        "all 250s after {acked:.1?}, empty after {:.1?}; {manually_retried} items retried by hand: their connection was cut after the \
         final dot",
        begun.elapsed()
    );
    for (victim, at) in gaps {
        println!(
            "{victim} killed: nobody got 250 for {:.2?}, the slowest 250 took {:.2?}",
            client
                .attempt_log
                .longest_ack_gap(at, at + POST_KILL_LATENCY_WINDOW),
            client
                .attempt_log
                .longest_ack_latency(at, at + POST_KILL_LATENCY_WINDOW)
        );
    }
    tally.assert_ok();
    assert!(tally.acked as u64 >= count);
    // Only a killed delivery node's in-flight transactions may need a manual retry. Any more would
    // be mail that waits half an hour without cause.
    assert!(
        manually_retried <= killed.len() * IN_DOUBT_TRANSACTIONS_PER_NODE_MAX,
        "{manually_retried} items"
    );
    assert_eq!(
        sink.messages_without_id(),
        Vec::<String>::new(),
        "no reports, no strangers"
    );
}

/// Simulates repeated power failures of the whole rack.
#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_mail_survives_kill_of_all_queue_nodes() {
    let sink = FakeNextHop::start().await.unwrap();
    let mut cluster = Cluster::start(cluster_spec_routing_to(&sink))
        .await
        .unwrap();
    let admin = cluster.admin_client().unwrap();
    admin.wait_for_topology(hang_timeout()).await.unwrap();
    let count = pick_by_test_size(1_500, 20_000);
    let begun = Instant::now();
    let load = MailWorkload {
        pause: pick_by_test_size(Duration::from_millis(10), Duration::ZERO),
        ..MailWorkload::new(count, &RECIPIENT_DOMAINS)
    };
    let mut client = LoadGenerator::start(&cluster.edges, load);
    let queues = cluster.node_names_with_prefix("queue-");
    let mut gaps = Vec::new();
    for quarter in 1..=3 {
        client.wait_for_acks(count * quarter / 4).await.unwrap();
        let at = Instant::now();
        for name in &queues {
            cluster.kill(name).unwrap();
        }
        for name in &queues {
            cluster.spawn_node(name).unwrap();
        }
        for name in &queues {
            cluster.wait_until_ready(name).await.unwrap();
        }
        gaps.push((at, at.elapsed()));
    }
    client.wait_until_done().await.unwrap();
    let acked = begun.elapsed();
    cluster.wait_until_drained(&admin).await.unwrap();
    let tally = check_delivery(&client, &[&sink], &[]);
    println!("{tally}");
    println!(
        "all 250s after {acked:.1?}, empty after {:.1?}",
        begun.elapsed()
    );
    for (at, ready) in gaps {
        println!(
            "all killed: ready again after {ready:.2?}, nobody got 250 for {:.2?}",
            client
                .attempt_log
                .longest_ack_gap(at, at + ready + POST_KILL_LATENCY_WINDOW)
        );
    }
    tally.assert_ok();
    assert_eq!(tally.acked as u64, count);
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_queue_node_refuses_to_start_with_advice() {
    let mut spec = ClusterSpec::with_default_nodes(&[("d0.test", 1)]);
    (spec.edges, spec.deliveries) = (0, 0);
    let mut cluster = Cluster::start(spec).await.unwrap();
    cluster.kill("queue-2").unwrap();
    let data = cluster.data_dir("queue-2");
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::create_dir(&data).unwrap();
    cluster.spawn_node("queue-2").unwrap();
    let process = cluster.node_process("queue-2").unwrap();
    let status = process.wait_for_exit().await.unwrap();
    let log = process.log_tail();
    assert!(!status.success(), "{status}");
    let last = log.lines().last().unwrap_or_default();
    assert!(
        last.contains("node ID 2 was already used") && last.contains("unused ID"),
        "{log}"
    );
    // The node keeps refusing to start, and the others run without it.
    cluster.spawn_node("queue-2").unwrap();
    let process = cluster.node_process("queue-2").unwrap();
    let status = process.wait_for_exit().await.unwrap();
    assert!(!status.success(), "{status}");
    for name in ["queue-1", "queue-3"] {
        cluster.wait_until_ready(name).await.unwrap();
    }
}

/// A rolling restart of all nodes, as in an upgrade, loses and duplicates nothing.
#[tokio::test(flavor = "multi_thread")]
async fn rolling_restart_loses_and_duplicates_nothing() {
    let sink = FakeNextHop::start().await.unwrap();
    let mut cluster = Cluster::start(cluster_spec_routing_to(&sink))
        .await
        .unwrap();
    let admin = cluster.admin_client().unwrap();
    admin.wait_for_topology(hang_timeout()).await.unwrap();
    let count = pick_by_test_size(2_000, 20_000);
    let load = MailWorkload {
        pause: pick_by_test_size(Duration::from_millis(30), Duration::from_millis(3)),
        ..MailWorkload::new(count, &RECIPIENT_DOMAINS)
    };
    let mut client = LoadGenerator::start(&cluster.edges, load);
    let mut all = cluster.node_names_with_prefix("queue-");
    all.extend(cluster.node_names_with_prefix("edge-"));
    all.extend(cluster.node_names_with_prefix("delivery-"));
    let mut gaps = Vec::new();
    for (n, name) in (1u64..).zip(&all) {
        client.wait_for_acks(count * n / 10).await.unwrap();
        let at = Instant::now();
        cluster.terminate(name).await.unwrap();
        gaps.push((name, at, at.elapsed()));
        cluster.spawn_node(name).unwrap();
        cluster.wait_until_ready(name).await.unwrap();
    }
    client.wait_until_done().await.unwrap();
    let manually_retried = cluster.wait_until_drained(&admin).await.unwrap();
    let tally = check_delivery(&client, &[&sink], &[]);
    println!("{tally}");
    for (name, at, left) in gaps {
        println!(
            "{name} left in {left:.2?}: nobody got 250 for {:.2?}, the slowest 250 took {:.2?}",
            client
                .attempt_log
                .longest_ack_gap(at, at + POST_KILL_LATENCY_WINDOW),
            client
                .attempt_log
                .longest_ack_latency(at, at + POST_KILL_LATENCY_WINDOW)
        );
    }
    tally.assert_ok();
    assert_eq!(
        (
            tally.acked as u64,
            tally.unknown,
            tally.resent,
            tally.redelivered,
            manually_retried
        ),
        (count, 0, 0, 0, 0),
        "an orderly end leaves no doubt about any message: {tally}"
    );
}
