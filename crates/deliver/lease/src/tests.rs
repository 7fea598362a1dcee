//! Tests of the lease protocol with a queue node: the requests sent, and when the node fences
//! itself.

use super::*;
use crate::FENCE_TIMEOUT;
use crate::leased::tests::{handout, item, now};
use crate::{Pause, PauseCause};

mod given_back;
mod parks;

const QUEUE: &str = "10.0.0.1:7100";
const OTHER: &str = "10.0.0.2:7100";

fn pause(time: Duration) -> Pause {
    Pause {
        duration: time,
        cause: PauseCause::Unreachable,
        text: "".into(),
    }
}

/// A node with one shard, its stream and the clock.
struct Harness {
    leases: Leases,
    leased: LeasedItems,
    now: Instant,
    link: u64,
}

impl Harness {
    fn new() -> Harness {
        Harness {
            leases: Leases::new(KEEPALIVE_INTERVAL, LEASED_ITEMS_MAX),
            leased: LeasedItems::new(FENCE_TIMEOUT),
            now: now(),
            link: 0,
        }
    }

    /// Creates a node with lease session 5 open on shard 0.
    fn open() -> Harness {
        let mut world = Harness::new();
        world.set_leader(QUEUE);
        assert_eq!(world.link(QUEUE), ["open []"]);
        assert_eq!(world.receive(opened(5, &[])), ["credit"]);
        world
    }

    fn set_leader(&mut self, address: &str) -> Vec<String> {
        self.leases.topology(&[(0, Some(address.into()))], 1)
    }

    fn link(&mut self, address: &str) -> Vec<String> {
        self.link = self.leases.link_up(address, &mut self.leased);
        self.tick(Vec::new())
    }

    fn hints(&mut self, room: usize) -> Vec<String> {
        let hints = self.leases.hints(QUEUE, room, self.now);
        hints.iter().map(describe_effect).collect()
    }

    fn receive(&mut self, what: Event) -> Vec<String> {
        let mut out = Vec::new();
        let event = v1::LeaseEvent {
            shard: 0,
            what: Some(what),
        };
        self.leases
            .handle_event(self.link, event, &mut self.leased, self.now, &mut out);
        self.tick(out)
    }

    fn advance(&mut self, time: Duration) -> Vec<String> {
        self.now += time;
        self.tick(Vec::new())
    }

    fn tick(&mut self, mut out: Vec<Effect>) -> Vec<String> {
        self.leases.tick(&mut self.leased, self.now, &mut out);
        out.iter().map(describe_effect).collect()
    }
}

/// Formats an effect as a short string.
fn describe_effect(effect: &Effect) -> String {
    let list = |holding: &[v1::HeldItem]| {
        let mut held: Vec<_> = holding
            .iter()
            .map(|held| {
                (
                    ItemId::from_wire(held.item.as_ref()).map_or(0, |item| item.number),
                    held.token,
                    held.past_dot,
                )
            })
            .map(|(number, token, past_dot)| {
                format!("{number}@{token}{}", if past_dot { "!" } else { "" })
            })
            .collect();
        held.sort();
        format!("[{}]", held.join(" "))
    };
    match effect {
        Effect::Send(_, Request::Open(open)) => format!("open {}", list(&open.holding)),
        Effect::Send(_, Request::Reattach(again)) => {
            format!("reattach {} {}", again.session, list(&again.holding))
        }
        Effect::Send(_, Request::Keepalive(keep)) => format!("keepalive {}", keep.sequence),
        Effect::Send(_, Request::Credit(credit)) => match credit.items {
            LEASED_ITEMS_MAX => "credit".into(),
            items => format!("credit {items}"),
        },
        Effect::Send(_, Request::Extend(extend)) => format!("extend {}", list(&extend.items)),
        Effect::Send(_, Request::Window(window)) => {
            format!("window {} {}", window.destination, window.items)
        }
        Effect::Send(_, Request::Busy(busy)) => {
            let answers = if busy.answers { " answers" } else { "" };
            format!("busy {} {}{answers}", busy.destination, busy.for_ms)
        }
        Effect::Send(_, Request::Hello(_)) => "hello".into(),
        Effect::Send(_, Request::Limited(_)) => "limited".into(),
        Effect::Send(_, Request::Retry(retry)) => format!("retry {}", retry.items.len()),
        Effect::Work(_, handout) => format!(
            "work {}@{}",
            handout.item.as_ref().map_or(0, |item| item.number),
            handout.token
        ),
        Effect::SettleRecovered(request) => format!("recalled @{}", request.token),
        Effect::Forget(item) => format!("forgotten {}", item.number),
        Effect::TryNow(destinations) => format!("try {} now", destinations.join(", ")),
        Effect::Release { item, token, .. } => format!("release {}@{token}", item.number),
    }
}

/// Builds the response to the first `OpenSession`.
fn opened(session: u64, kept: &[(u32, u64)]) -> Event {
    answered(1, session, kept)
}

fn answered(sequence: u64, session: u64, kept: &[(u32, u64)]) -> Event {
    let kept = kept.iter().map(|(number, token)| v1::HeldItem {
        item: Some(item(*number).to_wire()),
        token: *token,
        past_dot: true,
    });
    Event::Opened(v1::SessionOpened {
        session,
        ttl_ms: 30_000,
        kept: kept.collect(),
        sequence,
        delivery_nodes: 1,
    })
}

fn work(number: u32, token: u64) -> Event {
    Event::Handout(handout(number, token, 5, &[0]))
}

fn kept(sequence: u64) -> Event {
    Event::KeptAlive(v1::KeptAlive {
        session: 5,
        sequence,
        delivery_nodes: 3,
    })
}

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn fence_timeout_ends_session_permanently() {
    let mut world = Harness::open();
    assert_eq!(world.receive(work(1, 7)), ["work 1@7"]);
    assert_eq!(world.receive(work(2, 7)), ["work 2@7"]);
    world.leased.begin(item(1), world.now).expect("live");
    world.leased.pass_dot(item(1), world.now).expect("live");
    for sequence in 1..=3 {
        assert_eq!(world.advance(5 * SECOND), [format!("keepalive {sequence}")]);
    }
    // Only items past their final dot are claimed when opening a new lease session.
    assert_eq!(world.advance(5 * SECOND), ["open [1@7!]"]);
    assert!(world.leased.begin(item(2), world.now).is_err());
    // A response to an old keepalive does not revive the session.
    assert!(world.receive(kept(3)).is_empty());
    assert!(world.leased.begin(item(2), world.now).is_err());
    assert!(!world.leases.ready());
    assert!(world.receive(answered(2, 9, &[(1, 11)])).is_empty());
    assert_eq!(
        world.leased.begin_settle(item(1), true),
        Some((11, 9)),
        "settled under the new token"
    );
}

#[test]
fn keepalive_counts_from_send_time() {
    let mut world = Harness::open();
    world.advance(5 * SECOND);
    world.advance(5 * SECOND);
    // The response to the first keepalive arrives late.
    world.receive(kept(1));
    world.now += 14 * SECOND;
    assert!(world.leased.live_session(0, world.now).is_some());
    world.now += SECOND;
    assert_eq!(
        world.leased.live_session(0, world.now),
        None,
        "twenty seconds after the first was sent"
    );
}

#[test]
fn session_reattaches_to_new_leader_with_leased_items() {
    let mut world = Harness::open();
    world.receive(work(1, 7));
    world.receive(work(2, 8));
    world.leased.begin(item(2), world.now).expect("live");
    world.leased.pass_dot(item(2), world.now).expect("live");
    assert_eq!(world.set_leader(OTHER), [OTHER]);
    assert!(
        world.advance(SECOND).is_empty(),
        "without a stream there is nobody to tell"
    );
    assert_eq!(
        world.link(OTHER),
        ["reattach 5 [1@7 2@8!]", "keepalive 1", "credit"]
    );
    // After `NotLeader`, the request is retried shortly.
    assert!(
        world
            .receive(Event::NotLeader(v1::NotLeader::default()))
            .is_empty()
    );
    assert_eq!(
        world.advance(RETRY_AFTER),
        ["reattach 5 [1@7 2@8!]", "keepalive 2"]
    );
    // The leader resends a handout. An item that is already leased is not started twice.
    assert_eq!(world.receive(work(1, 7)), ["credit 1"]);
    assert_eq!(world.receive(work(3, 9)), ["work 3@9"]);
}

/// A leader is paused (SIGSTOP) between committing a grant and sending it. Its successor leases the
/// item, which is delivered and settled. The old leader then resumes and sends the handout too.
#[test]
fn handouts_from_deposed_leader_are_ignored() {
    let mut world = Harness::open();
    let old = world.link;
    world.set_leader(OTHER);
    world.link(OTHER);
    assert_eq!(world.receive(work(1, 7)), ["work 1@7"]);
    world.leased.begin_settle(item(1), true);
    world.leased.settled(item(1), 7);
    assert_eq!(world.advance(SECOND), ["credit 1"]);
    let new = std::mem::replace(&mut world.link, old);
    assert!(world.receive(work(1, 7)).is_empty(), "settled");
    assert!(world.receive(work(2, 8)).is_empty(), "never seen before");
    world.link = new;
    assert_eq!(world.receive(work(2, 8)), ["work 2@8"], "the successor's");
}

#[test]
fn finished_grant_is_not_delivered_again() {
    let mut world = Harness::open();
    world.receive(work(1, 7));
    world.leased.begin_settle(item(1), false);
    world.leased.settled(item(1), 7);
    assert_eq!(world.receive(work(1, 7)), ["credit 2"]);
    assert_eq!(world.receive(work(1, 6)), ["credit 1"]);
    assert_eq!(world.receive(work(1, 9)), ["work 1@9"], "the next attempt");
}

#[test]
fn a_session_that_the_queue_ended_is_replaced() {
    let mut world = Harness::open();
    world.receive(work(1, 7));
    let ended = Event::Ended(v1::SessionEnded {
        session: 5,
        reason: "expired".into(),
    });
    assert!(world.receive(ended.clone()).is_empty());
    assert!(world.leased.begin(item(1), world.now).is_err());
    assert_eq!(world.advance(RETRY_AFTER), ["open []"]);
    // An in-flight handout of the dead session is released.
    assert_eq!(world.receive(work(2, 8)), ["release 2@8"]);
}

#[test]
fn only_latest_open_session_response_counts() {
    let mut world = Harness::new();
    world.set_leader(QUEUE);
    assert_eq!(world.link(QUEUE), ["open []"]);
    // The request times out and is resent. The first commits late, and its session is ended by the
    // second.
    assert_eq!(world.advance(Duration::from_secs(10)), ["open []"]);
    assert!(world.receive(answered(1, 5, &[])).is_empty());
    assert!(!world.leases.ready(), "session 5 is void");
    assert_eq!(
        world.receive(Event::Handout(handout(1, 7, 5, &[0]))),
        ["release 1@7"],
        "nothing is sent under it"
    );
    assert_eq!(world.receive(answered(2, 6, &[])), ["credit"]);
    assert_eq!(
        world.receive(Event::Handout(handout(1, 8, 6, &[0]))),
        ["work 1@8"]
    );
}

#[test]
fn failed_open_session_is_retried() {
    let mut world = Harness::new();
    world.set_leader(QUEUE);
    assert_eq!(world.link(QUEUE), ["open []"]);
    let failed = |sequence| {
        Event::NotOpened(v1::SessionNotOpened {
            sequence,
            leader_address: String::new(),
        })
    };
    assert!(world.receive(failed(1)).is_empty());
    assert_eq!(world.advance(RETRY_AFTER), ["open []"]);
    assert!(world.receive(failed(1)).is_empty(), "an old refusal");
    assert!(
        world.advance(RETRY_AFTER).is_empty(),
        "the second is still open"
    );
    assert_eq!(world.receive(answered(2, 6, &[])), ["credit"]);
}

#[test]
fn journal_results_are_settled_before_session_opens() {
    let mut world = Harness::new();
    let if_lost = |number: u32| v1::SettleRequest {
        item: Some(item(number).to_wire()),
        token: 3,
        ..Default::default()
    };
    // The third item was past the dot of a second transaction, and the first transaction had
    // delivered to a recipient.
    let mut delivered = v1::RecipientResult::default();
    delivered.set_verdict(v1::Verdict::Delivered);
    let partly = v1::SettleRequest {
        results: vec![delivered],
        ..if_lost(3)
    };
    for (number, if_lost) in [(1, if_lost(1)), (2, if_lost(2)), (3, partly)] {
        world
            .leased
            .restore(item(number), &if_lost, crate::leased::Stage::PastDot);
        world.leases.add_recovered_item(0, item(number), if_lost);
    }
    world.leases.add_recovered_result(0);
    world.set_leader(QUEUE);
    assert!(
        world.link(QUEUE).is_empty(),
        "the journal's results go first"
    );
    world.leases.recovered_result_settled(0);
    assert_eq!(world.advance(SECOND), ["open [1@3! 2@3! 3@3!]"]);
    // The queue kept one item and freed the others long ago. A success is still reported.
    assert_eq!(
        world.receive(opened(5, &[(2, 9)])),
        ["recalled @9", "forgotten 1", "recalled @3", "credit"]
    );
}

#[test]
fn items_from_closed_stream_are_charged_to_new_stream() {
    let mut world = Harness::open();
    world.receive(work(1, 7));
    world.leased.begin_settle(item(1), true);
    world.leased.settled(item(1), 7);
    assert_eq!(world.advance(SECOND), ["credit 1"]);
    for number in 2..=4 {
        world.receive(work(number, 8));
    }
    for sequence in 1..=3 {
        let old = world.link;
        world.leases.link_down(QUEUE, old);
        assert_eq!(
            world.link(QUEUE),
            [
                "reattach 5 [2@8 3@8 4@8]".to_string(),
                format!("keepalive {sequence}"),
                format!("credit {}", LEASED_ITEMS_MAX - 3),
            ],
            "however often the stream breaks"
        );
    }
    world.leased.begin_settle(item(2), true);
    world.leased.settled(item(2), 8);
    assert_eq!(world.advance(SECOND), ["credit 1"], "on the stream of now");
}

#[test]
fn hints_are_sent_last_and_within_stream_capacity() {
    let mut world = Harness::open();
    world.leases.set_window("d.example", 64);
    world.leases.set_window("d.example", 64);
    world
        .leases
        .busy("dead.example", pause(10 * SECOND), world.now);
    assert_eq!(
        world.hints(9),
        ["window d.example 64", "busy dead.example 10000"]
    );
    world.now += 4 * SECOND;
    assert_eq!(
        world.link(QUEUE),
        ["reattach 5 []", "keepalive 1", "credit"]
    );
    assert_eq!(world.hints(0), [""; 0]);
    assert_eq!(world.hints(1), ["window d.example 64"]);
    assert_eq!(world.hints(1), ["busy dead.example 6000"]);
    assert_eq!(world.hints(1), [""; 0]);
    // A window reset to the default is sent once and then forgotten.
    world.leases.set_window("d.example", WINDOW_DEFAULT);
    assert_eq!(world.hints(9), ["window d.example 20"]);
    world.now += 10 * SECOND;
    world.link(QUEUE);
    assert_eq!(world.hints(9), [""; 0]);
}

#[test]
fn backoff_is_resent_to_new_session() {
    let mut world = Harness::new();
    world.set_leader(QUEUE);
    world.link(QUEUE);
    let why = PauseCause::Asked;
    let asked = Pause {
        cause: why,
        ..pause(SECOND)
    };
    world.leases.busy("full.example", asked, world.now);
    assert_eq!(world.hints(9), ["busy full.example 1000 answers"]);
    world.now += SECOND;
    world
        .leases
        .busy("dead.example", pause(10 * SECOND), world.now);
    assert_eq!(world.hints(9), ["busy dead.example 10000"]);
    world.receive(opened(5, &[]));
    assert_eq!(world.hints(9), ["busy dead.example 10000"]);
}

#[test]
fn operator_retry_cancels_backoff() {
    let mut world = Harness::open();
    world
        .leases
        .busy("dead.example", pause(10 * SECOND), world.now);
    // The backoff hint may already be in flight.
    assert_eq!(world.hints(9), ["busy dead.example 10000"]);
    let destinations = vec!["dead.example".to_owned()];
    let asked = Event::TryNow(v1::TryNow { destinations });
    assert_eq!(world.receive(asked), ["try dead.example now"]);
    world.leases.end_backoff("dead.example");
    assert_eq!(world.hints(9), ["busy dead.example 0"]);
    // A new backoff overrides the pending cancellation.
    world.leases.end_backoff("dead.example");
    world
        .leases
        .busy("dead.example", pause(10 * SECOND), world.now);
    assert_eq!(world.hints(9), ["busy dead.example 10000"]);
}

#[test]
fn expired_backoffs_are_pruned() {
    let mut world = Harness::open();
    for number in 0..100 {
        let destination = format!("d{number}.example");
        world.leases.busy(&destination, pause(SECOND), world.now);
    }
    world.advance(120 * SECOND);
    assert!(world.leases.backoffs.is_empty());
}

#[test]
fn draining_node_renews_sessions_but_opens_none() {
    let mut world = Harness::open();
    world.leases.leave();
    assert!(!world.leases.ready());
    assert_eq!(world.advance(5 * SECOND), ["keepalive 1"]);
    assert!(
        world.advance(FENCE_TIMEOUT).is_empty(),
        "no new lease session"
    );
}
