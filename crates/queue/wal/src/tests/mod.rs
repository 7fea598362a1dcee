//! Tests of the write-ahead log on a real disk, on a crash-simulating disk, and against a model.

mod damage;
mod flips;
mod full_disk;
mod model;
mod real;
mod replay_start;
mod salvage;
mod snapshot;
mod walk;

use std::sync::Arc;

use bytes::Bytes;

use super::{
    Entry, EntryKind, HardState, Log, LogConfig, LogReader, LogWriter, RecoveredLog, SimDisk,
    WriteTask,
};
use queue::ClusterId;

/// Returns a log config with small segments of about 64 KiB.
fn small_segment_config() -> LogConfig {
    LogConfig {
        segment_bytes: 64 << 10,
        max_entry_bytes: 16 << 10,
        batch_bytes: 24 << 10,
        startup_check_bytes: 0,
        background: false,
        ..LogConfig::new(ClusterId([7; 16]), 42)
    }
}

fn open_test_log(disk: &SimDisk) -> (LogWriter, LogReader, RecoveredLog) {
    match Log::open_on_disk(
        Arc::new(disk.clone()),
        "/log".as_ref(),
        small_segment_config(),
    ) {
        Ok(opened) => opened,
        Err(error) => panic!("the log does not open: {error}"),
    }
}

/// Returns an entry of `len` bytes whose content is derived from `index`, `term` and `salt`.
fn sample_entry(index: u64, term: u64, len: usize, salt: u64) -> Entry {
    let byte = |at: usize| (index * 31 + term * 7 + salt * 3 + at as u64) as u8;
    Entry {
        index,
        term,
        kind: EntryKind::Normal,
        context: (0..len / 4).map(byte).collect::<Vec<_>>().into(),
        data: Bytes::from((0..len - len / 4).map(byte).collect::<Vec<_>>()),
    }
}

fn entries_write_task(group: u32, number: u64, entries: Vec<Entry>) -> WriteTask {
    WriteTask {
        group,
        number,
        entries,
        hard_state: None,
        reset: None,
        urgent: false,
    }
}

fn vote_write_task(group: u32, number: u64, term: u64, vote: u64) -> WriteTask {
    let hard_state = Some(HardState {
        term,
        vote,
        commit: 0,
    });
    WriteTask {
        group,
        number,
        entries: Vec::new(),
        hard_state,
        reset: None,
        urgent: false,
    }
}
