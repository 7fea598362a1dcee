//! Tests that the tracked fjall key range hides no row and follows flushes.

use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::collection::vec;
use proptest::prelude::*;
use queue::Table;

use super::TestStore;
use crate::state::key;
use crate::state::table::{FrozenLayer, Kinship, OverlayTable};

type NumberTable = OverlayTable<u64, ()>;

const RAFT_GROUP_ID: u32 = 1;

fn open(test_store: &TestStore, group: u32) -> NumberTable {
    let keyspace = test_store.store().keyspaces.held.clone();
    OverlayTable::new(group, keyspace, Kinship::None, 0, Arc::default())
}

/// Writes the changes that `table` has set aside for a flush to the database.
fn write_frozen_changes(test_store: &TestStore, table: &NumberTable) {
    let mut batch = test_store.store().database.batch();
    if let Some(frozen) = &table.frozen {
        FrozenLayer::encode(&**frozen, table.group, &table.keyspace, &mut batch);
    }
    batch.commit().unwrap();
}

fn flush(test_store: &TestStore, table: &mut NumberTable) {
    table.freeze_for_flush(0);
    write_frozen_changes(test_store, table);
    table.drop_flushed_changes();
}

/// Scans the table, then returns the keys below 10 that would still need a fjall lookup.
fn keys_needing_disk_lookup(table: &NumberTable) -> Vec<u64> {
    table.range(None, 1);
    let stored = table.stored.borrow();
    let asked = |n: &u64| stored.may_contain(&key::encode_with_prefix(RAFT_GROUP_ID, n));
    (0..10).filter(asked).collect()
}

#[test]
fn skips_fjall_for_new_and_leading_deleted_keys() {
    let test_store = TestStore::new(0);
    let mut table = open(&test_store, RAFT_GROUP_ID);
    assert!(keys_needing_disk_lookup(&table).is_empty());
    (2..7).for_each(|n| table.put(n, ()));
    flush(&test_store, &mut table);
    assert_eq!(keys_needing_disk_lookup(&table), [2, 3, 4, 5, 6]);
    (2..5).for_each(|n| table.delete(&n));
    flush(&test_store, &mut table);
    assert_eq!(keys_needing_disk_lookup(&table), [5, 6]);
    assert_eq!(
        keys_needing_disk_lookup(&open(&test_store, RAFT_GROUP_ID)),
        [5, 6]
    );
    (5..7).for_each(|n| table.delete(&n));
    flush(&test_store, &mut table);
    assert!(keys_needing_disk_lookup(&table).is_empty());
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 16, ..ProptestConfig::default() })]

    /// Reads must find every row at each stage of a flush: after the changes are set aside, after
    /// they are written, and after they are dropped from memory.
    #[test]
    fn reads_find_every_row_at_each_stage_of_a_flush(steps in vec((0..10_u8, 0..8_u64), 1..400)) {
        let test_store = TestStore::new(0);
        for group in [RAFT_GROUP_ID - 1, RAFT_GROUP_ID + 1] {
            let mut neighbour = open(&test_store, group);
            neighbour.put(4, ());
            flush(&test_store, &mut neighbour);
        }
        let mut table = open(&test_store, RAFT_GROUP_ID);
        let mut model: BTreeMap<u64, Arc<()>> = BTreeMap::new();
        let mut stage = 0;
        for (what, n) in steps {
            match what {
                0 => {
                    table.put(n, ());
                    model.insert(n, Arc::new(()));
                }
                1 | 2 => {
                    table.delete(&n);
                    model.remove(&n);
                }
                3 => prop_assert_eq!(table.get(&n).is_some(), model.contains_key(&n)),
                4 => prop_assert_eq!(table.range(Some(&n), 3), Table::range(&model, Some(&n), 3)),
                5 => prop_assert_eq!(table.range(None, 8), Table::range(&model, None, 8)),
                6 if stage == 0 => {
                    flush(&test_store, &mut table);
                    table = open(&test_store, RAFT_GROUP_ID);
                }
                _ => {
                    match stage {
                        0 => drop(table.freeze_for_flush(0)),
                        1 => write_frozen_changes(&test_store, &table),
                        _ => table.drop_flushed_changes(),
                    }
                    stage = (stage + 1) % 3;
                }
            }
        }
    }
}
