//! Tests the history codecs on valid input, corrupt input and the stored format.

use events::Table;

use super::*;
use crate::format::block::{self, Block};
use crate::format::row::Row;
use crate::format::run::EventRun;
use crate::format::span::Span;
use crate::format::{rollup, segment};

#[test]
fn codecs_round_trip_and_tolerate_corrupt_input() {
    for seed in 0..40 {
        println!("seed {seed}");
        let (rng, log) = (
            &mut StdRng::seed_from_u64(seed),
            TestEventLog::new(seed, 0, 1 + seed),
        );
        let rows: Vec<_> = log.events.iter().map(Row::new).collect();
        assert!(
            rows.iter()
                .map(|row| row.event(0))
                .eq(log.events.iter().cloned())
        );
        let (mut packed, mut journal, mut sum) =
            (Vec::new(), Vec::new(), rollup::Builder::default());
        block::encode(&Span::from_rows(1, log.last, &rows), &rows, &mut packed);
        assert_eq!(Block::decode(&packed).unwrap().rows().unwrap(), rows);
        EventRun::new(1, log.last, rows.clone()).write(0, &mut journal);
        assert_eq!(EventRun::scan(&journal).count(), 1);
        rows.iter().for_each(|row| sum.add_row(row));
        let mut table = Table::default();
        log.events.iter().for_each(|event| table.total.add(event));
        table
            .rows
            .push((vec!["a.example".into()], table.total.clone()));
        table.gaps.extend({
            let mut shard = crate::shard::ShardHistory::new(3);
            shard.push(EventRun::position(log.last));
            shard.gaps().first().map(|gap| gap.event(&shard))
        });
        assert_eq!(Table::from_bytes(&table.to_bytes()).unwrap(), table);

        let intact = [packed, journal, sum.encode(), table.to_bytes()];
        for _ in 0..200 {
            let [packed, journal, sum, table] = intact.clone().map(|mut bytes| {
                corrupt_bytes(rng, &mut bytes, 0);
                bytes
            });
            if let Some(rows) = Block::decode(&packed).as_ref().and_then(Block::rows) {
                assert!(rows.iter().map(|row| row.event(0).id.index).is_sorted());
            }
            assert!(EventRun::scan(&journal).all(|(_, run)| run.rows().eq(rows.iter().copied())));
            let _ = rollup::Builder::default().add_rollup(&sum);
            assert!(Table::from_bytes(&table).is_err() || table.len() == intact[3].len());
        }
    }
}

/// Pins the on-disk format by its hash. If the hash changes, existing files become unreadable,
/// unless only the LZ4 compressor changed.
#[test]
fn format_1_is_stable() {
    let event = Event {
        id: EventId {
            shard: 1,
            index: 2,
            number: 3,
        },
        time_ms: 1_800_000_000_900,
        kind: Kind::Delivered,
        message: Ulid::from_parts(4, 5),
        item: 6,
        recipient: "Bob@else.example".into(),
        sender: "app@shop.example".into(),
        message_id: "<0a1b2c3d@shop.example>".into(),
        tenant: "shop".into(),
        class: "bulk".into(),
        accepted_ms: 1_800_000_000_000,
        node: "delivery-1".into(),
        detail: Detail::Attempt(Attempt {
            number: 1,
            host: "mx".into(),
            code: 250,
            text: "ok 4F2A".into(),
            duration_ms: 7,
            ..Attempt::default()
        }),
    };
    let mut builder = segment::Builder::default();
    builder.add_rows(1, 9, &[Row::new(&event)]);
    let (_, mut bytes) = builder.finish().unwrap();
    EventRun::new(1, 9, [Row::new(&event)]).write(1, &mut bytes);
    assert_eq!(
        xxhash_rust::xxh3::xxh3_64(&bytes),
        16_877_514_852_077_259_192
    );
}
