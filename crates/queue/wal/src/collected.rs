//! The garbage collector's segments, which hold copies of live bodies from segments being released.
//!
//! They are not part of the Raft log. Recovery does not replay them, nothing in them is
//! acknowledged, and anything the durable state does not reference is garbage. A torn tail is
//! therefore harmless: a copy counts only once the state references it, which happens after its
//! `fdatasync`.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use super::batch::Batch;
use super::error::is_device_read_error;
use super::placement::WritePriority;
use super::record::{
    BLOCK_BYTES, DecodedSegmentHeader, SegmentHeader, parse_gc_segment_name, segment_file_name,
};
use super::segments::{Segment, SegmentTable};
use super::spare::is_no_space;
use super::{Disk, DiskFile, LogConfig, RecordLocation, RelocatedEntry, Segments};

/// First ID of collected segments, kept apart from Raft log segment IDs, which are ordered by age.
/// Below 2^32 because a record stores the low 32 bits of its segment ID.
const FIRST_GC_SEGMENT_ID: u64 = 1 << 31;

/// First ID for the pins that keep the garbage collector's new segments from being released. Higher
/// than the pin IDs used for snapshots and repairs.
const FIRST_GC_PIN_ID: u64 = 3 << 61;

/// Writes the log segments into which the garbage collector copies live message bodies. Keeps one
/// segment open per garbage collection generation. Owned by one thread.
#[derive(Debug)]
pub struct GcSegmentWriter {
    segments: Segments,
    config: LogConfig,
    open: BTreeMap<u32, OpenSegment>,
    batch: Batch,
    next_batch: u64,
    next_pin: u64,
}

/// The segment that the garbage collector is currently writing for one generation.
#[derive(Debug)]
struct OpenSegment {
    id: u64,
    file: Arc<dyn DiskFile>,
    /// File offset of the next batch, or 0 if the segment header has not been written yet.
    tail: u64,
}

/// Durable copies of message bodies made by the garbage collector. Their segments are pinned
/// against release until the durable state references the copies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CopiedBodies {
    /// Location of each copy, in input order. Shorter than the input if space ran out.
    pub locations: Vec<RecordLocation>,
    /// ID of the pin on the segments that hold the copies. Pass it to [`Segments::unpin`].
    pub pin: u64,
}

impl GcSegmentWriter {
    pub(super) fn new(segments: &Segments, config: &LogConfig) -> Self {
        Self {
            segments: segments.clone(),
            config: config.clone(),
            open: BTreeMap::new(),
            batch: Batch::default(),
            next_batch: 1,
            next_pin: FIRST_GC_PIN_ID,
        }
    }

    /// Durably writes as many bodies as fit into segments of `generation`, which starts at 1.
    ///
    /// # Errors
    /// Fails on a disk error, after which the replica node must stop permanently.
    pub fn write(
        &mut self,
        generation: u32,
        bodies: &[RelocatedEntry],
    ) -> io::Result<CopiedBodies> {
        let pin = self.next_pin;
        self.next_pin += 1;
        let mut copies = CopiedBodies {
            locations: Vec::with_capacity(bodies.len()),
            pin,
        };
        let mut buffered = Vec::new();
        for body in bodies {
            let payload = body.digest.0.len() + body.data.len();
            let long = self.batch.len_with_record(payload) > self.config.batch_bytes as u64;
            if !buffered.is_empty() && (long || !self.fits_in_open_segment(generation, payload)) {
                self.flush(generation, &mut buffered, &mut copies)?;
            }
            if buffered.is_empty() && !self.try_begin_batch_with_room(generation, payload)? {
                return Ok(copies);
            }
            buffered.push(self.batch.add_collected_body(body));
        }
        self.flush(generation, &mut buffered, &mut copies)?;
        Ok(copies)
    }

    /// Returns the free bytes in the segment being written for a garbage collection generation, or
    /// 0 if there is none.
    pub fn free_bytes(&self, generation: u32) -> u64 {
        let capacity = self.segments.0.capacity;
        self.open
            .get(&generation)
            .map_or(0, |open| capacity - open.tail)
    }

    fn fits_in_open_segment(&self, generation: u32, payload: usize) -> bool {
        let needed = self
            .batch
            .len_with_record(payload)
            .next_multiple_of(BLOCK_BYTES);
        let open = self.open.get(&generation);
        open.is_some_and(|open| open.tail + needed <= self.segments.0.capacity)
    }

    /// Starts a batch in a segment with room for `payload` bytes. Returns `false` if there is no
    /// space.
    fn try_begin_batch_with_room(&mut self, generation: u32, payload: usize) -> io::Result<bool> {
        self.begin_batch(generation);
        if self.fits_in_open_segment(generation, payload) {
            return Ok(true);
        }
        if let Some(full) = self.open.remove(&generation) {
            let mut table = self.segments.0.lock();
            if let Some(segment) = table.segments.get_mut(&full.id) {
                segment.open = false;
            }
        }
        let Some(open) = self.start_new_segment(generation)? else {
            return Ok(false);
        };
        self.open.insert(generation, open);
        self.begin_batch(generation);
        Ok(self.fits_in_open_segment(generation, payload))
    }

    fn begin_batch(&mut self, generation: u32) {
        let Some(open) = self.open.get(&generation) else {
            return self.batch.begin(0, 0, self.next_batch);
        };
        self.batch.begin(open.id, open.tail, self.next_batch);
        if open.tail == 0 {
            self.batch.prepend_segment_header(&SegmentHeader {
                segment: open.id,
                generation,
                created_ms: util::clock::unix_ms(),
                cluster: self.config.cluster_id,
                incarnation: self.config.incarnation,
                capacity: self.segments.0.capacity,
                durable: (0, 0),
            });
        }
    }

    fn start_new_segment(&self, generation: u32) -> io::Result<Option<OpenSegment>> {
        let shared = &self.segments.0;
        let Some((spare, _)) = shared.take_spare(WritePriority::Collection)? else {
            return Ok(None);
        };
        let mut table = shared.lock();
        table.last_collected = table.last_collected.max(FIRST_GC_SEGMENT_ID) + 1;
        let id = table.last_collected;
        drop(table);
        let to = shared.file_path(&segment_file_name(id, generation));
        if let Err(error) = shared.disk.rename(&shared.file_path(&spare.name), &to) {
            shared.lock().spares.ready.push(spare);
            return if is_no_space(&error) {
                Ok(None)
            } else {
                Err(error)
            };
        }
        // Sync the rename before writing, because the metadata store will refer to the file by its
        // new name.
        shared.disk.sync_dir(&shared.dir)?;
        let segment = Segment {
            file: Some(spare.file.clone()),
            generation,
            open: true,
            ..Segment::default()
        };
        shared.lock().segments.insert(id, segment);
        Ok(Some(OpenSegment {
            id,
            file: spare.file,
            tail: 0,
        }))
    }

    /// Writes the batch with one `pwritev` and one `fdatasync`. If the disk is full, its bodies are
    /// not added to `copies`.
    fn flush(
        &mut self,
        generation: u32,
        buffered: &mut Vec<RecordLocation>,
        copies: &mut CopiedBodies,
    ) -> io::Result<()> {
        let Some(open) = self
            .open
            .get_mut(&generation)
            .filter(|_| !buffered.is_empty())
        else {
            return Ok(());
        };
        let (parts, range) = self.batch.finish((0, 0));
        if let Err(error) = open.file.write_parts_at(&parts, range.start) {
            // Nothing references the partial write, and the next batch overwrites it.
            buffered.clear();
            return if is_no_space(&error) {
                Ok(())
            } else {
                Err(error)
            };
        }
        // Pin before the sync, so that a scan for releasable segments never sees the copies
        // unpinned.
        self.segments.pin(copies.pin, [open.id]);
        open.file.sync_data()?;
        open.tail = range.end;
        if let Some(segment) = self.segments.0.lock().segments.get_mut(&open.id) {
            segment.end = Some(open.tail);
        }
        self.next_batch += 1;
        self.segments.0.add_flushed_bytes(range.end - range.start);
        copies.locations.append(buffered);
        Ok(())
    }
}

/// Registers the garbage collector's segments that exist in a log directory. Only their headers are
/// read: each reference into them is verified on use, and unreferenced segments are released later.
/// These segments are never written again.
pub(super) fn discover_gc_segments(
    disk: &dyn Disk,
    dir: &Path,
    config: &LogConfig,
    table: &mut SegmentTable,
) -> io::Result<()> {
    for name in disk.list_dir(dir)? {
        let Some((id, generation)) = parse_gc_segment_name(&name) else {
            continue;
        };
        let file = disk.open(&dir.join(&name))?;
        // Flush and drop the page cache, so that only data that reached the device is read.
        file.sync_data()?;
        file.drop_cache()?;
        let mut block = vec![0; BLOCK_BYTES as usize];
        // Tolerate an unreadable header. References into the segment are verified on use.
        let read = match file.read_at(&mut block, 0) {
            Err(error) if is_device_read_error(&error) => 0,
            read => read?,
        };
        if let DecodedSegmentHeader::Valid(header) = SegmentHeader::decode(&block[..read])
            && (header.cluster, header.incarnation) != (config.cluster_id, config.incarnation)
        {
            let text = format!(
                "segment file {name} belongs to a different cluster or node installation (cluster \
                 ID in the file: {})",
                header.cluster
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        table.last_collected = table.last_collected.max(id);
        let segment = Segment {
            generation,
            ..Segment::default()
        };
        table.segments.insert(id, segment);
    }
    Ok(())
}
