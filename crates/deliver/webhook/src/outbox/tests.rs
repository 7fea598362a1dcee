//! Tests webhook batching, retries and dead-lettering against scripted receivers, in simulated
//! time.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::response::ResponseClass::*;

const SECOND: Duration = Duration::from_secs(1);

fn event_id(index: u64) -> EventId {
    EventId {
        index,
        ..EventId::default()
    }
}

/// Builds the event at `index`. Events 2n and 2n + 1 belong to the same message.
fn event_at_index(index: u64) -> Arc<Event> {
    let message = format!("{:026}", index / 2).parse().unwrap();
    Arc::new(Event {
        id: event_id(index),
        message,
        ..Event::default()
    })
}

#[derive(Default)]
struct RunStats {
    dead_letters: Vec<u64>,
    requests: u32,
    elapsed: Duration,
}

/// Sends the events 1 to `count`, and checks the order and the cursor at every step.
fn simulate_sending(
    count: u64,
    mut receiver: impl FnMut(&[u64], &RunStats) -> ResponseClass,
) -> RunStats {
    let start = Instant::now();
    let mut outbox = Outbox::new(event_id(0), 100, Duration::ZERO);
    let mut run = RunStats::default();
    let mut done = HashSet::from([0]);
    let mut checked = 0;
    while checked < count {
        assert!(run.requests < 100_000, "stuck after event {checked}");
        let now = start + run.elapsed;
        if outbox.needs_more_events() {
            let from = outbox.read_position().index;
            let to = count.min(from + 256);
            outbox.push(
                (from + 1..=to).map(event_at_index).collect(),
                event_id(to),
                now,
            );
        }
        match outbox.next_step(now) {
            SendStep::Wait(_) => panic!("events are pending"),
            SendStep::SetAside(event) => {
                run.dead_letters.push(event.id.index);
                done.insert(event.id.index);
                outbox.on_dead_letter_result(true);
            }
            SendStep::Send(batch) => {
                let batch: Vec<u64> = batch.iter().map(|event| event.id.index).collect();
                let verdict = receiver(&batch, &run);
                if verdict == Accepted {
                    for index in batch {
                        done.insert(index);
                        assert!(done.contains(&(index & !1)), "{index} came too early");
                    }
                }
                run.requests += 1;
                run.elapsed += outbox.on_response(verdict);
            }
        }
        let cursor = outbox.committable_position().index;
        assert!((checked..=cursor).all(|index| done.contains(&index)));
        checked = cursor;
    }
    run
}

fn verdict_if_else_accepted(fails: bool, verdict: ResponseClass) -> ResponseClass {
    if fails { verdict } else { Accepted }
}

#[test]
fn a_batch_waits_to_fill_and_is_retried_unchanged() {
    let now = Instant::now();
    let mut outbox = Outbox::new(event_id(0), 3, SECOND);
    outbox.push(vec![], event_id(4), now);
    outbox.push(vec![event_at_index(5)], event_id(6), now);
    assert_eq!(outbox.committable_position(), event_id(4));
    assert_eq!(outbox.next_step(now), SendStep::Wait(Some(now + SECOND)));
    assert_eq!(
        outbox.next_step(now + SECOND),
        SendStep::Send(vec![event_at_index(5)])
    );
    outbox.on_response(Unavailable);
    outbox.push(vec![event_at_index(7)], event_id(7), now);
    assert_eq!(
        outbox.next_step(now + SECOND),
        SendStep::Send(vec![event_at_index(5)])
    );
}

#[test]
fn outage_causes_no_dead_letters_and_backlog_drains_quickly() {
    let outage = SECOND * 600;
    for seed in 0..20 {
        for verdict in [Refused, Unavailable] {
            let mut rng = StdRng::seed_from_u64(seed);
            let run = simulate_sending(5_000, |_, run| {
                verdict_if_else_accepted(run.elapsed < outage || rng.random_bool(0.3), verdict)
            });
            assert!(run.dead_letters.is_empty(), "seed {seed}");
            assert!(run.requests < 200, "seed {seed}: {}", run.requests);
            assert!(run.elapsed < outage + BACKOFF_MAX * 10, "seed {seed}");
        }
    }
}

#[test]
fn one_broken_server_of_two_makes_no_dead_letters() {
    for phase in [0, 1] {
        let run = simulate_sending(500, |_, run| {
            verdict_if_else_accepted(run.requests < 30 || run.requests & 1 == phase, Refused)
        });
        assert!(run.dead_letters.is_empty());
    }
}

#[test]
fn only_poison_events_become_dead_letters() {
    let poison = [1, 40, 41, 42, 44, 333, 499];
    for noise in [0.0, 0.3] {
        let mut rng = StdRng::seed_from_u64(1);
        let run = simulate_sending(500, |batch, _| {
            if batch.iter().any(|index| poison.contains(index)) {
                Refused
            } else {
                verdict_if_else_accepted(rng.random_bool(noise), Unavailable)
            }
        });
        assert_eq!(run.dead_letters, poison);
    }
}

#[test]
fn batches_shrink_to_receiver_size_limit() {
    let run = simulate_sending(3_000, |batch, _| {
        verdict_if_else_accepted(batch.len() > 30, TooLarge)
    });
    assert!(run.dead_letters.is_empty() && run.elapsed.is_zero());
    assert!(run.requests < 200, "{}", run.requests);
}

#[test]
fn a_dead_letter_that_cannot_be_stored_is_sent_again() {
    let now = Instant::now();
    let mut outbox = Outbox::new(event_id(0), 1, SECOND);
    outbox.push(vec![event_at_index(1), event_at_index(2)], event_id(2), now);
    while let SendStep::Send(batch) = outbox.next_step(now) {
        outbox.on_response(verdict_if_else_accepted(
            batch == [event_at_index(1)],
            Refused,
        ));
    }
    outbox.on_dead_letter_result(false);
    assert_eq!(outbox.committable_position(), event_id(0));
    assert_eq!(
        outbox.next_step(now),
        SendStep::Send(vec![event_at_index(1)])
    );
    outbox.on_response(Accepted);
    assert_eq!(outbox.committable_position(), event_id(2));
}

#[test]
fn large_labels_make_batches_smaller() {
    let subject = "s".repeat(BATCH_LABEL_BYTES_MAX / 16);
    let labels = Arc::new(events::EventLabels::new([], [], &subject));
    let events = (1..=20).map(|index| Event {
        id: event_id(index),
        labels: Some(labels.clone()),
        ..Event::default()
    });
    let (mut outbox, now) = (
        Outbox::new(event_id(0), 100, Duration::ZERO),
        Instant::now(),
    );
    outbox.push(events.map(Arc::new).collect(), event_id(20), now);
    for expected in [16, 4] {
        assert_eq!(outbox.needs_more_events(), expected == 4);
        assert!(matches!(outbox.next_step(now), SendStep::Send(batch) if batch.len() == expected));
        outbox.on_response(Accepted);
    }
}
