//! Tests that the scrubber detects every corrupt record byte in a sealed segment, with no false
//! positives.

use std::path::PathBuf;

use super::super::record::{
    BLOCK_BYTES, RECORD_HEADER_BYTES, RecordHeader, RecordType, log_segment_file_name,
};
use super::super::{LogWriter, SegmentCursor, SegmentScanItem, Segments, SimDisk, WriteError};
use super::{entries_write_task, open_test_log, sample_entry, vote_write_task};

/// Fills several segments with votes, entries and STATE records, and returns the writer.
fn write_sealed_segments(disk: &SimDisk) -> Result<LogWriter, WriteError> {
    let (mut writer, ..) = open_test_log(disk);
    for index in 1..=60 {
        let tasks = [
            vote_write_task(1, index, index, 1),
            entries_write_task(1, 100 + index, vec![sample_entry(index, index, 3_000, 0)]),
            entries_write_task(2, index, vec![sample_entry(index, 1, 700, 0)]),
        ];
        writer.write(&tasks)?;
    }
    Ok(writer)
}

/// Returns the type, start offset and end offset of each record.
fn list_record_ranges(bytes: &[u8]) -> Vec<(RecordType, usize, usize)> {
    let mut records = Vec::new();
    let mut at = BLOCK_BYTES as usize;
    while let Some(header) = bytes
        .get(at..at + RECORD_HEADER_BYTES)
        .and_then(RecordHeader::decode)
    {
        let next = at + RECORD_HEADER_BYTES + header.len as usize;
        records.push((header.kind, at, next));
        at = match header.kind {
            RecordType::BatchEnd => next.next_multiple_of(BLOCK_BYTES as usize),
            _ => next,
        };
    }
    records
}

fn scan_finds_corruption(segments: &Segments, segment: u64) -> bool {
    let mut walk = SegmentCursor::open_uncached(segments, segment)
        .unwrap()
        .unwrap();
    let mut met = false;
    let mut left = 10_000;
    walk.visit_records(|found| {
        left -= 1;
        assert!(left > 0, "it does not come to an end");
        met |= matches!(
            found,
            SegmentScanItem::Gap | SegmentScanItem::Entry { intact: false, .. }
        );
        found != SegmentScanItem::End
    })
    .unwrap();
    met
}

#[test]
fn detects_flipped_byte_in_any_sealed_record() {
    let disk = SimDisk::new(4 << 20, 1);
    let writer = write_sealed_segments(&disk).unwrap();
    let segments = writer.segments();
    let ids: Vec<u64> = segments
        .list()
        .iter()
        .filter(|it| it.sealed)
        .map(|it| it.id)
        .collect();
    assert!(ids.len() >= 2, "{ids:?}");
    let mut kinds = std::collections::BTreeMap::<u8, usize>::new();
    for id in ids {
        let path = PathBuf::from("/log").join(log_segment_file_name(id));
        let bytes = disk.contents()[&path].clone();
        let records = list_record_ranges(&bytes);
        assert!(
            !scan_finds_corruption(&segments, id),
            "segment {id} is whole"
        );
        // Corrupt the device only, bypassing the page cache.
        let flip = |at: usize| {
            assert!(disk.corrupt_on_device(&path, at, 1 << (at % 8)));
            let met = scan_finds_corruption(&segments, id);
            assert!(disk.corrupt_on_device(&path, at, 1 << (at % 8)));
            assert!(!scan_finds_corruption(&segments, id), "it is whole again");
            met
        };
        for &(kind, from, to) in &records {
            // Test every byte of small records and a sample of large ones.
            let step = if to - from > 200 { 97 } else { 1 };
            for at in (from..to).step_by(step) {
                // Headers contain no padding outside the checksum, so every flip must be detected.
                assert!(flip(at), "segment {id}, {kind:?} at {from}, octet {at}");
                *kinds.entry(kind as u8).or_default() += 1;
            }
        }
        assert!(flip(40), "the segment's own header");
        // Padding after the last batch and at the end of the file is ignored.
        let end = records.last().unwrap().2;
        assert!(!flip(end + 1) && !flip(bytes.len() - 1));
    }
    let all = [
        RecordType::Entry,
        RecordType::HardState,
        RecordType::State,
        RecordType::BatchEnd,
    ];
    assert!(
        all.iter().all(|kind| kinds.contains_key(&(*kind as u8))),
        "{kinds:?}"
    );
}

#[test]
fn segment_end_is_known_after_restart() {
    let disk = SimDisk::new(4 << 20, 1);
    drop(write_sealed_segments(&disk).unwrap());
    disk.kill_process();
    let (writer, ..) = open_test_log(&disk);
    let segments = writer.segments();
    let path = PathBuf::from("/log").join(log_segment_file_name(1));
    let records = list_record_ranges(&disk.contents()[&path]);
    // Corrupt the last batch's first record. Scanning block by block finds nothing after it.
    let begins: Vec<usize> = records
        .iter()
        .map(|(_, from, _)| *from)
        .filter(|from| from % BLOCK_BYTES as usize == 0)
        .collect();
    assert!(!scan_finds_corruption(&segments, 1));
    assert!(disk.flip_bit(&path, begins[begins.len() - 1] + 9));
    assert!(scan_finds_corruption(&segments, 1));
}
