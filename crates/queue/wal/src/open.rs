//! Opens a log: recovers it, discards unacknowledged data, and prepares to write without
//! allocating.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::mpsc;
use std::time::Instant;

use parking_lot::{Condvar, Mutex};

use super::batch::{Batch, GroupState};
use super::place::{ActiveSegment, SEGMENT_OVERHEAD};
use super::record::{BLOCK, HEADER, segment_name};
use super::recover::{RecoveredSegment, Recovery, RecoveryScan};
use super::segments::{Segment, SegmentTable, Shared};
use super::spare::{self, Spare};
use super::{
    Disk, LogConfig, LogReader, LogWriter, OpenError, REMOVED_REPLICA, RealDisk, RecoveredGroup,
    RecoveredLog, Segments,
};

/// Offsets in a segment are 32 bits wide.
const LARGEST_SEGMENT: u64 = 2 << 30;

/// Entry point for opening a log.
#[derive(Debug)]
pub struct Log;

impl Log {
    /// Opens and recovers the log in `dir`, usually `<data directory>/log`. An empty directory is
    /// an empty log. A cluster member with an empty log has lost its disk, and the caller must
    /// refuse to continue (see [`LogWriter::begin`]).
    pub fn open(
        dir: &Path,
        config: LogConfig,
    ) -> Result<(LogWriter, LogReader, RecoveredLog), OpenError> {
        Self::open_on(Arc::new(RealDisk), dir, config)
    }

    /// Like `open`, on the given disk.
    pub fn open_on(
        disk: Arc<dyn Disk>,
        dir: &Path,
        config: LogConfig,
    ) -> Result<(LogWriter, LogReader, RecoveredLog), OpenError> {
        let least = u64::from(config.max_entry_bytes) + HEADER as u64 + SEGMENT_OVERHEAD;
        let capacity = config
            .segment_bytes
            .clamp(least, LARGEST_SEGMENT)
            .next_multiple_of(BLOCK);
        let recovery = Recovery {
            disk: disk.as_ref(),
            dir,
            config: &config,
            capacity,
        };
        disk.create_dir(dir)
            .map_err(recovery.io("make", "the directory"))?;
        let mut found = recovery.read()?;
        let groups = finish_replays(&recovery, &mut found)?;
        let damaged = recovery.filter_repairable(std::mem::take(&mut found.damaged), &groups)?;
        let recovered = RecoveredLog {
            damaged,
            torn_bytes: found.torn_bytes,
            segments: found.segments.len(),
            groups,
        };

        let mut table = SegmentTable::default();
        drop_unacknowledged(disk.as_ref(), dir, &found, &mut table)
            .map_err(recovery.io("drop the torn end of", "the log"))?;
        collect_spares(disk.as_ref(), dir, capacity, &mut table)
            .map_err(recovery.io("collect", "spare segments"))?;
        super::collected::discover_segments(disk.as_ref(), dir, &config, &mut table)
            .map_err(recovery.io("look at", "the collected segments"))?;
        let writer = build(disk, dir, config, capacity, found, table, &recovered);
        let reader = LogReader {
            segments: writer.segments(),
        };
        Ok((writer, reader, recovered))
    }
}

fn finish_replays(
    recovery: &Recovery<'_>,
    found: &mut RecoveryScan,
) -> Result<BTreeMap<u32, RecoveredGroup>, OpenError> {
    let mut groups = BTreeMap::new();
    for (group, replay) in std::mem::take(&mut found.replays) {
        let replicas = recovery.config.replicas.as_ref();
        if replicas.is_some_and(|replicas| !replicas.contains(&group)) {
            // Some of this removed group's segments may be recycled, so its log need not be
            // consistent.
            found.removed_replicas.push(group);
            continue;
        }
        let done = replay.finish().map_err(|missing| {
            let (segment, offset) = found.tail.unwrap_or_default();
            recovery.corrupt(segment, offset, format!("group {group}: {missing}"))
        })?;
        groups.insert(group, done);
    }
    Ok(groups)
}

/// Erases the remains of an unacknowledged batch after a crash, so that they are never mistaken for
/// a valid one.
fn drop_unacknowledged(
    disk: &dyn Disk,
    dir: &Path,
    found: &RecoveryScan,
    table: &mut SegmentTable,
) -> io::Result<()> {
    let zeros = vec![0; 2 * BLOCK as usize];
    if let Some((id, offset)) = found.tail
        && let Some(RecoveredSegment { file, .. }) = found.segments.get(&id)
        && offset.max(BLOCK) < file.size()?
    {
        file.write_at(&zeros[..BLOCK as usize], offset.max(BLOCK))?;
        file.sync_data()?;
    }
    for (id, file) in &found.unused {
        file.write_at(&zeros, 0)?;
        file.sync_data()?;
        table.spares.next_name = table.spares.next_name.max(*id);
        disk.rename(
            &dir.join(segment_name(*id)),
            &dir.join(table.spares.name(false)),
        )?;
    }
    if !found.unused.is_empty() {
        disk.sync_dir(dir)?;
    }
    Ok(())
}

fn collect_spares(
    disk: &dyn Disk,
    dir: &Path,
    capacity: u64,
    table: &mut SegmentTable,
) -> io::Result<()> {
    for name in disk.list(dir)? {
        let Some((number, filled)) = spare::parse_name(&name) else {
            continue;
        };
        table.spares.next_name = table.spares.next_name.max(number);
        let file = disk.open(&dir.join(&name))?;
        if file.size()? == capacity {
            table.spares.ready.push(Spare { name, file, filled });
        } else {
            disk.unlink(&dir.join(&name))?;
        }
    }
    Ok(())
}

fn build(
    disk: Arc<dyn Disk>,
    dir: &Path,
    config: LogConfig,
    capacity: u64,
    found: RecoveryScan,
    mut table: SegmentTable,
    recovered: &RecoveredLog,
) -> LogWriter {
    let mut groups = BTreeMap::new();
    for (id, group) in &recovered.groups {
        let (hard_state, truncated) = (group.hard_state, group.truncated);
        groups.insert(
            *id,
            GroupState {
                hard_state,
                last: group.last_index(),
                truncated,
            },
        );
        table.requested_truncations.insert(*id, truncated);
        table.durable_truncations.insert(*id, truncated);
    }
    for group in &found.removed_replicas {
        groups
            .entry(*group)
            .or_default()
            .apply_truncation(REMOVED_REPLICA);
        table.requested_truncations.insert(*group, REMOVED_REPLICA);
    }
    let active = found
        .tail
        .filter(|_| !found.capacity_differs)
        .and_then(|(id, tail)| {
            let read = found.segments.get(&id)?;
            Some(ActiveSegment {
                id,
                file: read.file.clone(),
                tail,
                reserved: false,
                fresh: tail == 0,
            })
        });
    table.active = active.as_ref().map(|active| active.id);
    table.active_durable = active.as_ref().is_some_and(|active| !active.fresh);
    for (id, RecoveredSegment { file, last, end }) in found.segments {
        table.segments.insert(
            id,
            Segment {
                last,
                file: Some(file),
                end: Some(end),
                ..Segment::default()
            },
        );
    }
    let (wake, woken) = match config.background {
        true => Some(mpsc::sync_channel(1)).unzip(),
        false => (None, None),
    };
    let shared = Arc::new(Shared {
        disk,
        dir: dir.to_owned(),
        capacity,
        disk_bytes: config.disk_bytes,
        table: Mutex::new(table),
        spare_returned: Condvar::new(),
        wake,
        flushed: AtomicU64::new(0),
    });
    shared.maintain();
    if let Some(woken) = woken {
        let weak = Arc::downgrade(&shared);
        let spawned = std::thread::Builder::new()
            .name("log-spares".into())
            .spawn(move || spare::prepare(weak, woken));
        if let Err(error) = spawned {
            // The writer then prepares spare segments itself, more slowly.
            tracing::warn!(%error, "cannot start a thread to prepare log segments");
        }
    }
    LogWriter {
        segments: Segments(shared),
        config,
        active,
        groups,
        next_segment: found.last_segment + 1,
        next_batch: found.last_batch + 1,
        durable: found.durable.unwrap_or_default(),
        unmarked: found.tail.is_some(),
        batch: Batch::default(),
        last_flush: Instant::now(),
        poisoned: false,
    }
}
