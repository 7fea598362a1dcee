//! One byte of one node's disk is not what was written, in a file that is neither a segment of the log nor a table of the
//! metadata (those are in `records`): the files beside them, and a journal of the metadata that was sealed. The node does
//! without it, or stays away with a text that says what to do.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use harness::process::damage::{
    DAMAGED_NODE, FLUSH_WAIT, REFUSAL_PHRASES, StartOutcome, WAIT_TIMEOUT, all_files, deliver,
    fill_and_stop, start, stop, wait_for_healthy_nodes,
};
use harness::process::records::flip_bit;
use harness::process::{Client, Cluster, Load, Sink};
use harness::queue;
use proto::client::{AppendResult, QueueClient};
use proto::v1::append_request::What;
use proto::v1::{self, AdminAction, ItemFilter};

/// Between two looks.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Nodes say all that there is to say of themselves within this after a start.
const QUIET_PERIOD: Duration = Duration::from_secs(3);
/// What a queue node has in its data directory. LOCK is empty, and what counts is who holds it.
const FILES: [&str; 7] = [
    "IDENTITY",
    "LOCK",
    "NODES",
    "history",
    "history-start",
    "log",
    "meta",
];
/// Domain of mail that fills the metadata and is never delivered.
const BALLAST: &str = "ballast.test";
/// Appends of it at a time.
const CONCURRENT_APPENDS: usize = 16;
/// Recipients of such a message: seven items with as many as one may have. As much as an edge may say of one message.
const ITEMS: usize = 7;
const RECIPIENTS_PER_ITEM: usize = 100;

async fn some_mail(sink: &Sink) -> (Cluster, Client) {
    let load = Load::new(20, &["d0.test"]);
    fill_and_stop(sink, "4MiB", load).await.unwrap()
}

async fn wait_for_content(file: &Path, wanted: &[u8]) {
    let until = Instant::now() + WAIT_TIMEOUT;
    while std::fs::read(file).unwrap() != wanted {
        assert!(Instant::now() < until, "{}", file.display());
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// What a file holds when nothing has changed it for a while.
async fn read_when_stable(file: &Path) -> Vec<u8> {
    let (mut read, mut since) = (std::fs::read(file).unwrap(), Instant::now());
    while since.elapsed() < QUIET_PERIOD {
        tokio::time::sleep(POLL_INTERVAL).await;
        let now = std::fs::read(file).unwrap();
        if now != read {
            (read, since) = (now, Instant::now());
        }
    }
    read
}

/// IDENTITY is in `damage`. What rots in `snap-in` while a snapshot is received is told by a checksum each time that it is
/// read (unit tests `snapshot`); that takes seconds, which no test hits from outside, and no start believes any of it.
#[tokio::test(flavor = "multi_thread")]
async fn trap_9_corrupt_auxiliary_file_is_repaired_or_blocks_startup() {
    let sink = Sink::start().await.unwrap();
    let (mut cluster, client) = some_mail(&sink).await;
    let data = cluster.data(DAMAGED_NODE);
    let names = std::fs::read_dir(&data).unwrap().map(|entry| {
        let name = entry.unwrap().file_name();
        name.into_string().unwrap()
    });
    let mut names: Vec<String> = names.filter(|name| name != "snap-in").collect();
    names.sort();
    assert_eq!(names, FILES, "a new file: what does damage of it do?");
    assert_eq!(std::fs::read(data.join("LOCK")).unwrap(), b"");

    // Who the other nodes are: the control group's leader says it again. In the checksum, in the middle, at the end.
    let nodes = data.join("NODES");
    assert_eq!(start(&mut cluster).await.unwrap(), StartOutcome::Ready);
    let whole = read_when_stable(&nodes).await;
    stop(&mut cluster).await.unwrap();
    for at in [0, whole.len() / 2, whole.len() - 1] {
        flip_bit(&nodes, at).unwrap();
        assert_eq!(start(&mut cluster).await.unwrap(), StartOutcome::Ready);
        wait_for_content(&nodes, &whole).await;
        stop(&mut cluster).await.unwrap();
    }

    // Mail does not depend on the history. Its crates test what damage does to events.
    for file in all_files(&data.join("history")).unwrap().into_keys() {
        let bytes = std::fs::metadata(&file).unwrap().len() as usize;
        if bytes > 0 {
            flip_bit(&file, bytes / 2).unwrap();
        }
    }
    flip_bit(&data.join("history-start"), 0).unwrap();
    assert_eq!(start(&mut cluster).await.unwrap(), StartOutcome::Ready);
    stop(&mut cluster).await.unwrap();

    // What nobody reads: a file that was being replaced when a process died, a snapshot that was never installed, the room
    // of a segment that is yet to be.
    for name in ["IDENTITY.new", "NODES.new"] {
        std::fs::write(data.join(name), "postroad sto").unwrap();
    }
    let staged = data.join("snap-in/1");
    std::fs::create_dir_all(&staged).unwrap();
    std::fs::write(staged.join("0000000000000001"), "half of one").unwrap();
    let log = all_files(&data.join("log")).unwrap();
    let is_spare = |path: &&PathBuf| {
        let name = path.file_name().unwrap().to_string_lossy();
        name.starts_with("spare-")
    };
    flip_bit(log.keys().find(is_spare).unwrap(), 5_000).unwrap();
    assert_eq!(start(&mut cluster).await.unwrap(), StartOutcome::Ready);
    assert!(!staged.exists(), "none outlives a start");
    stop(&mut cluster).await.unwrap();

    // That it is there is what counts: the node was put aside, whatever can still be read of why.
    let aside = data.join("QUARANTINED");
    let reason = "this replica's rows differ from those of nodes [1, 3]: start a node with a new node id in its place";
    std::fs::write(&aside, reason).unwrap();
    flip_bit(&aside, 10).unwrap();
    let StartOutcome::Refused(output) = start(&mut cluster).await.unwrap() else {
        panic!("it was put aside");
    };
    let has_advice = ["QUARANTINED says", "was put aside", "new node id"];
    assert!(
        has_advice.iter().all(|text| output.contains(text)),
        "{output}"
    );
    assert!(aside.exists());
    wait_for_healthy_nodes(&mut cluster).await.unwrap();
    std::fs::remove_file(&aside).unwrap();
    assert_eq!(start(&mut cluster).await.unwrap(), StartOutcome::Ready);
    deliver(&mut cluster, &[&client], &sink).await.unwrap();
}

/// The journals of the metadata, oldest first: the last one is written into, the others are sealed.
fn journals(data: &Path) -> Vec<PathBuf> {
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

/// A message with an envelope of nearly a quarter of a mebibyte, of addresses as long as the queue takes them.
async fn append_ballast(client: &QueueClient) {
    let id = client.new_message_id(queue::wall_ms(), rand::random());
    let shard = client.view().shard_of(id);
    let body = Bytes::from_static(b"Subject: ballast\r\n\r\n");
    let mut message = queue::message(id, &format!("r@{BALLAST}"), &body);
    let recipient = |number: usize| v1::RecipientFacts {
        address: format!("{number:0>64}@{}.test", "x".repeat(250)),
        ..Default::default()
    };
    let item = |item: usize| v1::ItemFacts {
        destination: BALLAST.to_owned(),
        recipients: (item * RECIPIENTS_PER_ITEM..(item + 1) * RECIPIENTS_PER_ITEM)
            .map(recipient)
            .collect(),
        ..Default::default()
    };
    let facts = message.facts.as_mut().expect("they were just made");
    facts.items = (0..ITEMS).map(item).collect();
    let result = client.append(shard, What::Append(message)).await;
    // As good: the answer to the first try was lost.
    let taken = [AppendResult::Created, AppendResult::AlreadyQueued];
    assert!(taken.contains(&result), "{result:?}");
}

/// Appends until a journal is sealed, which fjall does after 64 MB.
async fn seal_a_journal(client: &QueueClient, data: &Path) {
    let until = Instant::now() + WAIT_TIMEOUT;
    let mut count = 0;
    while journals(data).len() < 2 {
        assert!(Instant::now() < until, "{count} messages fill no journal");
        let appends = (0..CONCURRENT_APPENDS).map(|_| append_ballast(client));
        futures::future::join_all(appends).await;
        count += CONCURRENT_APPENDS;
    }
    println!("{count} messages until a journal was sealed");
}

/// A journal stays after it is sealed until the last table has what is in it, and all of it was synced: so any damage in it
/// is a loss, that of its last batch too. fjall would leave out the batch, and all that follow it.
#[tokio::test(flavor = "multi_thread")]
async fn trap_9_corrupt_sealed_metadata_journal_blocks_startup() {
    let sink = Sink::start().await.unwrap();
    let (mut cluster, client) = some_mail(&sink).await;
    let appender = cluster.appender().unwrap();
    appender.ready(Duration::from_secs(10)).await.unwrap();
    assert_eq!(start(&mut cluster).await.unwrap(), StartOutcome::Ready);
    let data = cluster.data(DAMAGED_NODE);
    seal_a_journal(&appender, &data).await;
    tokio::time::sleep(FLUSH_WAIT).await;
    stop(&mut cluster).await.unwrap();
    let journals = journals(&data);
    assert!(journals.len() >= 2, "{journals:?}");
    let sealed = &journals[0];
    let bytes = std::fs::read(sealed).unwrap();
    let end = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    // In the first batch, in the middle, in the last one.
    for at in [40, end / 2, end - 20] {
        let before = all_files(&data).unwrap();
        flip_bit(sealed, at).unwrap();
        let StartOutcome::Refused(output) = start(&mut cluster).await.unwrap() else {
            panic!("octet {at} of {end} is not missed");
        };
        println!("octet {at} of {end}: {output}");
        let name = sealed.file_name().unwrap().to_string_lossy();
        let has_advice = REFUSAL_PHRASES.iter().all(|text| output.contains(text));
        assert!(has_advice && output.contains(&*name), "{output}");
        assert!(output.contains("is damaged, and was durable"), "{output}");
        assert_eq!(all_files(&data).unwrap(), before, "nothing is deleted");
        flip_bit(sealed, at).unwrap();
        assert!(std::fs::read(sealed).unwrap() == bytes, "nothing changed");
        wait_for_healthy_nodes(&mut cluster).await.unwrap();
        append_ballast(&appender).await;
    }
    assert_eq!(start(&mut cluster).await.unwrap(), StartOutcome::Ready);
    let admin = cluster.admin().unwrap();
    admin.ready(Duration::from_secs(10)).await.unwrap();
    let ballast = ItemFilter {
        destination: BALLAST.to_owned(),
        ..ItemFilter::default()
    };
    let (items, more) = admin.admin().list(&ballast, 20_000).await.unwrap();
    assert!(!more && items.len() > 1_000, "{} items", items.len());
    let items = items.into_iter().filter_map(|i| i.item).collect();
    let drop = AdminAction::Drop;
    let dropped = admin.admin().act(drop, items, "test", "ballast").await;
    dropped.unwrap();
    deliver(&mut cluster, &[&client], &sink).await.unwrap();
}
