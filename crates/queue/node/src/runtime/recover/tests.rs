//! Recovery tests with a real store and log, after process crashes and manual file changes.

use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use bytes::Bytes;
use message::{Destination, Digest, Ulid};
use queue::ClusterId;
use queue::{
    AppendCommand, Command, ItemEnvelope, LogEntry, MessageEnvelope, Rows as _, Timestamp,
};
use replica::node::SnapshotMeta;
use replica::snapshot::{SnapshotEncoder, SnapshotStagingDir};
use replica::state::ExpectedBodyDigest;
use rpc::{NodeTls, Role, pki};
use tempfile::TempDir;
use wal::{Entry, EntryKind, HardState};

use super::*;
use crate::config::LogRetention;
use crate::event::LogThreadEvent;
use crate::runtime::snapshots::install;
use crate::runtime::state::track_body_locations;
use crate::runtime::{HelperThreads, NodeHealth};

const STORE_INCARNATION_ID: u128 = 42;
const RAFT_GROUP_ID: u32 = 1;
/// `(index, term)` of the last applied entry on the receiving replica, before
/// (`APPLIED_BEFORE_SNAPSHOT`) and after (`APPLIED_AFTER_SNAPSHOT`) the snapshot is installed.
const APPLIED_BEFORE_SNAPSHOT: (u64, u64) = (5, 1);
const APPLIED_AFTER_SNAPSHOT: (u64, u64) = (40, 4);

fn config(dir: &Path, tls: &Arc<NodeTls>) -> Config {
    let address = "127.0.0.1:1".parse().unwrap();
    Config {
        dir: dir.to_owned(),
        node: 1,
        cluster_id: ClusterId([7; 16]),
        listen_peer: address,
        listen_client: address,
        advertise_peer: String::new(),
        advertise_client: String::new(),
        initial_cluster: (1..=3).map(|node| (node, String::new())).collect(),
        initial_state: BootstrapMode::New,
        shards: 1,
        replication_factor: 3,
        tls: tls.clone(),
        disk_bytes: None,
        disk_bytes_per_second: None,
        segment_bytes: 2 << 20,
        retention: LogRetention {
            log_bytes: None,
            silence: Duration::from_secs(1),
        },
        retry: tokio::sync::watch::channel(queue::retry::RetryPolicy::default()).1,
        history: Default::default(),
        report_settings: tokio::sync::watch::channel(Some(Arc::default())).1,
        local: Default::default(),
        zone: String::new(),
        machine: String::new(),
        state_machine: replica::wire::log::STATE_MACHINE_VERSION,
        upgrade_after: std::time::Duration::ZERO,
    }
}

fn issue_node_tls(dir: &Path) -> Arc<NodeTls> {
    let (ca, out) = (dir.join("ca"), dir.join("node"));
    pki::init_ca("test", &ca).unwrap();
    pki::issue_node_certificate(&ca, Role::Queue, "1", &out).unwrap();
    Arc::new(NodeTls::load(&out).unwrap())
}

/// Returns a deterministic 100 kB message body for the log entry at `index`.
fn body(index: u64) -> Bytes {
    let byte_at = |at: u64| (at * 7 + index * 31) as u8;
    (0..100_000).map(byte_at).collect::<Vec<_>>().into()
}

fn sample_append_entry(index: u64) -> LogEntry {
    let items = vec![ItemEnvelope {
        destination: Destination::from_canonical("example.org"),
        recipients: vec![Arc::from("a@example.org")],
        owner: None,
        hold: None,
        dsn: Vec::new(),
        return_path: None,
        original_recipients: Vec::new(),
        failure: None,
        is_archive: false,
    }];
    let facts = MessageEnvelope {
        message: Ulid::from_bytes(u128::from(index).to_be_bytes()),
        tenant: "default".into(),
        class: "default".into(),
        priority: 0,
        return_path: "a@example.net".into(),
        items,
        size: 100_000,
        digest: Digest::compute(&body(index)),
        header_size: 10,
        eight_bit: false,
        smtputf8: false,
        chunks: 0,
        origin: Arc::default(),
        trace_context: "".into(),
        arrived: Timestamp(0),
        head: None,
        dsn: None,
        options: Default::default(),
    };
    LogEntry {
        time: Timestamp(1),
        command: Command::Append(Box::new(AppendCommand {
            facts,
            expires: Timestamp(1_000_000),
            delay_notice_at: None,
            express_grants: vec![],
            due: None,
        })),
    }
}

fn apply_append(rows: &mut GroupState, index: u64, term: u64, location: wal::RecordLocation) {
    let effects = queue::apply(rows, index, &sample_append_entry(index));
    track_body_locations(rows, index, Some(location), &effects);
    rows.set_applied(index, term);
}

/// Stages a snapshot as if from another replica: entries 11 to 40, one message each.
fn stage_snapshot(dir: &Path, id: u64) -> SnapshotMeta {
    let other = TempDir::new().unwrap();
    let store = MetadataStore::open(other.path(), StoreConfig::default()).unwrap();
    let mut rows = store.load_group_state(RAFT_GROUP_ID).unwrap();
    for index in 11..=APPLIED_AFTER_SNAPSHOT.0 {
        let location = wal::RecordLocation {
            segment: 1,
            offset: index as u32,
            context_len: 0,
            data_len: 100_000,
        };
        apply_append(&mut rows, index, APPLIED_AFTER_SNAPSHOT.1, location);
    }
    let members = Membership {
        voters: vec![1, 2, 3],
        ..Membership::default()
    };
    rows.set_conf_state(replica::wire::members::to_bytes(&members));
    let flush = store.prepare_flush([&mut rows]).unwrap();
    store.finish_flush(flush.run().unwrap(), [&mut rows]);
    let export = store.export_snapshot(RAFT_GROUP_ID).unwrap().unwrap();
    let mut encoder = SnapshotEncoder::default();
    export
        .for_each_row(|table, key, value| {
            encoder.push_row(table, key, value);
            Ok::<_, StoreError>(())
        })
        .unwrap();
    export
        .for_each_body(|it| {
            encoder.push_body(it.index, it.extents, it.bytes, &body(it.index));
            Ok::<_, StoreError>(())
        })
        .unwrap();
    encoder.push_end_record(id);
    let mut staged = SnapshotStagingDir::new(dir)
        .create_file(RAFT_GROUP_ID, id)
        .unwrap();
    staged.write(&encoder.take_buffered()).unwrap();
    staged.finish().unwrap();
    SnapshotMeta {
        id,
        index: APPLIED_AFTER_SNAPSHOT.0,
        term: APPLIED_AFTER_SNAPSHOT.1,
        members,
        body_bytes: 0,
    }
}

/// Copies a directory. Retries because `cp` fails if the log renames a spare segment during the
/// copy.
fn copy_dir(dir: &std::path::Path) -> TempDir {
    for _ in 0..20 {
        let copy = TempDir::new().unwrap();
        let done = std::process::Command::new("cp")
            .arg("-a")
            .arg(dir)
            .arg(copy.path().join("data"))
            .status();
        if done.unwrap().success() {
            return copy;
        }
    }
    panic!("{} cannot be copied", dir.display())
}

/// An initialized node with five messages in its log and store.
struct TestNode {
    config: Config,
    replica: u32,
    _dir: TempDir,
}

impl TestNode {
    fn new() -> TestNode {
        let dir = TempDir::new().unwrap();
        let config = config(&dir.path().join("data"), &issue_node_tls(dir.path()));
        std::fs::create_dir_all(&config.dir).unwrap();
        initialize_log(&config, STORE_INCARNATION_ID).unwrap();
        let mut it = recover(&config, STORE_INCARNATION_ID).unwrap();
        let made_at = it.state.placement_versions.keys().copied();
        let replica = made_at
            .filter(|it| raft_group_of_replica(*it) == RAFT_GROUP_ID)
            .max()
            .unwrap();
        let rows = it.state.shards.get_mut(&RAFT_GROUP_ID).unwrap();
        let entry = |index| Entry {
            index,
            term: APPLIED_BEFORE_SNAPSHOT.1,
            kind: EntryKind::Normal,
            context: Bytes::from_static(b"command"),
            data: body(index),
        };
        let (term, vote, commit) = (APPLIED_BEFORE_SNAPSHOT.1, 1, APPLIED_BEFORE_SNAPSHOT.0);
        let task = WriteTask {
            group: replica,
            number: 1,
            entries: (1..=APPLIED_BEFORE_SNAPSHOT.0).map(entry).collect(),
            hard_state: Some(HardState { term, vote, commit }),
            reset: None,
            urgent: false,
        };
        let written = it.writer.write(&[task]).unwrap();
        for (index, location) in &written[0].locations {
            apply_append(rows, *index, APPLIED_BEFORE_SNAPSHOT.1, *location);
        }
        let flush = it.state.store.prepare_flush([&mut *rows]).unwrap();
        it.state.store.finish_flush(flush.run().unwrap(), [rows]);
        it.writer.write_durability_marker().unwrap();
        TestNode {
            config,
            replica,
            _dir: dir,
        }
    }

    /// Recovers a copy of the directory twice and returns the applied index.
    fn recover_copy_of_data_dir(&self, when: &str) -> u64 {
        let copy = copy_dir(&self.config.dir);
        let mut config = self.config.clone();
        config.dir = copy.path().join("data");
        let first = self.recover_and_verify(&config, when);
        let second = self.recover_and_verify(&config, when);
        assert_eq!(first, second, "{when}: a start after the start");
        first
    }

    /// Checks that all referenced bodies are intact and that the log and the store are consistent.
    fn recover_and_verify(&self, config: &Config, when: &str) -> u64 {
        let found = recover(config, STORE_INCARNATION_ID);
        let mut found = found.unwrap_or_else(|error| panic!("{when}: {error}"));
        assert!(found.damaged.is_empty(), "{when}: {:?}", found.damaged);
        let rows = found.state.shards.get_mut(&RAFT_GROUP_ID).unwrap();
        let applied = rows.applied();
        assert!(
            [APPLIED_BEFORE_SNAPSHOT, APPLIED_AFTER_SNAPSHOT].contains(&applied),
            "{when}: {applied:?}"
        );
        let status = found.groups[&RAFT_GROUP_ID].status();
        let expected = if applied == APPLIED_BEFORE_SNAPSHOT {
            (1, APPLIED_BEFORE_SNAPSHOT.0)
        } else {
            (APPLIED_AFTER_SNAPSHOT.0 + 1, APPLIED_AFTER_SNAPSHOT.0)
        };
        assert_eq!((status.first, status.last), expected, "{when}");
        assert_eq!(status.applied, applied.0, "{when}");
        let messages = rows.messages().range(None, 1_000);
        let count = if applied == APPLIED_BEFORE_SNAPSHOT {
            5
        } else {
            30
        };
        assert_eq!(messages.len(), count, "{when}: replaced, not merged");
        for (message, row) in messages {
            let expected_digests = ExpectedBodyDigest {
                message,
                digest: row.body_digest(),
                extents: row.body.clone(),
            };
            let holds = expected_digests.verify(|index| {
                let location = rows.locate_body(index).expect("it is kept");
                let read = found.reader.read_entry(location, self.replica, index);
                read.map(|entry| entry.data)
            });
            assert!(holds.unwrap(), "{when}: {message}");
        }
        applied.0
    }
}

/// Simulates a crash between each pair of steps of a snapshot install, with a real store and log
/// (Curvine#1551, etcd#12691).
#[test]
fn snapshot_install_is_atomic_across_crashes() {
    let node = TestNode::new();
    assert_eq!(
        node.recover_copy_of_data_dir("before"),
        APPLIED_BEFORE_SNAPSHOT.0
    );
    let made = stage_snapshot(&node.config.dir, 99);
    assert_eq!(
        node.recover_copy_of_data_dir("staged"),
        APPLIED_BEFORE_SNAPSHOT.0
    );
    let mut it = recover(&node.config, STORE_INCARNATION_ID).unwrap();
    let (log, mail) = mpsc::channel();
    let (importer, replica) = (it.state.store.snapshot_importer(), node.replica);
    let (staging, installed) = (SnapshotStagingDir::new(&node.config.dir), made.clone());
    let helpers = HelperThreads::new(NodeHealth::new());
    let helper = helpers.register_helper();
    let installing = std::thread::spawn(move || {
        install(&staging, &helper, replica, &installed, &importer, &log)
    });
    let mut writes = 0;
    // Act as the log thread until the installer drops its sender, and check recovery before and
    // after each body write.
    while let Ok(event) = mail.recv() {
        let LogThreadEvent::Bodies {
            pin_owner: who,
            replica,
            bodies,
            reply,
        } = event
        else {
            continue;
        };
        writes += 1;
        assert_eq!(
            node.recover_copy_of_data_dir("rows are there"),
            APPLIED_BEFORE_SNAPSHOT.0
        );
        let written = it.writer.write_snapshot_bodies(replica, &bodies).unwrap();
        let segments = written.iter().map(|location| location.segment);
        it.writer.segments().pin(who, segments);
        assert_eq!(
            node.recover_copy_of_data_dir("bodies are written"),
            APPLIED_BEFORE_SNAPSHOT.0
        );
        reply.send(Ok(written)).unwrap();
    }
    assert!(writes >= 2, "{writes}");
    let switched = installing.join().unwrap().unwrap();
    assert_eq!(
        node.recover_copy_of_data_dir("switched, and the log is the old one"),
        APPLIED_AFTER_SNAPSHOT.0
    );
    it.state.store.finish_import(switched);
    let reset = WriteTask {
        group: node.replica,
        number: 2,
        entries: Vec::new(),
        hard_state: None,
        reset: Some(APPLIED_AFTER_SNAPSHOT),
        urgent: true,
    };
    it.writer.write(&[reset]).unwrap();
    assert_eq!(
        node.recover_copy_of_data_dir("the log begins at the snapshot"),
        APPLIED_AFTER_SNAPSHOT.0
    );
    it.writer.write_durability_marker().unwrap();
    assert_eq!(
        node.recover_copy_of_data_dir("marked"),
        APPLIED_AFTER_SNAPSHOT.0
    );
}

/// Recovery must notice a missing segment that the log no longer needs but that still holds queued
/// mail.
#[test]
fn recovery_reports_bodies_in_deleted_segments() {
    let node = TestNode::new();
    let mut it = recover(&node.config, STORE_INCARNATION_ID).unwrap();
    // Write queued mail into segments that the log has fully truncated.
    let rows = it.state.shards.get_mut(&RAFT_GROUP_ID).unwrap();
    let mut places = BTreeMap::new();
    for index in APPLIED_BEFORE_SNAPSHOT.0 + 1..=60 {
        let entry = Entry {
            index,
            term: 1,
            kind: EntryKind::Normal,
            context: Bytes::from_static(b"command"),
            data: body(index),
        };
        let (term, vote, commit) = (1, 1, index);
        let task = WriteTask {
            group: node.replica,
            number: index,
            entries: vec![entry],
            hard_state: Some(HardState { term, vote, commit }),
            reset: None,
            urgent: false,
        };
        let written = it.writer.write(&[task]).unwrap();
        let location = written[0].locations[0].1;
        places.insert(index, location);
        apply_append(rows, index, 1, location);
        it.writer.set_truncation_point(node.replica, (index, 1));
    }
    let flush = it.state.store.prepare_flush([&mut *rows]).unwrap();
    it.state.store.finish_flush(flush.run().unwrap(), [rows]);
    it.writer.write_durability_marker().unwrap();
    drop(it);
    let lost = places[&30].segment;
    let last = places[&60].segment;
    assert!(lost > 1 && lost < last, "{lost} {last}");
    let name = format!("log/seg-{lost:016}.g0");
    std::fs::remove_file(node.config.dir.join(name)).unwrap();
    let found = recover(&node.config, STORE_INCARNATION_ID).unwrap();
    let named: Vec<_> = found
        .damaged
        .iter()
        .map(|it| (it.group, it.index))
        .collect();
    let in_lost_segment = places.iter().filter(|(_, at)| at.segment == lost);
    let in_lost_segment: Vec<_> = in_lost_segment
        .map(|(index, _)| (node.replica, *index))
        .collect();
    assert!(in_lost_segment.len() > 5);
    assert_eq!(named, in_lost_segment);
}
