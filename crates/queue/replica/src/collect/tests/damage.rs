//! Tests for corruption in segments being collected or scrubbed.

use wal::SimDisk;

use super::super::{CollectConfig, Move, MoveBatch, Scrubber};
use super::world::{World, data, eager, small};

type Outcome = Result<(), Box<dyn std::error::Error>>;

const MOSTLY_DEAD: u32 = 10;

fn world(config: CollectConfig) -> Result<World, Box<dyn std::error::Error>> {
    let mut world = World::new(SimDisk::new(8 << 20, 1), small(), config);
    for at in 0..200 {
        let id = world.append(1, 3_000)?.ok_or("full")?;
        if at % MOSTLY_DEAD != 0 {
            world.settle(id);
        }
    }
    world.flush();
    Ok(world)
}

/// Runs one scrubber pass and returns the segments it flagged.
fn pass(world: &World, scrub: &mut Scrubber) -> Vec<u64> {
    let (ended, mut suspects, mut now_us) = (scrub.passes + 1, Vec::new(), 0);
    while scrub.passes < ended {
        // The first step reads immediately; later steps wait as the scrubber requests.
        now_us += scrub.wait(now_us).as_micros() as u64;
        suspects.extend(scrub.step(&world.segments, 64 << 10, now_us));
    }
    suspects
}

fn path(segment: u64, generation: u32) -> std::path::PathBuf {
    format!("/log/seg-{segment:016}.g{generation}").into()
}

/// BK#4596: the collection stopped for ever at one corrupt file.
#[test]
fn one_corrupt_body_stops_the_collection_of_its_segment_only() -> Outcome {
    let mut world = world(eager())?;
    let (&id, &at) = world.rows.iter().nth(5).ok_or("rows")?;
    let offset = at.offset as usize + 100;
    assert!(world.disk.flip_bit(&path(at.segment, 0), offset));
    world.collect_all()?;
    let reported: Vec<_> = world
        .damages
        .iter()
        .map(|it| (it.replica, it.index))
        .collect();
    assert_eq!(reported, [id], "told once");
    // All others are elsewhere, and the segment of the damaged one is still there.
    assert_eq!(world.rows[&id], at);
    let stay: Vec<_> = world
        .segments
        .list()
        .into_iter()
        .filter(|it| it.generation == 0 && it.sealed)
        .map(|it| it.id)
        .collect();
    assert_eq!(stay, [at.segment]);
    let look = world.collector.stats(world.now_ms);
    assert_eq!(look.damaged_segments, 1);

    // Repair the body as if from another replica. The segment is then freed.
    let body = data(id, at.data_len as usize);
    let written = world.writer.write_bodies(id.0, &[(id.1, body)])?;
    world.apply_moves(MoveBatch {
        number: 0,
        moves: vec![Move {
            replica: id.0,
            index: id.1,
            from: at,
            to: written[0],
        }],
        pin: 0,
    });
    world.flush();
    world.check()?;
    assert!(world.segments.list().iter().all(|it| it.id != at.segment));
    Ok(())
}

/// A corrupt record header hides the rest of its batch from a sequential scan.
#[test]
fn bodies_behind_a_corrupt_header_are_found_by_their_rows() -> Outcome {
    let mut world = World::new(SimDisk::new(8 << 20, 1), small(), eager());
    let mut ids = Vec::new();
    for _ in 0..60 {
        ids.push(world.append(1, 3_000)?.ok_or("full")?);
    }
    ids.iter()
        .skip(1)
        .filter(|id| id.1 % 8 != 0)
        .for_each(|id| world.settle(*id));
    let (&id, &at) = world.rows.first_key_value().ok_or("rows")?;
    assert!(
        world
            .disk
            .flip_bit(&path(at.segment, 0), at.offset as usize + 9)
    );
    world.collect_all()?;
    assert_eq!(world.damages.len(), 1, "{:?}", world.damages);
    assert_eq!((world.damages[0].replica, world.damages[0].index), id);
    world.settle(id);
    world.collect_all()?;
    world.check()?;
    assert!(world.segments.list().iter().all(|it| it.id != at.segment));
    Ok(())
}

/// A relocated body is verified against its stored digest, so every bit flip is detected and none
/// is propagated.
#[test]
fn bit_flip_in_copy_is_not_propagated() -> Outcome {
    let mut world = world(eager())?;
    world.collect_all()?;
    let copied = world.rows.iter().find(|(_, at)| at.segment >= 1 << 31);
    let (&id, &at) = copied.ok_or("nothing was copied")?;
    for flipped in 0..48 + 16 + 64 {
        let at_byte = at.offset as usize + flipped;
        assert!(world.disk.flip_bit(&path(at.segment, 1), at_byte));
        let read = world.reader.read_body(at, id.0, id.1);
        assert!(read.is_err(), "byte {flipped}");
        assert!(world.disk.flip_bit(&path(at.segment, 1), at_byte));
    }
    assert!(world.reader.read_body(at, id.0, id.1).is_ok());
    Ok(())
}

/// The scrubber thread sleeps for the returned wait. A zero wait would make an idle node use a
/// whole core.
#[test]
fn idle_scrubber_sleeps() -> Outcome {
    let empty = World::new(SimDisk::new(8 << 20, 1), small(), eager());
    let full = world(eager())?;
    for world in [&empty, &full] {
        let mut scrub = Scrubber::default();
        let (mut now_us, mut steps) = (0, 0);
        while now_us < 60_000_000 {
            now_us += scrub.wait(now_us).as_micros() as u64;
            scrub.step(&world.segments, 64 << 10, now_us);
            steps += 1;
            assert!(steps < 200, "{steps} steps in {now_us} us");
        }
    }
    Ok(())
}

#[test]
fn scrubber_flags_only_the_corrupt_segment() -> Outcome {
    // Nothing is collected here: only what the scrubber suspects is looked at.
    let never = CollectConfig {
        min_age_ms: u64::MAX,
        ..eager()
    };
    let mut world = world(never)?;
    let mut scrub = Scrubber::default();
    let mut now_us = 0;
    let mut pass = |world: &World, scrub: &mut Scrubber| {
        let (ended, mut suspects) = (scrub.passes + 1, Vec::new());
        while scrub.passes < ended {
            now_us += scrub.wait(now_us).as_micros() as u64;
            suspects.extend(scrub.step(&world.segments, 64 << 10, now_us));
        }
        (suspects, now_us)
    };
    assert_eq!(pass(&world, &mut scrub).0, Vec::<u64>::new());
    let (&id, &at) = world.rows.iter().nth(7).ok_or("rows")?;
    world
        .disk
        .flip_bit(&path(at.segment, 0), at.offset as usize + 2_000);
    let (suspects, now_us) = pass(&world, &mut scrub);
    assert_eq!(suspects, [at.segment]);
    assert!(
        now_us > 86_400_000_000,
        "a small store is not read all day long"
    );
    world.collector.flag_corrupt(at.segment);
    while world.collect()? {}
    let reported: Vec<_> = world
        .damages
        .iter()
        .map(|it| (it.replica, it.index))
        .collect();
    assert_eq!(reported, [id]);
    Ok(())
}

/// A pass takes a day, so a segment can be recycled mid-scan. That must not raise a false
/// corruption alert.
#[test]
fn segment_recycled_during_scrub_is_not_flagged() -> Outcome {
    let mut world = world(eager())?;
    let mut scrub = Scrubber::default();
    assert_eq!(scrub.step(&world.segments, 64 << 10, 0), None);
    let first = world.segments.list().iter().map(|it| it.id).min();
    let first = first.ok_or("no segment")?;
    world.collect_all()?;
    assert!(world.segments.list().iter().all(|it| it.id != first));
    // Simulate reuse of the file by changing a byte of its first record.
    for name in wal::Disk::list(&world.disk, std::path::Path::new("/log"))? {
        world
            .disk
            .flip_bit(&std::path::Path::new("/log").join(name), 4_096 + 50);
    }
    assert_eq!(scrub.step(&world.segments, 64 << 10, 0), None);
    Ok(())
}

/// Corruption outside live bodies would still make the next startup fail. The segment is evacuated
/// and freed even though most of it is live.
#[test]
fn corrupt_segment_is_evacuated_before_restart() -> Outcome {
    let never = CollectConfig {
        min_age_ms: u64::MAX,
        ..eager()
    };
    let mut world = World::new(SimDisk::new(8 << 20, 1), small(), never);
    for at in 0..100 {
        let id = world.append(1, 3_000)?.ok_or("full")?;
        if at % MOSTLY_DEAD == 0 {
            world.settle(id);
        }
    }
    world.flush();
    let sealed: Vec<u64> = world
        .segments
        .list()
        .iter()
        .filter(|it| it.sealed)
        .map(|it| it.id)
        .collect();
    let hit = sealed[1];
    // The first record of a segment is a STATE.
    assert!(world.disk.corrupt_on_device(&path(hit, 0), 4_096 + 50, 1));
    assert_eq!(pass(&world, &mut Scrubber::default()), [hit]);
    world.collector.flag_corrupt(hit);
    world.collect_all()?;
    assert_eq!(world.damages, [], "no body was hit");
    world.check()?;
    assert!(world.segments.list().iter().all(|it| it.id != hit));
    world.disk.restart();
    world.reopen()?;
    world.check()?;
    Ok(())
}

/// An unreadable sector must be reported as corruption, not only logged.
#[test]
fn scrubber_detects_unreadable_sector() -> Outcome {
    let never = CollectConfig {
        min_age_ms: u64::MAX,
        ..eager()
    };
    let mut world = world(never)?;
    let (&id, &at) = world.rows.iter().nth(7).ok_or("rows")?;
    let from = u64::from(at.offset) + 1_000;
    assert!(world.disk.fail_read(&path(at.segment, 0), from..from + 512));
    assert_eq!(pass(&world, &mut Scrubber::default()), [at.segment]);
    world.collector.flag_corrupt(at.segment);
    world.collect_all()?;
    let reported: Vec<_> = world
        .damages
        .iter()
        .map(|it| (it.replica, it.index))
        .collect();
    assert_eq!(reported, [id]);
    // All others are elsewhere.
    let there = world.rows.values().filter(|it| it.segment == at.segment);
    assert_eq!(there.count(), 1);
    Ok(())
}

/// A missing segment file that rows still refer to is corruption, not a recycled segment.
#[test]
fn deleted_segment_is_reported_as_corruption() -> Outcome {
    use crate::collect::{BodyReadError, BodyReader};
    use wal::{Disk as _, ReadError};
    let mut world = world(eager())?;
    world.collect_all()?;
    let copied = world.rows.iter().find(|(_, at)| at.segment >= 1 << 31);
    let (&id, &at) = copied.ok_or("nothing was copied")?;
    world.disk.unlink(&path(at.segment, 1))?;
    world.disk.sync_dir("/log".as_ref())?;
    world.disk.restart();
    world.reopen()?;
    let (bodies, _index) = world.bodies();
    let read = |bodies: &BodyReader| bodies.read_data(at, id.0, id.1, 0, 10);
    let Err(BodyReadError { location, error }) = read(&bodies) else {
        return Err("it was read".into());
    };
    assert_eq!(location, at);
    assert!(matches!(error, ReadError::Corrupt { .. }), "{error}");
    assert!(error.to_string().contains("missing"), "{error}");
    // Checking the rows reports every body in the missing segment.
    world.collector.flag_corrupt(at.segment);
    while world.collect()? {}
    let lay_there = world.rows.values().filter(|it| it.segment == at.segment);
    assert_eq!(world.damages.len(), lay_there.count());
    assert!(world.damages.iter().all(|it| it.reason.contains("missing")));
    Ok(())
}
