//! For any commands, the events account for every recipient, and deriving them changes nothing.

use events::ReplayedQueueState;
use proptest::collection::vec;
use proptest::prelude::*;
use queue::{ItemState, MemoryRows, Rows, apply, apply_with_events};

use super::{Model, ModelRun, op, time_gap_ms};
use crate::common::TestShard;

fn ledger_from_rows(rows: &mut MemoryRows) -> ReplayedQueueState {
    let mut ledger = ReplayedQueueState::default();
    for (id, row) in rows.recipients().range(None, usize::MAX) {
        let item = rows.items().get(&id.item).expect("a recipient has an item");
        if !row.has_final_outcome() && item.state != ItemState::Settled {
            let item = (id.item.message, id.item.number);
            ledger
                .pending_recipients
                .entry(item)
                .or_default()
                .push(row.address.clone());
        }
    }
    let held = rows.held_index().range(None, usize::MAX);
    ledger
        .held
        .extend(held.iter().map(|(id, _)| (id.message, id.number)));
    ledger
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 2000,
        failure_persistence: None,
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn events_account_for_every_recipient(ops in vec((op(), time_gap_ms()), 1..60)) {
        let mut run = ModelRun { shard: TestShard::new(), model: Model::default() };
        for (op, pause) in &ops {
            run.step(op, *pause);
        }
        let (mut with, mut without) = (MemoryRows::default(), MemoryRows::default());
        let (mut events, mut ledger) = (Vec::new(), ReplayedQueueState::default());
        for (index, facts) in &run.shard.log {
            let first = events.len();
            let effects = apply_with_events(&mut with, 3, *index, facts, &mut events);
            prop_assert_eq!(effects, apply(&mut without, *index, facts));
            prop_assert_eq!(&with, &without);
            for (number, event) in (0u32..).zip(&events[first..]) {
                prop_assert_eq!(
                    (event.id.shard, event.id.index, event.id.number),
                    (3, *index, number)
                );
                prop_assert_eq!(ledger.apply_event(event), Ok(()));
            }
            prop_assert_eq!(ledger.clone(), ledger_from_rows(&mut with));
        }
    }
}
