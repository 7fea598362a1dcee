//! What a queue node is told of destinations: how much of each is wanted, which back off, and which lanes are parked.
//! It makes work go better and is never needed, so it waits behind everything else and for room on the stream: there may
//! be ten thousand destinations, and what keeps the lease sessions alive goes over the same stream.

use std::collections::{HashSet, VecDeque};
use std::time::{Duration, Instant};

use proto::v1;
use v1::lease_request::What as Request;

use super::{BACKOFFS_MAX, Effect, Leases, WINDOW_DEFAULT, WINDOWS_MAX};
use crate::{Lane, Pause, PauseCause};

/// How often the destinations whose back-off is over are forgotten.
const PRUNE_INTERVAL: Duration = Duration::from_secs(60);

/// One thing to say; what exactly is looked up when it is said.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Hint {
    /// Its window changed.
    Window(String),
    /// It backs off.
    Busy(String),
    /// It backs off no more, before its time.
    Free(String),
    /// It is parked or woken.
    Lane(Lane),
}

/// What one stream has not been told, each once, oldest first.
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
    /// This many unsettled items of each lane of a destination are wanted from each shard.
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

    /// A destination is backing off: hand out nothing of it for so long.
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

    /// A destination backs off no more. It is said whatever was said before: a word of its back-off may still be on its way.
    pub fn end_backoff(&mut self, destination: &str) {
        self.backoffs.remove(destination);
        for link in self.links.values_mut() {
            link.hints.push(Hint::Free(destination.to_string()));
        }
    }

    /// A lease session stands on the stream with this serial. The queue knows of a back-off by lease session, so one
    /// that was told before it began does not hold for it.
    pub(super) fn resend_backoffs(&mut self, serial: u64) {
        let link = self.links.values_mut().find(|link| link.serial == serial);
        if let Some(link) = link {
            for destination in self.backoffs.keys() {
                link.hints.push(Hint::Busy(destination.clone()));
            }
        }
    }

    /// Forgets, now and then, which destinations backed off once.
    pub(super) fn prune_if_due(&mut self, now: Instant) {
        if self.pruned.is_none_or(|last| now - last >= PRUNE_INTERVAL) {
            self.prune(now);
        }
    }

    fn prune(&mut self, now: Instant) {
        self.pruned = Some(now);
        self.backoffs.retain(|_, (until, _)| *until > now);
    }

    /// What is to be told to the queue node at `address`, at most `room` requests; the rest waits for more room.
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
                // It may have begun to back off again.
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
