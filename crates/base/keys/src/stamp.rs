//! Detects file changes from metadata.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// A fingerprint of a file's metadata. It changes with the content, owner or permissions, and when
/// a symlink is retargeted, which is how the kubelet updates a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FileStamp {
    /// The inode change time, as seconds and nanoseconds. If the clock is set back, a change looks
    /// old, but the value still differs.
    ctime: (i64, i64),
    mtime: (i64, i64),
    size: u64,
    inode: u64,
}

impl FileStamp {
    /// Reads the fingerprint, following symlinks. Returns `None` if the file does not exist.
    pub fn from_path(path: &Path) -> Option<FileStamp> {
        std::fs::metadata(path).ok().as_ref().map(FileStamp::from)
    }
}

impl From<&Metadata> for FileStamp {
    fn from(metadata: &Metadata) -> FileStamp {
        FileStamp {
            ctime: (metadata.ctime(), metadata.ctime_nsec()),
            mtime: (metadata.mtime(), metadata.mtime_nsec()),
            size: metadata.len(),
            inode: metadata.ino(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn permission_change_alters_stamp() {
        let dir = std::env::temp_dir().join(format!("postroad-stamp-{}", std::process::id()));
        fs::write(&dir, "key").unwrap();
        fs::set_permissions(&dir, Permissions::from_mode(0o000)).unwrap();
        let before = FileStamp::from_path(&dir);
        assert_eq!(FileStamp::from_path(&dir), before);
        fs::set_permissions(&dir, Permissions::from_mode(0o600)).unwrap();
        let after = FileStamp::from_path(&dir);
        fs::remove_file(&dir).unwrap();
        assert!(before.is_some() && after.is_some());
        assert_ne!(after, before);
        assert_eq!(FileStamp::from_path(&dir), None);
    }
}
