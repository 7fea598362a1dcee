//! In-memory storage for a delivery node's journal, which models crashes and power failures.

use std::io;
use std::path::PathBuf;

use delivery::JournalStorage;

use crate::rng::Rng;

/// An in-memory file that is synced only when it is replaced.
#[derive(Default)]
pub struct MemoryFile {
    bytes: Vec<u8>,
    synced: usize,
}

impl MemoryFile {
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the synced bytes plus a random prefix of the rest.
    pub fn after_power_cut(&self, rng: &mut Rng) -> Vec<u8> {
        let unsynced = self.bytes.len() - self.synced;
        let kept = if rng.one_in(2) {
            0
        } else {
            rng.below(unsynced as u64 + 1) as usize
        };
        self.bytes[..self.synced + kept].to_vec()
    }
}

impl JournalStorage for MemoryFile {
    fn path(&self) -> PathBuf {
        "journal".into()
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    fn truncate(&mut self, length: u64) {
        self.bytes.truncate(length as usize);
    }

    fn replace_contents(&mut self, bytes: &[u8]) -> io::Result<()> {
        (self.bytes, self.synced) = (bytes.to_vec(), bytes.len());
        Ok(())
    }

    fn sync_rename(&mut self) -> io::Result<()> {
        Ok(())
    }
}
