//! Decides, for one webhook and shard, what to send, when to retry and what to dead-letter. The
//! caller supplies the time.
//!
//! A repeatedly rejected batch is halved until only its first event remains. That alone proves
//! nothing, because a broken receiver rejects everything. The suspect event therefore alternates
//! with a *probe*, an event of another message. Only rejections directly after an accepted probe
//! count against the suspect.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use events::{Event, EventId, EventKind};

use crate::response::ResponseClass;

/// Initial backoff. Short, so that an intermittently failing receiver still catches up.
const BACKOFF_INITIAL: Duration = Duration::from_millis(50);
/// Maximum backoff, and therefore the longest delay after an outage ends.
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// Consecutive failures after which a rejection splits the batch. Fewer are usually transient.
const SPLIT_AFTER_FAILURES: u32 = 4;
/// Retries of a suspected bad event after each accepted probe (an event of another message, sent to
/// test the receiver). With only one, a load balancer alternating between a healthy and a broken
/// server would cause a false dead letter.
const TRIES_PER_PROBE: u32 = 2;
/// Number of rejections, each shortly after the receiver accepted another event, that make an event
/// a dead letter. If 30 % of requests fail at random, this many in a row have a probability of
/// 4e-9.
const DEAD_LETTER_REJECTIONS: u32 = 16;
/// Maximum number of other events considered as probes, which test whether the receiver works while
/// it rejects one event. The receiver may reject some of them too.
const PROBE_CANDIDATES_MAX: usize = 100;
/// Maximum events read ahead to find an event of another message to test the receiver with. One
/// message with many recipients can fill several batches.
const READ_AHEAD_MAX: usize = 5_000;
/// Maximum bytes of tags and metadata in one batch. Web servers accept about 1 MB by default.
const BATCH_LABEL_BYTES_MAX: usize = 256 << 10;

/// The next action for the task that sends a webhook's events.
#[derive(PartialEq, Debug)]
pub(crate) enum SendStep {
    /// Wait for more events, at most until this time.
    Wait(Option<Instant>),
    /// Post these events, then call [`Outbox::on_response`].
    Send(Vec<Arc<Event>>),
    /// Store this event as a dead letter, then call [`Outbox::on_dead_letter_result`].
    SetAside(Arc<Event>),
}

/// State for deciding whether the first pending event is a dead letter, by alternating it with
/// probes (events of other messages).
#[derive(Default)]
struct DeadLetterProbeState {
    rejections: u32,
    /// How many more rejections of the suspect event count toward dead-lettering before another
    /// probe event must be accepted.
    tries: u32,
    probe_is_due: bool,
    /// Index of the event to send as the next probe, among the candidate events of other messages.
    choice: usize,
    in_flight: Option<Arc<Event>>,
    /// The last probe event that the receiver accepted. It is sent again when no other event can
    /// test the receiver.
    accepted: Option<Arc<Event>>,
}

/// The send buffer of one webhook and shard: events read from the history that the receiver has not
/// yet accepted.
pub(crate) struct Outbox {
    /// Pending events, each with its send deadline.
    pending: VecDeque<(Instant, Arc<Event>)>,
    read_position: EventId,
    done_position: EventId,
    batch_events: usize,
    linger: Duration,
    /// Current maximum events per batch. Less than `batch_events` after an HTTP 413.
    limit: usize,
    /// Number of events in the batch being sent, kept so that a retry is the same request. 0 if
    /// there is none.
    batch: usize,
    /// Number of events at the front of `pending` that the receiver rejected as one batch.
    suspects: usize,
    failures: u32,
    probing: Option<DeadLetterProbeState>,
}

impl Outbox {
    /// Creates a send buffer that starts after history position `cursor`. An event waits at most
    /// `linger` for its batch to fill.
    pub fn new(cursor: EventId, batch_events: usize, linger: Duration) -> Outbox {
        let batch_events = batch_events.max(1);
        Outbox {
            pending: VecDeque::new(),
            read_position: cursor,
            done_position: cursor,
            batch_events,
            linger,
            limit: batch_events,
            batch: 0,
            suspects: 0,
            failures: 0,
            probing: None,
        }
    }

    /// Returns the position from which to continue reading.
    pub fn read_position(&self) -> EventId {
        self.read_position
    }

    /// Returns the history position up to which all events are done, which is safe to commit.
    pub fn committable_position(&self) -> EventId {
        if self.pending.is_empty() {
            self.read_position
        } else {
            self.done_position
        }
    }

    /// Returns the Unix time in milliseconds of the oldest pending event, or 0 if there is none.
    pub fn oldest_pending_unix_ms(&self) -> u64 {
        self.pending.front().map_or(0, |(_, event)| event.time_ms)
    }

    /// Whether more events should be read.
    pub fn needs_more_events(&self) -> bool {
        let count = self.pending.len();
        (count < self.batch_events && !self.is_full_of_labels())
            || (self.probing.is_some()
                && count < READ_AHEAD_MAX
                && self.probe_candidates().count() < PROBE_CANDIDATES_MAX)
    }

    /// Appends the webhook's events up to position `next`.
    pub fn push(&mut self, events: Vec<Arc<Event>>, next: EventId, now: Instant) {
        self.done_position = self.committable_position();
        self.read_position = self.read_position.max(next);
        let due = now + self.linger;
        self.pending
            .extend(events.into_iter().map(|event| (due, event)));
    }

    /// Returns the next action: wait, send a batch, or store a dead letter.
    pub fn next_step(&mut self, now: Instant) -> SendStep {
        let Some((due, first)) = self.pending.front().cloned() else {
            return SendStep::Wait(None);
        };
        let probe = self.probe_event_if_due();
        if let Some(probing) = &mut self.probing {
            if probing.rejections >= DEAD_LETTER_REJECTIONS {
                return SendStep::SetAside(first);
            }
            probing.in_flight.clone_from(&probe);
            return SendStep::Send(vec![probe.unwrap_or(first)]);
        }
        if self.batch == 0 {
            self.batch = match self.suspects {
                0 if self.pending.len() < self.limit && now < due && !self.is_full_of_labels() => {
                    return SendStep::Wait(Some(due));
                }
                0 => self.next_batch_len(),
                suspects => suspects.div_ceil(2),
            };
        }
        let batch = self.pending.iter().take(self.batch);
        SendStep::Send(batch.map(|(_, event)| event.clone()).collect())
    }

    /// Records the result of the last [`SendStep::Send`] and returns the backoff.
    pub fn on_response(&mut self, verdict: ResponseClass) -> Duration {
        if let Some(probing) = &mut self.probing
            && let Some(probe) = probing.in_flight.take()
        {
            probing.probe_is_due = false;
            if verdict == ResponseClass::Accepted {
                self.pending.retain(|(_, event)| event.id != probe.id);
                probing.accepted = Some(probe);
                probing.tries = TRIES_PER_PROBE;
                self.failures = 0;
                return Duration::ZERO;
            }
            if verdict != ResponseClass::Unavailable {
                probing.rejections = 0;
                probing.choice += 1;
            }
            return self.next_backoff_delay();
        }
        let persistent = self.suspects > 0 || self.failures + 1 >= SPLIT_AFTER_FAILURES;
        match verdict {
            ResponseClass::Accepted => {
                self.limit = self.batch_events.min(self.limit + 1);
                self.remove_finished_batch();
                return Duration::ZERO;
            }
            ResponseClass::TooLarge if self.batch > 1 => {
                self.limit = self.batch / 2;
                self.batch = self.limit;
                return Duration::ZERO;
            }
            ResponseClass::Refused if persistent && self.batch > 1 => {
                self.suspects = std::mem::take(&mut self.batch);
                return BACKOFF_INITIAL;
            }
            ResponseClass::Refused | ResponseClass::TooLarge if persistent => {
                self.suspects = 1;
                let probing = self.probing.get_or_insert_default();
                probing.rejections += u32::from(probing.tries > 0);
                probing.tries = probing.tries.saturating_sub(1);
                probing.probe_is_due = probing.tries == 0;
            }
            ResponseClass::Refused | ResponseClass::TooLarge | ResponseClass::Unavailable => {}
        }
        self.next_backoff_delay()
    }

    /// Records the result of [`SendStep::SetAside`] and returns the backoff. An event that was not
    /// stored stays at the front.
    pub fn on_dead_letter_result(&mut self, stored: bool) -> Duration {
        if stored {
            self.remove_finished_batch();
            return Duration::ZERO;
        }
        // The event is sent once more before each attempt to store it as a dead letter, because the
        // receiver may have been repaired.
        self.probing = Some(DeadLetterProbeState {
            rejections: DEAD_LETTER_REJECTIONS - 1,
            tries: 1,
            ..DeadLetterProbeState::default()
        });
        BACKOFF_MAX
    }

    /// Returns whether the pending events have more labels than fit into a batch.
    fn is_full_of_labels(&self) -> bool {
        let labels = self.pending.iter().filter_map(|(_, it)| it.labels.as_ref());
        labels.map(|it| it.bytes()).sum::<usize>() > BATCH_LABEL_BYTES_MAX
    }

    /// Returns how many pending events fit into a batch, at least one.
    fn next_batch_len(&self) -> usize {
        let mut label_bytes = 0;
        let fitting = self
            .pending
            .iter()
            .take(self.limit)
            .take_while(|(_, event)| {
                label_bytes += event.labels.as_ref().map_or(0, |labels| labels.bytes());
                label_bytes <= BATCH_LABEL_BYTES_MAX
            });
        fitting.count().max(1)
    }

    fn remove_finished_batch(&mut self) {
        let count = std::mem::take(&mut self.batch);
        if let Some((_, last)) = self.pending.drain(..count).next_back() {
            self.done_position = last.id;
        }
        self.suspects = self.suspects.saturating_sub(count);
        self.failures = 0;
        self.probing = None;
    }

    fn next_backoff_delay(&mut self) -> Duration {
        let delay = BACKOFF_INITIAL * 2u32.saturating_pow(self.failures);
        self.failures += 1;
        delay.min(BACKOFF_MAX)
    }

    /// Returns the events that may be sent ahead of the first pending event to test the receiver:
    /// the earliest event of each other message.
    fn probe_candidates(&self) -> impl Iterator<Item = &Arc<Event>> {
        let mut seen = HashSet::new();
        let events = self.pending.iter().map(|(_, event)| event);
        let others = events
            .filter(move |event| seen.insert(event.message))
            .skip(1);
        others
            .filter(|event| event.kind != EventKind::Gap)
            .take(PROBE_CANDIDATES_MAX)
    }

    fn probe_event_if_due(&self) -> Option<Arc<Event>> {
        let probing = self
            .probing
            .as_ref()
            .filter(|probing| probing.probe_is_due)?;
        let probes: Vec<_> = self.probe_candidates().chain(&probing.accepted).collect();
        Some(Arc::clone(
            probes[probing.choice.checked_rem(probes.len())?],
        ))
    }
}

#[cfg(test)]
mod tests;
