//! A segment file, which stores a shard's events immutably. It holds checksummed frames with the
//! event blocks, their Bloom filters, the aggregated counts (rollup) and a directory, followed by
//! the directory's offset.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use events::varint::{VarintReader, put_length_prefixed_bytes, put_varint};

use super::frame::{self, FrameType};
use super::row::EventRow;
use super::span::LogEntrySpan;
use super::usage::TenantUsage;
use super::{block, bloom, rollup};

/// The errno value `EIO`, which reading an unreadable disk sector returns.
const EIO: i32 = 5;

/// An immutable file of one shard's events. The file name encodes the range of Raft log entries it
/// covers.
#[derive(Debug)]
pub struct Segment {
    pub shard: u32,
    pub span: LogEntrySpan,
    pub size_bytes: u64,
    pub path: PathBuf,
    retired: AtomicBool,
    usage: OnceLock<TenantUsage>,
}

impl Segment {
    pub fn new(shard: u32, span: LogEntrySpan, size_bytes: u64, path: PathBuf) -> Self {
        Self {
            shard,
            span,
            size_bytes,
            path,
            retired: AtomicBool::new(false),
            usage: OnceLock::new(),
        }
    }

    /// Returns each tenant's part of the file, or nothing if the file cannot be read. The first
    /// call reads the file's directory.
    pub fn tenant_usage(&self) -> &TenantUsage {
        let read = || OpenSegmentFile::open(self).map(|file| file.usage);
        self.usage.get_or_init(|| read().unwrap_or_default())
    }

    /// Marks the segment file for deletion once no query uses it.
    pub fn mark_for_deletion(&self) {
        self.retired.store(true, Ordering::Relaxed);
    }
}

impl Drop for Segment {
    fn drop(&mut self) {
        if *self.retired.get_mut() {
            // Ignore errors: a segment file that is left over is found at the next startup.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// The error for a file that cannot be decoded.
pub fn corruption_error() -> io::Error {
    io::ErrorKind::InvalidData.into()
}

/// Returns whether the error means a corrupt or missing file, rather than a transient problem such
/// as running out of file descriptors.
pub fn is_corruption(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidData, NotFound, UnexpectedEof};
    matches!(error.kind(), InvalidData | NotFound | UnexpectedEof)
        || error.raw_os_error() == Some(EIO)
}

/// Builds a segment file in memory. Events must be added in consecutive ranges of Raft log entries.
#[derive(Default)]
pub struct SegmentBuilder {
    bytes: Vec<u8>,
    /// The log range of each event block, and the byte offset at which the block ends.
    blocks: Vec<(LogEntrySpan, usize)>,
    filters: Vec<u8>,
    rollups: Vec<Vec<u8>>,
    usage: TenantUsage,
}

impl SegmentBuilder {
    pub fn add_rows(&mut self, first: u64, last: u64, rows: &[EventRow<'_>]) {
        let mut rollup = rollup::RollupBuilder::default();
        for (span, rows) in block::split_into_blocks(first, last, rows) {
            frame::write(&mut self.bytes, FrameType::Block, |out| {
                block::encode(&span, rows, out)
            });
            self.blocks.push((span, self.bytes.len()));
            put_length_prefixed_bytes(&mut self.filters, &bloom::build_bloom_filter(rows));
            self.usage.add_block(rows);
            rows.iter().for_each(|row| rollup.count_event_row(row));
        }
        self.rollups.push(rollup.encode());
    }

    /// Appends the contents of an existing segment file to the one being built, without decoding
    /// its event blocks.
    pub fn add_segment(&mut self, segment: &Segment) -> io::Result<()> {
        let file = OpenSegmentFile::open(segment)?;
        self.usage.add(&file.usage);
        for (span, range) in &file.blocks {
            file.read_frame(range, FrameType::Block, |block| {
                frame::write(&mut self.bytes, FrameType::Block, |out| {
                    out.extend_from_slice(block)
                });
                Some(())
            })?;
            self.blocks.push((*span, self.bytes.len()));
        }
        self.filters
            .extend(file.read_frame(&file.filters, FrameType::Filters, |bytes| {
                Some(bytes.to_vec())
            })?);
        self.rollups
            .push(file.read_frame(&file.rollup, FrameType::Rollup, |bytes| {
                Some(bytes.to_vec())
            })?);
        Ok(())
    }

    pub fn covered_log_range(&self) -> Option<LogEntrySpan> {
        self.blocks
            .iter()
            .map(|(span, _)| *span)
            .reduce(LogEntrySpan::join)
    }

    /// Returns the log range covered and the bytes of the segment file, or `None` if nothing was
    /// added.
    pub fn finish(mut self) -> Option<(LogEntrySpan, Vec<u8>)> {
        let span = self.covered_log_range()?;
        let rollup = if self.rollups.len() == 1 {
            self.rollups.remove(0)
        } else {
            let mut sum = rollup::RollupBuilder::default();
            self.rollups
                .iter()
                .try_for_each(|rollup| sum.add_rollup(rollup))?;
            sum.encode()
        };
        let mut out = self.bytes;
        frame::write(&mut out, FrameType::Filters, |out| out.extend(self.filters));
        let rollup_at = out.len() as u64;
        frame::write(&mut out, FrameType::Rollup, |out| out.extend(rollup));
        let directory_at = out.len() as u64;
        frame::write(&mut out, FrameType::Directory, |out| {
            put_varint(out, rollup_at);
            put_varint(out, self.blocks.len() as u64);
            for (span, end) in &self.blocks {
                span.write(out);
                put_varint(out, *end as u64);
            }
            self.usage.write(out);
        });
        out.extend(directory_at.to_le_bytes());
        Some((span, out))
    }
}

/// An open segment file, with the byte ranges of its frames.
pub struct OpenSegmentFile {
    file: File,
    size_bytes: u64,
    pub blocks: Vec<(LogEntrySpan, Range<u64>)>,
    pub filters: Range<u64>,
    pub rollup: Range<u64>,
    usage: TenantUsage,
}

impl OpenSegmentFile {
    pub fn open(segment: &Segment) -> io::Result<Self> {
        let (file, size_bytes) = (File::open(&segment.path)?, segment.size_bytes);
        let mut trailer = [0; 8];
        file.read_exact_at(&mut trailer, size_bytes.saturating_sub(8))?;
        let directory_at = u64::from_le_bytes(trailer);
        let this = Self {
            file,
            size_bytes,
            blocks: Vec::new(),
            filters: 0..0,
            rollup: 0..0,
            usage: TenantUsage::default(),
        };
        let mut end = 0;
        let (rollup_at, blocks, usage) =
            this.read_frame(&(directory_at..size_bytes), FrameType::Directory, |bytes| {
                let mut from = VarintReader(bytes);
                let rollup_at = from.read_varint()?;
                let blocks = from.read_list(|from| {
                    let (span, start) = (LogEntrySpan::read(from)?, end);
                    end = from.read_varint()?;
                    Some((span, start..end))
                })?;
                let span = blocks
                    .iter()
                    .map(|(span, _)| *span)
                    .reduce(LogEntrySpan::join)?;
                (span == segment.span).then_some((rollup_at, blocks, TenantUsage::read(&mut from)))
            })?;
        Ok(Self {
            blocks,
            filters: end..rollup_at,
            rollup: rollup_at..directory_at,
            usage,
            ..this
        })
    }

    /// Reads one frame, verifies it and decodes its payload.
    pub fn read_frame<T>(
        &self,
        range: &Range<u64>,
        tag: FrameType,
        decode: impl FnOnce(&[u8]) -> Option<T>,
    ) -> io::Result<T> {
        if range.is_empty() || range.end > self.size_bytes {
            return Err(corruption_error());
        }
        let mut bytes = vec![0; (range.end - range.start) as usize];
        self.file.read_exact_at(&mut bytes, range.start)?;
        frame::read(&bytes, tag)
            .and_then(decode)
            .ok_or_else(corruption_error)
    }
}
