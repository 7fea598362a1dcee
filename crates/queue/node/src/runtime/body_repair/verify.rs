//! Verifies data fetched from another replica against the edge node's digest in the rows of the
//! messages that refer to it. The other replica's own digest only covers the transfer.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;

use bytes::Bytes;

use replica::state::ExpectedBodyDigest;

/// Verifies one log entry's data, fetched from another replica, against the digest of a message
/// whose body it holds.
#[derive(Debug)]
pub struct EntryVerifier {
    expected_digests: ExpectedBodyDigest,
    index: u64,
    /// Data of the message's other entries, if its body spans several.
    other_entries: BTreeMap<u64, Bytes>,
}

impl EntryVerifier {
    /// Creates a verifier for entry `index` from a message's digest and the data of its
    /// [`EntryVerifier::other_entry_indexes`].
    pub fn new(
        expected_digests: &ExpectedBodyDigest,
        index: u64,
        others: BTreeMap<u64, Bytes>,
    ) -> EntryVerifier {
        EntryVerifier {
            expected_digests: expected_digests.clone(),
            index,
            other_entries: others,
        }
    }

    /// Returns the indexes of the log entries, other than `index`, that hold parts of the message's
    /// body.
    pub fn other_entry_indexes(expected_digests: &ExpectedBodyDigest, index: u64) -> BTreeSet<u64> {
        let entries = expected_digests.extents.iter().map(|extent| extent.index);
        entries.filter(|entry| *entry != index).collect()
    }

    /// Returns whether the message matches its digest when the entry has this data.
    pub fn verify(&self, data: &Bytes) -> bool {
        let entry_data = |index| {
            let other = self.other_entries.get(&index).cloned();
            Ok::<_, Infallible>(if index == self.index {
                data.clone()
            } else {
                // The default is never used: the caller supplied the data of all other entries.
                other.unwrap_or_default()
            })
        };
        let Ok(is_match) = self.expected_digests.verify(entry_data);
        is_match
    }
}

#[cfg(test)]
mod tests {
    use message::{Digest, Ulid};
    use queue::BodyExtent;

    use super::*;

    fn expected_digests(body: &[u8], extents: &[(u64, u64, u64)]) -> ExpectedBodyDigest {
        let extent = |&(index, offset, length): &(u64, u64, u64)| BodyExtent {
            index,
            offset,
            length,
        };
        ExpectedBodyDigest {
            message: Ulid::from_bytes([1; 16]),
            digest: Digest::compute(body).into(),
            extents: extents.iter().map(extent).collect(),
        }
    }

    /// Another replica's copy may be corrupt too, with a checksum computed over the corrupt data.
    #[test]
    fn body_must_match_edge_digest() {
        let whole = expected_digests(b"body", &[(7, 0, 4)]);
        assert!(EntryVerifier::other_entry_indexes(&whole, 7).is_empty());
        let verifier = EntryVerifier::new(&whole, 7, BTreeMap::new());
        assert!(verifier.verify(&Bytes::from_static(b"body")));
        assert!(!verifier.verify(&Bytes::from_static(b"bodx")));
        assert!(!verifier.verify(&Bytes::from_static(b"bo")), "cut short");
    }

    #[test]
    fn chunk_is_verified_with_the_other_chunks() {
        let chain = expected_digests(b"one two three", &[(5, 0, 4), (7, 0, 4), (9, 2, 5)]);
        assert_eq!(
            EntryVerifier::other_entry_indexes(&chain, 7),
            BTreeSet::from([5, 9])
        );
        let others = [(5, &b"one "[..]), (9, b"xxthree")];
        let others = others.map(|(index, data)| (index, Bytes::from_static(data)));
        let verifier = EntryVerifier::new(&chain, 7, others.into());
        assert!(verifier.verify(&Bytes::from_static(b"two ")));
        assert!(!verifier.verify(&Bytes::from_static(b"tow ")));
    }
}
