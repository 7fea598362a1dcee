//! Reproducible tar archives: every entry belongs to root and is dated 1 January 1970.

use std::collections::BTreeSet;
use std::io::{self, Write};

use flate2::Compression;
use flate2::write::GzEncoder;
use tar::{Builder, EntryType, Header};

use crate::file::InMemoryFile;

/// Returns a tar archive of `files` and their parent directories.
pub fn tar(files: &[InMemoryFile]) -> io::Result<Vec<u8>> {
    let mut archive = Builder::new(Vec::new());
    let mut append = |path: &str, kind: EntryType, mode: u32, content: &[u8]| {
        let mut header = Header::new_ustar();
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(0);
        header.set_size(content.len() as u64);
        archive.append_data(&mut header, path, content)
    };
    let mut directories = BTreeSet::new();
    for file in files {
        let path = file.path.trim_start_matches('/');
        for (end, _) in path.match_indices('/') {
            if directories.insert(&path[..=end]) {
                append(&path[..=end], EntryType::Directory, 0o755, &[])?;
            }
        }
        append(path, EntryType::Regular, file.mode(), &file.content)?;
    }
    archive.into_inner()
}

/// Returns a gzip-compressed tar archive of `files`.
pub fn tar_gz(files: &[InMemoryFile]) -> io::Result<Vec<u8>> {
    gzip(&tar(files)?)
}

/// Compresses `content` in the gzip format, without a name or a time.
pub fn gzip(content: &[u8]) -> io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(content)?;
    encoder.finish()
}
