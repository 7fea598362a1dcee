//! Load tests: large mail next to small, a dead destination next to a live one, and an idle
//! cluster.

use std::time::{Duration, Instant};

use harness::process::sink::FinalDotVerdict;
use harness::process::{
    Cluster, ClusterSpec, FakeNextHop, LoadGenerator, MailWorkload, check_delivery,
    pick_by_test_size,
};
use harness::wait::{check_time_limit, eventually, hang_timeout};
use proto::v1::ItemFilter;

/// Limit on each process's peak memory, in bytes.
const PROCESS_PEAK_MEMORY_BYTES_MAX: u64 = 512 << 20;

fn bytes_to_mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

#[tokio::test(flavor = "multi_thread")]
async fn big_mail_passes_beside_small_in_bounded_memory() {
    let sink = FakeNextHop::start().await.unwrap();
    let spec =
        ClusterSpec::with_default_nodes(&[("small.test", sink.port), ("big.test", sink.port)]);
    let mut cluster = Cluster::start(spec).await.unwrap();
    let admin = cluster.admin_client().unwrap();
    admin.wait_for_topology(hang_timeout()).await.unwrap();
    let (count, bytes) = pick_by_test_size((1_000, 20 << 20), (10_000, 50 << 20));
    let begun = Instant::now();
    let big = MailWorkload {
        first_id: 1_000_000,
        connections: 1,
        // Leave room for the `Received` header field, which counts towards the 50 MiB limit.
        size_range: (bytes - 4096, bytes - 4096),
        ..MailWorkload::new(1, &["big.test"])
    };
    let mut big = LoadGenerator::start(&cluster.edges, big);
    let mut small = LoadGenerator::start(&cluster.edges, MailWorkload::new(count, &["small.test"]));
    small.wait_until_done().await.unwrap();
    let small_acked = begun.elapsed();
    big.wait_until_done().await.unwrap();
    let big_acked = begun.elapsed();
    cluster.wait_until_drained(&admin).await.unwrap();
    println!(
        "{count} small acked after {small_acked:.1?}, {:.0} MiB in one after {big_acked:.1?}, all delivered after {:.1?}",
        bytes_to_mib(bytes as u64),
        begun.elapsed()
    );
    for client in [&small, &big] {
        let tally = check_delivery(client, &[&sink], &[]);
        println!("{tally}");
        tally.assert_ok();
        assert_eq!(tally.acked as u64, client.load.count);
    }
    for (name, peak) in cluster.peak_memory_bytes_by_node().unwrap() {
        println!("{name}: VmHWM {:.0} MiB", bytes_to_mib(peak));
        assert!(
            peak < PROCESS_PEAK_MEMORY_BYTES_MAX,
            "{name} had {peak} octets at once"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_destination_does_not_hold_up_another() {
    let sink = FakeNextHop::start().await.unwrap();
    // One destination refuses connections. The other accepts them but never greets, which ties up
    // the client.
    let nobody = free_port::free_port().unwrap();
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let spec = ClusterSpec::with_default_nodes(&[
        ("dead.test", nobody),
        ("silent.test", silent.local_addr().unwrap().port()),
        ("live.test", sink.port),
    ]);
    let cluster = Cluster::start(spec).await.unwrap();
    let admin = cluster.admin_client().unwrap();
    admin.wait_for_topology(hang_timeout()).await.unwrap();
    let count = pick_by_test_size(3_000, 50_000);
    let dead = MailWorkload {
        size_range: (300, 2_000),
        connections: pick_by_test_size(10, 50),
        ..MailWorkload::new(count, &["dead.test", "silent.test"])
    };
    let mut dead = LoadGenerator::start(&cluster.edges, dead);
    let live = MailWorkload {
        first_id: 1_000_000,
        connections: 1,
        pause: Duration::from_millis(100),
        ..MailWorkload::new(40, &["live.test"])
    };
    dead.wait_until_done().await.unwrap();
    // The 250 is sent at commit, but messages are counted only once applied.
    let holds_all = async || cluster.queued_message_count(&admin).await.unwrap() == count;
    eventually("all of them wait", holds_all).await;
    let mut live = LoadGenerator::start(&cluster.edges, live);
    live.wait_until_done().await.unwrap();
    // The silent destination ties up its connections for longer than this waits.
    eventually("the other mail arrives", async || {
        sink.distinct_message_count() == 40
    })
    .await;
    let mut times: Vec<Duration> = live
        .attempt_log
        .attempts()
        .iter()
        .map(|(id, attempts)| {
            let begun = attempts[0].started;
            let at = sink
                .first_accepted_at(*id)
                .expect("it arrives all the same");
            at.saturating_duration_since(begun)
        })
        .collect();
    times.sort();

    for (name, peak) in cluster.peak_memory_bytes_by_node().unwrap() {
        println!("{name}: VmHWM {:.0} MiB", bytes_to_mib(peak));
        assert!(
            peak < PROCESS_PEAK_MEMORY_BYTES_MAX,
            "{name} had {peak} octets at once"
        );
    }
    let (median, worst) = (times[times.len() / 2], times[times.len() - 1]);
    check_time_limit("median delivery time", median, Duration::from_secs(1)).unwrap();
    check_time_limit("worst delivery time", worst, Duration::from_secs(5)).unwrap();
}

/// Checks that deferred mail is retried when it is due, even though no other activity wakes the
/// cluster.
#[tokio::test(flavor = "multi_thread")]
async fn deferred_mail_of_an_idle_cluster_is_tried_again_when_it_is_due() {
    let seen = parking_lot::Mutex::new(std::collections::BTreeSet::new());
    let once = move |id| match seen.lock().insert(id) {
        true => FinalDotVerdict::Defer,
        false => FinalDotVerdict::Accept,
    };
    let sink = FakeNextHop::start_with_verdicts(Box::new(once), Duration::ZERO)
        .await
        .unwrap();
    let mut cluster = Cluster::start(ClusterSpec::with_default_nodes(&[("d0.test", sink.port)]))
        .await
        .unwrap();
    let admin = cluster.admin_client().unwrap();
    admin.wait_for_topology(hang_timeout()).await.unwrap();
    let mut client = LoadGenerator::start(
        &cluster.edges,
        MailWorkload {
            connections: 1,
            ..MailWorkload::new(1, &["d0.test"])
        },
    );
    client.wait_until_done().await.unwrap();
    eventually("the retry", async || sink.first_accepted_at(0).is_some()).await;
    let deferred = sink.deferral_times(0);
    let wait = sink
        .first_accepted_at(0)
        .expect("it is tried again")
        .duration_since(deferred[0]);

    assert_eq!(deferred.len(), 1);
    // The declared delay is 30 s, with 10 % of jitter.
    assert!(wait >= Duration::from_secs(27), "too soon: {wait:?}");
    check_time_limit("the retry", wait, Duration::from_secs(40)).unwrap();
    let is_empty = async || cluster.queued_message_count(&admin).await.unwrap() == 0;
    eventually("an empty queue", is_empty).await;
    let (left, _) = admin
        .admin_client()
        .list_queue_items(&ItemFilter::default(), 10)
        .await
        .unwrap();
    assert!(left.is_empty(), "{left:#?}");
    cluster.check_all_running().unwrap();
}
