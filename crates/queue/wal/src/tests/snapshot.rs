//! Tests for snapshot installation: relocated bodies and resetting a group's log.

use bytes::Bytes;

use super::super::{LogWriter, SimDisk, WriteTask};
use super::{entries_write_task, open_test_log, sample_entry};

type TestResult = Result<(), Box<dyn std::error::Error>>;

/// Writes an old log whose tail conflicts with the snapshot's term, the snapshot at (7, 3), and
/// later entries.
fn write_log_with_snapshot(writer: &mut LogWriter) -> TestResult {
    let old = (1..=9)
        .map(|index| sample_entry(index, 1, 900, 0))
        .collect();
    writer.write(&[
        entries_write_task(1, 1, old),
        entries_write_task(2, 1, vec![sample_entry(1, 1, 100, 0)]),
    ])?;
    let bodies = [
        (3, Bytes::from(vec![3; 5_000])),
        (6, Bytes::from(vec![6; 9_000])),
    ];
    writer.write_snapshot_bodies(1, &bodies)?;
    let reset = WriteTask {
        reset: Some((7, 3)),
        ..entries_write_task(1, 2, vec![sample_entry(8, 3, 700, 1)])
    };
    writer.write(&[reset])?;
    writer.write(&[entries_write_task(1, 3, vec![sample_entry(9, 3, 700, 1)])])?;
    Ok(())
}

#[test]
fn snapshot_install_is_atomic_across_crashes() -> TestResult {
    let mut seen = std::collections::BTreeSet::new();
    for crash in 0.. {
        let disk = SimDisk::new(4 << 20, crash);
        let (mut writer, ..) = open_test_log(&disk);
        disk.crash_after(crash);
        let whole = write_log_with_snapshot(&mut writer).is_ok() && !disk.has_lost_power();
        drop(writer);
        disk.restart();
        let (_, _, found) = open_test_log(&disk);
        let group = found.groups.get(&1).cloned().unwrap_or_default();
        let terms: Vec<u64> = group.entries.iter().map(|e| e.term).collect();
        let last = group.last_index();
        match group.truncated {
            (0, 0) => assert!(terms.iter().all(|t| *t == 1), "{terms:?}"),
            (7, 3) => assert!(terms.iter().all(|t| *t == 3) && last <= 9, "{terms:?}"),
            other => panic!("truncated at {other:?}"),
        }
        seen.insert((group.truncated.0, last));
        if whole {
            break;
        }
    }
    assert!(seen.contains(&(0, 9)) && seen.contains(&(7, 9)), "{seen:?}");
    Ok(())
}

#[test]
fn relocated_bodies_are_readable_while_pinned() -> TestResult {
    let disk = SimDisk::new(8 << 20, 1);
    let (mut writer, reader, _) = open_test_log(&disk);
    let segments = writer.segments();
    let body = Bytes::from(vec![9; 12_000]);
    let place = writer.write_snapshot_bodies(5, &[(70, body.clone())])?[0];
    segments.pin(1, [place.segment]);
    let read = reader.read_entry(place, 5, 70)?;
    assert_eq!((read.context.len(), read.data), (0, body.clone()));
    assert!(reader.read_entry(place, 4, 70).is_err(), "another group's");
    // The body is unreferenced and all entries in its segment are truncated, so try to release the
    // segment.
    let fill = (1..=30)
        .map(|index| sample_entry(index, 1, 8_000, 0))
        .collect();
    writer.write(&[entries_write_task(1, 1, fill)])?;
    let release = || {
        segments.set_truncation_point(1, (30, 1));
        segments
            .fully_truncated_segment_ids()
            .iter()
            .for_each(|s| segments.release(*s));
    };
    release();
    writer.write_durability_marker()?;
    writer.write(&[entries_write_task(
        1,
        2,
        vec![sample_entry(31, 1, 8_000, 0)],
    )])?;
    segments.recycle_and_create_spares();
    assert_eq!(reader.read_entry(place, 5, 70)?.data, body, "pinned");
    segments.unpin(1);
    // The earlier release was ignored because the segment was pinned, so release it again, as the
    // replica does on every flush.
    release();
    writer.write_durability_marker()?;
    segments.recycle_and_create_spares();
    assert!(
        reader.read_entry(place, 5, 70).is_err(),
        "nobody wants it any more"
    );
    Ok(())
}

#[test]
fn recovery_ignores_unreferenced_bodies() -> TestResult {
    let disk = SimDisk::new(4 << 20, 1);
    let (mut writer, ..) = open_test_log(&disk);
    let place = writer.write_snapshot_bodies(1, &[(70, Bytes::from(vec![9; 100]))])?[0];
    drop(writer);
    disk.kill_process();
    let (_, reader, found) = open_test_log(&disk);
    assert!(found.groups.values().all(|group| group.entries.is_empty()));
    assert_eq!(reader.read_entry(place, 1, 70)?.data.len(), 100);
    Ok(())
}
