//! Single-bit corruption in a node's auxiliary files and in sealed metadata journals. `records`
//! covers log segments and metadata tables. The node must recover, or refuse to start with advice.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use harness::process::damage::{
    DAMAGED_NODE, NodeStartOutcome, STARTUP_REFUSAL_LOG_PHRASES, deliver_and_verify,
    file_sizes_recursive, queue_mail_and_stop_node, start_damaged_node, stop_damaged_node,
    wait_for_healthy_nodes,
};
use harness::process::records::flip_bit;
use harness::process::{Cluster, FakeNextHop, LoadGenerator, MailWorkload};
use harness::queue;
use harness::wait::hang_timeout;
use proto::v1::append_request::What;
use proto::v1::{self, AdminAction, ItemFilter};
use rpc::client::{AppendResult, QueueClient};

/// Interval between reads of a file whose content the test is waiting for.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a file must stay unchanged to count as stable. Nodes finish announcing themselves
/// within this time after startup.
const FILE_STABLE_PERIOD: Duration = Duration::from_secs(3);
/// The entries of a queue node's data directory. `LOCK` is empty; only the lock on it matters.
const DATA_DIR_ENTRIES: [&str; 8] = [
    "IDENTITY",
    "LOCK",
    "NODES",
    "history",
    "history-start",
    "log",
    "meta",
    "secret-owners.json",
];
/// Domain of undelivered mail that fills the metadata store.
const FILLER_DOMAIN: &str = "ballast.test";
/// Number of concurrent filler appends.
const CONCURRENT_APPENDS: usize = 16;
/// Items per filler message. Seven items with the maximum number of recipients make the largest
/// envelope that an edge may send.
const ITEMS_PER_MESSAGE: usize = 7;
const RECIPIENTS_PER_ITEM: usize = 100;

async fn cluster_with_queued_mail(sink: &FakeNextHop) -> (Cluster, LoadGenerator) {
    let load = MailWorkload::new(20, &["d0.test"]);
    queue_mail_and_stop_node(sink, "4MiB", load).await.unwrap()
}

async fn wait_for_content(file: &Path, wanted: &[u8]) {
    let until = Instant::now() + hang_timeout();
    while std::fs::read(file).unwrap() != wanted {
        assert!(Instant::now() < until, "{}", file.display());
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns a file's content once it has stopped changing.
async fn read_when_stable(file: &Path) -> Vec<u8> {
    let (mut read, mut since) = (std::fs::read(file).unwrap(), Instant::now());
    while since.elapsed() < FILE_STABLE_PERIOD {
        tokio::time::sleep(POLL_INTERVAL).await;
        let now = std::fs::read(file).unwrap();
        if now != read {
            (read, since) = (now, Instant::now());
        }
    }
    read
}

/// Corrupts each auxiliary file in a node's data directory. `IDENTITY` is covered in `records.rs`.
/// Incoming snapshots in `snap-in` are checksummed on every read (see the `snapshot` unit tests);
/// they exist too briefly to corrupt from outside, and startup discards the directory.
#[tokio::test(flavor = "multi_thread")]
async fn trap_9_corrupt_auxiliary_file_is_repaired_or_blocks_startup() {
    let sink = FakeNextHop::start().await.unwrap();
    let (mut cluster, client) = cluster_with_queued_mail(&sink).await;
    let data = cluster.data_dir(DAMAGED_NODE);
    let names = std::fs::read_dir(&data).unwrap().map(|entry| {
        let name = entry.unwrap().file_name();
        name.into_string().unwrap()
    });
    let mut names: Vec<String> = names.filter(|name| name != "snap-in").collect();
    names.sort();
    assert_eq!(
        names, DATA_DIR_ENTRIES,
        "a new file: what does damage of it do?"
    );
    assert_eq!(std::fs::read(data.join("LOCK")).unwrap(), b"");

    // Corrupt the node list in its checksum, middle and end. Each time, the control group's leader
    // must restore it.
    let nodes = data.join("NODES");
    assert_eq!(
        start_damaged_node(&mut cluster).await.unwrap(),
        NodeStartOutcome::Ready
    );
    let whole = read_when_stable(&nodes).await;
    stop_damaged_node(&mut cluster).await.unwrap();
    for at in [0, whole.len() / 2, whole.len() - 1] {
        flip_bit(&nodes, at).unwrap();
        assert_eq!(
            start_damaged_node(&mut cluster).await.unwrap(),
            NodeStartOutcome::Ready
        );
        wait_for_content(&nodes, &whole).await;
        stop_damaged_node(&mut cluster).await.unwrap();
    }

    // Corrupt the event history. The node must still start, because mail does not depend on it. The
    // history crates test the effect on events.
    for file in file_sizes_recursive(&data.join("history"))
        .unwrap()
        .into_keys()
    {
        let bytes = std::fs::metadata(&file).unwrap().len() as usize;
        if bytes > 0 {
            flip_bit(&file, bytes / 2).unwrap();
        }
    }
    flip_bit(&data.join("history-start"), 0).unwrap();
    // Nor does it depend on the owners of the Secrets, which the node derives again.
    flip_bit(&data.join("secret-owners.json"), 0).unwrap();
    assert_eq!(
        start_damaged_node(&mut cluster).await.unwrap(),
        NodeStartOutcome::Ready
    );
    stop_damaged_node(&mut cluster).await.unwrap();

    // Files that are never read must not prevent startup: half-written replacements, an uninstalled
    // snapshot and a corrupt spare segment.
    for name in ["IDENTITY.new", "NODES.new"] {
        std::fs::write(data.join(name), "postroad sto").unwrap();
    }
    let staged = data.join("snap-in/1");
    std::fs::create_dir_all(&staged).unwrap();
    std::fs::write(staged.join("0000000000000001"), "half of one").unwrap();
    let log = file_sizes_recursive(&data.join("log")).unwrap();
    let is_spare = |path: &&PathBuf| {
        let name = path.file_name().unwrap().to_string_lossy();
        name.starts_with("spare-")
    };
    flip_bit(log.keys().find(is_spare).unwrap(), 5_000).unwrap();
    assert_eq!(
        start_damaged_node(&mut cluster).await.unwrap(),
        NodeStartOutcome::Ready
    );
    assert!(!staged.exists(), "none outlives a start");
    stop_damaged_node(&mut cluster).await.unwrap();

    // A `QUARANTINED` file must keep the node from starting, even if the reason written in it is
    // corrupt.
    let aside = data.join("QUARANTINED");
    let reason = "this replica's rows differ from those of nodes [1, 3]: start a node with a new node id in its place";
    std::fs::write(&aside, reason).unwrap();
    flip_bit(&aside, 10).unwrap();
    let NodeStartOutcome::Refused(output) = start_damaged_node(&mut cluster).await.unwrap() else {
        panic!("it was put aside");
    };
    let has_advice = [
        "QUARANTINED): ",
        "this queue node is quarantined and cannot start",
        "new node id",
    ];
    assert!(
        has_advice.iter().all(|text| output.contains(text)),
        "{output}"
    );
    assert!(aside.exists());
    wait_for_healthy_nodes(&mut cluster).await.unwrap();
    std::fs::remove_file(&aside).unwrap();
    assert_eq!(
        start_damaged_node(&mut cluster).await.unwrap(),
        NodeStartOutcome::Ready
    );
    deliver_and_verify(&mut cluster, &[&client], &sink)
        .await
        .unwrap();
}

/// Returns the metadata journals, oldest first. All but the last are sealed.
fn metadata_journal_paths(data: &Path) -> Vec<PathBuf> {
    let number = |path: &PathBuf| -> Option<u64> {
        let digits = path.file_name()?.to_str()?.strip_suffix(".jnl")?;
        digits.parse().ok()
    };
    let entries = std::fs::read_dir(data.join("meta")).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    let mut journals: Vec<PathBuf> = paths.filter(|path| number(path).is_some()).collect();
    journals.sort_by_key(number);
    journals
}

/// Appends a message with an envelope of nearly 256 KiB, using maximum-length addresses.
async fn append_filler_message(client: &QueueClient) {
    let id = client.new_message_id(queue::unix_time_ms(), rand::random());
    let shard = client.current_topology().shard_of_message(id);
    let body = Bytes::from_static(b"Subject: ballast\r\n\r\n");
    let mut message = queue::sample_append_message(id, &format!("r@{FILLER_DOMAIN}"), &body);
    let recipient = |number: usize| v1::RecipientFacts {
        address: format!("{number:0>64}@{}.test", "x".repeat(250)),
        ..Default::default()
    };
    let item = |item: usize| v1::ItemFacts {
        destination: FILLER_DOMAIN.to_owned(),
        recipients: (item * RECIPIENTS_PER_ITEM..(item + 1) * RECIPIENTS_PER_ITEM)
            .map(recipient)
            .collect(),
        ..Default::default()
    };
    let facts = message.facts.as_mut().expect("they were just made");
    facts.items = (0..ITEMS_PER_MESSAGE).map(item).collect();
    let result = client.append(shard, What::Append(message)).await;
    // `AlreadyQueued` means that the response to the first attempt was lost.
    let taken = [AppendResult::Created, AppendResult::AlreadyQueued];
    assert!(taken.contains(&result), "{result:?}");
}

/// Appends until a journal is sealed, which fjall does after 64 MB.
async fn seal_a_journal(client: &QueueClient, data: &Path) {
    let until = Instant::now() + hang_timeout();
    let mut count = 0;
    while metadata_journal_paths(data).len() < 2 {
        assert!(Instant::now() < until, "{count} messages fill no journal");
        let appends = (0..CONCURRENT_APPENDS).map(|_| append_filler_message(client));
        futures::future::join_all(appends).await;
        count += CONCURRENT_APPENDS;
    }
    println!("{count} messages until a journal was sealed");
}

/// A sealed journal is fully synced and kept until all tables have its data, so any corruption,
/// even in its last batch, is data loss. fjall would skip that batch and all later ones.
#[tokio::test(flavor = "multi_thread")]
async fn trap_9_corrupt_sealed_metadata_journal_blocks_startup() {
    let sink = FakeNextHop::start().await.unwrap();
    let (mut cluster, client) = cluster_with_queued_mail(&sink).await;
    let appender = cluster.edge_role_client().unwrap();
    appender.wait_for_topology(hang_timeout()).await.unwrap();
    assert_eq!(
        start_damaged_node(&mut cluster).await.unwrap(),
        NodeStartOutcome::Ready
    );
    let data = cluster.data_dir(DAMAGED_NODE);
    seal_a_journal(&appender, &data).await;
    queue::wait_until_flushed(&cluster.admin_client().unwrap()).await;
    stop_damaged_node(&mut cluster).await.unwrap();
    let journals = metadata_journal_paths(&data);
    assert!(journals.len() >= 2, "{journals:?}");
    let sealed = &journals[0];
    let bytes = std::fs::read(sealed).unwrap();
    let end = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    // Corrupt the journal's first batch, its middle and its last batch in turn.
    for at in [40, end / 2, end - 20] {
        let before = file_sizes_recursive(&data).unwrap();
        flip_bit(sealed, at).unwrap();
        let NodeStartOutcome::Refused(output) = start_damaged_node(&mut cluster).await.unwrap()
        else {
            panic!("octet {at} of {end} is not missed");
        };
        println!("octet {at} of {end}: {output}");
        let name = sealed.file_name().unwrap().to_string_lossy();
        let has_advice = STARTUP_REFUSAL_LOG_PHRASES
            .iter()
            .all(|text| output.contains(text));
        assert!(has_advice && output.contains(&*name), "{output}");
        assert!(
            output.contains("was synced to disk but is now corrupt"),
            "{output}"
        );
        assert_eq!(
            file_sizes_recursive(&data).unwrap(),
            before,
            "nothing is deleted"
        );
        flip_bit(sealed, at).unwrap();
        assert!(std::fs::read(sealed).unwrap() == bytes, "nothing changed");
        wait_for_healthy_nodes(&mut cluster).await.unwrap();
        append_filler_message(&appender).await;
    }
    assert_eq!(
        start_damaged_node(&mut cluster).await.unwrap(),
        NodeStartOutcome::Ready
    );
    let admin = cluster.admin_client().unwrap();
    admin.wait_for_topology(hang_timeout()).await.unwrap();
    let ballast = ItemFilter {
        destination: FILLER_DOMAIN.to_owned(),
        ..ItemFilter::default()
    };
    let (items, more) = admin
        .admin_client()
        .list_queue_items(&ballast, 20_000)
        .await
        .unwrap();
    assert!(!more && items.len() > 1_000, "{} items", items.len());
    let items: Vec<_> = items.into_iter().filter_map(|i| i.item).collect();
    // These envelopes are large, so on a busy machine a full request would time out.
    for few in items.chunks(16) {
        admin
            .admin_client()
            .apply_action(AdminAction::Drop, few.to_vec(), "test", "ballast")
            .await
            .unwrap();
    }
    deliver_and_verify(&mut cluster, &[&client], &sink)
        .await
        .unwrap();
}
