//! Tests of config rows: splitting, overwriting and snapshot transfer.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::TestStore;
use crate::state::{ConfigRow, GroupState};

fn name(n: usize) -> Arc<str> {
    format!("Kind/a/{n}").as_str().into()
}

fn documents(group: &GroupState) -> BTreeMap<Arc<str>, Vec<u8>> {
    group.config(ConfigRow::Document)
}

#[test]
fn config_rows_of_any_length_survive_restart() {
    let mut test_store = TestStore::new(1);
    let mut expected: BTreeMap<Arc<str>, Vec<u8>> = BTreeMap::new();
    let lengths = [1, 2047, 2048, 2049, 33_000, 5_000];
    for (n, length) in lengths.into_iter().enumerate() {
        let row: Vec<u8> = (0..length).map(|octet| (octet + n) as u8).collect();
        test_store.groups[0].set_config(ConfigRow::Document, &name(n), Some(&row));
        expected.insert(name(n), row);
    }
    // A writer and a document with the same name are separate rows.
    test_store.groups[0].set_config(ConfigRow::Writer, &name(0), Some(b"writer"));
    let assert_rows = |test_store: &TestStore, expected: &BTreeMap<Arc<str>, Vec<u8>>| {
        assert_eq!(&documents(&test_store.groups[0]), expected);
        let writers = test_store.groups[0].config(ConfigRow::Writer);
        assert_eq!(writers, BTreeMap::from([(name(0), b"writer".to_vec())]));
    };
    assert_rows(&test_store, &expected);
    test_store.groups[0].set_applied(1, 1);
    test_store.flush();
    test_store.crash();
    assert_rows(&test_store, &expected);

    // Shorten, delete and lengthen rows that are already durable.
    test_store.groups[0].set_config(ConfigRow::Document, &name(4), Some(b"short"));
    expected.insert(name(4), b"short".to_vec());
    test_store.groups[0].set_config(ConfigRow::Document, &name(5), None);
    expected.remove(&name(5));
    test_store.groups[0].set_config(ConfigRow::Document, &name(0), Some(&[7; 9_000]));
    expected.insert(name(0), vec![7; 9_000]);
    assert_rows(&test_store, &expected);
    test_store.groups[0].set_applied(2, 1);
    test_store.flush();
    test_store.crash();
    assert_rows(&test_store, &expected);
}

#[test]
fn multiple_pages_of_rows_are_read_and_exported() {
    let mut test_store = TestStore::new(1);
    for n in 0..2_500 {
        test_store.groups[0].set_config(ConfigRow::Document, &name(n), Some(&[1; 2_100]));
    }
    test_store.groups[0].set_applied(1, 1);
    test_store.flush();
    assert_eq!(documents(&test_store.groups[0]).len(), 2_500);

    let receiver = TestStore::new(1);
    let export = test_store.store().export(1).unwrap().expect("it has rows");
    let mut import = receiver.store().importer().begin(1).unwrap();
    let taken = export.rows(|table, key, value| import.row(table, key, value));
    taken.unwrap();
    let switched = import.switch(export.applied).unwrap();
    receiver.store().finish_import(switched);
    let group = receiver.store().group(1).unwrap();
    assert_eq!(documents(&group), documents(&test_store.groups[0]));
}
