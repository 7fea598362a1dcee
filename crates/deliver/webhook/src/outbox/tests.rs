//! Tests webhook batching, retries and dead-lettering against scripted receivers, in simulated
//! time.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::response::Verdict::*;

const SECOND: Duration = Duration::from_secs(1);

fn id(index: u64) -> EventId {
    EventId {
        index,
        ..EventId::default()
    }
}

/// Builds the event at `index`. Events 2n and 2n + 1 belong to the same message.
fn event(index: u64) -> Arc<Event> {
    let message = format!("{:026}", index / 2).parse().unwrap();
    Arc::new(Event {
        id: id(index),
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
fn run(count: u64, mut receiver: impl FnMut(&[u64], &RunStats) -> Verdict) -> RunStats {
    let start = Instant::now();
    let mut outbox = Outbox::new(id(0), 100, Duration::ZERO);
    let mut run = RunStats::default();
    let mut done = HashSet::from([0]);
    let mut checked = 0;
    while checked < count {
        assert!(run.requests < 100_000, "stuck after event {checked}");
        let now = start + run.elapsed;
        if outbox.has_room() {
            let from = outbox.read_position().index;
            let to = count.min(from + 256);
            outbox.push((from + 1..=to).map(event).collect(), id(to), now);
        }
        match outbox.step(now) {
            Step::Wait(_) => panic!("events are pending"),
            Step::SetAside(event) => {
                run.dead_letters.push(event.id.index);
                done.insert(event.id.index);
                outbox.on_dead_letter_result(true);
            }
            Step::Send(batch) => {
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
        let cursor = outbox.cursor().index;
        assert!((checked..=cursor).all(|index| done.contains(&index)));
        checked = cursor;
    }
    run
}

fn fail_if(fails: bool, verdict: Verdict) -> Verdict {
    if fails { verdict } else { Accepted }
}

#[test]
fn a_batch_waits_to_fill_and_is_retried_unchanged() {
    let now = Instant::now();
    let mut outbox = Outbox::new(id(0), 3, SECOND);
    outbox.push(vec![], id(4), now);
    outbox.push(vec![event(5)], id(6), now);
    assert_eq!(outbox.cursor(), id(4));
    assert_eq!(outbox.step(now), Step::Wait(Some(now + SECOND)));
    assert_eq!(outbox.step(now + SECOND), Step::Send(vec![event(5)]));
    outbox.on_response(Unavailable);
    outbox.push(vec![event(7)], id(7), now);
    assert_eq!(outbox.step(now + SECOND), Step::Send(vec![event(5)]));
}

#[test]
fn outage_causes_no_dead_letters_and_backlog_drains_quickly() {
    let outage = SECOND * 600;
    for seed in 0..20 {
        for verdict in [Refused, Unavailable] {
            let mut rng = StdRng::seed_from_u64(seed);
            let run = run(5_000, |_, run| {
                fail_if(run.elapsed < outage || rng.random_bool(0.3), verdict)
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
        let run = run(500, |_, run| {
            fail_if(run.requests < 30 || run.requests & 1 == phase, Refused)
        });
        assert!(run.dead_letters.is_empty());
    }
}

#[test]
fn only_poison_events_become_dead_letters() {
    let poison = [1, 40, 41, 42, 44, 333, 499];
    for noise in [0.0, 0.3] {
        let mut rng = StdRng::seed_from_u64(1);
        let run = run(500, |batch, _| {
            if batch.iter().any(|index| poison.contains(index)) {
                Refused
            } else {
                fail_if(rng.random_bool(noise), Unavailable)
            }
        });
        assert_eq!(run.dead_letters, poison);
    }
}

#[test]
fn batches_shrink_to_receiver_size_limit() {
    let run = run(3_000, |batch, _| fail_if(batch.len() > 30, TooLarge));
    assert!(run.dead_letters.is_empty() && run.elapsed.is_zero());
    assert!(run.requests < 200, "{}", run.requests);
}

#[test]
fn a_dead_letter_that_cannot_be_stored_is_sent_again() {
    let now = Instant::now();
    let mut outbox = Outbox::new(id(0), 1, SECOND);
    outbox.push(vec![event(1), event(2)], id(2), now);
    while let Step::Send(batch) = outbox.step(now) {
        outbox.on_response(fail_if(batch == [event(1)], Refused));
    }
    outbox.on_dead_letter_result(false);
    assert_eq!(outbox.cursor(), id(0));
    assert_eq!(outbox.step(now), Step::Send(vec![event(1)]));
    outbox.on_response(Accepted);
    assert_eq!(outbox.cursor(), id(2));
}
