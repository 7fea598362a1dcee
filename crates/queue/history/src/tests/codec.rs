//! Tests the history codecs on valid input, corrupt input and the stored format.

use events::ReportTable;

use super::*;
use crate::format::block::{self, EventBlock};
use crate::format::row::EventRow;
use crate::format::run::EventRun;
use crate::format::span::LogEntrySpan;
use crate::format::{rollup, segment};
use crate::query::SharedLabels;

#[test]
fn codecs_round_trip_and_tolerate_corrupt_input() {
    for seed in 0..40 {
        println!("seed {seed}");
        let (rng, log) = (
            &mut StdRng::seed_from_u64(seed),
            TestEventLog::new(seed, 0, 1 + seed),
        );
        let rows: Vec<_> = log.events.iter().map(EventRow::new).collect();
        assert!(
            rows.iter()
                .map(|row| SharedLabels::default().event(row, 0))
                .eq(log.events.iter().cloned())
        );
        let (mut packed, mut journal, mut sum) =
            (Vec::new(), Vec::new(), rollup::RollupBuilder::default());
        block::encode(
            &LogEntrySpan::from_rows(1, log.last, &rows),
            &rows,
            &mut packed,
        );
        assert_eq!(
            EventBlock::decode(&packed).unwrap().decode_rows().unwrap(),
            rows
        );
        EventRun::new(1, log.last, rows.clone()).write(0, &mut journal);
        assert_eq!(EventRun::scan_journal(&journal).count(), 1);
        rows.iter().for_each(|row| sum.count_event_row(row));
        let mut table = ReportTable::default();
        log.events
            .iter()
            .for_each(|event| table.total.count_event(event));
        table
            .rows
            .push((vec!["a.example".into()], table.total.clone()));
        table.gaps.extend({
            let mut shard = crate::shard::ShardHistory::new(3);
            shard.push(EventRun::position_marker(log.last));
            shard.gaps().first().map(|gap| gap.event(&shard))
        });
        assert_eq!(ReportTable::from_bytes(&table.to_bytes()).unwrap(), table);

        let intact = [packed, journal, sum.encode(), table.to_bytes()];
        for _ in 0..200 {
            let [packed, journal, sum, table] = intact.clone().map(|mut bytes| {
                corrupt_bytes(rng, &mut bytes, 0);
                bytes
            });
            if let Some(rows) = EventBlock::decode(&packed)
                .as_ref()
                .and_then(EventBlock::decode_rows)
            {
                assert!(
                    rows.iter()
                        .map(|row| row.event(0, None).id.index)
                        .is_sorted()
                );
            }
            assert!(
                EventRun::scan_journal(&journal)
                    .all(|(_, run)| run.rows().eq(rows.iter().copied()))
            );
            let _ = rollup::RollupBuilder::default().add_rollup(&sum);
            assert!(ReportTable::from_bytes(&table).is_err() || table.len() == intact[3].len());
        }
    }
}

/// Pins the on-disk format by its hash. If the hash changes, existing files become unreadable,
/// unless only the LZ4 compressor changed. It also shows that earlier releases can read events
/// without the fields of storage version 6.
#[test]
fn on_disk_format_version_1_is_stable() {
    let event = Event {
        id: EventId {
            shard: 1,
            index: 2,
            number: 3,
        },
        time_ms: 1_800_000_000_900,
        kind: EventKind::Delivered,
        message: Ulid::from_parts(4, 5),
        item: 6,
        recipient: "Bob@else.example".into(),
        sender: "app@shop.example".into(),
        message_id: "<0a1b2c3d@shop.example>".into(),
        tenant: "shop".into(),
        class: "bulk".into(),
        accepted_ms: 1_800_000_000_000,
        node: "delivery-1".into(),
        detail: EventDetail::Attempt(DeliveryAttempt {
            number: 1,
            host: "mx".into(),
            code: 250,
            text: "ok 4F2A".into(),
            duration_ms: 7,
            ..DeliveryAttempt::default()
        }),
        ..Event::default()
    };
    let mut builder = segment::SegmentBuilder::default();
    builder.add_rows(1, 9, &[EventRow::new(&event)]);
    let (_, mut bytes) = builder.finish().unwrap();
    EventRun::new(1, 9, [EventRow::new(&event)]).write(1, &mut bytes);
    assert_eq!(
        xxhash_rust::xxh3::xxh3_64(&bytes),
        16_877_514_852_077_259_192
    );
}
