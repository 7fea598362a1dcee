//! Full-disk tests: writes that free space still succeed, and the space is reclaimed.

use super::super::{SimDisk, WriteError, WriteTask};
use super::{entries_write_task, open_test_log, sample_entry};

#[test]
fn full_disk_accepts_urgent_writes_and_recovers() -> Result<(), Box<dyn std::error::Error>> {
    let disk = SimDisk::new(1 << 20, 1);
    let (mut writer, reader, _) = open_test_log(&disk);
    let segments = writer.segments();
    assert!(!segments.disk_usage().full);
    let mut next = 1;
    let unwritten = loop {
        match writer.write(&[entries_write_task(
            1,
            next,
            vec![sample_entry(next, 1, 8_000, 0)],
        )]) {
            Ok(_) => next += 1,
            Err(WriteError::NoSpace { unwritten, .. }) => break unwritten,
            Err(error) => return Err(error.into()),
        }
    };
    assert_eq!(unwritten, [0]);
    assert!(segments.disk_usage().full, "{:?}", segments.disk_usage());

    // Urgent settle entries of another group succeed for two more segments.
    let mut settled = 0;
    loop {
        let settle = WriteTask {
            urgent: true,
            ..entries_write_task(2, settled, vec![sample_entry(settled + 1, 1, 4_000, 0)])
        };
        match writer.write(&[
            entries_write_task(1, 900, vec![sample_entry(next, 1, 8_000, 0)]),
            settle,
        ]) {
            Err(WriteError::NoSpace { written, unwritten }) if written.len() == 1 => {
                assert_eq!((written[0].group, unwritten), (2, vec![0]));
                settled += 1;
            }
            Err(WriteError::NoSpace { .. }) => break,
            other => return Err(format!("{other:?}").into()),
        }
    }
    assert!(settled > 10, "{settled}");

    // Restart on the full disk. Opening the log must not need to allocate space.
    drop((writer, reader));
    disk.kill_process();
    let (mut writer, reader, recovered) = open_test_log(&disk);
    assert_eq!(recovered.groups[&2].last_index(), settled);

    // Simulate a drained queue: truncate both groups and release their segments, so that new mail
    // fits again.
    let segments = writer.segments();
    segments.set_truncation_point(1, (next - 1, 1));
    segments.set_truncation_point(2, (settled, 1));
    segments
        .fully_truncated_segment_ids()
        .iter()
        .for_each(|segment| segments.release(*segment));
    // The disk is completely full, so the write may have to wait for a segment to be recycled.
    let written = writer.write(&[entries_write_task(
        1,
        next,
        vec![sample_entry(next, 1, 8_000, 0)],
    )]);
    assert!(
        written.is_ok() || {
            writer.write_durability_marker()?;
            segments.recycle_and_create_spares();
            true
        }
    );
    let location = match written {
        Ok(written) => written[0].locations[0].1,
        Err(_) => {
            writer.write(&[entries_write_task(
                1,
                next,
                vec![sample_entry(next, 1, 8_000, 0)],
            )])?[0]
                .locations[0]
                .1
        }
    };
    assert_eq!(
        reader.read_entry(location, 1, next)?,
        sample_entry(next, 1, 8_000, 0)
    );
    assert!(!segments.disk_usage().full, "{:?}", segments.disk_usage());
    Ok(())
}

#[test]
fn externally_filled_disk_keeps_reserve_and_recovers() -> Result<(), Box<dyn std::error::Error>> {
    let disk = SimDisk::new(4 << 20, 1);
    let (mut writer, _, _) = open_test_log(&disk);
    let segments = writer.segments();
    disk.set_foreign_bytes(4 << 20);
    let mut next = 1;
    while writer
        .write(&[entries_write_task(
            1,
            next,
            vec![sample_entry(next, 1, 8_000, 0)],
        )])
        .is_ok()
    {
        next += 1;
    }
    assert!(next > 1 && segments.disk_usage().full);
    let urgent = WriteTask {
        urgent: true,
        ..entries_write_task(2, 1, vec![sample_entry(1, 1, 4_000, 0)])
    };
    writer.write(&[urgent])?;
    disk.set_foreign_bytes(0);
    writer.write(&[entries_write_task(
        1,
        next,
        vec![sample_entry(next, 1, 8_000, 0)],
    )])?;
    assert!(!segments.disk_usage().full);
    Ok(())
}

/// Entries 4 to 6 are overwritten by an entry whose segment is then recycled. Recovery must not
/// restore them, although their bytes are still in the first segment.
#[test]
fn suffix_truncation_survives_segment_recycling() -> Result<(), Box<dyn std::error::Error>> {
    let disk = SimDisk::new(4 << 20, 1);
    let (mut writer, _, _) = open_test_log(&disk);
    let segments = writer.segments();
    let begin_segment = |writer: &mut super::LogWriter, id: u64, filler: &mut u64| {
        while segments.list().last().is_none_or(|last| last.id < id) {
            *filler += 1;
            writer.write(&[entries_write_task(
                9,
                *filler,
                vec![sample_entry(*filler, 1, 8_000, 0)],
            )])?;
        }
        Ok::<(), WriteError>(())
    };
    let mut filler = 0;
    writer.write(&[entries_write_task(
        1,
        1,
        (1..=6)
            .map(|index| sample_entry(index, 1, 100, 0))
            .collect(),
    )])?;
    begin_segment(&mut writer, 2, &mut filler)?;
    writer.write(&[entries_write_task(1, 2, vec![sample_entry(4, 2, 100, 0)])])?;
    begin_segment(&mut writer, 3, &mut filler)?;
    segments.set_truncation_point(1, (4, 2));
    segments.set_truncation_point(9, (filler, 1));
    segments.release(2);
    writer.write_durability_marker()?;
    segments.recycle_and_create_spares();
    assert_eq!(
        segments
            .list()
            .iter()
            .map(|segment| segment.id)
            .collect::<Vec<_>>(),
        [1, 3]
    );
    disk.kill_process();
    let (_, _, recovered) = open_test_log(&disk);
    assert_eq!(
        (
            recovered.groups[&1].truncated,
            recovered.groups[&1].last_index()
        ),
        ((4, 2), 4)
    );
    Ok(())
}

/// With an unresponsive follower and occasional long-queued mail, each segment has a little live
/// data. The rest is retained only for the follower and must count against the budget, or the log
/// is never truncated and the shared disk fills.
#[test]
fn live_data_does_not_hide_bytes_kept_for_followers() {
    let disk = SimDisk::new(4 << 20, 1);
    let (mut writer, ..) = open_test_log(&disk);
    let segments = writer.segments();
    let mut live = std::collections::BTreeMap::<u64, u64>::new();
    for index in 1..=60 {
        let written = writer
            .write(&[entries_write_task(
                1,
                index,
                vec![sample_entry(index, 1, 8_000, 0)],
            )])
            .unwrap();
        if index % 5 == 0 {
            *live.entry(written[0].locations[0].1.segment).or_default() += 8_000;
        }
    }
    let sealed = segments.list().iter().filter(|it| it.sealed).count() as u64;
    assert!(sealed >= 6, "{sealed}");
    let parked = segments.list().into_iter().filter(|it| it.sealed);
    assert!(
        parked.clone().all(|it| live.contains_key(&it.id)),
        "something lives in each"
    );
    let lives: u64 = parked.map(|it| live[&it.id]).sum();
    let kept = |applied: &[(u32, u64)]| {
        let applied = applied.iter().copied().collect();
        segments.bytes_kept_for_followers(&applied, |id| live.get(&id).copied().unwrap_or(0))
    };
    assert_eq!(kept(&[]), 0, "this replica itself needs it");
    assert_eq!(kept(&[(1, 60)]), sealed * segments.segment_bytes() - lives);
    assert!(kept(&[(1, 30)]) < kept(&[(1, 60)]) / 2 + segments.segment_bytes());
    // After truncating past the follower, nothing counts as retained for it, including live data.
    segments.set_truncation_point(1, (60, 1));
    assert_eq!(kept(&[(1, 60)]), 0);
}

/// Segments that are pinned by an outgoing snapshot or belong to a removed replica must not count
/// as retained for lagging followers. Otherwise they could cause the log to be truncated past a
/// follower that still needs it.
#[test]
fn bytes_kept_for_followers_exclude_pins_and_removed_replicas() {
    let disk = SimDisk::new(4 << 20, 1);
    let (mut writer, ..) = open_test_log(&disk);
    let segments = writer.segments();
    for index in 1..=30 {
        let tasks = [
            entries_write_task(1, index, vec![sample_entry(index, 1, 4_000, 0)]),
            entries_write_task(2, index, vec![sample_entry(index, 1, 4_000, 0)]),
        ];
        writer.write(&tasks).unwrap();
    }
    segments.pin(7, segments.list().into_iter().map(|it| it.id));
    let kept = |applied: &[(u32, u64)]| {
        let applied = applied.iter().copied().collect();
        segments.bytes_kept_for_followers(&applied, |_| 0)
    };
    assert!(kept(&[(1, 30), (2, 30)]) > 0);
    segments.set_truncation_point(1, (30, 1));
    segments.set_truncation_point(2, super::super::REMOVED_REPLICA_TRUNCATION_POINT);
    assert_eq!(kept(&[(1, 30)]), 0);
}
