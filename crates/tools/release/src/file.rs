//! In-memory files destined for an image or a package.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Context, Result};
use aws_lc_rs::digest;

/// A file in memory.
#[derive(Clone)]
pub struct InMemoryFile {
    /// The file's path inside the image or package.
    pub path: String,
    pub content: Vec<u8>,
    pub executable: bool,
}

impl InMemoryFile {
    /// A file that is not executable.
    pub fn non_executable(path: &str, content: impl Into<Vec<u8>>) -> InMemoryFile {
        InMemoryFile {
            path: path.to_owned(),
            content: content.into(),
            executable: false,
        }
    }

    /// Reads `from` as a non-executable file.
    pub fn read(path: &str, from: &Path) -> Result<InMemoryFile> {
        let content = fs::read(from).with_context(|| format!("cannot read {}", from.display()))?;
        Ok(InMemoryFile::non_executable(path, content))
    }

    /// Reads `from` as an executable file.
    pub fn read_executable(path: &str, from: &Path) -> Result<InMemoryFile> {
        Ok(InMemoryFile {
            executable: true,
            ..InMemoryFile::read(path, from)?
        })
    }

    /// Returns the file's Unix permission bits.
    pub fn mode(&self) -> u32 {
        if self.executable { 0o755 } else { 0o644 }
    }

    /// Writes the file to its path under `directory`.
    pub fn write_under(&self, directory: &Path) -> Result<()> {
        let path = directory.join(self.path.trim_start_matches('/'));
        fs::create_dir_all(path.with_file_name(""))
            .and_then(|()| fs::write(&path, &self.content))
            .and_then(|()| fs::set_permissions(&path, fs::Permissions::from_mode(self.mode())))
            .with_context(|| format!("cannot write {}", path.display()))
    }
}

/// Reads all files under `directory`, sorted by path. The returned paths start with `prefix`.
pub fn read_tree(prefix: &str, directory: &Path) -> Result<Vec<InMemoryFile>> {
    let mut files = Vec::new();
    let entries = fs::read_dir(directory);
    for entry in entries.with_context(|| format!("cannot list {}", directory.display()))? {
        let entry = entry?;
        let path = format!("{prefix}/{}", entry.file_name().display());
        if entry.file_type()?.is_dir() {
            files.extend(read_tree(&path, &entry.path())?);
        } else {
            files.push(InMemoryFile::read(&path, &entry.path())?);
        }
    }
    files.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(files)
}

/// Writes a file, with its path in the error.
pub fn write(path: &Path, content: impl AsRef<[u8]>) -> Result<()> {
    fs::write(path, content).with_context(|| format!("cannot write {}", path.display()))
}

/// The SHA-256 of `content` in hexadecimal.
pub fn sha256(content: &[u8]) -> String {
    let sum = digest::digest(&digest::SHA256, content);
    let bytes = sum.as_ref().iter();
    bytes.map(|byte| format!("{byte:02x}")).collect()
}
