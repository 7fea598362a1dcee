//! Disk space tests: long-queued mail pins no segments, and a full disk does not block collection.

use wal::SimDisk;

use super::super::CollectConfig;
use super::world::{World, eager, small};

type Outcome = Result<(), Box<dyn std::error::Error>>;

const DISK: u64 = 2 << 20;

/// rabbit#15473, #12141, #13113, tikv#14700: one old unacknowledged message pinned the log, and the
/// disk filled up.
#[test]
fn one_parked_message_of_many_pins_neither_log_nor_disk() -> Outcome {
    let mut world = World::new(SimDisk::new(DISK, 1), small(), eager());
    let mut most = 0;
    let mut first = 0;
    // About thirty times the disk.
    for at in 0..20_000_u64 {
        world.now_ms += 1;
        let id = world.append(1, 3_000)?.ok_or("full")?;
        if !at.is_multiple_of(200) {
            world.settle(id);
        }
        if at.is_multiple_of(20) {
            world.flush();
            while world.collect()? {}
            world.apply_pending_moves();
            most = most.max(world.segments.disk().used);
            let oldest = world
                .segments
                .list()
                .into_iter()
                .find(|it| it.generation == 0);
            let oldest = oldest.map_or(0, |it| it.id);
            assert!(oldest >= first);
            first = oldest;
        }
        if at.is_multiple_of(1_000) {
            world.check()?;
        }
    }
    world.collect_all()?;
    world.check()?;
    let parked = world.rows.len() as u64 * 3_000;
    assert_eq!(world.rows.len(), 100);
    println!("parked {parked}, most used {most} of {DISK}, first segment {first}");
    assert!(most < DISK * 9 / 10, "{most}");
    // The first segments were freed, although some of their mail is still queued.
    assert!(first > 800, "{first}");
    Ok(())
}

/// raft-engine#344, BK#571, BK#3205, ra#578, tikv#15846: the collection that frees a full disk had
/// no room itself.
#[test]
fn a_full_disk_does_not_block_the_collection_that_frees_it() -> Outcome {
    // Use the default minimum age, which a full disk must skip.
    let config = CollectConfig {
        step_bytes: 8 << 10,
        ..CollectConfig::default()
    };
    let mut world = World::new(SimDisk::new(DISK, 1), small(), config);
    let mut all = Vec::new();
    while let Some(id) = world.append(1, 3_000)? {
        all.push(id);
        if all.len().is_multiple_of(50) {
            world.flush();
            while world.collect()? {}
            world.apply_pending_moves();
        }
    }
    world.flush();
    assert!(world.segments.disk().full);
    assert_eq!(world.rows.len(), all.len());
    while world.collect()? {}
    world.apply_pending_moves();
    assert_eq!(world.append(1, 3_000)?, None, "all of it lives");

    // Settle three of every four messages, so that no segment becomes completely dead.
    for id in all.iter().filter(|id| !id.1.is_multiple_of(4)) {
        world.settle(*id);
    }
    let mut more = 0;
    for _ in 0..400 {
        world.flush();
        while world.collect()? {}
        world.apply_pending_moves();
        if let Some(id) = world.append(1, 3_000)? {
            world.settle(id);
            more += 1;
        }
        world.check()?;
    }
    println!(
        "{} of {} live, {more} more of 400",
        world.rows.len(),
        all.len()
    );
    assert!(more > 380, "{more}");
    assert!(!world.segments.disk().full, "{:?}", world.segments.disk());

    // The state survives a restart, which needs no free space.
    world.disk.kill_process();
    world.reopen()?;
    world.check()?;
    Ok(())
}

/// When another program fills the disk, collection pauses safely and resumes once there is space.
#[test]
fn a_disk_taken_by_something_else_postpones_the_collection() -> Outcome {
    let mut world = World::new(SimDisk::new(DISK, 1), small(), eager());
    let mut at = 0;
    while let Some(id) = world.append(1, 3_000)? {
        at += 1;
        if at % 4 != 0 {
            world.settle(id);
        }
        if at == 200 {
            world.disk.set_foreign_bytes(DISK);
        }
    }
    world.flush();
    for _ in 0..50 {
        world.now_ms += 2_000;
        world.flush();
        while world.collect()? {}
        world.apply_pending_moves();
        world.check()?;
    }
    world.disk.set_foreign_bytes(0);
    world.now_ms += 2_000;
    world.collect_all()?;
    world.check()?;
    assert!(!world.segments.disk().full);
    assert!(world.append(1, 3_000)?.is_some());
    Ok(())
}
