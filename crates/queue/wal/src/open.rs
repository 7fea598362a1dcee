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
use super::placement::{ActiveSegment, SEGMENT_OVERHEAD_BYTES};
use super::record::{BLOCK_BYTES, RECORD_HEADER_BYTES, log_segment_file_name};
use super::recover::{LogRecovery, RecoveredSegment, RecoveryScan};
use super::segments::{Segment, SegmentTable, SharedSegments};
use super::spare::{self, SpareSegment};
use super::{
    Disk, LogConfig, LogReader, LogWriter, OpenError, REMOVED_REPLICA_TRUNCATION_POINT, RealDisk,
    RecoveredGroup, RecoveredLog, Segments,
};

/// Maximum segment size in bytes. Offsets within a segment must fit in 32 bits.
const MAX_SEGMENT_BYTES: u64 = 2 << 30;

/// Entry point for opening a log.
#[derive(Debug)]
pub struct Log;

impl Log {
    /// Opens and recovers the log in `dir`, usually `<data directory>/log`. An empty directory is
    /// an empty log. A cluster member with an empty log has lost its disk, and the caller must
    /// refuse to continue (see [`LogWriter::initialize`]).
    pub fn open(
        dir: &Path,
        config: LogConfig,
    ) -> Result<(LogWriter, LogReader, RecoveredLog), OpenError> {
        Self::open_on_disk(Arc::new(RealDisk), dir, config)
    }

    /// Opens and recovers the log in `dir` on the given disk, which may be a simulated one.
    pub fn open_on_disk(
        disk: Arc<dyn Disk>,
        dir: &Path,
        config: LogConfig,
    ) -> Result<(LogWriter, LogReader, RecoveredLog), OpenError> {
        let least =
            u64::from(config.max_entry_bytes) + RECORD_HEADER_BYTES as u64 + SEGMENT_OVERHEAD_BYTES;
        let capacity = config
            .segment_bytes
            .clamp(least, MAX_SEGMENT_BYTES)
            .next_multiple_of(BLOCK_BYTES);
        let recovery = LogRecovery {
            disk: disk.as_ref(),
            dir,
            config: &config,
            capacity,
        };
        disk.create_dir(dir)
            .map_err(recovery.io_error_mapper("create", "the directory"))?;
        let mut scan = recovery.scan_segments()?;
        let groups = finish_group_replays(&recovery, &mut scan)?;
        let damaged = recovery.filter_repairable(std::mem::take(&mut scan.damaged), &groups)?;
        let recovered = RecoveredLog {
            damaged,
            torn_bytes: scan.torn_bytes,
            segments: scan.segments.len(),
            groups,
        };

        let mut table = SegmentTable::default();
        erase_unacknowledged_writes(disk.as_ref(), dir, &scan, &mut table)
            .map_err(recovery.io_error_mapper("discard the incomplete last write of", "the log"))?;
        register_spare_files(disk.as_ref(), dir, capacity, &mut table)
            .map_err(recovery.io_error_mapper("reuse", "preallocated segment files"))?;
        super::collected::discover_gc_segments(disk.as_ref(), dir, &config, &mut table).map_err(
            recovery.io_error_mapper("inspect", "the segment files written by garbage collection"),
        )?;
        let writer = build_writer(disk, dir, config, capacity, scan, table, &recovered);
        let reader = LogReader {
            segments: writer.segments(),
        };
        Ok((writer, reader, recovered))
    }
}

fn finish_group_replays(
    recovery: &LogRecovery<'_>,
    scan: &mut RecoveryScan,
) -> Result<BTreeMap<u32, RecoveredGroup>, OpenError> {
    let mut groups = BTreeMap::new();
    for (group, replay) in std::mem::take(&mut scan.replays) {
        let replicas = recovery.config.replicas.as_ref();
        if replicas.is_some_and(|replicas| !replicas.contains(&group)) {
            // This group's replica was removed from the node. Some of its segments may already be
            // recycled, so skip the consistency check.
            scan.removed_replicas.push(group);
            continue;
        }
        let done = replay.finish().map_err(|missing| {
            let (segment, offset) = scan.tail.unwrap_or_default();
            recovery.corruption_error(segment, offset, format!("Raft group {group}: {missing}"))
        })?;
        groups.insert(group, done);
    }
    Ok(groups)
}

/// Erases the remains of an unacknowledged batch after a crash, so that they are never mistaken for
/// a valid one.
fn erase_unacknowledged_writes(
    disk: &dyn Disk,
    dir: &Path,
    scan: &RecoveryScan,
    table: &mut SegmentTable,
) -> io::Result<()> {
    let zeros = vec![0; 2 * BLOCK_BYTES as usize];
    if let Some((id, offset)) = scan.tail
        && let Some(RecoveredSegment { file, .. }) = scan.segments.get(&id)
        && offset.max(BLOCK_BYTES) < file.size()?
    {
        file.write_at(&zeros[..BLOCK_BYTES as usize], offset.max(BLOCK_BYTES))?;
        file.sync_data()?;
    }
    for (id, file) in &scan.unused {
        file.write_at(&zeros, 0)?;
        file.sync_data()?;
        table.spares.next_name = table.spares.next_name.max(*id);
        disk.rename(
            &dir.join(log_segment_file_name(*id)),
            &dir.join(table.spares.next_file_name(false)),
        )?;
    }
    if !scan.unused.is_empty() {
        disk.sync_dir(dir)?;
    }
    Ok(())
}

fn register_spare_files(
    disk: &dyn Disk,
    dir: &Path,
    capacity: u64,
    table: &mut SegmentTable,
) -> io::Result<()> {
    for name in disk.list_dir(dir)? {
        let Some((number, filled)) = spare::parse_spare_file_name(&name) else {
            continue;
        };
        table.spares.next_name = table.spares.next_name.max(number);
        let file = disk.open(&dir.join(&name))?;
        if file.size()? == capacity {
            table.spares.ready.push(SpareSegment { name, file, filled });
        } else {
            disk.unlink(&dir.join(&name))?;
        }
    }
    Ok(())
}

fn build_writer(
    disk: Arc<dyn Disk>,
    dir: &Path,
    config: LogConfig,
    capacity: u64,
    scan: RecoveryScan,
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
    for group in &scan.removed_replicas {
        groups
            .entry(*group)
            .or_default()
            .apply_truncation(REMOVED_REPLICA_TRUNCATION_POINT);
        table
            .requested_truncations
            .insert(*group, REMOVED_REPLICA_TRUNCATION_POINT);
    }
    let active = scan
        .tail
        .filter(|_| !scan.capacity_differs)
        .and_then(|(id, tail)| {
            let read = scan.segments.get(&id)?;
            Some(ActiveSegment {
                id,
                file: read.file.clone(),
                tail,
                reserved: false,
                header_pending: tail == 0,
            })
        });
    table.active = active.as_ref().map(|active| active.id);
    table.active_durable = active.as_ref().is_some_and(|active| !active.header_pending);
    for (id, RecoveredSegment { file, last, end }) in scan.segments {
        table.segments.insert(
            id,
            Segment {
                last,
                file: Some(file),
                end,
                ..Segment::default()
            },
        );
    }
    let (wake, woken) = if config.background {
        Some(mpsc::sync_channel(1)).unzip()
    } else {
        (None, None)
    };
    let shared = Arc::new(SharedSegments {
        disk,
        dir: dir.to_owned(),
        capacity,
        disk_bytes: config.disk_bytes,
        table: Mutex::new(table),
        spare_returned: Condvar::new(),
        wake_spare_thread: wake,
        flushed: AtomicU64::new(0),
    });
    shared.recycle_and_create_spares();
    if let Some(woken) = woken {
        let weak = Arc::downgrade(&shared);
        let spawned = std::thread::Builder::new()
            .name("log-spares".into())
            .spawn(move || spare::run_spare_thread(weak, woken));
        if let Err(error) = spawned {
            // Without the thread, the log writer prepares spare segments itself, which is slower.
            tracing::warn!(%error, "failed to start the thread that preallocates Raft log segments; writes may be \
                 slower");
        }
    }
    LogWriter {
        segments: Segments(shared),
        config,
        active,
        groups,
        next_segment: scan.last_segment + 1,
        next_batch: scan.last_batch + 1,
        durable: scan.durable.unwrap_or_default(),
        needs_durable_mark: scan.tail.is_some(),
        batch: Batch::default(),
        last_flush: Instant::now(),
        poisoned: false,
    }
}
