//! The HTTP API of real edges under kills and under large requests.

use std::time::{Duration, Instant};

use anyhow::Result;
use harness::process::api::{ApiConnection, ApiRequest};
use harness::process::client::SubmissionOutcome;
use harness::process::cluster::ApiAccess;
use harness::process::{
    Cluster, ClusterSpec, FakeNextHop, LoadGenerator, MailWorkload, check_queued_once,
    pick_by_test_size,
};
use harness::program::program;
use harness::wait::eventually;

const RECIPIENT_DOMAINS: [&str; 3] = ["d0.test", "d1.test", "d2.test"];
/// The edge's memory budget for message content, in bytes.
const MEMORY_BUDGET_BYTES: u64 = 128 << 20;
/// Memory that the budget does not count, in bytes: socket buffers, and freed pages that the
/// allocator has not yet returned.
const UNCOUNTED_MEMORY_BYTES_MAX: u64 = 64 << 20;

async fn start_with_api(spec: ClusterSpec) -> Result<(Cluster, ApiAccess)> {
    let mut cluster = Cluster::new_unstarted(spec)?;
    cluster.separate_edge_addresses()?;
    let api = cluster.declare_api(program()?)?;
    cluster
        .start_nodes(&cluster.node_names_with_prefix(""))
        .await?;
    api.wait_until_listening().await?;
    Ok((cluster, api))
}

/// `SIZE=full` sends 100,000 requests.
#[tokio::test(flavor = "multi_thread")]
async fn repeated_requests_queue_each_message_once_while_nodes_are_killed() {
    let sink = FakeNextHop::start().await.unwrap();
    let spec = ClusterSpec {
        deliveries: 1,
        ..ClusterSpec::with_default_nodes(&RECIPIENT_DOMAINS.map(|domain| (domain, sink.port)))
    };
    let (mut cluster, api) = start_with_api(spec).await.unwrap();
    let admin = cluster.admin_client().unwrap();
    let count = pick_by_test_size(100, 100_000);
    // The clients send until they are stopped, so requests are under way at every kill.
    let small = MailWorkload {
        api_key: Some(api.key.clone()),
        size_range: (300, 1_000),
        connections: pick_by_test_size(6, 100),
        pause: pick_by_test_size(Duration::from_millis(250), Duration::ZERO),
        ..MailWorkload::new(10_000_000, &RECIPIENT_DOMAINS)
    };
    // These messages reach the queue in several chunks, before it can recognise a repetition.
    let large = MailWorkload {
        first_id: small.count,
        size_range: (1_100_000, 1_100_000),
        connections: 1,
        pause: Duration::from_secs(3),
        ..small.clone()
    };
    let start = |load| LoadGenerator::start_with_addresses(api.edges.clone(), load);
    let begun = Instant::now();
    let (mut client, mut large_client) = (start(small.clone()), start(large.clone()));

    // An edge that dies together with a leader takes the answers to pending appends with it.
    let faults: [&[&str]; 4] = [&["edge-1"], &["leader"], &["leader", "edge-2"], &["queue-"]];
    let faults = pick_by_test_size(faults[2..].to_vec(), faults.repeat(2));
    for (number, prefixes) in (1..).zip(&faults) {
        let progress = count * number / (faults.len() as u64 + 1);
        client.wait_for_acks(progress).await.unwrap();
        let mut victims = Vec::new();
        for prefix in *prefixes {
            match *prefix {
                "leader" => victims.push(cluster.node_leading_most_shards(&admin).await.unwrap()),
                prefix => victims.extend(cluster.node_names_with_prefix(prefix)),
            }
        }
        for name in &victims {
            cluster.kill(name).unwrap();
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        cluster.start_nodes(&victims).await.unwrap();
    }
    client.wait_for_acks(count).await.unwrap();
    client.stop().await;
    large_client.stop().await;
    let sent_after = begun.elapsed();
    cluster.wait_until_drained(&admin).await.unwrap();

    // Which requests a kill interrupts is chance. So also repeat the oldest ones, whose keys must
    // have outlived every kill and the delivery of their messages.
    let repeat = |load, count| {
        start(MailWorkload {
            count,
            pause: Duration::ZERO,
            ..load
        })
    };
    let mut repeats = [repeat(small, count.min(5_000)), repeat(large, 2)];
    for repeat in &mut repeats {
        repeat.wait_until_done().await.unwrap();
    }
    cluster.wait_until_drained(&admin).await.unwrap();

    let clients = [&client, &large_client, &repeats[0], &repeats[1]];
    let queued = check_queued_once(&clients, &sink).unwrap();
    let attempts = client.attempt_log.attempts().into_values().flatten();
    let unanswered = attempts
        .filter(|one| one.outcome == SubmissionOutcome::Unknown)
        .count();
    println!(
        "{queued} messages queued once in {sent_after:.1?}, with {} faults; {unanswered} requests \
         got no answer; refusals: {:?}",
        faults.len(),
        client.attempt_log.rejection_counts()
    );
    assert!(queued as u64 >= count);
    assert!(unanswered > 0, "no kill interrupted a request");
    assert_eq!(sink.messages_without_id(), Vec::<String>::new());
}

/// Returns a JSON request and a raw one, each of 25 MB.
fn large_requests() -> [ApiRequest; 2] {
    const REQUEST_BYTES: usize = 25_000_000;
    let (from, to) = (ApiAccess::SENDER, "r@d0.test");
    // Formatting the document by hand is much faster than serde in a test build.
    let json = format!(
        r#"{{"from": "{from}", "to": ["{to}"], "subject": "large", "text": "See the file.",
            "attachments": [{{"filename": "large.bin", "content": "{}"}}]}}"#,
        "QUJD".repeat(REQUEST_BYTES / 4)
    );
    let line = format!("{}\r\n", "x".repeat(78));
    let raw = format!(
        "Subject: large\r\n\r\n{}",
        line.repeat(REQUEST_BYTES / line.len())
    );
    [
        ApiRequest::json_text(json),
        ApiRequest::raw(from, to, raw.into()),
    ]
}

/// `SIZE=full` sends 50 requests of each kind.
#[tokio::test(flavor = "multi_thread")]
async fn large_requests_at_once_stay_within_the_memory_budget() {
    // Without a delivery node, the messages stay in the queue to be counted.
    let spec = ClusterSpec {
        queues: 1,
        edges: 1,
        deliveries: 0,
        ..ClusterSpec::with_default_nodes(&[("d0.test", 9)])
    };
    let (mut cluster, api) = start_with_api(spec).await.unwrap();
    let edge = cluster.node_process("edge-1").unwrap();
    let idle = edge.resident_memory_bytes().unwrap();
    let [json, raw] = large_requests();
    // JSON bodies are held in memory, and eight of them without a budget would exceed the limit.
    let bursts = [
        ("JSON", json, pick_by_test_size(8, 50)),
        ("raw", raw, pick_by_test_size(1, 50)),
    ];
    let mut sent = 0;
    for (kind, request, count) in bursts {
        let begun = Instant::now();
        let send = async |request| {
            let mut connection = ApiConnection::open(api.edges[0], &api.key).await?;
            connection.send(request).await
        };
        let sends = std::iter::repeat_n(request, count).map(send);
        for answer in futures::future::join_all(sends).await {
            answer.unwrap().unwrap();
            sent += 1;
        }
        let growth = edge.peak_resident_memory_bytes().unwrap() - idle;
        println!(
            "{count} {kind} requests of 25 MB in {:.1?}; the edge grew by {} MiB from {} MiB",
            begun.elapsed(),
            growth >> 20,
            idle >> 20
        );
        assert!(growth <= MEMORY_BUDGET_BYTES + UNCOUNTED_MEMORY_BYTES_MAX);
    }
    // A message is acknowledged when it is committed, but counted only when it is applied.
    let admin = cluster.admin_client().unwrap();
    let holds_all = async || cluster.queued_message_count(&admin).await.ok() == Some(sent);
    eventually("the queue holds all messages", holds_all).await;
}
