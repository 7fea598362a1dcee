//! Full-disk tests. Each queue node has its own small file system, which needs root and loop
//! devices.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use harness::child::run;
use harness::process::disk::{SmallDisk, has_small_disks};
use harness::process::{
    Cluster, ClusterSpec, FakeNextHop, LoadGenerator, MailWorkload, check_delivery,
    pick_by_test_size,
};
use harness::wait::{Deadline, hang_timeout};
use rpc::client::QueueClient;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

/// Interval between polls of the nodes' disk and queue status.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A number of messages larger than the test disks can hold, so that the client keeps sending until
/// it is stopped.
const UNLIMITED_MESSAGE_COUNT: u64 = 1_000_000;
/// Recipients of a message that is meant to fill the metadata store: about 40 messages fill a
/// memtable.
const FILLER_MESSAGE_RECIPIENTS: usize = 400;
/// How long to wait for a filler message's 250 while the queue may be unavailable. An edge delays
/// the reply for that time.
const FILLER_MESSAGE_REPLY_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns a spec with queue nodes on disks of these sizes in MiB. The queue may use all but 16 MiB
/// of each.
fn spec_with_small_disks(
    sink: &FakeNextHop,
    mebibytes: [u64; 3],
) -> (ClusterSpec, [SmallDisk; 3], TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let mut spec =
        ClusterSpec::with_default_nodes(&[("d0.test", sink.port), ("d1.test", sink.port)]);
    spec.may_fill_disks = true;
    let disks = [1, 2, 3].map(|id: usize| {
        let (name, size) = (format!("queue-{id}"), mebibytes[id - 1]);
        let disk = SmallDisk::mount(dir.path(), &name, size).unwrap();
        let allowed = format!("{}MiB", size - 16);
        let args = ["--disk-bytes", &allowed, "--segment-bytes", "2MiB"];
        spec = spec.clone().with_node_args(&name, &args);
        spec.data.insert(name, disk.path().join("data"));
        disk
    });
    (spec, disks, dir)
}

fn large_message_load(count: u64) -> MailWorkload {
    MailWorkload {
        size_range: (60_000, 120_000),
        ..MailWorkload::new(count, &["d0.test", "d1.test"])
    }
}

/// Returns the IDs of the queue nodes that report a full disk.
async fn nodes_with_full_disk(admin: &QueueClient) -> Vec<u64> {
    let statuses = admin.admin_client().all_node_statuses().await;
    let statuses = statuses.into_iter().filter_map(|(_, status)| status.ok());
    let full = statuses.filter(|s| s.disk.as_ref().is_some_and(|d| d.full));
    full.map(|s| s.node).collect()
}

/// Describes each node's disk usage and limit in MiB.
async fn describe_disk_usage(admin: &QueueClient) -> BTreeMap<u64, String> {
    let statuses = admin.admin_client().all_node_statuses().await;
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
    if !has_small_disks() {
        return;
    }
    let sink = FakeNextHop::start().await.unwrap();
    let (spec, _disks, _dir) = spec_with_small_disks(&sink, [144, 144, 80]);
    let mut cluster = Cluster::start_except_prefix(spec, "delivery-")
        .await
        .unwrap();
    let admin = cluster.admin_client().unwrap();
    admin.wait_for_topology(hang_timeout()).await.unwrap();
    // Send slowly enough to observe the disks filling.
    let slow = MailWorkload {
        pause: Duration::from_millis(80),
        ..large_message_load(UNLIMITED_MESSAGE_COUNT)
    };
    let mut client = LoadGenerator::start(&cluster.edges, slow);

    // With one replica full, mail is still accepted.
    let begun = Instant::now();
    while nodes_with_full_disk(&admin).await != [3] {
        cluster.check_all_running().unwrap();
        assert_eq!(client.attempt_log.rejection_counts(), BTreeMap::new());
        assert!(
            begun.elapsed() < hang_timeout(),
            "{:?}",
            describe_disk_usage(&admin).await
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let one_full = client.attempt_log.acked_count();
    println!(
        "one full after {one_full} messages: {:?}",
        describe_disk_usage(&admin).await
    );
    client.wait_for_acks(one_full + 100).await.unwrap();
    assert_eq!(
        client.attempt_log.rejection_counts(),
        BTreeMap::new(),
        "one full disk is nobody's trouble"
    );

    // With two replicas full, clients get temporary rejections.
    let begun = Instant::now();
    while client.attempt_log.rejection_counts().is_empty() {
        cluster.check_all_running().unwrap();
        assert!(
            begun.elapsed() < hang_timeout(),
            "{:?}",
            describe_disk_usage(&admin).await
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    client.stop().await;
    let refusals = client.attempt_log.rejection_counts();
    println!(
        "refused after {} messages: {:?}, {refusals:?}",
        client.attempt_log.acked_count(),
        describe_disk_usage(&admin).await
    );
    // A full node that waits too long for space reopens its store, and reports no status meanwhile.
    while nodes_with_full_disk(&admin).await.len() < 2 {
        cluster.check_all_running().unwrap();
        assert!(
            begun.elapsed() < hang_timeout(),
            "{:?}",
            describe_disk_usage(&admin).await
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    assert!(
        refusals.keys().all(|text| text.starts_with("452 4.3.1")),
        "{refusals:?}"
    );

    // Start the delivery nodes. Their results must still commit on the full queue and free space.
    let drain = Instant::now();
    for name in cluster.node_names_with_prefix("delivery-") {
        cluster.spawn_node(&name).unwrap();
    }
    cluster.wait_until_drained(&admin).await.unwrap();
    println!(
        "drained in {:.1?}: {:?}",
        drain.elapsed(),
        describe_disk_usage(&admin).await
    );
    let tally = check_delivery(&client, &[&sink], &[]);
    println!("{tally}");
    tally.assert_ok();
    let mut after = LoadGenerator::start(
        &cluster.edges,
        MailWorkload {
            first_id: 2 * UNLIMITED_MESSAGE_COUNT,
            ..large_message_load(200)
        },
    );
    after.wait_until_done().await.unwrap();
    println!("200 more after {:.1?}", drain.elapsed());
    cluster.wait_until_drained(&admin).await.unwrap();
    let tally = check_delivery(&after, &[&sink], &[]);
    tally.assert_ok();
    assert_eq!(tally.acked, 200);
    // Wait until only node 3, which has the smallest disk, is full. It is sent nothing that the
    // other nodes can commit without it, including delivery results, so it stays full until
    // replaced (`docs/operations/nodes.md`, Disks).
    let deadline = Deadline::start();
    while nodes_with_full_disk(&admin).await.iter().any(|id| *id != 3) {
        cluster.check_all_running().unwrap();
        assert!(
            deadline.is_ahead(),
            "{:?}",
            describe_disk_usage(&admin).await
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    println!(
        "two have room after {:.1?}: {:?}",
        drain.elapsed(),
        describe_disk_usage(&admin).await
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn externally_filled_disks_recover_without_loss() {
    if !has_small_disks() {
        return;
    }
    let sink = FakeNextHop::start().await.unwrap();
    let (spec, disks, _dir) = spec_with_small_disks(&sink, [144, 144, 144]);
    let mut cluster = Cluster::start(spec).await.unwrap();
    let admin = cluster.admin_client().unwrap();
    admin.wait_for_topology(hang_timeout()).await.unwrap();
    let steady = MailWorkload {
        size_range: (2_000, 20_000),
        pause: Duration::from_millis(20),
        ..large_message_load(UNLIMITED_MESSAGE_COUNT)
    };
    let mut client = LoadGenerator::start(&cluster.edges, steady);
    // Keep the disks full for longer than a state flush plus the five-second reopen delay. At full
    // size, also longer than the hung-disk timeout.
    let held = pick_by_test_size(Duration::from_secs(8), Duration::from_secs(45));
    for filled in [&disks[..1], &disks[..]] {
        let before = client.attempt_log.acked_count();
        client.wait_for_acks(before + 200).await.unwrap();
        let others: Vec<_> = filled.iter().map(|disk| disk.fill().unwrap()).collect();
        let begun = Instant::now();
        tokio::time::sleep(held).await;
        cluster.check_all_running().unwrap();
        let meanwhile = client.attempt_log.acked_count();
        for file in others {
            std::fs::remove_file(file).unwrap();
        }
        let back = Instant::now();
        client
            .wait_for_acks(client.attempt_log.acked_count() + 200)
            .await
            .unwrap();
        println!(
            "{} of 3 disks full for {held:.0?}: nobody got 250 for {:.1?}; {meanwhile} messages before space returned, 200 more {:.1?} \
             after; refusals so far {:?}",
            filled.len(),
            client.attempt_log.longest_ack_gap(begun, Instant::now()),
            back.elapsed(),
            client.attempt_log.rejection_counts()
        );
    }
    client.stop().await;
    cluster.wait_until_drained(&admin).await.unwrap();
    let tally = check_delivery(&client, &[&sink], &[]);
    println!("{tally}");
    tally.assert_ok();
    cluster.check_all_running().unwrap();
}

/// Sends one message to [`FILLER_MESSAGE_RECIPIENTS`] long addresses. Returns whether it was
/// accepted.
async fn send_to_many_recipients(port: u16, domain: &str, patience: Duration) -> bool {
    let recipient = |number: usize| format!("RCPT TO:<{number:064}@{domain}>\r\n");
    let recipients: String = (0..FILLER_MESSAGE_RECIPIENTS).map(recipient).collect();
    let dialogue = [
        ("", 1, "220"),
        ("EHLO client.test\r\n", 1, "250"),
        ("MAIL FROM:<sender@client.test>\r\n", 1, "250"),
        (recipients.as_str(), FILLER_MESSAGE_RECIPIENTS, "250"),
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
    tokio::time::timeout(patience, session).await == Ok(Some(()))
}

/// Moves the tables of a node's metadata store to `to`. The journal and log stay, so only fjall's
/// background threads write there. On a shared disk, any writer could hit the limit first.
async fn move_metadata_tables(cluster: &mut Cluster, node: &str, to: &Path) {
    cluster.terminate(node).await.unwrap();
    let tables = cluster.data_dir(node).join("meta/keyspaces");
    run(Command::new("mv").arg(&tables).arg(to)).unwrap();
    std::os::unix::fs::symlink(to, tables).unwrap();
    cluster.spawn_node(node).unwrap();
    cluster.wait_until_ready(node).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_poisoned_store_opens_again_after_a_full_disk_but_not_after_another_failure() {
    if !has_small_disks() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let disk = SmallDisk::mount(dir.path(), "tables", 48).unwrap();
    let sink = FakeNextHop::start().await.unwrap();
    let (node, domain) = ("queue-1", format!("{0}.{0}.{0}.test", "d".repeat(58)));
    let spec = ClusterSpec {
        queues: 1,
        edges: 1,
        deliveries: 0,
        ..ClusterSpec::with_default_nodes(&[(domain.as_str(), sink.port)])
    };
    let mut cluster = Cluster::start(spec).await.unwrap();
    let (edge, tables) = (cluster.edges[0], disk.path().join("keyspaces"));
    move_metadata_tables(&mut cluster, node, &tables).await;

    let filler = disk.fill().unwrap();
    let (begun, mut accepted) = (Instant::now(), 0);
    while !cluster
        .full_log(node)
        .unwrap()
        .contains("reopening the queue node's storage")
    {
        cluster.check_all_running().unwrap();
        assert!(begun.elapsed() < hang_timeout(), "the store did not close");
        accepted +=
            u64::from(send_to_many_recipients(edge, &domain, FILLER_MESSAGE_REPLY_TIMEOUT).await);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let log = cluster.full_log(node).unwrap();
    assert!(
        log.contains("no disk space left for the metadata store (Worker #"),
        "{log}"
    );
    std::fs::remove_file(filler).unwrap();
    cluster.wait_until_ready(node).await.unwrap();
    let admin = cluster.admin_client().unwrap();
    let begun = Instant::now();
    while cluster.queued_message_count(&admin).await.unwrap_or(0) < accepted {
        assert!(begun.elapsed() < hang_timeout(), "accepted mail is missing");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    while !send_to_many_recipients(edge, &domain, hang_timeout()).await {
        cluster.check_all_running().unwrap();
        assert!(begun.elapsed() < hang_timeout(), "no mail is accepted");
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
    let process = cluster.node_process(node).unwrap();
    let begun = Instant::now();
    while process.try_wait().unwrap().is_none() {
        assert!(begun.elapsed() < hang_timeout(), "the node did not stop");
        send_to_many_recipients(edge, &domain, FILLER_MESSAGE_REPLY_TIMEOUT).await;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    assert!(!process.wait_for_exit().await.unwrap().success());
    let log = cluster.full_log(node).unwrap();
    // A table that was already being written runs out of space first. Then the reopening fails.
    let is_cause = |line: &str| {
        line.contains("the metadata store failed (") && line.contains("PermissionDenied")
    };
    assert!(log.lines().any(is_cause), "{log}");
}
