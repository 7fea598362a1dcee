//! Full-disk tests. Each queue node has its own small file system, which needs root and loop
//! devices. The tests fail without them; `POSTROAD_SKIP_DISKS=1` skips them.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use harness::child::run;
use harness::process::disk::{SmallDisk, can_mount};
use harness::process::{Client, Cluster, Load, Sink, Spec, check_delivery, size};
use rpc::client::QueueClient;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

/// Timeout for all waits.
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
/// Poll interval.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// More messages than these disks hold.
const UNREACHABLE_COUNT: u64 = 1_000_000;
/// Recipients of a message that is meant to fill the metadata store: about 40 messages fill a
/// memtable.
const RECIPIENTS: usize = 400;
/// Timeout for a filler message's 250. An edge delays the reply while the queue is unavailable.
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns a spec with queue nodes on disks of these sizes in MiB. The queue may use all but 16 MiB
/// of each.
fn on_small_disks(sink: &Sink, mebibytes: [u64; 3]) -> (Spec, [SmallDisk; 3], TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let mut spec = Spec::full(&[("d0.test", sink.port), ("d1.test", sink.port)]);
    let disks = [1, 2, 3].map(|id: usize| {
        let (name, size) = (format!("queue-{id}"), mebibytes[id - 1]);
        let disk = SmallDisk::mount(dir.path(), &name, size).unwrap();
        let allowed = format!("{}MiB", size - 16);
        let args = ["--disk-bytes", &allowed, "--segment-bytes", "2MiB"];
        spec = spec.clone().with_args(&name, &args);
        spec.data.insert(name, disk.path().join("data"));
        disk
    });
    (spec, disks, dir)
}

fn load(count: u64) -> Load {
    Load {
        size_range: (60_000, 120_000),
        ..Load::new(count, &["d0.test", "d1.test"])
    }
}

/// Returns the IDs of the queue nodes that report a full disk.
async fn full_nodes(admin: &QueueClient) -> Vec<u64> {
    let statuses = admin.admin().statuses().await;
    let statuses = statuses.into_iter().filter_map(|(_, status)| status.ok());
    let full = statuses.filter(|s| s.disk.as_ref().is_some_and(|d| d.full));
    full.map(|s| s.node).collect()
}

/// Describes each node's disk usage and limit in MiB.
async fn disks(admin: &QueueClient) -> BTreeMap<u64, String> {
    let statuses = admin.admin().statuses().await;
    let statuses = statuses.into_iter().filter_map(|(_, status)| status.ok());
    statuses
        .map(|s| {
            let d = s.disk.unwrap_or_default();
            let (used, limit) = (d.used_bytes >> 20, d.limit_bytes >> 20);
            (s.node, format!("{used}/{limit} MiB, full: {}", d.full))
        })
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn full_queue_replies_452_and_recovers_when_drained() {
    if !can_mount() {
        return;
    }
    let sink = Sink::start().await.unwrap();
    let (spec, _disks, _dir) = on_small_disks(&sink, [144, 144, 80]);
    let mut cluster = Cluster::start_without(spec, "delivery-").await.unwrap();
    let admin = cluster.admin().unwrap();
    admin.ready(Duration::from_secs(10)).await.unwrap();
    // Send slowly enough to observe the disks filling.
    let slow = Load {
        pause: Duration::from_millis(80),
        ..load(UNREACHABLE_COUNT)
    };
    let mut client = Client::start(&cluster.edges, slow);

    // With one replica full, mail is still accepted.
    let begun = Instant::now();
    while full_nodes(&admin).await != [3] {
        cluster.check_all_running().unwrap();
        assert_eq!(client.attempt_log.refusals(), BTreeMap::new());
        assert!(begun.elapsed() < WAIT_TIMEOUT, "{:?}", disks(&admin).await);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let one_full = client.attempt_log.acked();
    println!(
        "one full after {one_full} messages: {:?}",
        disks(&admin).await
    );
    client
        .wait_for_acks(one_full + 100, WAIT_TIMEOUT)
        .await
        .unwrap();
    assert_eq!(
        client.attempt_log.refusals(),
        BTreeMap::new(),
        "one full disk is nobody's trouble"
    );

    // With two replicas full, clients get temporary rejections.
    while client.attempt_log.refusals().is_empty() {
        cluster.check_all_running().unwrap();
        assert!(begun.elapsed() < WAIT_TIMEOUT, "{:?}", disks(&admin).await);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    client.stop().await;
    let refusals = client.attempt_log.refusals();
    println!(
        "refused after {} messages: {:?}, {refusals:?}",
        client.attempt_log.acked(),
        disks(&admin).await
    );
    // A full node that waits too long for space reopens its store, and reports no status meanwhile.
    while full_nodes(&admin).await.len() < 2 {
        cluster.check_all_running().unwrap();
        assert!(begun.elapsed() < WAIT_TIMEOUT, "{:?}", disks(&admin).await);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    assert!(
        refusals.keys().all(|text| text.starts_with("452 4.3.1")),
        "{refusals:?}"
    );

    // Start the delivery nodes. Their results must still commit on the full queue and free space.
    let drain = Instant::now();
    for name in cluster.names("delivery-") {
        cluster.spawn(&name).unwrap();
    }
    cluster
        .wait_until_drained(&admin, WAIT_TIMEOUT)
        .await
        .unwrap();
    println!(
        "drained in {:.1?}: {:?}",
        drain.elapsed(),
        disks(&admin).await
    );
    let tally = check_delivery(&client, &[&sink], &[]);
    println!("{tally}");
    tally.assert_ok();
    let mut after = Client::start(
        &cluster.edges,
        Load {
            first_id: 2 * UNREACHABLE_COUNT,
            ..load(200)
        },
    );
    after.wait_until_done(WAIT_TIMEOUT).await.unwrap();
    println!("200 more after {:.1?}", drain.elapsed());
    cluster
        .wait_until_drained(&admin, WAIT_TIMEOUT)
        .await
        .unwrap();
    let tally = check_delivery(&after, &[&sink], &[]);
    tally.assert_ok();
    assert_eq!(tally.acked, 200);
    // Wait until only node 3, which has the smallest disk, is full. It is sent nothing that the
    // other nodes can commit without it, including delivery results, so it stays full until
    // replaced (`docs/operation.md`, Disks).
    while full_nodes(&admin).await.iter().any(|id| *id != 3) {
        cluster.check_all_running().unwrap();
        assert!(drain.elapsed() < WAIT_TIMEOUT, "{:?}", disks(&admin).await);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    println!(
        "two have room after {:.1?}: {:?}",
        drain.elapsed(),
        disks(&admin).await
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn externally_filled_disks_recover_without_loss() {
    if !can_mount() {
        return;
    }
    let sink = Sink::start().await.unwrap();
    let (spec, disks, _dir) = on_small_disks(&sink, [144, 144, 144]);
    let mut cluster = Cluster::start(spec).await.unwrap();
    let admin = cluster.admin().unwrap();
    admin.ready(Duration::from_secs(10)).await.unwrap();
    let steady = Load {
        size_range: (2_000, 20_000),
        pause: Duration::from_millis(20),
        ..load(UNREACHABLE_COUNT)
    };
    let mut client = Client::start(&cluster.edges, steady);
    // Keep the disks full for longer than a state flush plus the five-second reopen delay. At full
    // size, also longer than the hung-disk timeout.
    let held = size(Duration::from_secs(8), Duration::from_secs(45));
    for filled in [&disks[..1], &disks[..]] {
        let before = client.attempt_log.acked();
        client
            .wait_for_acks(before + 200, WAIT_TIMEOUT)
            .await
            .unwrap();
        let others: Vec<_> = filled.iter().map(|disk| disk.fill().unwrap()).collect();
        let begun = Instant::now();
        tokio::time::sleep(held).await;
        cluster.check_all_running().unwrap();
        let meanwhile = client.attempt_log.acked();
        for file in others {
            std::fs::remove_file(file).unwrap();
        }
        let back = Instant::now();
        client
            .wait_for_acks(client.attempt_log.acked() + 200, WAIT_TIMEOUT)
            .await
            .unwrap();
        println!(
            "{} of 3 disks full for {held:.0?}: nobody got 250 for {:.1?}; {meanwhile} messages before space returned, 200 more {:.1?} \
             after; refusals so far {:?}",
            filled.len(),
            client.attempt_log.longest_ack_gap(begun, Instant::now()),
            back.elapsed(),
            client.attempt_log.refusals()
        );
    }
    client.stop().await;
    cluster
        .wait_until_drained(&admin, WAIT_TIMEOUT)
        .await
        .unwrap();
    let tally = check_delivery(&client, &[&sink], &[]);
    println!("{tally}");
    tally.assert_ok();
    cluster.check_all_running().unwrap();
}

/// Sends one message to [`RECIPIENTS`] long addresses. Returns whether it was accepted.
async fn send_to_many(port: u16, domain: &str) -> bool {
    let recipient = |number: usize| format!("RCPT TO:<{number:064}@{domain}>\r\n");
    let recipients: String = (0..RECIPIENTS).map(recipient).collect();
    let dialogue = [
        ("", 1, "220"),
        ("EHLO client.test\r\n", 1, "250"),
        ("MAIL FROM:<sender@client.test>\r\n", 1, "250"),
        (recipients.as_str(), RECIPIENTS, "250"),
        ("DATA\r\n", 1, "354"),
        ("From: sender@client.test\r\n\r\nHello\r\n.\r\n", 1, "250"),
    ];
    let session = async {
        let (reader, mut writer) = TcpStream::connect(("127.0.0.1", port))
            .await
            .ok()?
            .into_split();
        let mut lines = BufReader::new(reader).lines();
        for (commands, mut replies, code) in dialogue {
            writer.write_all(commands.as_bytes()).await.ok()?;
            while replies > 0 {
                let line = lines.next_line().await.ok()??;
                assert!(!line.starts_with('5'), "{line}");
                replies -= usize::from(line.strip_prefix(code)?.starts_with(' '));
            }
        }
        Some(())
    };
    tokio::time::timeout(REPLY_TIMEOUT, session).await == Ok(Some(()))
}

/// Moves the tables of a node's metadata store to `to`. The journal and log stay, so only fjall's
/// background threads write there. On a shared disk, any writer could hit the limit first.
async fn move_tables(cluster: &mut Cluster, node: &str, to: &Path) {
    cluster.terminate(node, WAIT_TIMEOUT).await.unwrap();
    let tables = cluster.data_dir(node).join("meta/keyspaces");
    run(Command::new("mv").arg(&tables).arg(to)).unwrap();
    std::os::unix::fs::symlink(to, tables).unwrap();
    cluster.spawn(node).unwrap();
    cluster.wait_until_ready(node).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_poisoned_store_opens_again_after_a_full_disk_but_not_after_another_failure() {
    if !can_mount() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let disk = SmallDisk::mount(dir.path(), "tables", 48).unwrap();
    let sink = Sink::start().await.unwrap();
    let (node, domain) = ("queue-1", format!("{0}.{0}.{0}.test", "d".repeat(58)));
    let spec = Spec {
        queues: 1,
        edges: 1,
        deliveries: 0,
        ..Spec::full(&[(domain.as_str(), sink.port)])
    };
    let mut cluster = Cluster::start(spec).await.unwrap();
    let (edge, tables) = (cluster.edges[0], disk.path().join("keyspaces"));
    move_tables(&mut cluster, node, &tables).await;

    let filler = disk.fill().unwrap();
    let (begun, mut accepted) = (Instant::now(), 0);
    while !cluster
        .full_log(node)
        .unwrap()
        .contains("the replica node is opened again")
    {
        cluster.check_all_running().unwrap();
        assert!(begun.elapsed() < WAIT_TIMEOUT, "the store did not close");
        accepted += u64::from(send_to_many(edge, &domain).await);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let log = cluster.full_log(node).unwrap();
    assert!(log.contains("has no space left (Worker #"), "{log}");
    std::fs::remove_file(filler).unwrap();
    cluster.wait_until_ready(node).await.unwrap();
    let admin = cluster.admin().unwrap();
    let begun = Instant::now();
    while cluster.queued(&admin).await.unwrap_or(0) < accepted {
        assert!(begun.elapsed() < WAIT_TIMEOUT, "accepted mail is missing");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    while !send_to_many(edge, &domain).await {
        cluster.check_all_running().unwrap();
        assert!(begun.elapsed() < WAIT_TIMEOUT, "no mail is accepted");
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    // Fill the disk again, but also make the directories immutable. The write then fails for a
    // reason other than space, and the node must stop.
    let immutable = [
        "-ignore_readdir_race",
        "-type",
        "d",
        "-exec",
        "chattr",
        "+i",
        "{}",
        "+",
    ];
    run(Command::new("find").arg(&tables).args(immutable)).unwrap();
    disk.fill().unwrap();
    let process = cluster.process(node).unwrap();
    let begun = Instant::now();
    while process.ended().unwrap().is_none() {
        assert!(begun.elapsed() < WAIT_TIMEOUT, "the node did not stop");
        send_to_many(edge, &domain).await;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    assert!(!process.wait_for_exit(WAIT_TIMEOUT).await.unwrap().success());
    let log = cluster.full_log(node).unwrap();
    assert!(log.contains("the metadata store failed (Worker #"), "{log}");
}
