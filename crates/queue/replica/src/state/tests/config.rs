//! Tests of config rows: splitting, overwriting and snapshot transfer.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::TestStore;
use crate::state::{ConfigRowKind, GroupState};

fn sample_document_key(n: usize) -> Arc<str> {
    format!("Kind/a/{n}").as_str().into()
}

fn documents(group: &GroupState) -> BTreeMap<Arc<str>, Vec<u8>> {
    group.config_rows(ConfigRowKind::Document)
}

#[test]
fn config_rows_of_any_length_survive_restart() {
    let mut test_store = TestStore::new(1);
    let mut expected: BTreeMap<Arc<str>, Vec<u8>> = BTreeMap::new();
    let lengths = [1, 2047, 2048, 2049, 33_000, 5_000];
    for (n, length) in lengths.into_iter().enumerate() {
        let row: Vec<u8> = (0..length).map(|offset| (offset + n) as u8).collect();
        test_store.groups[0].set_config_row(
            ConfigRowKind::Document,
            &sample_document_key(n),
            Some(&row),
        );
        expected.insert(sample_document_key(n), row);
    }
    // A writer and a document with the same name are separate rows.
    test_store.groups[0].set_config_row(
        ConfigRowKind::Writer,
        &sample_document_key(0),
        Some(b"writer"),
    );
    let assert_rows = |test_store: &TestStore, expected: &BTreeMap<Arc<str>, Vec<u8>>| {
        assert_eq!(&documents(&test_store.groups[0]), expected);
        let writers = test_store.groups[0].config_rows(ConfigRowKind::Writer);
        assert_eq!(
            writers,
            BTreeMap::from([(sample_document_key(0), b"writer".to_vec())])
        );
    };
    assert_rows(&test_store, &expected);
    test_store.groups[0].set_applied(1, 1);
    test_store.flush();
    test_store.crash_and_reopen();
    assert_rows(&test_store, &expected);

    // Shorten, delete and lengthen rows that are already durable.
    test_store.groups[0].set_config_row(
        ConfigRowKind::Document,
        &sample_document_key(4),
        Some(b"short"),
    );
    expected.insert(sample_document_key(4), b"short".to_vec());
    test_store.groups[0].set_config_row(ConfigRowKind::Document, &sample_document_key(5), None);
    expected.remove(&sample_document_key(5));
    test_store.groups[0].set_config_row(
        ConfigRowKind::Document,
        &sample_document_key(0),
        Some(&[7; 9_000]),
    );
    expected.insert(sample_document_key(0), vec![7; 9_000]);
    assert_rows(&test_store, &expected);
    test_store.groups[0].set_applied(2, 1);
    test_store.flush();
    test_store.crash_and_reopen();
    assert_rows(&test_store, &expected);
}

#[test]
fn multiple_pages_of_rows_are_read_and_exported() {
    let mut test_store = TestStore::new(1);
    for n in 0..2_500 {
        test_store.groups[0].set_config_row(
            ConfigRowKind::Document,
            &sample_document_key(n),
            Some(&[1; 2_100]),
        );
    }
    test_store.groups[0].set_applied(1, 1);
    test_store.flush();
    assert_eq!(documents(&test_store.groups[0]).len(), 2_500);

    let receiver = TestStore::new(1);
    let export = test_store
        .store()
        .export_snapshot(1)
        .unwrap()
        .expect("it has rows");
    let mut import = receiver.store().snapshot_importer().begin(1).unwrap();
    let taken = export.for_each_row(|table, key, value| import.add_row(table, key, value));
    taken.unwrap();
    let switched = import.replace_group_rows(export.applied).unwrap();
    receiver.store().finish_import(switched);
    let group = receiver.store().load_group_state(1).unwrap();
    assert_eq!(documents(&group), documents(&test_store.groups[0]));
}
