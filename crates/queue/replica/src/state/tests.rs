//! Store tests: equivalence with in-memory rows, crashes, torn journals, and key and row encoding.

mod backlog;
mod config;
mod cost;
mod encoding;
mod model;
mod power_failure;
mod records;
mod recovery;
mod snapshot;
mod stored;

use queue::Rows;
use tempfile::TempDir;

use super::*;

/// A store in a temporary directory.
pub(super) struct TestStore {
    dir: TempDir,
    store: Option<MetadataStore>,
    pub(super) groups: Vec<GroupState>,
}

impl TestStore {
    pub(super) fn new(groups: u32) -> TestStore {
        let dir = tempfile::tempdir().unwrap();
        let mut test_store = TestStore {
            dir,
            store: None,
            groups: Vec::new(),
        };
        test_store.open(groups);
        test_store
    }

    fn open(&mut self, groups: u32) {
        let store = MetadataStore::open(self.dir.path(), StoreConfig::default()).unwrap();
        self.groups = (1..=groups)
            .map(|group| store.load_group_state(group).unwrap())
            .collect();
        self.store = Some(store);
    }

    pub(super) fn store(&self) -> &MetadataStore {
        self.store.as_ref().unwrap()
    }

    /// Simulates a process crash, losing all unflushed changes.
    pub(super) fn crash_and_reopen(&mut self) {
        let groups = self.groups.len() as u32;
        self.groups.clear();
        self.store = None;
        self.open(groups);
    }

    pub(super) fn prepare_flush(&mut self) -> Option<PendingFlush> {
        self.store.as_ref().unwrap().prepare_flush(&mut self.groups)
    }

    pub(super) fn run_flush(&mut self, flush: PendingFlush) -> usize {
        let flushed = flush.run().unwrap();
        let rows = flushed.rows;
        self.store
            .as_ref()
            .unwrap()
            .finish_flush(flushed, &mut self.groups);
        rows
    }

    /// Runs a complete flush and returns the number of rows written.
    pub(super) fn flush(&mut self) -> usize {
        self.prepare_flush()
            .map_or(0, |flush| self.run_flush(flush))
    }
}

/// Formats every row of a shard, reading in small pages to exercise range starts.
pub(super) fn dump_rows(rows: &mut impl Rows) -> Vec<String> {
    /// Dumps one table. This is a macro because each table has different types.
    macro_rules! table {
        ($out:ident, $name:ident) => {
            let mut from = None;
            loop {
                let table = rows.$name();
                let page = table.range(from.as_ref(), 3);
                let seen = usize::from(from.is_some());
                let Some((last, _)) = page.get(seen..).and_then(|page| page.last()) else {
                    break;
                };
                from = Some(last.clone());
                for (key, row) in &page[seen..] {
                    assert_eq!(table.get(key).as_ref(), Some(row), "get and range agree");
                    $out.push(format!("{} {key:?} {row:?}", stringify!($name)));
                }
            }
        };
    }
    let mut out = vec![format!("{:?}", rows.shard_state())];
    table!(out, messages);
    table!(out, items);
    table!(out, recipients);
    table!(out, due_index);
    table!(out, leased_index);
    table!(out, held_index);
    table!(out, destination_counts);
    table!(out, dedupe_records);
    table!(out, dedupe_expiries);
    table!(out, uploads);
    table!(out, sessions);
    table!(out, timers);
    table!(out, records);
    table!(out, record_expiries);
    table!(out, annotations);
    table!(out, idempotency_keys);
    table!(out, idempotency_expiries);
    out
}

/// Returns a message with the given digest and extents, and placeholder values elsewhere.
pub(super) fn sample_message(
    digest: message::Digest,
    body: Vec<queue::BodyExtent>,
) -> queue::Message {
    use queue::Timestamp;
    queue::Message {
        tenant: "default".into(),
        class: "default".into(),
        priority: 0,
        return_path: "".into(),
        arrived: Timestamp(0),
        appended: Timestamp(0),
        expires: Timestamp(0),
        delay_notice_at: None,
        size: 0,
        digest,
        header_size: 0,
        eight_bit: false,
        smtputf8: false,
        body,
        items_left: 1,
        is_dsn: false,
        outcome: queue::MessageOutcome::Delivered,
        origin: std::sync::Arc::default(),
        trace_context: "".into(),
        head: None,
        dsn: None,
        pending_dsn: None,
        schedule: None,
        annotation_parts: 0,
    }
}
