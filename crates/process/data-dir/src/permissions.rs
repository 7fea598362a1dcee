//! Restricts file permissions. The program writes mail and keys, so its files are private
//! regardless of the inherited umask.
//!
//! - In a directory owned by this user, new files get 0600 and new directories 0700. Existing
//!   entries that this user owns are restricted likewise.
//! - In a directory owned by another user, such as a Kubernetes volume, the group may also read and
//!   write new files. Existing entries that this user owns are restricted to owner and group.
//!
//! Access to another user's directory comes through its group (`fsGroup`). The next pod may have a
//! different user but the same group, so the group keeps its permissions.
//!
//! Only entries created by Postroad are changed, because `--data` may contain other files.

use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::Mode;
use terminal::Failure;

/// The permission bits for group and others.
const GROUP_AND_OTHERS_MODE_BITS: u32 = 0o077;
/// The permission bits for others.
const OTHERS_MODE_BITS: u32 = 0o007;
/// The setgid bit, which makes new files inherit the directory's group. It marks volumes whose
/// group is meant to have access.
const SET_GROUP_ID: u32 = 0o2000;

/// Sets the umask so that new files are owner-only. Must be called before any threads start.
pub fn set_private_umask() {
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
}

/// Describes how to recognize a data directory and which of its entries are Postroad's.
pub struct DataDirKind {
    /// Name of the marker file that identifies this kind of data directory. Without it, no entry is
    /// assumed to be Postroad's.
    marker_file: &'static str,
    /// Names of Postroad's other entries. A trailing `*` matches any suffix.
    names: &'static [&'static str],
}

/// The data directory of `postroad up`.
pub(crate) const UP_DATA_DIR: DataDirKind = DataDirKind {
    marker_file: "up.json",
    names: &[
        "DEV",
        "LOCK",
        "delivery",
        "dev-*",
        "generated-config",
        "pki",
        "queue-*",
        "seal",
        "secret-owners.json*",
        "spools.json*",
        "tls",
        "up.json.new",
    ],
};
/// The data directory of a queue node.
pub const QUEUE_DATA_DIR: DataDirKind = DataDirKind {
    marker_file: "IDENTITY",
    names: &[
        "LOCK",
        "NODES*",
        "IDENTITY.*",
        "QUARANTINED*",
        "log",
        "meta",
        "secret-owners.json*",
        "snap-in",
    ],
};
/// The data directory of a delivery node.
pub const DELIVERY_DATA_DIR: DataDirKind = DataDirKind {
    marker_file: "journal",
    names: &["LOCK", "journal.new", "secret-owners.json*"],
};

impl DataDirKind {
    fn owns_entry(&self, name: &str) -> bool {
        let is = |one: &&str| match one.strip_suffix('*') {
            Some(begin) => name.starts_with(begin),
            None => name == *one,
        };
        name == self.marker_file || self.names.iter().any(is)
    }
}

/// Creates a data directory, or restricts the permissions of Postroad's entries in an existing one.
/// Logs a warning if entries of another owner remain accessible.
///
/// # Errors
/// The directory cannot be created.
pub fn prepare_data_dir(dir: &Path, kind: &DataDirKind) -> Result<(), Failure> {
    create_private_dir(dir)?;
    let open = restrict_permissions(dir, kind, rustix::process::geteuid().as_raw());
    if open > 0 {
        tracing::warn!(
            dir = %dir.display(), open,
            "other users on this machine may be able to read the data directory: cannot restrict \
             permissions on files owned by another user; run `chmod -R o= DIR` as their owner"
        );
    }
    Ok(())
}

/// Creates an owner-only directory unless it exists.
///
/// # Errors
/// The directory cannot be created.
pub fn create_private_dir(dir: &Path) -> Result<(), Failure> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(|error| Failure::Failed(format!("cannot create {}: {error}", dir.display())))
}

/// Restricts Postroad's entries on behalf of the user id `own_uid`. Returns the number of entries
/// that remain accessible to others.
fn restrict_permissions(dir: &Path, kind: &DataDirKind, own_uid: u32) -> usize {
    let Ok(top) = fs::metadata(dir) else { return 0 };
    // Root does not need group access.
    let needs_group_access = top.uid() != own_uid && own_uid != 0;
    let forbidden_bits = if needs_group_access {
        OTHERS_MODE_BITS
    } else {
        GROUP_AND_OTHERS_MODE_BITS
    };
    if needs_group_access {
        rustix::process::umask(Mode::RWXO);
    }
    let (ours, others): (Vec<PathBuf>, Vec<PathBuf>) = list_dir_entries(dir).partition(|entry| {
        entry
            .file_name()
            .is_some_and(|name| kind.owns_entry(&name.to_string_lossy()))
    });
    let is_known = dir.join(kind.marker_file).exists();
    let mut open = 0;
    // Leave a volume's root unchanged, since it has no other users. Also leave a directory that
    // contains unrelated files.
    let is_volume = needs_group_access && top.mode() & SET_GROUP_ID != 0;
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
        for entry in list_dir_entries(&dir) {
            open += restrict_entry(&entry, own_uid, forbidden_bits, &mut directories);
        }
    }
    open
}

fn list_dir_entries(dir: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

/// Restricts one entry, and queues it in `directories` if it is a directory.
fn restrict_entry(
    path: &Path,
    own_uid: u32,
    forbidden_bits: u32,
    directories: &mut Vec<PathBuf>,
) -> usize {
    // Do not follow symlinks: their targets are not part of the directory.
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

/// Removes the `forbidden_bits` permission bits from a path. Returns 1 if others can still access
/// it, else 0.
fn restrict_path(path: &Path, found: &Metadata, own_uid: u32, forbidden_bits: u32) -> usize {
    let mode = found.mode() & 0o7777;
    if mode & forbidden_bits == 0 {
        return 0;
    }
    // Change only this user's files. Root could change others too, but would lock out programs that
    // run as their owners.
    let is_owner = found.uid() == own_uid;
    let changed =
        is_owner.then(|| fs::set_permissions(path, Permissions::from_mode(mode & !forbidden_bits)));
    match changed {
        Some(Ok(())) => 0,
        // The entry was deleted concurrently.
        Some(Err(error)) if error.kind() == io::ErrorKind::NotFound => 0,
        _ => usize::from(mode & OTHERS_MODE_BITS != 0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a tree with loose permissions, as left by an earlier version or another umask.
    fn permissive_data_dir() -> tempfile::TempDir {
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

    fn permission_modes(dir: &Path) -> [u32; 4] {
        ["", "queue-1", "queue-1/log", "queue-1/log/mail"]
            .map(|path| fs::metadata(dir.join(path)).unwrap().mode() & 0o777)
    }

    #[test]
    fn own_entries_become_owner_only() {
        let dir = permissive_data_dir();
        let own_uid = fs::metadata(dir.path()).unwrap().uid();
        assert_eq!(restrict_permissions(dir.path(), &UP_DATA_DIR, own_uid), 0);
        assert_eq!(permission_modes(dir.path()), [0o700, 0o700, 0o700, 0o600]);
    }

    #[test]
    fn unrelated_entries_are_unchanged() {
        let dir = permissive_data_dir();
        let own_uid = fs::metadata(dir.path()).unwrap().uid();
        let site = dir.path().join("index.html");
        fs::write(&site, "hello").unwrap();
        fs::set_permissions(&site, Permissions::from_mode(0o644)).unwrap();
        assert_eq!(restrict_permissions(dir.path(), &UP_DATA_DIR, own_uid), 0);
        assert_eq!(permission_modes(dir.path()), [0o775, 0o700, 0o700, 0o600]);
        assert_eq!(fs::metadata(&site).unwrap().mode() & 0o777, 0o644);

        let before = permissive_data_dir();
        fs::remove_file(before.path().join("up.json")).unwrap();
        assert_eq!(
            restrict_permissions(before.path(), &UP_DATA_DIR, own_uid),
            0
        );
        assert_eq!(
            permission_modes(before.path()),
            [0o775, 0o755, 0o777, 0o664]
        );
    }

    #[test]
    fn entries_of_other_users_are_unchanged_and_counted() {
        let dir = permissive_data_dir();
        let other = fs::metadata(dir.path()).unwrap().uid() + 1;
        // The setgid top directory is treated as a volume's root, so only the three entries below
        // it are counted.
        assert_eq!(restrict_permissions(dir.path(), &UP_DATA_DIR, other), 3);
        assert_eq!(permission_modes(dir.path()), [0o775, 0o755, 0o777, 0o664]);
        fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).unwrap();
        assert_eq!(restrict_permissions(dir.path(), &UP_DATA_DIR, other), 4);
        // Restore the umask of the test process.
        set_private_umask();
    }
}
