//! Tests the mailbox with real threads.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, JoinHandle, ThreadId};
use std::time::Duration;

use super::*;

const TEST_TIMEOUT: Duration = Duration::from_secs(120);
const IDLE_WAKE_DELAY: Duration = Duration::from_secs(3600);

enum TestEvent {
    Number(usize),
    /// Blocks the worker until the channel's sender is dropped.
    Block(Receiver<()>),
    /// Makes the worker request a timer wake-up after this duration.
    WakeAfter(Duration),
    Panic,
    Stop,
}

/// A test worker that reports each number it handles, with the ID of the handling thread. A call
/// without events is reported as `None`.
struct ReportingWorker(Sender<(Option<usize>, ThreadId)>);

impl MailboxWorker<TestEvent> for ReportingWorker {
    fn process_events(&mut self, events: Vec<TestEvent>) -> ControlFlow<(), Instant> {
        let report = |number| self.0.send((number, thread::current().id())).unwrap();
        if events.is_empty() {
            report(None);
        }
        let mut pause = IDLE_WAKE_DELAY;
        for event in events {
            match event {
                TestEvent::Number(number) => report(Some(number)),
                TestEvent::Block(until) => drop(until.recv()),
                TestEvent::WakeAfter(after) => pause = after,
                TestEvent::Panic => panic!("as the test asks"),
                TestEvent::Stop => return ControlFlow::Break(()),
            }
        }
        ControlFlow::Continue(Instant::now() + pause)
    }
}

struct RunningMailbox {
    mailbox: Mailbox<TestEvent>,
    reports: Receiver<(Option<usize>, ThreadId)>,
    worker_thread: JoinHandle<Result<(), WorkerPanicked>>,
}

impl RunningMailbox {
    fn new() -> RunningMailbox {
        let (mailbox, (to, reports)) = (Mailbox::default(), channel());
        let theirs = mailbox.clone();
        let own = thread::spawn(move || theirs.run_worker_thread(ReportingWorker(to)));
        let started = RunningMailbox {
            mailbox,
            reports,
            worker_thread: own,
        };
        assert_eq!(started.next_handled_event().0, None);
        started.wait_until(|inbox| inbox.worker.is_some());
        started
    }

    fn next_handled_event(&self) -> (Option<usize>, ThreadId) {
        self.reports.recv_timeout(TEST_TIMEOUT).expect("a report")
    }

    fn wait_until(&self, holds: impl Fn(&MailboxState<TestEvent>) -> bool) {
        let begun = Instant::now();
        while !holds(&self.mailbox.lock()) {
            assert!(begun.elapsed() < TEST_TIMEOUT);
            thread::sleep(Duration::from_millis(1));
        }
    }
}

#[test]
fn handle_runs_inline_and_send_wakes_worker_thread() {
    let fixture = RunningMailbox::new();
    fixture
        .mailbox
        .send_and_process_inline(TestEvent::Number(1));
    assert_eq!(
        fixture.next_handled_event(),
        (Some(1), thread::current().id())
    );
    fixture.mailbox.send(TestEvent::Number(2));
    assert_eq!(
        fixture.next_handled_event(),
        (Some(2), fixture.worker_thread.thread().id())
    );
}

#[test]
fn an_event_that_arrives_while_a_sender_works_is_handled_afterwards() {
    let fixture = RunningMailbox::new();
    let ((release, until), mailbox) = (channel(), fixture.mailbox.clone());
    thread::spawn(move || mailbox.send_and_process_inline(TestEvent::Block(until)));
    fixture.wait_until(|inbox| inbox.worker.is_none());
    fixture
        .mailbox
        .send_and_process_inline(TestEvent::Number(1));
    drop(release);
    assert_eq!(fixture.next_handled_event().0, Some(1));
}

/// A sender that returns the worker must wake the dedicated thread. Otherwise that thread would
/// sleep without a timeout, and Raft would get no more ticks.
#[test]
fn returning_worker_wakes_waiting_thread() {
    let fixture = RunningMailbox::new();
    let ((release, until), mailbox) = (channel(), fixture.mailbox.clone());
    thread::spawn(move || mailbox.send_and_process_inline(TestEvent::Block(until)));
    fixture.wait_until(|inbox| inbox.worker.is_none());
    // Wake the dedicated thread, as its timer would, so that it starts waiting for the worker.
    fixture.mailbox.0.changed.notify_one();
    fixture.wait_until(|inbox| inbox.awaited);
    drop(release);
    fixture.wait_until(|inbox| !inbox.awaited);
}

#[test]
fn timer_set_in_inline_round_fires() {
    let fixture = RunningMailbox::new();
    fixture
        .mailbox
        .send_and_process_inline(TestEvent::WakeAfter(Duration::from_millis(5)));
    assert_eq!(
        fixture.next_handled_event(),
        (None, fixture.worker_thread.thread().id())
    );
}

#[test]
fn the_events_of_each_sender_are_handled_once_and_in_order() {
    const SENDER_THREAD_COUNT: usize = 4;
    const EVENTS_PER_SENDER: usize = 5_000;
    let fixture = RunningMailbox::new();
    for sender in 0..SENDER_THREAD_COUNT {
        let mailbox = fixture.mailbox.clone();
        thread::spawn(move || {
            for n in 0..EVENTS_PER_SENDER {
                let event = TestEvent::Number(n * SENDER_THREAD_COUNT + sender);
                match n % 7 {
                    0 => mailbox.send(event),
                    _ => mailbox.send_and_process_inline(event),
                }
            }
        });
    }
    let mut seen = [0; SENDER_THREAD_COUNT];
    for _ in 0..SENDER_THREAD_COUNT * EVENTS_PER_SENDER {
        let number = fixture.next_handled_event().0.expect("nothing is due");
        assert_eq!(
            number / SENDER_THREAD_COUNT,
            seen[number % SENDER_THREAD_COUNT]
        );
        seen[number % SENDER_THREAD_COUNT] += 1;
    }
}

#[test]
fn events_are_dropped_after_worker_stops() {
    let fixture = RunningMailbox::new();
    let ((waiting, first), (later, second)) = (channel(), channel());
    fixture.mailbox.enqueue_without_waking(TestEvent::Stop);
    (1..MAX_EVENTS_PER_ROUND)
        .for_each(|n| fixture.mailbox.enqueue_without_waking(TestEvent::Number(n)));
    fixture
        .mailbox
        .send_and_process_inline(TestEvent::Block(first));
    assert_eq!(fixture.worker_thread.join().unwrap(), Ok(()));
    fixture
        .mailbox
        .send_and_process_inline(TestEvent::Block(second));
    assert!(waiting.send(()).is_err() && later.send(()).is_err());
}

#[test]
fn panic_in_sender_thread_stops_worker_thread() {
    let fixture = RunningMailbox::new();
    let mailbox = fixture.mailbox.clone();
    let sender = thread::spawn(move || mailbox.send_and_process_inline(TestEvent::Panic));
    assert!(sender.join().is_err());
    assert_eq!(fixture.worker_thread.join().unwrap(), Err(WorkerPanicked));
}
