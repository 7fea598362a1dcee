//! A small loop-mounted file system, for testing behaviour on a disk that is really full.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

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
        run_program("mkfs.ext4", &["-q", "-F", "-m", "0", image])?;
        run_program("mount", &["-o", "loop", image, at])?;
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

/// Returns whether small-disk tests should run. `POSTROAD_SKIP_DISKS=1` skips them.
///
/// # Panics
/// Panics if they are enabled but mounting fails, so that they cannot pass without running.
pub fn should_run_disk_tests() -> bool {
    if std::env::var_os("POSTROAD_SKIP_DISKS").is_some() {
        eprintln!("skipped: POSTROAD_SKIP_DISKS is set");
        return false;
    }
    let tried = tempfile::tempdir()
        .map_err(anyhow::Error::from)
        .and_then(|dir| SmallDisk::mount(dir.path(), "probe", 8).map(drop));
    if let Err(error) = tried {
        panic!(
            "small disks need root, loop devices and mkfs.ext4 (e2fsprogs); POSTROAD_SKIP_DISKS=1 leaves these tests out: \
             {error:#}"
        );
    }
    true
}

fn path(path: &Path) -> Result<&str> {
    path.to_str().context("paths of tests are UTF-8")
}

fn run_program(program: &str, args: &[&str]) -> Result<()> {
    let output = Command::new(program)
        .args(args)
        .output()
        .with_context(|| format!("running {program}"))?;
    ensure!(
        output.status.success(),
        "{program} {args:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}
