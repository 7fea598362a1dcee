//! Row digests for comparing replicas at a log index.
//!
//! Replicas that applied the same entries have the same rows. Local tables (`loc`, `seg`) are
//! excluded. Each digest covers a bounded number of rows, continuing where the previous one ended.
//! It is computed between two entries so that every replica sees the same rows, and a few hundred
//! rows delay apply by only a few milliseconds. A full pass takes many entries.

use message::Digest;
use message::DigestHasher;
use queue::{Rows, Table};

use super::codec::{self, ByteReader, Row};
use super::key::Key;

/// Maximum rows per digest, regardless of what the entry requests: about 5 ms of apply time.
pub const DIGEST_ROWS_MAX: u32 = 2_000;

/// The digest of a range of rows.
#[derive(Debug, PartialEq, Eq)]
pub struct RowRangeDigest {
    /// Digest of the keys and rows in their on-disk encoding.
    pub digest: Digest,
    /// Cursor at which the next digest starts. Empty once all rows have been covered.
    pub next: Vec<u8>,
    /// Number of rows that the digest covers.
    pub rows: u32,
}

/// Computes the digest of the shard row and up to `limit` rows after the cursor `from`. An empty or
/// invalid cursor starts at the first row.
pub fn digest(rows: &mut impl Rows, from: &[u8], limit: u32) -> RowRangeDigest {
    let mut walk = RowHasher {
        digester: DigestHasher::default(),
        from,
        table: 0,
        left: limit.clamp(1, DIGEST_ROWS_MAX),
        last: None,
        buffer: Vec::new(),
    };
    let limit = walk.left;
    walk.add(&codec::encode(&rows.shard_state()));
    // The table order is part of the digest format. Tables may only be appended, and only with a
    // new state machine version.
    let over = walk.hash_table(rows.messages())
        && walk.hash_table(rows.items())
        && walk.hash_table(rows.recipients())
        && walk.hash_table(rows.due_index())
        && walk.hash_table(rows.leased_index())
        && walk.hash_table(rows.held_index())
        && walk.hash_table(rows.destination_counts())
        && walk.hash_table(rows.dedupe_records())
        && walk.hash_table(rows.dedupe_expiries())
        && walk.hash_table(rows.uploads())
        && walk.hash_table(rows.sessions())
        && walk.hash_table(rows.timers())
        && walk.hash_table(rows.records())
        && walk.hash_table(rows.record_expiries())
        && walk.hash_table(rows.annotations())
        && walk.hash_table(rows.idempotency_keys())
        && walk.hash_table(rows.idempotency_expiries());
    RowRangeDigest {
        digest: walk.digester.finish(),
        next: if over {
            Vec::new()
        } else {
            walk.last.unwrap_or_default()
        },
        rows: limit - walk.left,
    }
}

struct RowHasher<'a> {
    digester: DigestHasher,
    /// Cursor: the table number and the key of the previous digest's last row.
    from: &'a [u8],
    table: u8,
    left: u32,
    last: Option<Vec<u8>>,
    buffer: Vec<u8>,
}

impl RowHasher<'_> {
    fn add(&mut self, encoded: &[u8]) {
        self.digester.update(&(encoded.len() as u64).to_be_bytes());
        self.digester.update(encoded);
    }

    /// Hashes a table's rows up to the remaining limit. Returns `true` if the table is finished.
    fn hash_table<K: Key, V: Row>(&mut self, table: &mut dyn Table<K, V>) -> bool {
        let number = self.table;
        self.table += 1;
        let start = self.from.first().copied().unwrap_or_default();
        if number < start {
            return true;
        }
        let after: Option<K> = (number == start)
            .then(|| {
                let mut key = ByteReader(self.from.get(1..)?);
                K::read(&mut key).filter(|_| key.0.is_empty())
            })
            .flatten();
        // Read two extra rows: the row at the cursor may still exist, and one more shows whether
        // the table continues.
        let page = table.range(after.as_ref(), self.left as usize + 2);
        for (key, row) in page {
            if Some(&key) == after.as_ref() {
                continue;
            }
            if self.left == 0 {
                return false;
            }
            self.left -= 1;
            let mut encoded = std::mem::take(&mut self.buffer);
            encoded.clear();
            encoded.push(number);
            key.write(&mut encoded);
            self.add(&encoded);
            self.add(&codec::encode(&*row));
            self.last = Some(encoded.clone());
            self.buffer = encoded;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use message::Ulid;
    use queue::{ItemId, LeaseSession, LeaseSessionId, MemoryRows, Timestamp};

    use super::*;

    fn rows(count: u64) -> MemoryRows {
        let mut rows = MemoryRows::default();
        for n in 0..count {
            let message = Ulid::from_parts(1, n.into());
            rows.held_index().put(ItemId { message, number: 0 }, ());
            let session = LeaseSession {
                node: "d".into(),
                incarnation: [0; 16],
                sequence: n,
                boot_id: "b".into(),
                opened: Timestamp(1),
            };
            rows.sessions().put(LeaseSessionId(n), session);
        }
        rows
    }

    /// Returns the digests of a full pass over all rows, and the number of rows covered.
    fn digest_all_rows(rows: &mut MemoryRows, limit: u32) -> (Vec<Digest>, u32) {
        let (mut digests, mut count, mut from) = (Vec::new(), 0, Vec::new());
        loop {
            let found = digest(rows, &from, limit);
            digests.push(found.digest);
            count += found.rows;
            from = found.next;
            if from.is_empty() {
                return (digests, count);
            }
            assert!(digests.len() < 1_000, "the pass has no end");
        }
    }

    #[test]
    fn full_pass_covers_each_row_once_for_any_limit() {
        for limit in [1, 2, 7, 39, 40, 41, 1000] {
            assert_eq!(
                digest_all_rows(&mut rows(20), limit).1,
                40,
                "in steps of {limit}"
            );
        }
        assert_eq!(
            digest_all_rows(&mut rows(0), 7),
            digest_all_rows(&mut rows(0), 100)
        );
    }

    #[test]
    fn changed_row_changes_exactly_one_digest() {
        let whole = digest_all_rows(&mut rows(20), 7).0;
        for n in 0..20 {
            let mut drifted = rows(20);
            let at = LeaseSessionId(n);
            let row = drifted.sessions().get(&at).expect("it is there");
            let mut row = LeaseSession::clone(&row);
            row.boot_id = Arc::from("c");
            drifted.sessions().put(at, row);
            let found = digest_all_rows(&mut drifted, 7).0;
            let differ = found.iter().zip(&whole).filter(|(a, b)| a != b).count();
            assert_eq!(differ, 1, "row {n} is in one digest");
        }
    }

    #[test]
    fn invalid_cursor_is_tolerated() {
        let mut rows = rows(3);
        assert_eq!(digest(&mut rows, &[5, 1, 2], 9).rows, 6);
        assert_eq!(digest(&mut rows, &[200], 9).rows, 0);
    }
}
