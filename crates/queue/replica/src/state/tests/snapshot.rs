//! Tests of snapshot export and import, with a crash between any two steps.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use queue::BodyExtent;
use tempfile::TempDir;
use wal::RecordLocation;

use super::model::apply_entry_to_group;
use super::recovery::{append_entry, drop_item_entry};
use super::{TestStore, dump_rows};
use crate::collect::BodyLocationIndex;
use crate::state::{MetadataStore, SnapshotImport, StaleRowCleaner, StoreConfig, StoreError};

fn location_in_segment(segment: u64) -> RecordLocation {
    RecordLocation {
        segment,
        offset: 0,
        context_len: 0,
        data_len: 100,
    }
}

/// Returns a store whose second group has applied 40 entries, with some messages dropped again and
/// two extra body references.
fn sender_store() -> TestStore {
    let mut test_store = TestStore::new(2);
    let group = &mut test_store.groups[1];
    for m in 0..20 {
        apply_entry_to_group(group, u64::from(2 * m) + 1, &append_entry(m));
        let index = u64::from(2 * m) + 2;
        match m % 2 {
            0 => apply_entry_to_group(group, index, &drop_item_entry(m)),
            _ => apply_entry_to_group(group, index, &append_entry(100 + m)),
        };
    }
    for index in [3, 7] {
        let extent = BodyExtent {
            index,
            offset: 0,
            length: 90,
        };
        group.add_body_extent(extent, location_in_segment(5));
    }
    group.set_conf_state(bytes::Bytes::from_static(b"new members"));
    group.set_applied(40, 4);
    test_store.flush();
    test_store
}

/// Imports a snapshot, calling `step` at each possible crash point.
fn import(
    from: &MetadataStore,
    to: &MetadataStore,
    step: impl FnMut(&str),
) -> Result<(), StoreError> {
    import_snapshot_as_replica(2, from, to, step)
}

/// Imports a snapshot of `from` into `to` as the replica with log group ID `replica`, calling
/// `step` at each possible crash point.
fn import_snapshot_as_replica(
    replica: u32,
    from: &MetadataStore,
    to: &MetadataStore,
    mut step: impl FnMut(&str),
) -> Result<(), StoreError> {
    let export = from.export_snapshot(2)?.expect("it has rows");
    assert_eq!(export.applied, (40, 4));
    let mut import: SnapshotImport = to.snapshot_importer().begin(replica)?;
    step("begun");
    export.for_each_row(|table, key, value| {
        import.add_row(table, key, value)?;
        step("row");
        Ok::<_, StoreError>(())
    })?;
    export.for_each_body(|body| {
        import.add_body(
            body.index,
            body.extents,
            body.bytes,
            location_in_segment(77),
        )?;
        step("body");
        Ok::<_, StoreError>(())
    })?;
    let switched = import.replace_group_rows(export.applied)?;
    step("switched");
    to.finish_import(switched);
    let cleaner = StaleRowCleaner::new(to, Arc::new(AtomicBool::new(false)))?;
    cleaner.run()?;
    step("cleaned");
    Ok(())
}

/// Opens a copy of the store directory, as a restart would, and returns group 2's applied index,
/// rows and number of live bodies. If `clean` is set, deletes obsolete rows first.
fn read_state_from_dir_copy(dir: &Path, clean: bool) -> (u64, Vec<String>, usize) {
    let copy = TempDir::new().unwrap();
    let done = std::process::Command::new("cp")
        .arg("-a")
        .arg(dir)
        .arg(copy.path().join("meta"))
        .status();
    assert!(done.unwrap().success());
    let store = MetadataStore::open(copy.path(), StoreConfig::default()).unwrap();
    if clean {
        let cleaner = StaleRowCleaner::new(&store, Arc::new(AtomicBool::new(false))).unwrap();
        cleaner.run().unwrap();
    }
    let mut group = store.load_group_state(2).unwrap();
    let (applied, bodies) = (group.applied().0, group.live_bodies_from(0, 100).len());
    assert_eq!(store.durable_applied_index(2), applied);
    (applied, dump_rows(&mut group), bodies)
}

#[test]
fn import_is_atomic_across_crashes() {
    let mut sender = sender_store();
    let mut receiver = TestStore::new(2);
    for m in 50..55 {
        let group = &mut receiver.groups[1];
        apply_entry_to_group(group, u64::from(m) - 49, &append_entry(m));
    }
    receiver.groups[1].add_body_extent(
        BodyExtent {
            index: 1,
            offset: 0,
            length: 5,
        },
        location_in_segment(900),
    );
    apply_entry_to_group(&mut receiver.groups[0], 1, &append_entry(1));
    receiver.flush();
    let (old, new) = (
        dump_rows(&mut receiver.groups[1]),
        dump_rows(&mut sender.groups[1]),
    );
    let bodies_of = |test_store: &TestStore| test_store.groups[1].live_bodies_from(0, 100).len();
    let (old_bodies, new_bodies) = (bodies_of(&receiver), bodies_of(&sender));
    assert!(old_bodies > 0 && new_bodies > old_bodies);
    let other = dump_rows(&mut receiver.groups[0]);
    let dir = receiver.store().dir().to_owned();
    let mut steps = 0_usize;
    let outcome = import(sender.store(), receiver.store(), |step| {
        steps += 1;
        if step == "row" && !steps.is_multiple_of(25) {
            return;
        }
        for clean in [false, true] {
            let (applied, rows, bodies) = read_state_from_dir_copy(&dir, clean);
            match step {
                "switched" | "cleaned" => {
                    assert_eq!((applied, bodies), (40, new_bodies), "{step}");
                    assert_eq!(rows, new, "replaced, not merged");
                }
                _ => {
                    assert_eq!((applied, bodies), (5, old_bodies), "{step}");
                    assert_eq!(rows, old);
                }
            }
        }
    });
    outcome.unwrap();
    assert!(steps > 50, "{steps}");
    // Without a restart, reload the group. Other groups are unaffected.
    let store = receiver.store();
    let mut rows = store.load_group_state(2).unwrap();
    assert_eq!(dump_rows(&mut rows), new);
    assert_eq!(&rows.conf_state()[..], b"new members");
    assert_eq!(rows.locate_body(7), Some(location_in_segment(77)));
    assert_eq!(store.installed_snapshot(2).unwrap(), Some((40, 4)));
    assert_eq!(store.live_data_by_segment()[&77].count, new_bodies as u64);
    assert!(
        !store.live_data_by_segment().contains_key(&900),
        "the old body is nobody's"
    );
    receiver.groups[1] = rows;
    apply_entry_to_group(&mut receiver.groups[1], 41, &append_entry(90));
    receiver.flush();
    let after = dump_rows(&mut receiver.groups[1]);
    receiver.crash_and_reopen();
    assert_eq!(dump_rows(&mut receiver.groups[1]), after);
    assert_eq!(dump_rows(&mut receiver.groups[0]), other);
    // Import a second snapshot over the first.
    import(sender.store(), receiver.store(), |_| {}).unwrap();
    receiver.crash_and_reopen();
    assert_eq!(dump_rows(&mut receiver.groups[1]), new);
}

#[test]
fn import_with_wrong_applied_index_changes_nothing() {
    let sender = sender_store();
    let mut receiver = TestStore::new(2);
    apply_entry_to_group(&mut receiver.groups[1], 1, &append_entry(1));
    receiver.flush();
    let old = dump_rows(&mut receiver.groups[1]);
    let export = sender.store().export_snapshot(2).unwrap().unwrap();
    let mut import = receiver.store().snapshot_importer().begin(2).unwrap();
    export
        .for_each_row(|table, key, value| import.add_row(table, key, value))
        .unwrap();
    assert!(import.replace_group_rows((41, 4)).is_err());
    receiver.crash_and_reopen();
    assert_eq!(dump_rows(&mut receiver.groups[1]), old);
    let mut import = receiver.store().snapshot_importer().begin(2).unwrap();
    assert!(
        import.add_row(200, b"key", b"value").is_err(),
        "a table that nobody knows"
    );
}

#[test]
fn recreated_replica_does_not_share_keys_with_old_one() {
    let mut sender = sender_store();
    let new = dump_rows(&mut sender.groups[1]);
    let receiver = TestStore::new(2);
    let store = receiver.store();
    let again = queue::control::log_group(2, queue::control::peer_id(9, 1));
    // Fill the first replica from a snapshot, then mark it as removed.
    store.create(2, b"first members", 0).unwrap();
    import(sender.store(), store, |_| {}).unwrap();
    assert_eq!(
        store.replica_placement_versions().unwrap(),
        BTreeMap::from([(2, Some(0))])
    );
    store.mark_replica_removed(2).unwrap();
    // Create and fill a second replica before the first one's rows are deleted.
    store.create(again, b"first members", 9).unwrap();
    let mut rows = store.load_group_state(again).unwrap();
    let nothing = dump_rows(&mut store.load_group_state(99).unwrap());
    assert_eq!(dump_rows(&mut rows), nothing, "none of the first one's");
    assert_eq!(&rows.conf_state()[..], b"first members");
    import_snapshot_as_replica(again, sender.store(), store, |_| {}).unwrap();
    assert!(store.delete_replica_rows(2).run(|| false).unwrap() > 0);
    let both = BTreeMap::from([(2, None), (again, Some(9))]);
    for open_again in [false, true] {
        let opened = open_again.then(|| {
            let dir = store.dir().parent().unwrap();
            let copy = TempDir::new().unwrap();
            let done = std::process::Command::new("cp")
                .arg("-a")
                .arg(dir.join("meta"))
                .arg(copy.path())
                .status();
            assert!(done.unwrap().success());
            (
                MetadataStore::open(copy.path(), StoreConfig::default()).unwrap(),
                copy,
            )
        });
        let store = opened.as_ref().map_or(store, |(store, _)| store);
        assert_eq!(store.replica_placement_versions().unwrap(), both);
        let mut rows = store.load_group_state(again).unwrap();
        assert_eq!(dump_rows(&mut rows), new);
        assert_eq!(&rows.conf_state()[..], b"new members");
        assert_eq!(dump_rows(&mut store.load_group_state(2).unwrap()), nothing);
        assert_eq!(
            store.live_data_by_segment().keys().collect::<Vec<_>>(),
            [&77]
        );
        let bodies = store.body_location_index();
        assert_eq!(bodies.local_replica_of_group(2), Some(again));
        assert_eq!(bodies.local_replica_of_group(3), None);
        assert_eq!(
            bodies.locate(again, 3).unwrap(),
            Some(location_in_segment(77))
        );
        assert_eq!(
            bodies.locate(2, 3).unwrap(),
            None,
            "of the one that is gone"
        );
        let found = bodies.list_locations((0, 0), 100).unwrap();
        assert!(!found.is_empty() && found.iter().all(|(replica, ..)| *replica == again));
    }
}

#[test]
fn export_does_not_see_later_flushes() {
    let mut sender = sender_store();
    let export = sender.store().export_snapshot(2).unwrap().unwrap();
    let count = |export: &crate::state::SnapshotExport| {
        let mut rows = 0;
        let counted = export.for_each_row(|_, _, _| {
            rows += 1;
            Ok::<_, StoreError>(())
        });
        counted.map(|()| rows).unwrap()
    };
    let before = count(&export);
    for m in 200..220 {
        apply_entry_to_group(&mut sender.groups[1], u64::from(m) - 100, &append_entry(m));
    }
    sender.flush();
    assert_eq!(count(&export), before);
    assert_eq!(export.applied, (40, 4));
    assert!(export.segments.contains(&5) && export.body_bytes >= 180);
}

/// Body lookups from other threads see only the group's current rows, whatever their key prefix.
#[test]
fn bodies_are_listed_in_group_order_after_import() {
    let sender = sender_store();
    let mut receiver = TestStore::new(2);
    let extent = |index| BodyExtent {
        index,
        offset: 0,
        length: 90,
    };
    for group in &mut receiver.groups {
        apply_entry_to_group(group, 1, &append_entry(1));
    }
    // Group 1 gets its rows from a snapshot, so its key prefix sorts after that of group 2.
    receiver.groups[0].add_body_extent(extent(50), location_in_segment(900));
    receiver.groups[1].add_body_extent(extent(60), location_in_segment(6));
    receiver.flush();
    let bodies = receiver.store().body_location_index();
    assert_eq!(
        bodies.locate(1, 50).unwrap(),
        Some(location_in_segment(900))
    );
    let export = sender.store().export_snapshot(2).unwrap().unwrap();
    let mut import = receiver.store().snapshot_importer().begin(1).unwrap();
    export
        .for_each_row(|table, key, value| import.add_row(table, key, value))
        .unwrap();
    let mut sent = Vec::new();
    export
        .for_each_body(|body| {
            sent.push(body.index);
            import.add_body(
                body.index,
                body.extents,
                body.bytes,
                location_in_segment(77),
            )
        })
        .unwrap();
    let before = bodies.list_locations((0, 0), 100).unwrap();
    assert!(
        before.iter().all(|(_, _, at)| at.segment != 77),
        "staged: {before:?}"
    );
    let switched = import.replace_group_rows(export.applied).unwrap();
    receiver.store().finish_import(switched);
    assert_eq!(bodies.locate(1, 3).unwrap(), Some(location_in_segment(77)));
    assert_eq!(bodies.locate(1, 50).unwrap(), None, "of the old rows");
    assert_eq!(bodies.locate(2, 60).unwrap(), Some(location_in_segment(6)));
    let all = bodies.list_locations((0, 0), 100).unwrap();
    assert!(all.is_sorted_by_key(|(group, index, _)| (*group, *index)));
    assert!(all.contains(&(2, 60, location_in_segment(6))));
    let of_first = all.iter().filter(|(group, ..)| *group == 1);
    assert!(
        of_first
            .clone()
            .all(|(_, _, at)| *at == location_in_segment(77))
    );
    assert_eq!(of_first.count(), sent.len());
    // Page through the rows one at a time, resuming as the garbage collector does.
    let (mut from, mut paged) = ((0, 0), Vec::new());
    while let Some(&(group, index, at)) = bodies.list_locations(from, 1).unwrap().first() {
        paged.push((group, index, at));
        from = (group, index + 1);
    }
    assert_eq!(paged, all);
    // Check that live bytes count whole log entries, as they do on append, because garbage
    // collection copies entries whole.
    let live = receiver.store().live_data_by_segment()[&77];
    assert_eq!(live.count, sent.len() as u64);
    assert_eq!(live.bytes, 100 * sent.len() as u64);
}

/// A flush's rows become visible before the store records them as durable. An export in between
/// would pin the previous flush's segments, so a moved body could be recycled while it is being
/// sent.
#[test]
fn nothing_is_exported_while_a_flush_is_under_way() {
    let mut sender = sender_store();
    let group = &mut sender.groups[1];
    let from = group.locate_body(3).unwrap();
    assert!(group.relocate_body(3, from, location_in_segment(9)));
    let flush = sender.prepare_flush().expect("a row moved");
    assert!(
        sender.store().export_snapshot(2).unwrap().is_none(),
        "frozen"
    );
    let flushed = flush.run().unwrap();
    assert!(
        sender.store().export_snapshot(2).unwrap().is_none(),
        "visible"
    );
    let (store, groups) = (sender.store.as_ref().unwrap(), &mut sender.groups);
    store.finish_flush(flushed, groups);
    let export = sender.store().export_snapshot(2).unwrap().unwrap();
    assert!(export.segments.contains(&9), "{:?}", export.segments);
    // A group with nothing to flush can be exported while other groups are being flushed.
    let group = &mut sender.groups[1];
    let from = group.locate_body(7).unwrap();
    assert!(group.relocate_body(7, from, location_in_segment(9)));
    apply_entry_to_group(&mut sender.groups[0], 1, &append_entry(1));
    sender.flush();
    apply_entry_to_group(&mut sender.groups[0], 2, &append_entry(2));
    let flush = sender.prepare_flush().expect("group 1 changed");
    assert!(sender.store().export_snapshot(2).unwrap().is_some());
    assert!(sender.store().export_snapshot(1).unwrap().is_none());
    sender.run_flush(flush);
}

/// Deleting a removed replica's rows must stop on shutdown and finish after the next startup.
#[test]
fn cancelled_replica_row_deletion_resumes() {
    let mut test_store = TestStore::new(1);
    for m in 0..200_u8 {
        apply_entry_to_group(
            &mut test_store.groups[0],
            u64::from(m) + 1,
            &append_entry(m),
        );
    }
    test_store.flush();
    test_store.store().create(1, b"members", 0).unwrap();
    test_store.store().mark_replica_removed(1).unwrap();
    let looks = std::cell::Cell::new(0);
    let must_end = || {
        looks.set(looks.get() + 1);
        looks.get() > 2
    };
    let some = test_store
        .store()
        .delete_replica_rows(1)
        .run(must_end)
        .unwrap();
    assert_eq!(looks.get(), 3, "nothing more is looked at");
    test_store.crash_and_reopen();
    let rest = test_store
        .store()
        .delete_replica_rows(1)
        .run(|| false)
        .unwrap();
    assert!(some > 0 && rest > 0, "{some} {rest}");
    assert_eq!(
        test_store
            .store()
            .delete_replica_rows(1)
            .run(|| false)
            .unwrap(),
        0
    );
}

/// Body repair needs to find the messages stored in a log entry, including on a replica whose rows
/// came from a snapshot.
#[test]
fn expected_digests_finds_messages_by_entry_index() {
    let sender = sender_store();
    let receiver = TestStore::new(2);
    let all = |store: &MetadataStore, replica: u32, wanted: &[u64]| {
        let wanted = wanted.iter().map(|index| (replica, *index)).collect();
        let found = store
            .body_location_index()
            .expected_digests(&wanted, || false)
            .unwrap();
        let of = found.get(&replica).cloned().unwrap_or_default();
        let entries = of
            .iter()
            .flat_map(|expected_digests| &expected_digests.extents);
        entries.map(|extent| extent.index).collect::<Vec<_>>()
    };
    let (store, into) = (sender.store(), receiver.store());
    assert_eq!(all(store, 2, &[1, 3, 999]), [3], "the first is gone");
    assert_eq!(all(store, 1, &[3]), [] as [u64; 0]);
    assert_eq!(all(into, 2, &[3]), [] as [u64; 0]);
    import(store, into, |_| {}).unwrap();
    assert_eq!(all(into, 2, &[3, 7]), [3, 7]);
    let found = store
        .body_location_index()
        .expected_digests(&[(2, 3)].into(), || true)
        .unwrap();
    assert!(found.is_empty(), "it ends when it is told to");
}
