//! The mailbox with real threads.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, JoinHandle, ThreadId};
use std::time::Duration;

use super::*;

const LIMIT: Duration = Duration::from_secs(30);
const NEVER: Duration = Duration::from_secs(3600);

enum Event {
    Number(usize),
    /// Keeps the worker until the other end is dropped.
    Block(Receiver<()>),
    /// Asks for a round without events after this time.
    Again(Duration),
    Panic,
    Stop,
}

/// Reports each number, and each round without events as `None`, with the thread that handled it.
struct Reporter(Sender<(Option<usize>, ThreadId)>);

impl Worker<Event> for Reporter {
    fn round(&mut self, events: Vec<Event>) -> ControlFlow<(), Instant> {
        let report = |number| self.0.send((number, thread::current().id())).unwrap();
        if events.is_empty() {
            report(None);
        }
        let mut pause = NEVER;
        for event in events {
            match event {
                Event::Number(number) => report(Some(number)),
                Event::Block(until) => drop(until.recv()),
                Event::Again(after) => pause = after,
                Event::Panic => panic!("as the test asks"),
                Event::Stop => return ControlFlow::Break(()),
            }
        }
        ControlFlow::Continue(Instant::now() + pause)
    }
}

struct Started {
    mailbox: Mailbox<Event>,
    reports: Receiver<(Option<usize>, ThreadId)>,
    own: JoinHandle<Result<(), Panicked>>,
}

impl Started {
    fn new() -> Started {
        let (mailbox, (to, reports)) = (Mailbox::default(), channel());
        let theirs = mailbox.clone();
        let own = thread::spawn(move || theirs.run(Reporter(to)));
        let started = Started {
            mailbox,
            reports,
            own,
        };
        assert_eq!(started.next().0, None);
        started.until(|inbox| inbox.worker.is_some());
        started
    }

    fn next(&self) -> (Option<usize>, ThreadId) {
        self.reports.recv_timeout(LIMIT).expect("a report")
    }

    fn until(&self, holds: impl Fn(&Inbox<Event>) -> bool) {
        let begun = Instant::now();
        while !holds(&self.mailbox.lock()) {
            assert!(begun.elapsed() < LIMIT);
            thread::sleep(Duration::from_millis(1));
        }
    }
}

#[test]
fn a_sender_works_itself_or_wakes_the_thread() {
    let it = Started::new();
    it.mailbox.handle(Event::Number(1));
    assert_eq!(it.next(), (Some(1), thread::current().id()));
    it.mailbox.send(Event::Number(2));
    assert_eq!(it.next(), (Some(2), it.own.thread().id()));
}

#[test]
fn an_event_that_arrives_while_a_sender_works_is_handled_afterwards() {
    let it = Started::new();
    let ((release, until), mailbox) = (channel(), it.mailbox.clone());
    thread::spawn(move || mailbox.handle(Event::Block(until)));
    it.until(|inbox| inbox.worker.is_none());
    it.mailbox.handle(Event::Number(1));
    drop(release);
    assert_eq!(it.next().0, Some(1));
}

/// Otherwise it would sleep without a timeout, and Raft would get no more ticks.
#[test]
fn returning_worker_wakes_waiting_thread() {
    let it = Started::new();
    let ((release, until), mailbox) = (channel(), it.mailbox.clone());
    thread::spawn(move || mailbox.handle(Event::Block(until)));
    it.until(|inbox| inbox.worker.is_none());
    // As its timeout would.
    it.mailbox.0.changed.notify_one();
    it.until(|inbox| inbox.awaited);
    drop(release);
    it.until(|inbox| !inbox.awaited);
}

#[test]
fn timer_set_in_inline_round_fires() {
    let it = Started::new();
    it.mailbox.handle(Event::Again(Duration::from_millis(5)));
    assert_eq!(it.next(), (None, it.own.thread().id()));
}

#[test]
fn the_events_of_each_sender_are_handled_once_and_in_order() {
    const SENDERS: usize = 4;
    const EACH: usize = 5_000;
    let it = Started::new();
    for sender in 0..SENDERS {
        let mailbox = it.mailbox.clone();
        thread::spawn(move || {
            for n in 0..EACH {
                let event = Event::Number(n * SENDERS + sender);
                match n % 7 {
                    0 => mailbox.send(event),
                    _ => mailbox.handle(event),
                }
            }
        });
    }
    let mut seen = [0; SENDERS];
    for _ in 0..SENDERS * EACH {
        let number = it.next().0.expect("nothing is due");
        assert_eq!(number / SENDERS, seen[number % SENDERS]);
        seen[number % SENDERS] += 1;
    }
}

#[test]
fn after_the_end_waiting_and_later_events_are_dropped() {
    let it = Started::new();
    let ((waiting, first), (later, second)) = (channel(), channel());
    it.mailbox.put(Event::Stop);
    (1..MAX_EVENTS_PER_ROUND).for_each(|n| it.mailbox.put(Event::Number(n)));
    it.mailbox.handle(Event::Block(first));
    assert_eq!(it.own.join().unwrap(), Ok(()));
    it.mailbox.handle(Event::Block(second));
    assert!(waiting.send(()).is_err() && later.send(()).is_err());
}

#[test]
fn a_panic_in_a_senders_thread_ends_the_workers_own() {
    let it = Started::new();
    let mailbox = it.mailbox.clone();
    let sender = thread::spawn(move || mailbox.handle(Event::Panic));
    assert!(sender.join().is_err());
    assert_eq!(it.own.join().unwrap(), Err(Panicked));
}
