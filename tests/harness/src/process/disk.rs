//! A small loop-mounted file system, for testing behaviour on a disk that is really full.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::child::run;
use crate::needs::{can_use, has_programs, has_root};

/// A small loop-mounted ext4 file system, unmounted on drop.
pub struct SmallDisk {
    mount: PathBuf,
}

impl SmallDisk {
    /// Creates and mounts a file system of `mebibytes` under `dir`. Requires root.
    pub fn mount(dir: &Path, name: &str, mebibytes: u64) -> Result<SmallDisk> {
        let image = dir.join(format!("{name}.img"));
        let file = std::fs::File::create(&image)?;
        file.set_len(mebibytes << 20)?;
        let mount = dir.join(name);
        std::fs::create_dir_all(&mount)?;
        // Reserve no blocks for root. The tests run as root and would otherwise never see a full
        // disk.
        let (image, at) = (path(&image)?, path(&mount)?);
        run(Command::new("mkfs.ext4").args(["-q", "-F", "-m", "0", image]))?;
        run(Command::new("mount").args(["-o", "loop", image, at]))?;
        Ok(SmallDisk { mount })
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        &self.mount
    }

    /// Fills the disk with an unrelated file and returns the file's path.
    pub fn fill(&self) -> Result<PathBuf> {
        let file = self.mount.join("somebody-else");
        let to = format!("of={}", path(&file)?);
        // dd is expected to fail once the disk is full.
        let _ = Command::new("dd")
            .args(["if=/dev/zero", &to, "bs=64k", "conv=fsync"])
            .output()?;
        let _ = Command::new("dd")
            .args(["if=/dev/zero", &to, "bs=1k", "oflag=append", "conv=notrunc"])
            .output()?;
        Ok(file)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.mount).status();
    }
}

/// Returns whether this machine can mount a small disk. If not, the caller must skip its test.
pub fn has_small_disks() -> bool {
    let mount = || {
        let dir = tempfile::tempdir()?;
        SmallDisk::mount(dir.path(), "probe", 8).map(drop)
    };
    has_root() && has_programs(&["chattr"]) && can_use("mkfs.ext4 and loop devices", mount())
}

fn path(path: &Path) -> Result<&str> {
    path.to_str().context("paths of tests are UTF-8")
}
