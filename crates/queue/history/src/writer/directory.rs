//! Naming, writing and loading of the history's files.

use std::cmp::Reverse;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::format::export::RetentionFloor;
use crate::format::segment::{Segment, SegmentBuilder, corruption_error, is_corruption};
use crate::format::span::LogEntrySpan;
use crate::format::usage::TenantKey;
use crate::shared::SharedHistoryState;

// File names and extensions. The trailing digit is the format version. Files with other names are
// ignored.
pub const JOURNAL_FILE_NAME: &str = "journal1";
const SEGMENT_FILE_EXTENSION: &str = "segment1";
const RETENTION_FLOOR_FILE_EXTENSION: &str = "floor1";
const TENANT_FLOOR_FILE_EXTENSION: &str = "tenantfloor1";
/// The name under which each file is written before it is synced and renamed.
const TEMP_FILE_NAME: &str = "temporary";
/// Chunk size in bytes for reading a possibly damaged file. An unreadable sector loses its whole
/// chunk.
const SALVAGE_CHUNK_BYTES: usize = 64 << 10;

pub struct HistoryDirectory {
    pub path: PathBuf,
    /// The highest serial number used in a segment file name. The serial number gives a repaired
    /// segment a different name from the file it replaces.
    serial: u64,
}

fn parse_file_name<const N: usize>(path: &Path, extension: &str) -> Option<(u32, [u64; N])> {
    path.extension().filter(|found| *found == extension)?;
    let (shard, rest) = path.file_stem()?.to_str()?.split_once('-')?;
    let numbers: Option<Vec<u64>> = rest.split('-').map(|number| number.parse().ok()).collect();
    Some((shard.parse().ok()?, numbers?.try_into().ok()?))
}

/// Reads a possibly damaged file, leaving zeros in place of unreadable chunks. A missing file is
/// treated as empty.
pub fn read_damaged_file(path: &Path) -> io::Result<Vec<u8>> {
    let file = match File::open(path) {
        Err(error) if is_corruption(&error) => return Ok(Vec::new()),
        other => other?,
    };
    let mut bytes = vec![0; file.metadata()?.len() as usize];
    for (number, chunk) in bytes.chunks_mut(SALVAGE_CHUNK_BYTES).enumerate() {
        match file.read_exact_at(chunk, (number * SALVAGE_CHUNK_BYTES) as u64) {
            Err(error) if !is_corruption(&error) => return Err(error),
            _ => {}
        }
    }
    Ok(bytes)
}

impl HistoryDirectory {
    /// Loads each shard's retention boundary and segment files into `shared`, and deletes files
    /// that were superseded before a crash.
    pub fn load(path: &Path, shared: &SharedHistoryState) -> io::Result<Self> {
        let mut this = Self {
            path: std::path::absolute(path)?,
            serial: 0,
        };
        let entries = match fs::read_dir(&this.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(this),
            other => other?,
        };
        let mut segments = Vec::new();
        for entry in entries {
            let path = entry?.path();
            if let Some((shard, [index, until_ms])) =
                parse_file_name(&path, RETENTION_FLOOR_FILE_EXTENSION)
            {
                let (known, found) = (
                    shared.shard_snapshot(shard).floor,
                    RetentionFloor { index, until_ms },
                );
                this.remove_retention_floor_file(shard, known.min(found));
                shared.update_shard(shard, |shard| {
                    shard.floor = known.max(found);
                    shard.last = shard.floor.index;
                });
            } else if let Some((shard, [index, until_ms, tenant])) =
                parse_file_name(&path, TENANT_FLOOR_FILE_EXTENSION)
            {
                let (tenant, found) = (TenantKey(tenant), RetentionFloor { index, until_ms });
                let known = shared
                    .shard_snapshot(shard)
                    .tenant_floors
                    .get(&tenant)
                    .copied();
                if let Some(known) = known {
                    this.remove_tenant_floor_file(shard, tenant, known.min(found));
                }
                let floor = found.max(known.unwrap_or_default());
                shared.update_shard(shard, |shard| _ = shard.tenant_floors.insert(tenant, floor));
            } else if let Some((shard, [span @ .., serial])) =
                parse_file_name::<6>(&path, SEGMENT_FILE_EXTENSION)
                && let Some(span) = LogEntrySpan::from_array(span)
            {
                this.serial = this.serial.max(serial);
                let size_bytes = path.metadata().map_or(0, |metadata| metadata.len());
                segments.push((Segment::new(shard, span, size_bytes, path), serial));
            }
        }
        // Sort so that, when segment files overlap, the one that covers the wider log range is
        // kept, and then the newer one.
        segments.sort_by_key(|(segment, serial)| {
            (segment.span.first, Reverse((segment.span.last, *serial)))
        });
        for (segment, _) in segments {
            shared.update_shard(segment.shard, |shard| {
                if segment.span.first > shard.last {
                    shard.last = segment.span.last;
                    shard.segments.push(Arc::new(segment));
                } else {
                    segment.mark_for_deletion();
                }
            });
        }
        Ok(this)
    }

    /// Writes a file atomically and durably, and returns it open at its end.
    pub fn write_file_atomically(&self, name: &str, bytes: &[u8]) -> io::Result<File> {
        if !self.path.is_dir() {
            fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&self.path)?;
            File::open(self.path.join(".."))?.sync_all()?;
        }
        let temporary = self.path.join(TEMP_FILE_NAME);
        let directory = File::open(&self.path)?;
        let written = File::create(&temporary).and_then(|mut file| {
            file.write_all(bytes)?;
            file.sync_data()?;
            fs::rename(&temporary, self.path.join(name))?;
            directory.sync_all()?;
            Ok(file)
        });
        written.inspect_err(|_| drop(fs::remove_file(&temporary)))
    }

    pub fn write_segment(&mut self, shard: u32, builder: SegmentBuilder) -> io::Result<Segment> {
        let (span, bytes) = builder.finish().ok_or_else(corruption_error)?;
        self.serial += 1;
        let numbers = span.numbers().map(|number| number.to_string()).join("-");
        let name = format!("{shard}-{numbers}-{}.{SEGMENT_FILE_EXTENSION}", self.serial);
        let segment = Segment::new(shard, span, bytes.len() as u64, self.path.join(&name));
        self.write_file_atomically(&name, &bytes)
            .inspect_err(|_| segment.mark_for_deletion())?;
        Ok(segment)
    }

    /// Updates a shard's retention boundary (the last log index whose events have expired). It is
    /// stored as the name of an empty file, so it needs no space. If the file is lost, expired
    /// events are reported as missing.
    pub fn update_retention_floor_file(
        &self,
        shard: u32,
        old: RetentionFloor,
        new: RetentionFloor,
    ) -> io::Result<()> {
        let path = self.retention_floor_path(shard, new);
        fs::rename(self.retention_floor_path(shard, old), &path).or_else(|_| fs::write(&path, []))
    }

    pub fn remove_retention_floor_file(&self, shard: u32, floor: RetentionFloor) {
        let _ = fs::remove_file(self.retention_floor_path(shard, floor));
    }

    /// Like [`HistoryDirectory::update_retention_floor_file`], for one tenant's events.
    pub fn update_tenant_floor_file(
        &self,
        shard: u32,
        tenant: TenantKey,
        old: RetentionFloor,
        new: RetentionFloor,
    ) -> io::Result<()> {
        let path = self.tenant_floor_path(shard, tenant, new);
        fs::rename(self.tenant_floor_path(shard, tenant, old), &path)
            .or_else(|_| fs::write(&path, []))
    }

    pub fn remove_tenant_floor_file(&self, shard: u32, tenant: TenantKey, floor: RetentionFloor) {
        let _ = fs::remove_file(self.tenant_floor_path(shard, tenant, floor));
    }

    fn tenant_floor_path(&self, shard: u32, tenant: TenantKey, floor: RetentionFloor) -> PathBuf {
        let (RetentionFloor { index, until_ms }, TenantKey(tenant)) = (floor, tenant);
        let name = format!("{shard}-{index}-{until_ms}-{tenant}.{TENANT_FLOOR_FILE_EXTENSION}");
        self.path.join(name)
    }

    fn retention_floor_path(
        &self,
        shard: u32,
        RetentionFloor { index, until_ms }: RetentionFloor,
    ) -> PathBuf {
        self.path.join(format!(
            "{shard}-{index}-{until_ms}.{RETENTION_FLOOR_FILE_EXTENSION}"
        ))
    }
}
