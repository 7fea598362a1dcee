//! A mailbox whose senders may run the worker themselves.
//!
//! Waking a thread costs more than handling most Raft events. The idle worker is therefore stored
//! in the mailbox, and a sender that finds it there handles the events inline. Only one thread
//! holds the worker at a time, and events are handled in order. Only the worker's dedicated thread
//! waits for it, and that thread also runs timers.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::{Condvar, Mutex, MutexGuard};

/// Maximum events handled in one call of the mailbox's worker. They share one log write and one set
/// of messages, and the limit bounds how long a sender is delayed.
const MAX_EVENTS_PER_ROUND: usize = 1024;

/// Handles the events of a mailbox. It must not block: it also runs inside asynchronous tasks.
pub trait MailboxWorker<E>: Send {
    /// Handles `events` and any due timers. Returns the next wake-up time, or `Break` if the worker
    /// has stopped.
    fn process_events(&mut self, events: Vec<E>) -> ControlFlow<(), Instant>;
}

/// The mailbox's worker panicked while it was running on a sender's thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkerPanicked;

/// An event queue whose senders may run the worker inline. Cheap to clone. Events for a stopped
/// worker are dropped.
pub struct Mailbox<E>(Arc<MailboxShared<E>>);

struct MailboxShared<E> {
    inbox: Mutex<MailboxState<E>>,
    changed: Condvar,
}

struct MailboxState<E> {
    events: VecDeque<E>,
    /// The idle worker. `None` while a thread is running it, before it is started and after it has
    /// stopped.
    worker: Option<Box<dyn MailboxWorker<E>>>,
    due: Instant,
    /// Whether the dedicated thread is waiting for a sender to return the worker.
    awaited: bool,
    ended: Option<Result<(), WorkerPanicked>>,
}

impl<E> Clone for Mailbox<E> {
    fn clone(&self) -> Self {
        Mailbox(self.0.clone())
    }
}

impl<E> Default for Mailbox<E> {
    fn default() -> Self {
        Mailbox(Arc::new(MailboxShared {
            inbox: Mutex::new(MailboxState {
                events: VecDeque::new(),
                worker: None,
                due: Instant::now(),
                awaited: false,
                ended: None,
            }),
            changed: Condvar::new(),
        }))
    }
}

impl<E> Mailbox<E> {
    /// Queues an event and wakes the worker's dedicated thread.
    pub fn send(&self, event: E) {
        self.enqueue_without_waking(event);
        self.0.changed.notify_one();
    }

    /// Queues an event and handles it on the current thread, unless another thread is running the
    /// worker.
    pub fn send_and_process_inline(&self, event: E) {
        self.enqueue_without_waking(event);
        self.process_pending();
    }

    /// Queues an event without waking any thread. The caller must then call
    /// [`Mailbox::process_pending`].
    pub fn enqueue_without_waking(&self, event: E) {
        let mut inbox = self.lock();
        if inbox.ended.is_none() {
            inbox.events.push_back(event);
        }
    }

    /// Handles one batch of queued events on the current thread, unless another thread is running
    /// the worker.
    pub fn process_pending(&self) {
        let inbox = self.lock();
        if inbox.events.is_empty() || inbox.worker.is_none() {
            return;
        }
        let due = inbox.due;
        self.run_worker_once(inbox);
        let inbox = self.lock();
        let wakes = inbox.awaited || inbox.due < due || !inbox.events.is_empty();
        drop(inbox);
        if wakes {
            self.0.changed.notify_one();
        }
    }

    /// Runs the current thread as the worker's dedicated thread until the worker stops.
    ///
    /// # Errors
    /// Returns [`WorkerPanicked`] if the worker panicked while running on a sender's thread.
    pub fn run_worker_thread(
        &self,
        worker: impl MailboxWorker<E> + 'static,
    ) -> Result<(), WorkerPanicked> {
        let changed = &self.0.changed;
        let mut inbox = self.lock();
        inbox.worker = Some(Box::new(worker));
        loop {
            if let Some(ended) = inbox.ended {
                return ended;
            }
            let pause = inbox.due.saturating_duration_since(Instant::now());
            inbox.awaited = inbox.worker.is_none();
            if inbox.awaited {
                changed.wait(&mut inbox);
            } else if inbox.events.is_empty() && !pause.is_zero() {
                changed.wait_for(&mut inbox, pause);
            } else {
                self.run_worker_once(inbox);
                inbox = self.lock();
            }
        }
    }

    fn run_worker_once(&self, mut inbox: MutexGuard<'_, MailboxState<E>>) {
        // Declared first so that it drops last: the worker must release its resources before its
        // end is signalled.
        let mut end = CloseGuard(self, Some(Err(WorkerPanicked)));
        let worker = inbox.worker.take();
        let count = inbox.events.len().min(MAX_EVENTS_PER_ROUND);
        let events = inbox.events.drain(..count).collect();
        drop(inbox);
        let Some(mut worker) = worker else {
            end.1 = None;
            return;
        };
        end.1 = match worker.process_events(events) {
            ControlFlow::Continue(due) => {
                let mut inbox = self.lock();
                (inbox.worker, inbox.due) = (Some(worker), due);
                None
            }
            ControlFlow::Break(()) => Some(Ok(())),
        };
    }

    fn lock(&self) -> MutexGuard<'_, MailboxState<E>> {
        self.0.inbox.lock()
    }
}

/// Closes the mailbox on drop if it holds an outcome. This happens when the worker stops or panics.
struct CloseGuard<'a, E>(&'a Mailbox<E>, Option<Result<(), WorkerPanicked>>);

impl<E> Drop for CloseGuard<'_, E> {
    fn drop(&mut self) {
        let CloseGuard(mailbox, outcome) = self;
        if outcome.is_some() {
            let mut inbox = mailbox.lock();
            inbox.ended = outcome.take();
            // Release the lock before dropping the unhandled events, because dropping one may send
            // another.
            let unhandled = std::mem::take(&mut inbox.events);
            drop(inbox);
            drop(unhandled);
            mailbox.0.changed.notify_one();
        }
    }
}

#[cfg(test)]
mod tests;
