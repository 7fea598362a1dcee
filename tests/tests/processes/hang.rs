//! Tests real processes that hang, are partitioned, or die during a delivery. `SIZE=full` pauses a
//! node for 60 s instead of 6.

use std::time::{Duration, Instant};

use harness::child::Signal;
use harness::process::{
    Cluster, ClusterSpec, FakeNextHop, LoadGenerator, MailWorkload, NetworkPartition,
    check_delivery, pick_by_test_size,
};
use harness::wait::{check_time_limit, eventually, hang_timeout};

const RECIPIENT_DOMAINS: [&str; 3] = ["d0.test", "d1.test", "d2.test"];
/// Time limit for redelivery: the 30 s lease session TTL, plus time to commit the expiry, grant a
/// new lease and deliver.
const REDELIVERY_TIME_LIMIT: Duration = Duration::from_secs(35);

fn cluster_spec_routing_to(sink: &FakeNextHop) -> ClusterSpec {
    let relays: Vec<(&str, u16)> = RECIPIENT_DOMAINS.iter().map(|d| (*d, sink.port)).collect();
    ClusterSpec::with_default_nodes(&relays)
}

/// A delivery node dies while its transactions wait for the reply to DATA. No final dot was sent,
/// so nothing may be duplicated or delayed beyond the lease session TTL.
#[tokio::test(flavor = "multi_thread")]
async fn the_mail_of_a_killed_delivery_node_goes_to_another_once() {
    let sink = FakeNextHop::start_stalling_client_at_data("delivery-1.chaos.test")
        .await
        .unwrap();
    let mut cluster = Cluster::start_except_prefix(cluster_spec_routing_to(&sink), "delivery-2")
        .await
        .unwrap();
    let admin = cluster.admin_client().unwrap();
    admin.wait_for_topology(hang_timeout()).await.unwrap();
    let count = 60;
    let mut client =
        LoadGenerator::start(&cluster.edges, MailWorkload::new(count, &RECIPIENT_DOMAINS));
    client.wait_until_done().await.unwrap();
    let is_stalled = async || sink.stalled_transaction_count() > 0;
    eventually("a stalled transaction", is_stalled).await;
    cluster.start_nodes(&["delivery-2".into()]).await.unwrap();
    cluster.kill("delivery-1").unwrap();
    let killed = Instant::now();
    cluster.wait_until_drained(&admin).await.unwrap();
    let tally = check_delivery(&client, &[&sink], &[]);
    let copies = sink.received_by_message_id();
    let last = copies.values().flatten().map(|copy| copy.at).max();
    println!("{tally}");
    tally.assert_ok();
    let took = last.unwrap().saturating_duration_since(killed);
    check_time_limit(
        "from the kill to the last arrival",
        took,
        REDELIVERY_TIME_LIMIT,
    )
    .unwrap();
    assert!(
        copies.values().all(|copies| copies.len() == 1),
        "no final dot was sent, so nothing comes twice"
    );
}

/// Sends SIGSTOP to the queue node that leads the most shards, leaving its connections open. It
/// resumes with a stale term and a clock jump.
#[tokio::test(flavor = "multi_thread")]
async fn paused_and_resumed_leader_loses_no_mail() {
    let sink = FakeNextHop::start().await.unwrap();
    let mut cluster = Cluster::start(cluster_spec_routing_to(&sink))
        .await
        .unwrap();
    let admin = cluster.admin_client().unwrap();
    admin.wait_for_topology(hang_timeout()).await.unwrap();
    let count = pick_by_test_size(1_500, 20_000);
    let asleep = pick_by_test_size(Duration::from_secs(6), Duration::from_secs(60));
    let load = MailWorkload {
        pause: pick_by_test_size(Duration::from_millis(20), Duration::from_millis(10)),
        ..MailWorkload::new(count, &RECIPIENT_DOMAINS)
    };
    let mut client = LoadGenerator::start(&cluster.edges, load);
    client.wait_for_acks(count / 10).await.unwrap();
    let victim = cluster.node_leading_most_shards(&admin).await.unwrap();
    cluster
        .node_process(&victim)
        .unwrap()
        .signal(Signal::STOP)
        .unwrap();
    let at = Instant::now();
    tokio::time::sleep(asleep).await;
    cluster
        .node_process(&victim)
        .unwrap()
        .signal(Signal::CONT)
        .unwrap();
    let woke = Instant::now();
    client.wait_until_done().await.unwrap();
    cluster.wait_until_ready(&victim).await.unwrap();
    cluster.wait_until_drained(&admin).await.unwrap();
    let tally = check_delivery(&client, &[&sink], &[]);
    println!("{tally}");
    println!(
        "{victim} stopped for {asleep:.0?}: nobody got 250 for {:.2?}, the slowest took {:.2?}; after it went on nobody for {:.2?}",
        client.attempt_log.longest_ack_gap(at, woke),
        client.attempt_log.longest_ack_latency(at, woke),
        client
            .attempt_log
            .longest_ack_gap(woke, woke + Duration::from_secs(10)),
    );
    tally.assert_ok();
}

/// Partitions the queue node that leads the most shards from the other two, while clients still
/// reach all three. The majority keeps serving, and no acknowledged mail is lost.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_cut_off_with_its_clients_loses_nothing() {
    if !NetworkPartition::is_possible() {
        return;
    }
    let sink = FakeNextHop::start().await.unwrap();
    let spec = ClusterSpec {
        partitionable: true,
        ..cluster_spec_routing_to(&sink)
    };
    let mut cluster = Cluster::start(spec).await.unwrap();
    let admin = cluster.admin_client().unwrap();
    admin.wait_for_topology(hang_timeout()).await.unwrap();
    let count = pick_by_test_size(1_500, 20_000);
    let apart = pick_by_test_size(Duration::from_secs(6), Duration::from_secs(60));
    let load = MailWorkload {
        pause: pick_by_test_size(Duration::from_millis(20), Duration::from_millis(10)),
        ..MailWorkload::new(count, &RECIPIENT_DOMAINS)
    };
    let mut client = LoadGenerator::start(&cluster.edges, load);
    client.wait_for_acks(count / 10).await.unwrap();
    let victim = cluster.node_leading_most_shards(&admin).await.unwrap();
    let cut = cluster.partition_queue_node(&victim).unwrap();
    let at = Instant::now();
    tokio::time::sleep(apart).await;
    drop(cut);
    let healed = Instant::now();
    client.wait_until_done().await.unwrap();
    cluster.wait_until_ready(&victim).await.unwrap();
    cluster.wait_until_drained(&admin).await.unwrap();
    let tally = check_delivery(&client, &[&sink], &[]);
    println!("{tally}");
    println!(
        "{victim} cut off for {apart:.0?}: nobody got 250 for {:.2?}, the slowest took {:.2?}",
        client.attempt_log.longest_ack_gap(at, healed),
        client.attempt_log.longest_ack_latency(at, healed),
    );
    tally.assert_ok();
    let silence = client.attempt_log.longest_ack_gap(at, healed);
    assert!(
        silence > Duration::from_millis(300),
        "the cut cut nothing: {silence:?}"
    );
}

/// Simulates repeated power failures by killing all queue processes every few seconds.
#[tokio::test(flavor = "multi_thread")]
async fn repeated_kills_of_all_queue_nodes_lose_no_mail() {
    let sink = FakeNextHop::start().await.unwrap();
    let mut cluster = Cluster::start(cluster_spec_routing_to(&sink))
        .await
        .unwrap();
    let admin = cluster.admin_client().unwrap();
    admin.wait_for_topology(hang_timeout()).await.unwrap();
    let (every, rounds) = (Duration::from_secs(5), pick_by_test_size(3, 60));
    let load = MailWorkload {
        pause: Duration::from_millis(20),
        ..MailWorkload::new(u64::MAX / 2, &RECIPIENT_DOMAINS)
    };
    let mut client = LoadGenerator::start(&cluster.edges, load);
    let queues = cluster.node_names_with_prefix("queue-");
    for _ in 0..rounds {
        let acked = client.attempt_log.acked_count();
        tokio::time::sleep(every).await;
        client.wait_for_acks(acked + 1).await.unwrap();
        for name in &queues {
            cluster.kill(name).unwrap();
        }
        for name in &queues {
            cluster.spawn_node(name).unwrap();
        }
    }
    for name in &queues {
        cluster.wait_until_ready(name).await.unwrap();
    }
    client.stop().await;
    cluster.wait_until_drained(&admin).await.unwrap();
    let tally = check_delivery(&client, &[&sink], &[]);
    println!("{rounds} times all killed: {tally}");
    tally.assert_ok();
}
