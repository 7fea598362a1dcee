//! The backup file format: a tar.gz with `manifest.json`, the suppression lists, the keys from the
//! queue and one folder per backed-up directory.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::path::{Component, Path, PathBuf};

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use serde_json::{Value, json};

use super::cluster_keys;

/// The format of an archive without keys from the queue. Earlier releases read only this format.
const FORMAT_VERSION: u64 = 1;
/// The format of an archive that has keys from the queue.
const FORMAT_VERSION_WITH_KEYS: u64 = 2;
const MANIFEST_FILE: &str = "manifest.json";
pub const SUPPRESSIONS_FILE: &str = "suppressions.csv";
/// The top-level folders of a backup archive, one per backed-up directory.
pub const PARTS: [&str; 6] = ["files", "tls", "seal", "ca", "up-tls", "up-seal"];
/// Names of files that identify a directory as the data directory of `postroad up` or of a queue
/// node.
pub const NODE_MARKER_FILES: [&str; 2] = ["up.json", "IDENTITY"];
/// Maximum bytes per entry, equal to the largest file that `suppress import` reads.
pub const ENTRY_BYTES_MAX: u64 = 512 << 20;
/// Maximum bytes of the unpacked archive, which is validated in memory before anything is written.
pub const TOTAL_BYTES_MAX: u64 = 1 << 30;

/// File contents by path in the archive, without the manifest.
pub type ArchiveFiles = BTreeMap<PathBuf, Vec<u8>>;

/// The reason that an archive was rejected.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    #[error("unreadable or damaged archive: {0}")]
    Io(#[from] io::Error),
    #[error(
        "the backup's manifest (its list of contents) is missing or invalid; use a file created by `postroad backup`"
    )]
    Manifest,
    #[error("unsupported backup format {0}; use the version of postroad that created the backup")]
    Version(u64),
    #[error("the backup is damaged: its files do not match its manifest; use another backup")]
    Incomplete,
    #[error("unexpected archive entry {0:?}")]
    Unexpected(PathBuf),
    #[error("archive entry {0:?} exceeds the limit of {max} MiB", max = ENTRY_BYTES_MAX >> 20)]
    EntryTooLarge(PathBuf),
    #[error("the archive contents exceed the limit of {max} MiB", max = TOTAL_BYTES_MAX >> 20)]
    TooLarge,
}

/// Reports the size of each read, so that progress is visible within a large entry.
struct CountingReader<'a> {
    bytes: &'a [u8],
    on_read: &'a mut dyn FnMut(usize),
}

impl Read for CountingReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.bytes.read(buffer)?;
        (self.on_read)(count);
        Ok(count)
    }
}

/// Writes the archive, calling `on_progress` with the size in bytes of each chunk of `contents`
/// packed.
pub fn write(
    out: impl Write,
    contents: &ArchiveFiles,
    program_version: &str,
    now_ms: u64,
    mut on_progress: impl FnMut(usize),
) -> io::Result<()> {
    let has_keys = cluster_keys::any_in_archive(contents);
    let manifest = json!({
        "version": if has_keys { FORMAT_VERSION_WITH_KEYS } else { FORMAT_VERSION },
        "postroad": program_version,
        "created": suppression::format_rfc3339(now_ms),
        "entries": contents.len(),
    });
    let mut archive = tar::Builder::new(GzEncoder::new(out, Compression::default()));
    let header = |bytes: &[u8]| {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(now_ms / 1000);
        header
    };
    let manifest = manifest.to_string().into_bytes();
    archive.append_data(&mut header(&manifest), MANIFEST_FILE, manifest.as_slice())?;
    for (path, bytes) in contents {
        let reader = CountingReader {
            bytes,
            on_read: &mut on_progress,
        };
        archive.append_data(&mut header(bytes), path, reader)?;
    }
    archive.into_inner()?.finish()?.flush()
}

/// Reads and checks the whole archive.
pub fn read(input: impl Read) -> Result<ArchiveFiles, ArchiveError> {
    let mut input = GzDecoder::new(input).take(TOTAL_BYTES_MAX);
    let contents = read_entries(&mut input).and_then(|contents| {
        // The gzip checksum is verified only at the end of the stream.
        io::copy(&mut input, &mut io::sink())?;
        Ok(contents)
    });
    if input.limit() == 0 {
        return Err(ArchiveError::TooLarge);
    }
    contents
}

fn read_entries(input: impl Read) -> Result<ArchiveFiles, ArchiveError> {
    let mut archive = tar::Archive::new(input);
    let (mut contents, mut expected) = (ArchiveFiles::new(), None);
    for entry in archive.entries()? {
        let mut entry = entry?;
        let path = entry.path()?.into_owned();
        if expected.is_none() && path != Path::new(MANIFEST_FILE) {
            return Err(ArchiveError::Manifest);
        }
        let is_new =
            expected.is_none() || (is_allowed_entry_path(&path) && !contents.contains_key(&path));
        if !is_new || !entry.header().entry_type().is_file() {
            return Err(ArchiveError::Unexpected(path));
        }
        if entry.size() > ENTRY_BYTES_MAX {
            return Err(ArchiveError::EntryTooLarge(path));
        }
        let mut bytes = Vec::new();
        entry.read_to_end(&mut bytes)?;
        if expected.is_none() {
            expected = Some(parse_manifest_entry_count(&bytes)?);
        } else {
            contents.insert(path, bytes);
        }
    }
    if expected.ok_or(ArchiveError::Manifest)? != contents.len() as u64 {
        return Err(ArchiveError::Incomplete);
    }
    Ok(contents)
}

fn parse_manifest_entry_count(manifest: &[u8]) -> Result<u64, ArchiveError> {
    let manifest: Value = serde_json::from_slice(manifest).map_err(|_| ArchiveError::Manifest)?;
    match manifest["version"].as_u64() {
        Some(FORMAT_VERSION | FORMAT_VERSION_WITH_KEYS) => {
            manifest["entries"].as_u64().ok_or(ArchiveError::Manifest)
        }
        Some(other) => Err(ArchiveError::Version(other)),
        None => Err(ArchiveError::Manifest),
    }
}

/// Returns whether `path` may be in a backup. Node identity files may not: a node restored without
/// its log would forget its Raft votes.
fn is_allowed_entry_path(path: &Path) -> bool {
    let is_plain = |component: Component| matches!(component, Component::Normal(_));
    path == Path::new(SUPPRESSIONS_FILE)
        || cluster_keys::is_key_path(path)
        || (path.components().all(is_plain)
            && path.components().count() > 1
            && PARTS.iter().any(|part| path.starts_with(part))
            && !NODE_MARKER_FILES.iter().any(|mark| path.ends_with(mark)))
}

#[cfg(test)]
mod tests {
    use tar::EntryType::{self, Regular, Symlink};

    use super::*;

    /// Builds an archive with a manifest and one empty entry, without validating the entry's path.
    fn unvalidated_test_archive(version: u64, path: &str, kind: EntryType, size: u64) -> Vec<u8> {
        let mut builder = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
        let manifest = json!({ "version": version, "entries": 1 }).to_string();
        for (path, kind, size, bytes) in [
            (
                MANIFEST_FILE,
                Regular,
                manifest.len() as u64,
                manifest.as_str(),
            ),
            (path, kind, size, ""),
        ] {
            let mut header = tar::Header::new_gnu();
            header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
            header.set_entry_type(kind);
            header.set_size(size);
            header.set_cksum();
            builder.append(&header, bytes.as_bytes()).unwrap();
        }
        builder.into_inner().unwrap().finish().unwrap()
    }

    #[test]
    fn progress_counts_every_byte_in_steps() {
        let contents =
            ArchiveFiles::from([(PathBuf::from(SUPPRESSIONS_FILE), vec![b'a'; 100_000])]);
        let (mut packed, mut steps) = (Vec::<u8>::new(), Vec::<usize>::new());
        write(&mut packed, &contents, "0.2.0", 0, |count| {
            steps.push(count)
        })
        .unwrap();
        assert_eq!(steps.iter().sum::<usize>(), 100_000);
        assert!(steps.iter().all(|&count| count < 100_000));
        assert_eq!(read(packed.as_slice()).unwrap(), contents);
    }

    #[test]
    fn unsafe_and_damaged_archives_are_refused() {
        let refused = |bytes: Vec<u8>, reason: &str| {
            let error = read(bytes.as_slice()).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        };
        let mut good = unvalidated_test_archive(1, "files/a", Regular, 0);
        assert_eq!(read(good.as_slice()).unwrap().len(), 1);
        for path in [
            "files/../a",
            "/files/a",
            "files",
            "queue-1/log",
            "cluster-keys/other",
            "files/q/IDENTITY",
        ] {
            refused(
                unvalidated_test_archive(1, path, Regular, 0),
                "unexpected archive entry",
            );
        }
        refused(
            unvalidated_test_archive(1, "files/a", Symlink, 0),
            "unexpected archive entry",
        );
        refused(
            unvalidated_test_archive(1, "files/a", Regular, ENTRY_BYTES_MAX + 1),
            "exceeds the limit of 512 MiB",
        );
        refused(
            unvalidated_test_archive(3, "files/a", Regular, 0),
            "format 3",
        );
        let checksum = good.len() - 8;
        good[checksum] ^= 1;
        refused(good, "damaged");
    }
}
