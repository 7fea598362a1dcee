//! Simulates a power failure during a flush to real fjall, in which any subset of the journal's
//! unsynced pages reaches the disk.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::model::apply_entry_to_group;
use super::recovery::append_entry;
use super::{TestStore, dump_rows};
use crate::state::{MetadataStore, StoreConfig};

/// Size of a disk page in bytes.
const PAGE_BYTES: usize = 4096;
/// Number of bytes captured from the start of each file. These tests write no more than this to a
/// journal, and the rest of the file is sparse.
const CAPTURED_BYTES: usize = 1 << 20;

/// A directory's files, each with its length and its first [`CAPTURED_BYTES`] bytes.
type DirImage = BTreeMap<PathBuf, (u64, Vec<u8>)>;

fn capture_dir_image(dir: &Path) -> DirImage {
    let mut files = DirImage::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(at) = dirs.pop() {
        for entry in fs::read_dir(at).unwrap() {
            let entry = entry.unwrap();
            let (path, meta) = (entry.path(), entry.metadata().unwrap());
            if meta.is_dir() {
                dirs.push(path);
                continue;
            }
            let mut bytes = vec![0; CAPTURED_BYTES.min(meta.len() as usize)];
            let file = fs::File::open(&path).unwrap();
            file.read_exact_at(&mut bytes, 0).unwrap();
            files.insert(
                path.strip_prefix(dir).unwrap().to_owned(),
                (meta.len(), bytes),
            );
        }
    }
    files
}

fn restore_dir_image(image: &DirImage, dir: &Path) {
    for (path, (length, bytes)) in image {
        let path = dir.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let file = fs::File::create(&path).unwrap();
        file.write_all_at(bytes, 0).unwrap();
        file.set_len(*length).unwrap();
    }
}

/// Returns the number of random seeds to test. The default is small because opening a real store
/// takes at least 100 ms.
fn seed_count() -> u64 {
    if std::env::var("SIZE").is_ok_and(|size| size == "full") {
        100
    } else {
        4
    }
}

struct TestRng(u64);

impl TestRng {
    fn next_below(&mut self, n: u64) -> u64 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % n
    }
}

/// After a power failure during a flush, the store must hold exactly the state from before or after
/// the flush, and Raft reapplies the rest (nats#7564).
#[test]
fn flush_is_atomic_across_power_failure() {
    let (mut before, mut after) = (0, 0);
    for seed in 0..seed_count() {
        let mut rng = TestRng(seed);
        let mut test_store = TestStore::new(1);
        let mut index = 0;
        let mut more = |test_store: &mut TestStore, rng: &mut TestRng| {
            for _ in 0..1 + rng.next_below(20) {
                index += 1;
                apply_entry_to_group(&mut test_store.groups[0], index, &append_entry(index as u8));
            }
            // Also set a control group state of random size, because it produces the largest stored
            // values.
            let blob = vec![index as u8; rng.next_below(9_000) as usize];
            test_store.groups[0].set_control_state(blob.into());
            test_store.flush();
            (
                index,
                dump_rows(&mut test_store.groups[0]),
                capture_dir_image(test_store.dir.path()),
            )
        };
        for _ in 0..rng.next_below(3) {
            more(&mut test_store, &mut rng);
        }
        let (old_index, old_rows, old) = more(&mut test_store, &mut rng);
        let (new_index, new_rows, new) = more(&mut test_store, &mut rng);
        for _ in 0..6 {
            let mixed = mix_journal_pages(&old, &new, &mut rng);
            let mut cut = TestStore {
                dir: tempfile::tempdir().unwrap(),
                store: None,
                groups: Vec::new(),
            };
            restore_dir_image(&mixed, cut.dir.path());
            cut.open(1);
            let applied = cut.groups[0].applied().0;
            let rows = dump_rows(&mut cut.groups[0]);
            match applied {
                a if a == old_index => {
                    assert_eq!(rows, old_rows);
                    before += 1;
                    for index in old_index + 1..=new_index {
                        apply_entry_to_group(&mut cut.groups[0], index, &append_entry(index as u8));
                    }
                }
                a => {
                    assert_eq!((a, &rows), (new_index, &new_rows), "seed {seed}");
                    after += 1;
                }
            }
            cut.flush();
            cut.crash_and_reopen();
            assert_eq!(dump_rows(&mut cut.groups[0]), new_rows);
        }
    }
    assert!(
        before > 0 && after > 0,
        "{before} before, {after} after: the test proves little"
    );
}

/// Returns `new` with each changed journal page randomly reverted to its content in `old`.
/// Sometimes keeps all new pages.
fn mix_journal_pages(old: &DirImage, new: &DirImage, rng: &mut TestRng) -> DirImage {
    let mut mixed = new.clone();
    let all = rng.next_below(4) == 0;
    for (path, (_, bytes)) in &mut mixed {
        let journal = path.extension().is_some_and(|e| e == "jnl");
        let Some((_, before)) = old.get(path).filter(|_| journal && !all) else {
            continue;
        };
        for (now, then) in bytes.chunks_mut(PAGE_BYTES).zip(before.chunks(PAGE_BYTES)) {
            if now != then && rng.next_below(2) == 0 {
                now.copy_from_slice(then);
            }
        }
    }
    mixed
}

/// On open, the store drops cached pages and reads from the device, because a failed fsync leaves
/// unwritten pages marked clean.
#[test]
fn store_opens_after_page_cache_is_dropped() {
    let mut test_store = TestStore::new(1);
    apply_entry_to_group(&mut test_store.groups[0], 1, &append_entry(1));
    test_store.flush();
    let rows = dump_rows(&mut test_store.groups[0]);
    test_store.groups.clear();
    test_store.store = None;
    let store = MetadataStore::open(test_store.dir.path(), StoreConfig::default()).unwrap();
    assert_eq!(dump_rows(&mut store.load_group_state(1).unwrap()), rows);
}
