//! Single-byte corruption tests (nats#7549, nats#7556, nats#4410, rabbit#4251: lost acknowledged
//! data, a deleted snapshot, a node that cannot start). For any byte, either everything is
//! recovered, or the corrupt body is reported for repair from another replica, or opening fails
//! with an error and modifies no file. Acknowledged data is never lost silently.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::super::{Disk, Log, LogConfig, OpenError, ReadError, RecoveredLog, SimDisk, WriteTask};
use super::{
    entries_write_task, open_test_log, sample_entry, small_segment_config, vote_write_task,
};

type FileContentsByPath = BTreeMap<PathBuf, Vec<u8>>;

/// Writes three 64 KiB segments with three groups, votes, an overwritten suffix, a truncation and a
/// durability marker.
fn write_three_segments(marked: bool) -> (SimDisk, FileContentsByPath, (u64, u64)) {
    let disk = SimDisk::new(4 << 20, 1);
    let (mut writer, _, _) = open_test_log(&disk);
    writer
        .write(&[vote_write_task(1, 1, 1, 2), vote_write_task(2, 1, 1, 3)])
        .unwrap();
    let mut next = [1; 3];
    let mut number = 2;
    while writer.segments().list().len() < 3 || writer.durable.1 < 40 << 10 {
        let group = (number % 3) as u32;
        let at = &mut next[group as usize];
        let entries =
            (*at..*at + 2).map(|index| sample_entry(index, 1, 900 * (1 + number as usize % 7), 0));
        writer
            .write(&[entries_write_task(group + 1, number, entries.collect())])
            .unwrap();
        (*at, number) = (*at + 2, number + 1);
    }
    // Overwrite the last entry of group 3, as a later leader would.
    let last = next[2] - 1;
    let over = WriteTask {
        hard_state: Some(super::HardState {
            term: 2,
            vote: 1,
            commit: last - 1,
        }),
        ..entries_write_task(3, number, vec![sample_entry(last, 2, 700, 9)])
    };
    let last_batch = writer.durable;
    writer.write(&[over]).unwrap();
    if marked {
        writer.write_durability_marker().unwrap();
    }
    disk.kill_process();
    let contents = disk.contents();
    (disk, contents, last_batch)
}

/// Returns a log config in which groups 1 and 2 have durably applied all but their last two
/// entries, and group 3 has applied none.
fn config_with_applied_indexes(recovered: &RecoveredLog) -> LogConfig {
    let applied = [1, 2].map(|group| (group, recovered.groups[&group].last_index() - 2));
    LogConfig {
        applied: applied.into_iter().collect(),
        startup_check_bytes: u64::MAX,
        ..small_segment_config()
    }
}

#[derive(Default, Debug)]
struct RecoveryOutcomeCounts {
    harmless: usize,
    reported: usize,
    dropped: usize,
    refused: usize,
}

struct CorruptionHarness {
    disk: SimDisk,
    before: FileContentsByPath,
    intact: RecoveredLog,
    /// Expected result when the last batch, not known to be durable, is dropped.
    without_last_batch: Option<RecoveredLog>,
    last_batch: (u64, u64),
    tally: RecoveryOutcomeCounts,
}

impl CorruptionHarness {
    fn new(marked: bool) -> CorruptionHarness {
        let (disk, before, last_batch) = write_three_segments(marked);
        let (_, _, whole) = open_test_log(&disk);
        CorruptionHarness {
            disk,
            before,
            intact: whole,
            without_last_batch: None,
            last_batch,
            tally: RecoveryOutcomeCounts::default(),
        }
    }

    /// Corrupts one byte and checks the outcome of recovery.
    fn check_flipped_byte(&mut self, path: &PathBuf, at: usize, mask: u8) {
        self.disk.restore_contents(&self.before);
        self.disk.corrupt_byte(path, at, mask);
        let opened = Log::open_on_disk(
            Arc::new(self.disk.clone()),
            "/log".as_ref(),
            config_with_applied_indexes(&self.intact),
        );
        let place = format!("{}, byte {at}", path.display());
        match opened {
            Err(error) => {
                assert!(
                    matches!(error, OpenError::Corrupt { .. }),
                    "{place}: {error}"
                );
                let text = error.to_string();
                assert!(
                    text.contains("is corrupt at offset")
                        && text.contains("a node with a new node ID"),
                    "{text}"
                );
                let mut expected = self.before.clone();
                expected.get_mut(path).unwrap()[at] ^= mask;
                assert!(self.disk.contents() == expected, "{place}: files changed");
                self.tally.refused += 1;
            }
            Ok((_, reader, found)) => {
                for path in self.before.keys() {
                    let there = self.disk.open(path).is_ok();
                    assert!(there, "{place}: {} is gone", path.display());
                }
                if found.groups == self.intact.groups {
                    for it in &found.damaged {
                        let read = reader.read_entry(it.location, it.group, it.index);
                        assert!(
                            matches!(read, Err(ReadError::Corrupt { .. })),
                            "{place}: {read:?}"
                        );
                    }
                    if found.damaged.is_empty() {
                        self.tally.harmless += 1
                    } else {
                        self.tally.reported += 1
                    }
                    return;
                }
                let shorter = self
                    .without_last_batch
                    .as_ref()
                    .map(|shorter| &shorter.groups);
                assert_eq!(
                    Some(&found.groups),
                    shorter,
                    "{place}: something is missing"
                );
                assert!(found.torn_bytes > 0 || found.damaged.is_empty(), "{place}");
                self.tally.dropped += 1;
            }
        }
    }

    /// Makes 512 bytes unreadable and checks the outcome of recovery.
    fn check_unreadable_sector(&mut self, path: &Path, at: u64) {
        self.disk.restore_contents(&self.before);
        assert!(self.disk.make_range_unreadable(path, at..at + 512));
        let disk = Arc::new(self.disk.clone());
        let opened = Log::open_on_disk(
            disk,
            "/log".as_ref(),
            config_with_applied_indexes(&self.intact),
        );
        let place = format!("{}, octets from {at}", path.display());
        match opened {
            Err(error) => {
                assert!(error.is_data_loss(), "{place}: {error}");
                let text = error.to_string();
                assert!(text.contains("is corrupt at offset"), "{place}: {text}");
                assert!(self.disk.contents() == self.before, "{place}: changed");
                self.tally.refused += 1;
            }
            Ok((_, reader, found)) => {
                assert_eq!(found.groups, self.intact.groups, "{place}");
                for it in &found.damaged {
                    let read = reader.read_entry(it.location, it.group, it.index);
                    assert!(
                        matches!(read, Err(ReadError::Io { .. })),
                        "{place}: {read:?}"
                    );
                }
                if found.damaged.is_empty() {
                    self.tally.harmless += 1
                } else {
                    self.tally.reported += 1
                }
            }
        }
    }

    fn check_all_bytes(&mut self, step: usize) {
        let files: Vec<_> = self
            .before
            .iter()
            .map(|(path, len)| (path.clone(), len.len()))
            .filter(|(path, _)| path.to_string_lossy().contains("/seg-"))
            .collect();
        assert_eq!(files.len(), 3);
        for (path, len) in files {
            for at in (0..len).step_by(step) {
                self.check_flipped_byte(&path, at, 1 << (at % 8));
            }
        }
    }
}

#[test]
fn trap_9_flipped_byte_is_reported_or_fails_open() {
    let mut flips = CorruptionHarness::new(true);
    flips.check_all_bytes(1);
    println!("{:?}", flips.tally);
    let RecoveryOutcomeCounts {
        harmless,
        reported: named,
        dropped,
        refused,
    } = flips.tally;
    // Harmless flips hit the padding after batches or the final durability marker, which carries no
    // data and is not itself confirmed.
    assert!(
        harmless > 10_000 && named > 10_000 && refused > 10_000,
        "{harmless} {named} {refused}"
    );
    assert_eq!(dropped, 0, "all that was acknowledged is vouched for");
}

#[test]
fn trap_9_only_unmarked_last_batch_can_be_a_torn_tail() {
    let mut flips = CorruptionHarness::new(false);
    // Corrupt the last batch's first block. No later write proves it was durable.
    let (segment, offset) = flips.last_batch;
    let last = PathBuf::from("/log").join(super::super::record::log_segment_file_name(segment));
    flips.disk.restore_contents(&flips.before);
    flips.disk.corrupt_byte(&last, offset as usize + 8, 0xff);
    flips.without_last_batch = Some(open_test_log(&flips.disk).2);
    flips.check_all_bytes(7);
    println!("{:?}", flips.tally);
    assert!(
        flips.tally.dropped > 50 && flips.tally.dropped < 600,
        "{:?}",
        flips.tally
    );
}

/// An unreadable sector (EIO) in a body is repaired from another replica like any corruption.
/// Elsewhere, startup fails with a corruption error that says what to do. Data known to be durable
/// is never treated as a torn tail.
#[test]
fn trap_9_unreadable_sector_is_reported_or_fails_open() {
    let mut flips = CorruptionHarness::new(true);
    let files: Vec<_> = flips
        .before
        .iter()
        .filter(|(path, _)| path.to_string_lossy().contains("/seg-"))
        .map(|(path, len)| (path.clone(), len.len() as u64))
        .collect();
    for (path, len) in files {
        for at in (0..len).step_by(512) {
            flips.check_unreadable_sector(&path, at);
        }
    }
    println!("{:?}", flips.tally);
    let RecoveryOutcomeCounts {
        harmless,
        reported: named,
        refused,
        ..
    } = flips.tally;
    assert!(
        harmless > 20 && named > 50 && refused > 50,
        "{harmless} {named} {refused}"
    );
}
