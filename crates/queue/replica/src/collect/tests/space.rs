//! Disk space tests: long-queued mail pins no segments, and a full disk does not block collection.

use wal::SimDisk;

use super::super::LogGcConfig;
use super::harness::{CollectorHarness, eager_collect_config, small_log_config};

type TestResult = Result<(), Box<dyn std::error::Error>>;

const DISK_BYTES: u64 = 2 << 20;

/// One old undelivered message must not pin the log and fill the disk (rabbit#15473, #12141,
/// #13113, tikv#14700).
#[test]
fn long_queued_messages_do_not_pin_log_segments() -> TestResult {
    let mut harness = CollectorHarness::new(
        SimDisk::new(DISK_BYTES, 1),
        small_log_config(),
        eager_collect_config(),
    );
    let mut most = 0;
    let mut first = 0;
    // Write about thirty times the disk's capacity, leaving one message in 200 queued.
    for at in 0..20_000_u64 {
        harness.now_ms += 1;
        let id = harness.append(1, 3_000)?.ok_or("full")?;
        if !at.is_multiple_of(200) {
            harness.settle_message(id);
        }
        if at.is_multiple_of(20) {
            harness.flush();
            while harness.run_gc_step()? {}
            harness.apply_pending_moves();
            most = most.max(harness.segments.disk_usage().used);
            let oldest = harness
                .segments
                .list()
                .into_iter()
                .find(|it| it.generation == 0);
            let oldest = oldest.map_or(0, |it| it.id);
            assert!(oldest >= first);
            first = oldest;
        }
        if at.is_multiple_of(1_000) {
            harness.verify_bodies()?;
        }
    }
    harness.run_gc_until_idle()?;
    harness.verify_bodies()?;
    let parked = harness.rows.len() as u64 * 3_000;
    assert_eq!(harness.rows.len(), 100);
    println!("parked {parked}, most used {most} of {DISK_BYTES}, first segment {first}");
    assert!(most < DISK_BYTES * 9 / 10, "{most}");
    // The first segments were freed, although some of their mail is still queued.
    assert!(first > 800, "{first}");
    Ok(())
}

/// Garbage collection must have enough space of its own to free a full disk (raft-engine#344,
/// BK#571, BK#3205, ra#578, tikv#15846).
#[test]
fn a_full_disk_does_not_block_the_collection_that_frees_it() -> TestResult {
    // Keep the default minimum segment age, which garbage collection must ignore when the disk is
    // full.
    let config = LogGcConfig {
        step_bytes: 8 << 10,
        ..LogGcConfig::default()
    };
    let mut harness =
        CollectorHarness::new(SimDisk::new(DISK_BYTES, 1), small_log_config(), config);
    let mut all = Vec::new();
    while let Some(id) = harness.append(1, 3_000)? {
        all.push(id);
        if all.len().is_multiple_of(50) {
            harness.flush();
            while harness.run_gc_step()? {}
            harness.apply_pending_moves();
        }
    }
    harness.flush();
    assert!(harness.segments.disk_usage().full);
    assert_eq!(harness.rows.len(), all.len());
    while harness.run_gc_step()? {}
    harness.apply_pending_moves();
    assert_eq!(harness.append(1, 3_000)?, None, "all of it lives");

    // Settle three of every four messages, so that no segment becomes completely dead.
    for id in all.iter().filter(|id| !id.1.is_multiple_of(4)) {
        harness.settle_message(*id);
    }
    let mut more = 0;
    for _ in 0..400 {
        harness.flush();
        while harness.run_gc_step()? {}
        harness.apply_pending_moves();
        if let Some(id) = harness.append(1, 3_000)? {
            harness.settle_message(id);
            more += 1;
        }
        harness.verify_bodies()?;
    }
    println!(
        "{} of {} live, {more} more of 400",
        harness.rows.len(),
        all.len()
    );
    assert!(more > 380, "{more}");
    assert!(
        !harness.segments.disk_usage().full,
        "{:?}",
        harness.segments.disk_usage()
    );

    // Check that the bodies survive a restart, which needs no free disk space.
    harness.disk.kill_process();
    harness.reopen()?;
    harness.verify_bodies()?;
    Ok(())
}

/// When another program fills the disk, collection pauses safely and resumes once there is space.
#[test]
fn collection_resumes_after_other_program_frees_disk() -> TestResult {
    let mut harness = CollectorHarness::new(
        SimDisk::new(DISK_BYTES, 1),
        small_log_config(),
        eager_collect_config(),
    );
    let mut at = 0;
    while let Some(id) = harness.append(1, 3_000)? {
        at += 1;
        if at % 4 != 0 {
            harness.settle_message(id);
        }
        if at == 200 {
            harness.disk.set_foreign_bytes(DISK_BYTES);
        }
    }
    harness.flush();
    for _ in 0..50 {
        harness.now_ms += 2_000;
        harness.flush();
        while harness.run_gc_step()? {}
        harness.apply_pending_moves();
        harness.verify_bodies()?;
    }
    harness.disk.set_foreign_bytes(0);
    harness.now_ms += 2_000;
    harness.run_gc_until_idle()?;
    harness.verify_bodies()?;
    assert!(!harness.segments.disk_usage().full);
    assert!(harness.append(1, 3_000)?.is_some());
    Ok(())
}
