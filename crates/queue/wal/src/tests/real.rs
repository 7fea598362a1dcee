//! Tests against the real file system.

use queue::ClusterId;

use super::super::{HardState, Log, LogConfig, OpenError, ReadError};
use super::{entries_write_task, sample_entry, small_segment_config, vote_write_task};

#[test]
fn writes_survive_restart() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let (mut writer, reader, recovered) = Log::open(dir.path(), small_segment_config())?;
    assert!(recovered.groups.is_empty());
    let first = sample_entry(1, 1, 10_000, 0);
    let second = sample_entry(2, 1, 300, 0);
    let written = writer.write(&[
        vote_write_task(0, 1, 1, 3),
        entries_write_task(5, 1, vec![first.clone(), second.clone()]),
    ])?;
    let locations = &written[1].locations;
    assert_eq!(reader.read_entry(locations[0].1, 5, 1)?, first);
    assert_eq!(
        reader.read_entry_data_range(locations[1].1, 5, 2, 10, 20)?,
        second.data.slice(10..30)
    );
    assert!(matches!(
        reader.read_entry(locations[1].1, 5, 1),
        Err(ReadError::Corrupt { .. })
    ));
    drop((writer, reader));

    let (_writer, reader, recovered) = Log::open(dir.path(), small_segment_config())?;
    assert_eq!(
        recovered.groups[&0].hard_state,
        HardState {
            term: 1,
            vote: 3,
            commit: 0
        }
    );
    let entries = &recovered.groups[&5].entries;
    assert_eq!(
        entries.iter().map(|entry| entry.index).collect::<Vec<_>>(),
        [1, 2]
    );
    assert_eq!(reader.read_entry(entries[1].location, 5, 2)?, second);
    Ok(())
}

/// The batch mixes copied and shared data, and has more parts than one `pwritev` takes.
#[test]
fn batch_of_many_parts_survives_restart() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let config = LogConfig {
        segment_bytes: 5 << 20,
        batch_bytes: LogConfig::DEFAULT_BATCH_BYTES,
        ..small_segment_config()
    };
    let entry = |index: u64| sample_entry(index, 1, [5_500, 5_601, 300][index as usize % 3], 0);
    let entries: Vec<_> = (1..=900).map(entry).collect();
    let (mut writer, reader, _) = Log::open(dir.path(), config.clone())?;
    writer.write(&[entries_write_task(1, 1, entries.clone())])?;
    drop((writer, reader));

    let (_writer, reader, recovered) = Log::open(dir.path(), config)?;
    let found = &recovered.groups[&1].entries;
    assert_eq!((found.len(), recovered.torn_bytes), (entries.len(), 0));
    for (found, entry) in found.iter().zip(&entries) {
        assert_eq!(reader.read_entry(found.location, 1, found.index)?, *entry);
    }
    Ok(())
}

#[test]
fn recovers_across_segments_and_recycles_dead_ones() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let config = LogConfig {
        background: true,
        ..small_segment_config()
    };
    let (mut writer, reader, _) = Log::open(dir.path(), config.clone())?;
    let mut first = None;
    for index in 1..=60 {
        let written = writer.write(&[entries_write_task(
            1,
            index,
            vec![sample_entry(index, 1, 8_000, 0)],
        )])?;
        first.get_or_insert(written[0].locations[0].1);
    }
    writer.set_truncation_point(1, (40, 1));
    let segments = writer.segments();
    let dead = segments.fully_truncated_segment_ids();
    assert!(dead.len() > 3, "{:?}", segments.list());
    dead.iter().for_each(|segment| segments.release(*segment));
    std::thread::sleep(std::time::Duration::from_millis(60));
    writer.write_durability_marker_if_idle()?;
    let begun = std::time::Instant::now();
    while segments
        .list()
        .iter()
        .any(|segment| dead.contains(&segment.id))
    {
        assert!(
            begun.elapsed().as_secs() < 120,
            "a dead segment is not recycled"
        );
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    let Some(first) = first else {
        return Err("nothing written".into());
    };
    assert!(matches!(
        reader.read_entry(first, 1, 1),
        Err(ReadError::Recycled { .. })
    ));
    // The background thread may still be renaming a segment, and holds a reference while it does.
    let shared = std::sync::Arc::downgrade(&segments.0);
    drop((writer, reader, segments));
    while shared.strong_count() > 0 {
        std::thread::yield_now();
    }

    let (_writer, reader, recovered) = Log::open(dir.path(), config)?;
    let group = &recovered.groups[&1];
    assert_eq!((group.truncated, group.last_index()), ((40, 1), 60));
    for found in &group.entries {
        assert_eq!(
            reader.read_entry(found.location, 1, found.index)?,
            sample_entry(found.index, 1, 8_000, 0)
        );
    }
    Ok(())
}

#[test]
fn the_log_of_another_cluster_is_refused() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let (mut writer, _, _) = Log::open(dir.path(), small_segment_config())?;
    writer.write(&[vote_write_task(0, 1, 1, 1)])?;
    let other = LogConfig {
        cluster_id: ClusterId([8; 16]),
        ..small_segment_config()
    };
    let refused = Log::open(dir.path(), other);
    assert!(
        matches!(refused, Err(OpenError::Foreign { .. })),
        "{refused:?}"
    );
    Ok(())
}
