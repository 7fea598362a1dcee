//! Body digests computed by edge nodes, with the log extents they cover. Bodies received in a
//! snapshot or repair are verified end to end against these, since transport checksums only detect
//! changes after they were computed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use message::{BodyDigest, BodyVerifier, Ulid};
use queue::{BodyExtent, Message};

use super::index::StoredBodyLocations;
use super::{StoreError, codec};

/// Number of messages scanned between checks for cancellation.
const CANCEL_CHECK_INTERVAL: usize = 4096;

/// A message's body digest and the log extents that hold the body.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ExpectedBodyDigest {
    /// Message ID.
    pub message: Ulid,
    /// The digest computed by the edge node.
    pub digest: BodyDigest,
    /// The byte ranges of log entries that make up the message body, in order.
    pub extents: Vec<BodyExtent>,
}

impl ExpectedBodyDigest {
    /// Decodes a row of the messages table, whose key has no group prefix. Returns `None` if it is
    /// invalid.
    pub fn from_row(key: &[u8], value: &[u8]) -> Option<ExpectedBodyDigest> {
        let message: Message = codec::decode(value)?;
        Some(ExpectedBodyDigest {
            message: Ulid::from_bytes(key.try_into().ok()?),
            digest: message.body_digest(),
            extents: message.body,
        })
    }

    /// Returns whether the body matches the digest. `data` returns the data of an entry.
    ///
    /// # Errors
    /// Propagates errors from `data`.
    pub fn verify<E>(&self, mut data: impl FnMut(u64) -> Result<Bytes, E>) -> Result<bool, E> {
        let mut check = BodyVerifier::new(self.digest);
        for extent in &self.extents {
            let data = data(extent.index)?;
            let range = usize::try_from(extent.offset)
                .ok()
                .zip(usize::try_from(extent.length).ok())
                .and_then(|(from, length)| data.get(from..from.checked_add(length)?));
            match range {
                Some(bytes) => check.update(bytes),
                None => return Ok(false),
            }
        }
        Ok(check.is_valid())
    }
}

impl StoredBodyLocations {
    /// Returns the messages that refer to any of the `wanted` (replica, index) entries, as of the
    /// last durable flush. This scans all messages of those replicas, so use it only for repairs.
    /// `is_cancelled` cancels the scan.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub fn expected_digests(
        &self,
        wanted: &BTreeSet<(u32, u64)>,
        is_cancelled: impl Fn() -> bool,
    ) -> Result<BTreeMap<u32, Vec<ExpectedBodyDigest>>, StoreError> {
        let replicas: BTreeSet<u32> = wanted.iter().map(|(replica, _)| *replica).collect();
        let mut found = BTreeMap::<u32, Vec<ExpectedBodyDigest>>::new();
        for replica in replicas {
            let Some(slot) = self.key_prefix(replica) else {
                continue;
            };
            let rows = self.messages.prefix(slot.to_be_bytes());
            for (at, guard) in rows.enumerate() {
                if at % CANCEL_CHECK_INTERVAL == 0 && is_cancelled() {
                    return Ok(found);
                }
                let (bytes, value) = guard.into_inner().map_err(StoreError::from_fjall)?;
                let expected_digests = ExpectedBodyDigest::from_row(&bytes[4..], &value)
                    .ok_or_else(|| StoreError::unreadable_row("messages", replica, &bytes))?;
                let extents = expected_digests.extents.iter();
                if extents
                    .into_iter()
                    .any(|e| wanted.contains(&(replica, e.index)))
                {
                    found.entry(replica).or_default().push(expected_digests);
                }
            }
        }
        Ok(found)
    }
}

/// Test helper that returns the encoded key and value of a message row, as stored in a snapshot.
/// Each extent is `(entry index, offset, length)`.
#[cfg(test)]
pub fn encoded_message_row(
    message: u128,
    digest: message::Digest,
    extents: &[(u64, u64, u64)],
) -> (Vec<u8>, Vec<u8>) {
    let extent = |&(index, offset, length): &(u64, u64, u64)| BodyExtent {
        index,
        offset,
        length,
    };
    let row = super::tests::sample_message(digest, extents.iter().map(extent).collect());
    (message.to_be_bytes().to_vec(), codec::encode(&row))
}
