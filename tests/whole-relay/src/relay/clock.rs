//! Moves the relay's clocks forward, because the shortest lifetime of mail is an hour.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use harness::child;
use jiff::{SignedDuration, Timestamp};

/// Positions in the file that `clock.c` maps.
const SLOT_AT: u64 = 16;
const IS_LOADED_AT: u64 = 17;

pub struct Clock {
    dir: PathBuf,
    file: File,
    slot: u8,
    /// The offset from the real time.
    pub seconds: i64,
}

impl Clock {
    /// Compiles the library into `dir`.
    pub fn new(dir: &Path) -> Result<Clock> {
        fs::write(dir.join("clock.c"), include_str!("clock.c"))?;
        let arguments = ["-shared", "-fPIC", "-o", "clock.so", "clock.c", "-ldl"];
        child::run(Command::new("cc").args(arguments).current_dir(dir))?;
        let file = File::create_new(dir.join("clock"))?;
        file.set_len(24)?;
        Ok(Clock {
            dir: dir.to_owned(),
            file,
            slot: 0,
            seconds: 0,
        })
    }

    pub fn apply_to(&self, command: &mut Command) {
        command
            .env("LD_PRELOAD", self.dir.join("clock.so"))
            .env("CLOCK_FILE", self.dir.join("clock"));
    }

    /// Whether a process has loaded the library. A statically linked program does not.
    pub fn has_effect(&self) -> Result<bool> {
        let mut flag = [0];
        self.file.read_exact_at(&mut flag, IS_LOADED_AT)?;
        Ok(flag == [1])
    }

    pub fn advance(&mut self, seconds: i64) -> Result<()> {
        self.seconds += seconds;
        // Readers use the other slot meanwhile, so none sees half of a number.
        self.slot ^= 1;
        self.file
            .write_all_at(&self.seconds.to_ne_bytes(), 8 * u64::from(self.slot))?;
        Ok(self.file.write_all_at(&[self.slot], SLOT_AT)?)
    }

    /// Returns the time that the relay sees.
    pub fn now(&self) -> Timestamp {
        Timestamp::now() + SignedDuration::from_secs(self.seconds)
    }
}
