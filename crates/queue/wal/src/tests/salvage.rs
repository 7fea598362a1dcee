//! Tests for salvaging a log that fails to open.

use std::path::Path;

use super::super::{SalvageScan, SimDisk};
use super::{entries_write_task, open_test_log, sample_entry};

/// One unreadable sector must not prevent salvaging the rest of the log.
#[test]
fn unreadable_sector_loses_only_its_own_entries() -> Result<(), Box<dyn std::error::Error>> {
    let disk = SimDisk::new(4 << 20, 1);
    let (mut writer, _, _) = open_test_log(&disk);
    let mut at = Vec::new();
    for index in 1..=4 {
        let written = writer.write(&[entries_write_task(
            1,
            index,
            vec![sample_entry(index, 1, 3_000, index - 1)],
        )])?;
        at.push(u64::from(written[0].locations[0].1.offset));
    }
    disk.kill_process();
    let segment = Path::new("/log/seg-0000000000000001.g0");
    // Make one entry's header and another's payload unreadable.
    assert!(disk.make_range_unreadable(segment, at[1]..at[1] + 512));
    assert!(disk.make_range_unreadable(segment, at[2] + 1_000..at[2] + 1_512));
    let survey = SalvageScan::scan(&disk, Path::new("/log"))?;
    let entries = &survey.groups[&1];
    assert_eq!(entries.keys().copied().collect::<Vec<_>>(), [1, 3, 4]);
    assert_eq!(survey.gaps.len(), 1, "{:?}", survey.gaps);
    let read = |index: u64| survey.read(entries[&index].location, 1, index);
    assert!(read(1).is_ok() && read(3).is_err() && read(4).is_ok());
    Ok(())
}
