//! Tests for corruption in segments being collected or scrubbed.

use wal::SimDisk;

use super::super::{BodyMove, BodyMoveBatch, LogGcConfig, Scrubber};
use super::harness::{CollectorHarness, eager_collect_config, entry_data, small_log_config};

type TestResult = Result<(), Box<dyn std::error::Error>>;

const KEEP_ONE_IN: u32 = 10;

fn mostly_dead_replica(
    config: LogGcConfig,
) -> Result<CollectorHarness, Box<dyn std::error::Error>> {
    let mut harness = CollectorHarness::new(SimDisk::new(8 << 20, 1), small_log_config(), config);
    for at in 0..200 {
        let id = harness.append(1, 3_000)?.ok_or("full")?;
        if at % KEEP_ONE_IN != 0 {
            harness.settle_message(id);
        }
    }
    harness.flush();
    Ok(harness)
}

/// Runs one scrubber pass and returns the segments it flagged.
fn run_scrub_pass(harness: &CollectorHarness, scrub: &mut Scrubber) -> Vec<u64> {
    let (ended, mut suspects, mut now_us) = (scrub.passes + 1, Vec::new(), 0);
    while scrub.passes < ended {
        // The first step reads immediately; later steps wait as the scrubber requests.
        now_us += scrub.delay_until_next_step(now_us).as_micros() as u64;
        suspects.extend(scrub.step(&harness.segments, 64 << 10, now_us));
    }
    suspects
}

fn segment_path(segment: u64, generation: u32) -> std::path::PathBuf {
    format!("/log/seg-{segment:016}.g{generation}").into()
}

/// One corrupt file must not stop garbage collection permanently (BookKeeper#4596).
#[test]
fn one_corrupt_body_stops_the_collection_of_its_segment_only() -> TestResult {
    let mut harness = mostly_dead_replica(eager_collect_config())?;
    let (&id, &at) = harness.rows.iter().nth(5).ok_or("rows")?;
    let offset = at.offset as usize + 100;
    assert!(harness.disk.flip_bit(&segment_path(at.segment, 0), offset));
    harness.run_gc_until_idle()?;
    let reported: Vec<_> = harness
        .corrupt_bodies
        .iter()
        .map(|it| (it.replica, it.index))
        .collect();
    assert_eq!(reported, [id], "told once");
    // All other bodies were moved. Only the segment with the corrupt body remains.
    assert_eq!(harness.rows[&id], at);
    let stay: Vec<_> = harness
        .segments
        .list()
        .into_iter()
        .filter(|it| it.generation == 0 && it.sealed)
        .map(|it| it.id)
        .collect();
    assert_eq!(stay, [at.segment]);
    let look = harness.collector.stats(harness.now_ms);
    assert_eq!(look.damaged_segments, 1);

    // Repair the body as if from another replica. The segment is then freed.
    let body = entry_data(id, at.data_len as usize);
    let written = harness
        .writer
        .write_snapshot_bodies(id.0, &[(id.1, body)])?;
    harness.apply_body_moves(BodyMoveBatch {
        number: 0,
        moves: vec![BodyMove {
            replica: id.0,
            index: id.1,
            from: at,
            to: written[0],
        }],
        pin: 0,
    });
    harness.flush();
    harness.verify_bodies()?;
    assert!(harness.segments.list().iter().all(|it| it.id != at.segment));
    Ok(())
}

/// A corrupt record header hides the rest of its batch from a sequential scan.
#[test]
fn bodies_behind_a_corrupt_header_are_found_by_their_rows() -> TestResult {
    let mut harness = CollectorHarness::new(
        SimDisk::new(8 << 20, 1),
        small_log_config(),
        eager_collect_config(),
    );
    let mut ids = Vec::new();
    for _ in 0..60 {
        ids.push(harness.append(1, 3_000)?.ok_or("full")?);
    }
    ids.iter()
        .skip(1)
        .filter(|id| id.1 % 8 != 0)
        .for_each(|id| harness.settle_message(*id));
    let (&id, &at) = harness.rows.first_key_value().ok_or("rows")?;
    assert!(
        harness
            .disk
            .flip_bit(&segment_path(at.segment, 0), at.offset as usize + 9)
    );
    harness.run_gc_until_idle()?;
    assert_eq!(
        harness.corrupt_bodies.len(),
        1,
        "{:?}",
        harness.corrupt_bodies
    );
    assert_eq!(
        (
            harness.corrupt_bodies[0].replica,
            harness.corrupt_bodies[0].index
        ),
        id
    );
    harness.settle_message(id);
    harness.run_gc_until_idle()?;
    harness.verify_bodies()?;
    assert!(harness.segments.list().iter().all(|it| it.id != at.segment));
    Ok(())
}

/// A relocated body is verified against its stored digest, so every bit flip is detected and none
/// is propagated.
#[test]
fn bit_flip_in_copy_is_not_propagated() -> TestResult {
    let mut harness = mostly_dead_replica(eager_collect_config())?;
    harness.run_gc_until_idle()?;
    let copied = harness.rows.iter().find(|(_, at)| at.segment >= 1 << 31);
    let (&id, &at) = copied.ok_or("nothing was copied")?;
    for flipped in 0..48 + 16 + 64 {
        let at_byte = at.offset as usize + flipped;
        assert!(harness.disk.flip_bit(&segment_path(at.segment, 1), at_byte));
        let read = harness.reader.read_body_for_relocation(at, id.0, id.1);
        assert!(read.is_err(), "byte {flipped}");
        assert!(harness.disk.flip_bit(&segment_path(at.segment, 1), at_byte));
    }
    assert!(
        harness
            .reader
            .read_body_for_relocation(at, id.0, id.1)
            .is_ok()
    );
    Ok(())
}

/// The scrubber thread sleeps for the returned wait. A zero wait would make an idle node use a
/// whole core.
#[test]
fn idle_scrubber_sleeps() -> TestResult {
    let empty = CollectorHarness::new(
        SimDisk::new(8 << 20, 1),
        small_log_config(),
        eager_collect_config(),
    );
    let full = mostly_dead_replica(eager_collect_config())?;
    for harness in [&empty, &full] {
        let mut scrub = Scrubber::default();
        let (mut now_us, mut steps) = (0, 0);
        while now_us < 60_000_000 {
            now_us += scrub.delay_until_next_step(now_us).as_micros() as u64;
            scrub.step(&harness.segments, 64 << 10, now_us);
            steps += 1;
            assert!(steps < 200, "{steps} steps in {now_us} us");
        }
    }
    Ok(())
}

#[test]
fn scrubber_flags_only_the_corrupt_segment() -> TestResult {
    // Disable normal collection, so that only segments flagged by the scrubber are examined.
    let never = LogGcConfig {
        min_age_ms: u64::MAX,
        ..eager_collect_config()
    };
    let mut harness = mostly_dead_replica(never)?;
    let mut scrub = Scrubber::default();
    let mut now_us = 0;
    let mut pass = |harness: &CollectorHarness, scrub: &mut Scrubber| {
        let (ended, mut suspects) = (scrub.passes + 1, Vec::new());
        while scrub.passes < ended {
            now_us += scrub.delay_until_next_step(now_us).as_micros() as u64;
            suspects.extend(scrub.step(&harness.segments, 64 << 10, now_us));
        }
        (suspects, now_us)
    };
    assert_eq!(pass(&harness, &mut scrub).0, Vec::<u64>::new());
    let (&id, &at) = harness.rows.iter().nth(7).ok_or("rows")?;
    harness
        .disk
        .flip_bit(&segment_path(at.segment, 0), at.offset as usize + 2_000);
    let (suspects, now_us) = pass(&harness, &mut scrub);
    assert_eq!(suspects, [at.segment]);
    assert!(
        now_us > 86_400_000_000,
        "a small store is not read all day long"
    );
    harness.collector.flag_corrupt_segment(at.segment);
    while harness.run_gc_step()? {}
    let reported: Vec<_> = harness
        .corrupt_bodies
        .iter()
        .map(|it| (it.replica, it.index))
        .collect();
    assert_eq!(reported, [id]);
    Ok(())
}

#[test]
fn scrubber_starts_at_the_given_segment_and_wraps_around() -> TestResult {
    let harness = mostly_dead_replica(eager_collect_config())?;
    let segments = harness.segments.list().into_iter();
    let sealed: Vec<u64> = segments.filter(|it| it.sealed).map(|it| it.id).collect();
    let corrupt = [sealed[1], sealed[2]];
    for id in corrupt {
        assert!(harness.disk.flip_bit(&segment_path(id, 0), 4_096 + 50));
    }
    let mut scrub = Scrubber::starting_at(sealed.len() + 2);
    assert_eq!(run_scrub_pass(&harness, &mut scrub), [sealed[2]]);
    assert_eq!(run_scrub_pass(&harness, &mut scrub), corrupt);
    Ok(())
}

/// A pass takes a day, so a segment can be recycled mid-scan. That must not raise a false
/// corruption alert.
#[test]
fn segment_recycled_during_scrub_is_not_flagged() -> TestResult {
    let mut harness = mostly_dead_replica(eager_collect_config())?;
    let mut scrub = Scrubber::default();
    assert_eq!(scrub.step(&harness.segments, 64 << 10, 0), None);
    let first = harness.segments.list().iter().map(|it| it.id).min();
    let first = first.ok_or("no segment")?;
    harness.run_gc_until_idle()?;
    assert!(harness.segments.list().iter().all(|it| it.id != first));
    // Simulate reuse of the file by changing a byte of its first record.
    for name in wal::Disk::list_dir(&harness.disk, std::path::Path::new("/log"))? {
        harness
            .disk
            .flip_bit(&std::path::Path::new("/log").join(name), 4_096 + 50);
    }
    assert_eq!(scrub.step(&harness.segments, 64 << 10, 0), None);
    Ok(())
}

/// Corruption outside live bodies would still make the next startup fail. The segment is evacuated
/// and freed even though most of it is live.
#[test]
fn corrupt_segment_is_evacuated_before_restart() -> TestResult {
    let never = LogGcConfig {
        min_age_ms: u64::MAX,
        ..eager_collect_config()
    };
    let mut harness = CollectorHarness::new(SimDisk::new(8 << 20, 1), small_log_config(), never);
    for at in 0..100 {
        let id = harness.append(1, 3_000)?.ok_or("full")?;
        if at % KEEP_ONE_IN == 0 {
            harness.settle_message(id);
        }
    }
    harness.flush();
    let sealed: Vec<u64> = harness
        .segments
        .list()
        .iter()
        .filter(|it| it.sealed)
        .map(|it| it.id)
        .collect();
    let hit = sealed[1];
    // Corrupt the segment's first record, which is a STATE record and not a body.
    assert!(
        harness
            .disk
            .corrupt_on_device(&segment_path(hit, 0), 4_096 + 50, 1)
    );
    assert_eq!(run_scrub_pass(&harness, &mut Scrubber::default()), [hit]);
    harness.collector.flag_corrupt_segment(hit);
    harness.run_gc_until_idle()?;
    assert_eq!(harness.corrupt_bodies, [], "no body was hit");
    harness.verify_bodies()?;
    assert!(harness.segments.list().iter().all(|it| it.id != hit));
    harness.disk.restart();
    harness.reopen()?;
    harness.verify_bodies()?;
    Ok(())
}

/// An unreadable sector must be reported as corruption, not only logged.
#[test]
fn scrubber_detects_unreadable_sector() -> TestResult {
    let never = LogGcConfig {
        min_age_ms: u64::MAX,
        ..eager_collect_config()
    };
    let mut harness = mostly_dead_replica(never)?;
    let (&id, &at) = harness.rows.iter().nth(7).ok_or("rows")?;
    let from = u64::from(at.offset) + 1_000;
    assert!(
        harness
            .disk
            .make_range_unreadable(&segment_path(at.segment, 0), from..from + 512)
    );
    assert_eq!(
        run_scrub_pass(&harness, &mut Scrubber::default()),
        [at.segment]
    );
    harness.collector.flag_corrupt_segment(at.segment);
    harness.run_gc_until_idle()?;
    let reported: Vec<_> = harness
        .corrupt_bodies
        .iter()
        .map(|it| (it.replica, it.index))
        .collect();
    assert_eq!(reported, [id]);
    // All other bodies were moved out of the segment.
    let there = harness.rows.values().filter(|it| it.segment == at.segment);
    assert_eq!(there.count(), 1);
    Ok(())
}

/// A missing segment file that rows still refer to is corruption, not a recycled segment.
#[test]
fn deleted_segment_is_reported_as_corruption() -> TestResult {
    use crate::collect::{BodyReadError, BodyReader};
    use wal::{Disk as _, ReadError};
    let mut harness = mostly_dead_replica(eager_collect_config())?;
    harness.run_gc_until_idle()?;
    let copied = harness.rows.iter().find(|(_, at)| at.segment >= 1 << 31);
    let (&id, &at) = copied.ok_or("nothing was copied")?;
    harness.disk.unlink(&segment_path(at.segment, 1))?;
    harness.disk.sync_dir("/log".as_ref())?;
    harness.disk.restart();
    harness.reopen()?;
    let (bodies, _index) = harness.body_reader();
    let read = |bodies: &BodyReader| bodies.read_data(at, id.0, id.1, 0, 10);
    let Err(BodyReadError { location, error }) = read(&bodies) else {
        return Err("it was read".into());
    };
    assert_eq!(location, at);
    assert!(matches!(error, ReadError::Corrupt { .. }), "{error}");
    assert!(error.to_string().contains("missing"), "{error}");
    // Checking the rows reports every body in the missing segment.
    harness.collector.flag_corrupt_segment(at.segment);
    while harness.run_gc_step()? {}
    let in_lost_segment = harness.rows.values().filter(|it| it.segment == at.segment);
    assert_eq!(harness.corrupt_bodies.len(), in_lost_segment.count());
    assert!(
        harness
            .corrupt_bodies
            .iter()
            .all(|it| it.reason.contains("missing"))
    );
    Ok(())
}
