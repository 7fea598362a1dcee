//! Writes files that must not exist yet, such as keys and passwords.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, lchown};
use std::path::Path;

use terminal::Failure;

/// Creates the file and any missing directories, readable only by their owner.
pub fn write(path: &Path, text: &str) -> Result<(), Failure> {
    write_bytes(path, text.as_bytes())
}

/// Creates a file with binary content, and any missing directories, readable only by their owner.
/// Fails if the file exists.
pub fn write_bytes(path: &Path, bytes: &[u8]) -> Result<(), Failure> {
    create(path, bytes).map_err(|error| {
        let path = path.display();
        Failure::Failed(if error.kind() == ErrorKind::AlreadyExists {
            format!("{path} already exists and was not changed; choose another name")
        } else {
            format!("cannot write {path}: {error}")
        })
    })
}

/// Fails unless `dir` is missing or empty. `command` is the subcommand that wants to fill it.
pub fn require_empty_dir(dir: &Path, command: &str) -> Result<(), Failure> {
    let shown = dir.display();
    match dir.read_dir().map(|mut entries| entries.next().is_none()) {
        Ok(true) => Ok(()),
        Ok(false) => Err(Failure::failed(format!(
            "{shown} is not empty, and `postroad {command}` does not overwrite files; specify a \
             new or empty directory"
        ))),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(Failure::failed(format!("cannot use {shown}: {error}"))),
    }
}

fn create(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let is_missing = |dir: &&Path| !dir.as_os_str().is_empty() && !dir.exists();
    let missing: Vec<&Path> = path.ancestors().skip(1).take_while(is_missing).collect();
    for dir in missing.into_iter().rev() {
        DirBuilder::new().mode(0o700).create(dir)?;
        copy_owner_from_parent_dir(dir);
    }
    let mut options = File::options();
    let mut file = options
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    let written = file.write_all(bytes);
    written.and_then(|()| file.sync_all()).inspect_err(|_| {
        // Remove the partly written file, which would block the next attempt.
        let _ = fs::remove_file(path);
    })?;
    copy_owner_from_parent_dir(path);
    Ok(())
}

/// Gives `path` the owner of its parent directory, because root often runs these commands for a
/// node that runs as that owner. Errors are ignored, since only root may change an owner.
fn copy_owner_from_parent_dir(path: &Path) {
    if let Some(parent) = path.parent().and_then(|parent| parent.metadata().ok()) {
        let _ = lchown(path, Some(parent.uid()), Some(parent.gid()));
    }
}
