//! Tests with intact, truncated, corrupt and mismatched snapshots.

use std::io;

use bytes::Bytes;
use proptest::prelude::*;

use super::*;

fn records() -> impl Strategy<Value = Vec<SnapshotRecord>> {
    let bytes = |most: usize| proptest::collection::vec(any::<u8>(), 0..most).prop_map(Bytes::from);
    let row = (0_u8..13, bytes(40), bytes(80));
    let row = row.prop_map(|(table, key, value)| SnapshotRecord::Row { table, key, value });
    let body = (any::<u64>(), any::<u32>(), any::<u64>(), bytes(200));
    let body = body.prop_map(|(index, extents, encoded, data)| SnapshotRecord::Body {
        index,
        extents,
        live_bytes: encoded,
        data,
    });
    proptest::collection::vec(prop_oneof![row, body], 0..12)
}

fn encode(id: u64, records: &[SnapshotRecord]) -> Vec<u8> {
    let mut encoder = SnapshotEncoder::default();
    for record in records {
        match record {
            SnapshotRecord::Row { table, key, value } => encoder.push_row(*table, key, value),
            SnapshotRecord::Body {
                index,
                extents,
                live_bytes: encoded,
                data,
            } => encoder.push_body(*index, *extents, *encoded, data),
            SnapshotRecord::End => {}
        }
    }
    encoder.push_end_record(id);
    encoder.take_buffered().to_vec()
}

/// Decodes and verifies a snapshot as a receiver would.
fn decode_and_verify(id: u64, encoded: Vec<u8>) -> Result<Vec<SnapshotRecord>, SnapshotCorruption> {
    let mut chunk = Bytes::from(encoded);
    let mut checker = SnapshotDecoder::new(id);
    let mut out = Vec::new();
    while let Some(record) = checker.next(&mut chunk)? {
        out.push(record);
    }
    checker.finish()?;
    assert_eq!(out.pop(), Some(SnapshotRecord::End));
    Ok(out)
}

proptest! {
    #[test]
    fn records_round_trip(id: u64, records in records()) {
        prop_assert_eq!(decode_and_verify(id, encode(id, &records)), Ok(records));
    }

    #[test]
    fn a_flipped_bit_anywhere_is_noticed(
        records in records(), at: prop::sample::Index, bit in 0..8_u8,
    ) {
        let mut encoded = encode(7, &records);
        let at = at.index(encoded.len());
        encoded[at] ^= 1_u8 << bit;
        prop_assert!(decode_and_verify(7, encoded).is_err());
    }

    #[test]
    fn truncation_is_detected(records in records(), at: prop::sample::Index) {
        let mut encoded = encode(7, &records);
        encoded.truncate(at.index(encoded.len()));
        prop_assert!(decode_and_verify(7, encoded).is_err());
    }
}

#[test]
fn end_record_of_another_snapshot_is_rejected() {
    let row = |key: &'static [u8]| SnapshotRecord::Row {
        table: 1,
        key: Bytes::from_static(key),
        value: Bytes::new(),
    };
    let (one, two) = ([row(b"a"), row(b"b")], [row(b"b"), row(b"a")]);
    assert!(matches!(
        decode_and_verify(8, encode(7, &one)),
        Err(SnapshotCorruption::EndMismatch { .. })
    ));
    // Reordered records combined with the original end record must be rejected.
    let (first, second) = (encode(7, &one), encode(7, &two));
    let end = first.len() - record::RECORD_HEADER_BYTES - 40;
    let mixed = [&second[..end], &first[end..]].concat();
    assert!(matches!(
        decode_and_verify(7, mixed),
        Err(SnapshotCorruption::EndMismatch { .. })
    ));
}

#[test]
fn staged_snapshot_is_verified_on_read() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let staging = SnapshotStagingDir::new(dir.path());
    let row = SnapshotRecord::Row {
        table: 3,
        key: Bytes::from_static(b"key"),
        value: Bytes::from_static(b"value"),
    };
    let mut staged = staging.create_file(5, 7)?;
    staged.write(&encode(7, std::slice::from_ref(&row)))?;
    staged.finish()?;
    let read = |staging: &SnapshotStagingDir| {
        let mut out = Vec::new();
        let took = staging.read::<io::Error>(5, 7, |record| {
            out.push(record);
            Ok(())
        });
        took.map(|()| out)
    };
    assert_eq!(read(&staging)?, [row, SnapshotRecord::End]);
    let path = dir.path().join("snap-in/5/0000000000000007");
    let mut encoded = std::fs::read(&path)?;
    let last = encoded.len() - 1;
    encoded[last] ^= 1;
    std::fs::write(&path, &encoded)?;
    let error = read(&staging).expect_err("it is damaged");
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    // Starting a new snapshot deletes the group's previous one. Clearing, as done at startup,
    // deletes all.
    staging.create_file(5, 8)?;
    assert!(!path.exists());
    staging.clear()?;
    staging.clear()?;
    assert!(!dir.path().join("snap-in").exists());
    Ok(())
}

/// Stages a snapshot of the given records and returns its offset index.
fn stage_and_index(dir: &std::path::Path, sent: &[SnapshotRecord]) -> SnapshotIndex {
    let staging = SnapshotStagingDir::new(dir);
    let mut staged = staging.create_file(1, 7).expect("a file");
    let mut chunk = Bytes::from(encode(7, sent));
    let whole = chunk.len();
    staged.write(&chunk).expect("written");
    let (mut checker, mut places) = (SnapshotDecoder::new(7), SnapshotIndex::default());
    while let Some(record) = checker.next(&mut chunk).expect("every checksum is right") {
        places.add(&record, (whole - chunk.len()) as u64);
    }
    staged.finish().expect("durable");
    places
}

/// A body corrupted before the snapshot was created has valid record checksums, but does not match
/// the edge node's digest.
#[test]
fn bodies_with_wrong_digest_are_rejected_before_install() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("snap-in/1/0000000000000007");
    let body = |index: u64| Bytes::from(vec![index as u8; 700_000]);
    let record = |index, data| SnapshotRecord::Body {
        index,
        extents: 1,
        live_bytes: 700_000,
        data,
    };
    // The `(entry index, offset, length)` ranges of three messages. The first is in entry 10, the
    // second in entry 11 and part of 13, and the third in entry 12.
    let extents: [&[(u64, u64, u64)]; 3] = [
        &[(10, 0, 700_000)],
        &[(11, 0, 700_000), (13, 5, 400)],
        &[(12, 0, 700_000)],
    ];
    let row = |at: usize| {
        let whole = extents[at].iter().flat_map(|(index, from, len)| {
            body(*index)
                .slice(*from as usize..(from + len) as usize)
                .to_vec()
        });
        let digest = message::Digest::compute(&whole.collect::<Vec<u8>>());
        let (key, value) = crate::state::encoded_message_row(at as u128, digest, extents[at]);
        SnapshotRecord::Row {
            table: crate::state::MESSAGES_TABLE_ID,
            key: key.into(),
            value: value.into(),
        }
    };
    let rows = [row(2), row(0), row(1)];
    let other = SnapshotRecord::Row {
        table: 5,
        key: Bytes::from_static(b"another table"),
        value: Bytes::new(),
    };
    let snapshot = |bodies: &[(u64, Bytes)]| {
        let mut sent = rows.to_vec();
        sent.push(other.clone());
        sent.extend(
            bodies
                .iter()
                .map(|(index, data)| record(*index, data.clone())),
        );
        sent
    };
    let bodies: Vec<_> = (10..=14).map(|index| (index, body(index))).collect();
    let verify = |bodies: &[(u64, Bytes)]| {
        stage_and_index(dir.path(), &snapshot(bodies)).verify_body_digests(&path, || false)
    };
    verify(&bodies).expect("all is as it was taken");
    for at in 0..4 {
        let mut rotten = bodies.clone();
        let mut encoded = rotten[at].1.to_vec();
        encoded[100] ^= 1;
        rotten[at].1 = encoded.into();
        let refused = verify(&rotten).expect_err("it is damaged");
        assert!(matches!(refused, VerifyError::Body { .. }), "{refused}");
        let mut missing = bodies.clone();
        missing.remove(at);
        let refused = verify(&missing).expect_err("it is missing");
        assert!(matches!(refused, VerifyError::Missing { .. }), "{refused}");
    }
    let mut spare = bodies.clone();
    spare[4].1 = Bytes::from_static(b"of an upload, for which nobody vouches yet");
    verify(&spare).expect("no message refers to it");
    let mut mixed = bodies;
    mixed.swap(1, 3);
    assert!(matches!(verify(&mixed), Err(VerifyError::Malformed(_))));
}
