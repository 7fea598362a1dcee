//! Tests that corruption is distinguished from a torn tail.

use std::path::Path;
use std::sync::Arc;

use super::super::{Log, OpenError, ReadError, SimDisk, WriteError};
use super::{
    entries_write_task, open_test_log, sample_entry, small_segment_config, vote_write_task,
};

/// Writes two batches and a durability marker, then restarts. Every flipped bit is detected and
/// nothing is silently dropped.
#[test]
fn bit_flip_in_acknowledged_data_is_corruption() -> Result<(), Box<dyn std::error::Error>> {
    let disk = SimDisk::new(4 << 20, 1);
    let (mut writer, _, _) = open_test_log(&disk);
    let written = writer.write(&[
        vote_write_task(1, 1, 1, 1),
        entries_write_task(1, 2, vec![sample_entry(1, 1, 3_000, 0)]),
    ])?;
    writer.write(&[entries_write_task(1, 3, vec![sample_entry(2, 1, 500, 0)])])?;
    writer.write_durability_marker()?;
    let record = written[1].locations[0].1.offset as usize;
    let segment = Path::new("/log/seg-0000000000000001.g0");
    for at in (0..100).chain(record..record + 3_000).step_by(7) {
        disk.kill_process();
        assert!(disk.flip_bit(segment, at));
        let opened = Log::open_on_disk(
            Arc::new(disk.clone()),
            "/log".as_ref(),
            small_segment_config(),
        );
        assert!(
            matches!(opened, Err(OpenError::Corrupt { segment: 1, .. })),
            "byte {at}: {opened:?}"
        );
        assert!(disk.flip_bit(segment, at));
    }
    disk.kill_process();
    assert_eq!(open_test_log(&disk).2.groups[&1].last_index(), 2);
    Ok(())
}

#[test]
fn unconfirmed_last_batch_is_a_torn_tail() -> Result<(), Box<dyn std::error::Error>> {
    let disk = SimDisk::new(4 << 20, 1);
    let (mut writer, _, _) = open_test_log(&disk);
    writer.write(&[entries_write_task(1, 1, vec![sample_entry(1, 1, 3_000, 0)])])?;
    let written = writer.write(&[entries_write_task(
        1,
        2,
        vec![sample_entry(2, 1, 500, 0), sample_entry(3, 1, 500, 0)],
    )])?;
    disk.kill_process();
    assert!(disk.flip_bit(
        "/log/seg-0000000000000001.g0".as_ref(),
        written[0].locations[1].1.offset as usize + 60
    ));
    let (mut writer, reader, recovered) = open_test_log(&disk);
    assert_eq!(recovered.groups[&1].last_index(), 1);
    assert!(recovered.torn_bytes > 0);
    let written = writer.write(&[entries_write_task(1, 3, vec![sample_entry(2, 2, 900, 1)])])?;
    assert_eq!(
        reader.read_entry(written[0].locations[0].1, 1, 2)?,
        sample_entry(2, 2, 900, 1)
    );
    Ok(())
}

/// A new segment's first write persists the header but not the batch. After a restart the segment
/// is started again, and this time only the batch persists. That batch must not claim more durable
/// data than existed. (Simulation profile disk, seed 100435.)
#[test]
fn restarted_segment_does_not_mark_torn_tail_durable() -> Result<(), Box<dyn std::error::Error>> {
    let disk = SimDisk::new(4 << 20, 1);
    let (mut writer, _, _) = open_test_log(&disk);
    let mut last = 0;
    while writer.segments().list().len() < 2 {
        last += 1;
        writer.write(&[entries_write_task(
            1,
            last,
            vec![sample_entry(last, 1, 9_000, 0)],
        )])?;
    }
    let second = Path::new("/log/seg-0000000000000002.g0");
    let zero_range = |disk: &SimDisk, lost: std::ops::Range<usize>| {
        let mut contents = disk.contents();
        let bytes = contents.get_mut(second).expect("it was begun");
        let to = lost.end.min(bytes.len());
        bytes[lost.start..to].fill(0);
        disk.restore_contents(&contents);
    };
    zero_range(&disk, 4096..usize::MAX);
    let (mut writer, _, recovered) = open_test_log(&disk);
    assert_eq!(recovered.groups[&1].last_index(), last - 1);
    writer.write(&[entries_write_task(
        1,
        last,
        vec![sample_entry(last, 1, 9_000, 1)],
    )])?;
    zero_range(&disk, 0..4096);
    assert_eq!(open_test_log(&disk).2.groups[&1].last_index(), last - 1);
    Ok(())
}

#[test]
fn reader_detects_flipped_bit() -> Result<(), Box<dyn std::error::Error>> {
    let disk = SimDisk::new(4 << 20, 1);
    let (mut writer, reader, _) = open_test_log(&disk);
    let written = writer.write(&[entries_write_task(1, 1, vec![sample_entry(1, 1, 3_000, 0)])])?;
    let location = written[0].locations[0].1;
    assert!(disk.flip_bit(
        "/log/seg-0000000000000001.g0".as_ref(),
        location.offset as usize + 2_000
    ));
    assert!(matches!(
        reader.read_entry(location, 1, 1),
        Err(ReadError::Corrupt { .. })
    ));
    Ok(())
}

#[test]
fn missing_segment_fails_open() -> Result<(), Box<dyn std::error::Error>> {
    use super::super::Disk;
    let disk = SimDisk::new(4 << 20, 1);
    let (mut writer, _, _) = open_test_log(&disk);
    for index in 1..40 {
        writer.write(&[entries_write_task(
            1,
            index,
            vec![sample_entry(index, 1, 8_000, 0)],
        )])?;
    }
    disk.unlink("/log/seg-0000000000000002.g0".as_ref())?;
    let opened = Log::open_on_disk(Arc::new(disk), "/log".as_ref(), small_segment_config());
    assert!(opened.is_err_and(|error| error.to_string().contains("missing")));
    Ok(())
}

#[test]
fn after_a_failed_sync_the_writer_never_writes_again() {
    let disk = SimDisk::new(4 << 20, 1);
    let (mut writer, _, _) = open_test_log(&disk);
    disk.fail_next_sync();
    let tasks = [entries_write_task(1, 1, vec![sample_entry(1, 1, 300, 0)])];
    assert!(matches!(writer.write(&tasks), Err(WriteError::Fatal(_))));
    assert!(matches!(writer.write(&tasks), Err(WriteError::Fatal(_))));
    disk.kill_process();
    assert!(open_test_log(&disk).2.groups.is_empty());
}

/// A replica that lost its disk must not restart as if it had never voted or acknowledged anything
/// (rabbit#12366, restate#2415).
#[test]
fn trap_14_initialized_log_differs_from_lost_log() {
    let disk = SimDisk::new(4 << 20, 1);
    let (mut writer, _, found) = open_test_log(&disk);
    assert_eq!(found.segments, 0, "nothing was promised yet");
    writer.initialize().expect("there is room");
    writer.initialize().expect("once is enough");
    disk.restart();
    let (_, _, found) = open_test_log(&disk);
    assert_eq!((found.segments, found.torn_bytes), (1, 0));
    disk.wipe();
    assert_eq!(open_test_log(&disk).2.segments, 0);
}

/// Regression test for the "fsyncgate" failure (cockroach#37102): one sync fails, the next
/// succeeds, and the data is lost. After any failed file or directory sync, whether by the log
/// writer or while preparing spare segment files, the writer must return an error and never write
/// again. Recovery must find exactly the acknowledged data, after either a power failure or a
/// process crash.
#[test]
fn trap_10_nothing_is_acknowledged_after_failed_sync() {
    let mut failures = 0;
    for failing in 0..60 {
        for power in [false, true] {
            let disk = SimDisk::new(4 << 20, failing);
            let (mut writer, _, _) = open_test_log(&disk);
            disk.fail_sync_after(failing);
            let mut acknowledged = 0;
            let mut stopped = false;
            for index in 1..40 {
                let written = writer.write(&[entries_write_task(
                    1,
                    index,
                    vec![sample_entry(index, 1, 8_000, 0)],
                )]);
                assert!(
                    !(stopped && written.is_ok()),
                    "sync {failing}: written after a failure"
                );
                match written {
                    Ok(_) => acknowledged = index,
                    Err(WriteError::Fatal(_)) => stopped = true,
                    Err(WriteError::NoSpace { .. }) => panic!("there is room"),
                }
                writer.segments().recycle_and_create_spares();
            }
            // A background failure is reported by the writer's next call at the latest.
            stopped |= writer.write_durability_marker().is_err();
            assert_eq!(stopped, disk.has_injected_sync_failed(), "sync {failing}");
            failures += u64::from(stopped);
            if power {
                disk.restart()
            } else {
                disk.kill_process()
            }
            let (_, reader, found) = open_test_log(&disk);
            let entries = found
                .groups
                .get(&1)
                .map_or(&[][..], |group| &group.entries[..]);
            // The entry in flight may also have been written completely.
            let there = entries.len() as u64;
            assert!(
                there == acknowledged || there == acknowledged + 1,
                "sync {failing}: {acknowledged} acknowledged, {there} there"
            );
            for it in entries {
                let read = reader.read_entry(it.location, 1, it.index).unwrap();
                assert_eq!(read, sample_entry(it.index, 1, 8_000, 0));
            }
        }
    }
    assert!(failures > 40, "{failures} failures: the test proves little");
}
