//! What the program writes is mail and keys: for its owner alone, whatever the umask of the shell or the service says.
//!
//! | directory | what is made in it | what was there |
//! |---|---|---|
//! | ours | 0600, directories 0700 | the same, where it is ours |
//! | another's, as a volume on Kubernetes | the group may read and write it too | closed to all but owner and group, where it is ours |
//!
//! Access to another's directory comes by way of its group (`fsGroup`), and the next pod may have another user and the same group: so the
//! group keeps what it has.
//!
//! Only what Postroad made is touched: `--data` may name a directory with other things in it.

use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::Mode;

use crate::failure::Failure;

/// Permissions of everybody but the owner.
const GROUP_AND_OTHERS: u32 = 0o077;
/// Permissions of those who are neither the owner nor of the group.
const OTHERS: u32 = 0o007;
/// A new directory's files get its group: so volumes are made whose group is meant to have access.
const SET_GROUP_ID: u32 = 0o2000;

/// From now on every file that the process makes is for its owner alone. To be called before there are threads.
pub fn set_private_umask() {
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
}

/// What a data directory holds, by which it is known, and which of its entries are Postroad's.
pub struct DataDirKind {
    /// Without this file nothing in it is known to be Postroad's.
    mark: &'static str,
    /// Names of the others; with `*` at the end, what begins so.
    names: &'static [&'static str],
}

/// Of `postroad up`.
pub const UP: DataDirKind = DataDirKind {
    mark: "up.json",
    names: &[
        "DEV",
        "LOCK",
        "delivery",
        "dev-*",
        "generated-config",
        "pki",
        "queue-*",
        "seal",
        "tls",
        "up.json.new",
    ],
};
/// Of a queue node.
pub const QUEUE: DataDirKind = DataDirKind {
    mark: "IDENTITY",
    names: &[
        "LOCK",
        "NODES*",
        "IDENTITY.*",
        "QUARANTINED*",
        "log",
        "meta",
        "snap-in",
    ],
};
/// Of a delivery node.
pub const DELIVERY: DataDirKind = DataDirKind {
    mark: "journal",
    names: &["LOCK", "journal.new"],
};

impl DataDirKind {
    fn has(&self, name: &str) -> bool {
        let is = |one: &&str| match one.strip_suffix('*') {
            Some(begin) => name.starts_with(begin),
            None => name == *one,
        };
        name == self.mark || self.names.iter().any(is)
    }
}

/// Makes a data directory, or closes what Postroad has in one that is there. What belongs to somebody else and stays open is said in the log.
///
/// # Errors
/// It cannot be made.
pub fn directory(dir: &Path, kind: &DataDirKind) -> Result<(), Failure> {
    new_directory(dir)?;
    let open = restrict_permissions(dir, kind, rustix::process::geteuid().as_raw());
    if open > 0 {
        tracing::warn!(
            dir = %dir.display(), open,
            "other users of this machine may read data: it belongs to somebody else and cannot be closed here; its owner does it with \
             `chmod -R o= DIR`"
        );
    }
    Ok(())
}

/// Makes a directory for the owner alone, unless it is there.
///
/// # Errors
/// It cannot be made.
pub fn new_directory(dir: &Path) -> Result<(), Failure> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(|error| Failure::Failed(format!("cannot create {}: {error}", dir.display())))
}

/// Closes what is Postroad's for the user `own_uid`, and gives how much stays open to others.
fn restrict_permissions(dir: &Path, kind: &DataDirKind, own_uid: u32) -> usize {
    let Ok(top) = fs::metadata(dir) else { return 0 };
    // Root needs no group.
    let by_group = top.uid() != own_uid && own_uid != 0;
    let forbidden_bits = if by_group { OTHERS } else { GROUP_AND_OTHERS };
    if by_group {
        rustix::process::umask(Mode::RWXO);
    }
    let (ours, others): (Vec<PathBuf>, Vec<PathBuf>) = entries(dir).partition(|entry| {
        entry
            .file_name()
            .is_some_and(|name| kind.has(&name.to_string_lossy()))
    });
    let is_known = dir.join(kind.mark).exists();
    let mut open = 0;
    // A volume's root is as it must be: on its machine there are no others. Nor is a directory closed that others use too.
    let is_volume = by_group && top.mode() & SET_GROUP_ID != 0;
    if others.is_empty() && (is_known || ours.is_empty()) && !is_volume {
        open += restrict_path(dir, &top, own_uid, forbidden_bits);
    }
    if !is_known {
        return open;
    }
    let mut directories = Vec::new();
    for entry in ours {
        open += restrict_entry(&entry, own_uid, forbidden_bits, &mut directories);
    }
    while let Some(dir) = directories.pop() {
        for entry in entries(&dir) {
            open += restrict_entry(&entry, own_uid, forbidden_bits, &mut directories);
        }
    }
    open
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

/// Closes one entry; a directory is left for later.
fn restrict_entry(
    path: &Path,
    own_uid: u32,
    forbidden_bits: u32,
    directories: &mut Vec<PathBuf>,
) -> usize {
    // Not followed: a link's target is no part of the directory.
    let Ok(found) = fs::symlink_metadata(path) else {
        return 0;
    };
    if found.is_symlink() {
        return 0;
    }
    if found.is_dir() {
        directories.push(path.to_owned());
    }
    restrict_path(path, &found, own_uid, forbidden_bits)
}

/// 1: others may still read it.
fn restrict_path(path: &Path, found: &Metadata, own_uid: u32, forbidden_bits: u32) -> usize {
    let mode = found.mode() & 0o7777;
    if mode & forbidden_bits == 0 {
        return 0;
    }
    // Root could close others' files too, and would take them from programs that run as somebody else.
    let may = found.uid() == own_uid;
    let changed =
        may.then(|| fs::set_permissions(path, Permissions::from_mode(mode & !forbidden_bits)));
    match changed {
        Some(Ok(())) => 0,
        // Gone meanwhile.
        Some(Err(error)) if error.kind() == io::ErrorKind::NotFound => 0,
        _ => usize::from(mode & OTHERS != 0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A directory as an earlier version or another umask left it.
    fn open_tree() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let inner = dir.path().join("queue-1/log");
        fs::create_dir_all(&inner).unwrap();
        fs::write(inner.join("mail"), "Subject: x").unwrap();
        fs::write(dir.path().join("up.json"), "{}").unwrap();
        fs::set_permissions(dir.path().join("up.json"), Permissions::from_mode(0o600)).unwrap();
        for (path, mode) in [
            ("", 0o2775),
            ("queue-1", 0o755),
            ("queue-1/log", 0o777),
            ("queue-1/log/mail", 0o664),
        ] {
            fs::set_permissions(dir.path().join(path), Permissions::from_mode(mode)).unwrap();
        }
        dir
    }

    fn modes(dir: &Path) -> [u32; 4] {
        ["", "queue-1", "queue-1/log", "queue-1/log/mail"]
            .map(|path| fs::metadata(dir.join(path)).unwrap().mode() & 0o777)
    }

    #[test]
    fn own_entries_become_owner_only() {
        let dir = open_tree();
        let own_uid = fs::metadata(dir.path()).unwrap().uid();
        assert_eq!(restrict_permissions(dir.path(), &UP, own_uid), 0);
        assert_eq!(modes(dir.path()), [0o700, 0o700, 0o700, 0o600]);
    }

    #[test]
    fn unrelated_entries_are_unchanged() {
        let dir = open_tree();
        let own_uid = fs::metadata(dir.path()).unwrap().uid();
        let site = dir.path().join("index.html");
        fs::write(&site, "hello").unwrap();
        fs::set_permissions(&site, Permissions::from_mode(0o644)).unwrap();
        assert_eq!(restrict_permissions(dir.path(), &UP, own_uid), 0);
        assert_eq!(modes(dir.path()), [0o775, 0o700, 0o700, 0o600]);
        assert_eq!(fs::metadata(&site).unwrap().mode() & 0o777, 0o644);

        let before = open_tree();
        fs::remove_file(before.path().join("up.json")).unwrap();
        assert_eq!(restrict_permissions(before.path(), &UP, own_uid), 0);
        assert_eq!(modes(before.path()), [0o775, 0o755, 0o777, 0o664]);
    }

    #[test]
    fn entries_of_other_users_are_unchanged_and_counted() {
        let dir = open_tree();
        let other = fs::metadata(dir.path()).unwrap().uid() + 1;
        // Its root is a volume's.
        assert_eq!(restrict_permissions(dir.path(), &UP, other), 3);
        assert_eq!(modes(dir.path()), [0o775, 0o755, 0o777, 0o664]);
        fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).unwrap();
        assert_eq!(restrict_permissions(dir.path(), &UP, other), 4);
        // The process of this test goes on with the umask that it should have.
        set_private_umask();
    }
}
