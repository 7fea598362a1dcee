//! State shared by one group's tables: the first read error and the set of newly created messages.

use std::collections::HashSet;
use std::hash::{BuildHasherDefault, Hasher};

use message::Ulid;
use parking_lot::Mutex;

use super::StoreError;

/// A minimal hasher for ULIDs. They end in random bytes and come from authenticated nodes, so no
/// strong hash is needed.
#[derive(Default)]
struct UlidHasher(u64);

impl Hasher for UlidHasher {
    fn write(&mut self, bytes: &[u8]) {
        bytes
            .iter()
            .for_each(|b| self.0 = self.0.rotate_left(8) ^ u64::from(*b));
    }
    fn write_u128(&mut self, n: u128) {
        self.0 = (n as u64) ^ (n >> 64) as u64;
    }
    fn finish(&self) -> u64 {
        // The set takes its tag from the highest bits, the bucket from the lowest.
        self.0.wrapping_mul(0x9E37_79B9_7F4A_7C15)
    }
}

/// What the tables of a group share.
#[derive(Default)]
pub(super) struct Shared {
    /// The first read error, after which the group's rows are unreliable.
    error: Mutex<Option<StoreError>>,
    /// Messages found absent from all layers since the last freeze. None of their rows can be in a
    /// lower layer, since a message's rows exist only while it does.
    born: Mutex<HashSet<Ulid, BuildHasherDefault<UlidHasher>>>,
}

impl Shared {
    pub(super) fn fail(&self, error: StoreError) {
        let mut first = self.error.lock();
        if first.is_none() {
            tracing::error!(%error, "cannot read the metadata store");
            *first = Some(error);
        }
    }

    pub(super) fn error(&self) -> Option<StoreError> {
        self.error.lock().clone()
    }

    pub(super) fn is_new_message(&self, message: &Ulid) -> bool {
        self.born.lock().contains(message)
    }

    pub(super) fn mark_new_message(&self, message: Ulid) {
        self.born.lock().insert(message);
    }

    pub(super) fn clear_new_messages(&self) {
        self.born.lock().clear();
    }
}
