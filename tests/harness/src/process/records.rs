//! Locates records in log segments, for corruption tests. Parses the on-disk format (see
//! `wal::record`) independently of the code under test.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

const WAL_BLOCK_BYTES: usize = 4096;
/// Size of a record header in bytes. The payload follows.
pub const RECORD_HEADER_BYTES: usize = 48;

/// The location and header fields of one record in a write-ahead log segment.
#[derive(Clone, Debug)]
pub struct WalRecord {
    /// The segment's file.
    pub file: PathBuf,
    /// The record type: 1 `ENTRY`, 2 `HARDSTATE`, 3 `STATE`, 6 `RELOCATED_BODY`, 7 `DURABLE_MARK`,
    /// 9 `BATCH_END`. Types 4 (truncation), 5 (snapshot) and 8 are reserved and have never been
    /// written.
    pub kind: u8,
    /// The write-ahead log's identifier for the Raft replica that wrote the record. Its low 16 bits
    /// are the Raft group number.
    pub group: u32,
    /// Raft index.
    pub index: u64,
    /// File offset of the record header.
    pub offset: usize,
    /// Payload length in bytes.
    pub payload_len: usize,
}

impl WalRecord {
    /// Returns the entry's group and index, as they appear in the node's log output.
    pub fn group_and_index(&self) -> (u32, u64) {
        (self.group & 0xffff, self.index)
    }

    /// Returns a file offset inside the message body, which must have at least 100 bytes.
    pub fn offset_inside_body(&self) -> usize {
        self.offset + RECORD_HEADER_BYTES + self.payload_len - 100
    }

    /// Returns whether the segment was written by the garbage collector, and so is not part of the
    /// Raft log.
    pub fn is_in_gc_segment(&self) -> bool {
        self.file.extension().is_none_or(|of| of != "g0")
    }
}

/// Returns the records of all segments of a node, oldest first, with the garbage collector's
/// segments last.
///
/// # Errors
/// Fails if a segment is unreadable or has an unknown record type, which the corruption tests would
/// not cover.
pub fn read_wal_records(data: &Path) -> Result<Vec<WalRecord>> {
    let mut files: Vec<PathBuf> = std::fs::read_dir(data.join("log"))?
        .map(|entry| Ok(entry?.path()))
        .collect::<Result<_>>()?;
    files.retain(|file| {
        file.file_name()
            .is_some_and(|n| n.to_string_lossy().starts_with("seg-"))
    });
    files.sort();
    let mut all = Vec::new();
    for file in files {
        match read_segment(&file, &mut all) {
            // A running node deleted the segment after it was listed.
            Err(_) if !file.exists() => {}
            result => result?,
        }
    }
    Ok(all)
}

fn read_segment(file: &Path, all: &mut Vec<WalRecord>) -> Result<()> {
    let data = std::fs::read(file)?;
    let number = |at: usize| -> Result<u32> {
        let bytes = data.get(at..at + 4).context("a header is whole")?;
        Ok(u32::from_le_bytes(bytes.try_into()?))
    };
    let segment = number(16)?;
    let mut at = WAL_BLOCK_BYTES;
    while data.len() >= at + RECORD_HEADER_BYTES {
        let (kind, version) = (data[at + 4], data[at + 6]);
        if version != 1 || number(at + 8)? != segment {
            break;
        }
        ensure!(
            matches!(kind, 1..=3 | 6 | 7 | 9),
            "a record of kind {kind} at {at} of {}",
            file.display()
        );
        let payload = number(at)? as usize;
        all.push(WalRecord {
            file: file.to_owned(),
            kind,
            group: number(at + 12)?,
            index: u64::from(number(at + 20)?),
            offset: at,
            payload_len: payload,
        });
        at += RECORD_HEADER_BYTES + payload;
        if kind == 9 {
            at = at.next_multiple_of(WAL_BLOCK_BYTES);
        }
    }
    Ok(())
}

/// Flips one bit of a file. A second call restores it.
pub fn flip_bit(file: &Path, at: usize) -> Result<()> {
    use std::os::unix::fs::FileExt;
    let open = std::fs::File::options().read(true).write(true).open(file)?;
    let mut byte = [0];
    open.read_exact_at(&mut byte, at as u64)
        .with_context(|| format!("octet {at} of {}", file.display()))?;
    byte[0] ^= 1;
    open.write_all_at(&byte, at as u64)?;
    Ok(())
}
