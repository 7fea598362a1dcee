//! Destination hints for queue nodes: window sizes, backoffs and parked lanes.
//!
//! Hints are only an optimization, so they have the lowest priority and wait for stream capacity.
//! There may be ten thousand destinations, and session keepalives share the stream.

use std::collections::{HashSet, VecDeque};
use std::time::{Duration, Instant};

use proto::v1;
use v1::lease_request::What as Request;

use super::{BACKOFFS_MAX, Effect, Leases, WINDOW_DEFAULT, WINDOWS_MAX};
use crate::{Lane, Pause, PauseCause};

/// Interval for removing expired backoffs.
const PRUNE_INTERVAL: Duration = Duration::from_secs(60);

/// A pending hint. Its current value is looked up when it is sent.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Hint {
    /// The destination's window changed.
    Window(String),
    /// A backoff from the destination started.
    Busy(String),
    /// The backoff from the destination ended early.
    Free(String),
    /// The lane was parked or woken.
    Lane(Lane),
}

/// A deduplicated FIFO queue of one stream's unsent hints.
#[derive(Debug, Default)]
pub(super) struct Hints {
    order: VecDeque<Hint>,
    known: HashSet<Hint>,
}

impl Hints {
    pub(super) fn push(&mut self, hint: Hint) {
        if self.known.insert(hint.clone()) {
            self.order.push_back(hint);
        }
    }

    fn pop(&mut self) -> Option<Hint> {
        let hint = self.order.pop_front()?;
        self.known.remove(&hint);
        Some(hint)
    }
}

impl Leases {
    /// Sets how many unsettled items each shard may lease to this node per lane of a destination.
    pub fn set_window(&mut self, destination: &str, items: u32) {
        let before = self.windows.get(destination).copied();
        if before.unwrap_or(WINDOW_DEFAULT) == items {
            return;
        }
        if items == WINDOW_DEFAULT {
            self.windows.remove(destination);
        } else if self.windows.len() < WINDOWS_MAX || before.is_some() {
            self.windows.insert(destination.to_string(), items);
        } else {
            return;
        }
        for link in self.links.values_mut() {
            link.hints.push(Hint::Window(destination.to_string()));
        }
    }

    /// Asks the queue to lease no items for a destination during a backoff.
    pub fn busy(&mut self, destination: &str, pause: Pause, now: Instant) {
        if self.backoffs.len() >= BACKOFFS_MAX && !self.backoffs.contains_key(destination) {
            self.prune(now);
        }
        if self.backoffs.len() < BACKOFFS_MAX || self.backoffs.contains_key(destination) {
            let until = now + pause.duration;
            self.backoffs
                .insert(destination.to_string(), (until, pause));
            for link in self.links.values_mut() {
                link.hints.push(Hint::Busy(destination.to_string()));
            }
        }
    }

    /// Ends a destination's backoff. The hint is always sent, because an earlier backoff hint may
    /// still be in flight.
    pub fn end_backoff(&mut self, destination: &str) {
        self.backoffs.remove(destination);
        for link in self.links.values_mut() {
            link.hints.push(Hint::Free(destination.to_string()));
        }
    }

    /// Resends all backoffs after a lease session attaches to stream `serial`. The queue tracks
    /// backoffs per session, so earlier hints do not apply.
    pub(super) fn resend_backoffs(&mut self, serial: u64) {
        let link = self.links.values_mut().find(|link| link.serial == serial);
        if let Some(link) = link {
            for destination in self.backoffs.keys() {
                link.hints.push(Hint::Busy(destination.clone()));
            }
        }
    }

    /// Periodically removes expired backoffs.
    pub(super) fn prune_if_due(&mut self, now: Instant) {
        if self.pruned.is_none_or(|last| now - last >= PRUNE_INTERVAL) {
            self.prune(now);
        }
    }

    fn prune(&mut self, now: Instant) {
        self.pruned = Some(now);
        self.backoffs.retain(|_, (until, _)| *until > now);
    }

    /// Returns up to `room` pending hints for the queue node at `address`. The rest stay queued.
    pub fn hints(&mut self, address: &str, room: usize, now: Instant) -> Vec<Effect> {
        let mut out = Vec::new();
        let Some(link) = self.links.get_mut(address) else {
            return out;
        };
        while out.len() < room {
            let Some(hint) = link.hints.pop() else { break };
            let request = match hint {
                Hint::Window(destination) => {
                    let items = self.windows.get(&destination).copied();
                    let items = items.unwrap_or(WINDOW_DEFAULT);
                    Request::Window(v1::DestinationWindow { destination, items })
                }
                Hint::Busy(destination) => {
                    let Some((until, pause)) = self.backoffs.get(&destination) else {
                        continue;
                    };
                    let left = until.saturating_duration_since(now);
                    if left.is_zero() {
                        continue;
                    }
                    let for_ms = u32::try_from(left.as_millis()).unwrap_or(u32::MAX);
                    Request::Busy(v1::DestinationBusy {
                        answers: pause.cause != PauseCause::Unreachable,
                        reason: pause.text.to_string(),
                        destination,
                        for_ms,
                        lane: None,
                    })
                }
                // A new backoff may have started since.
                Hint::Free(destination) if self.backoffs.contains_key(&destination) => continue,
                Hint::Free(destination) => Request::Busy(v1::DestinationBusy {
                    destination,
                    ..Default::default()
                }),
                Hint::Lane(lane) => match link.parks.remove(&lane) {
                    Some(pause) => Request::Busy(lane.to_busy_hint(pause)),
                    None => continue,
                },
            };
            out.push(Effect::Send(address.to_string(), request));
        }
        out
    }
}
