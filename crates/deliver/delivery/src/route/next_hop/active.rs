//! The next hops that have mail, connections or a rate-limit share. Only these few, of perhaps a
//! hundred thousand, are maintained several times a second.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use lease::PauseCause;
use pacing::millis;
use parking_lot::Mutex;
use proto::v1;
use v1::ConstraintKind as Kind;

use super::{NextHopQueue, NextHopState, WaitingItem};
use crate::attempt::DeliveryItem;
use crate::limits::{Flow, Provider, Seat};

/// A flow becomes slow once an item has waited this long, and is then limited to its share of the
/// leased items.
const SLOW_AFTER: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct ActiveNextHops(Mutex<Vec<Weak<NextHopQueue>>>);

impl ActiveNextHops {
    pub(super) fn add(&self, next_hop: Weak<NextHopQueue>) {
        self.0.lock().push(next_hop);
    }

    pub(crate) fn all(&self) -> Vec<Arc<NextHopQueue>> {
        self.0.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// Removes next hops with no mail, connection, rate-limit share or backoff shown in metrics.
    /// Returns the rest.
    pub(crate) fn sweep(&self, now: Instant) -> Vec<Arc<NextHopQueue>> {
        // Do not hold the list's lock here: a next hop takes it while holding its own.
        let all = std::mem::take(&mut *self.0.lock());
        let mut all: Vec<_> = all.iter().filter_map(Weak::upgrade).collect();
        all.retain(|next_hop| {
            let mut state = next_hop.state();
            let is_shown = next_hop.provider.is_named && state.pause_left(now).is_some();
            let is_busy = state.open > 0 || !state.queue.is_empty();
            state.is_active = is_shown || is_busy || state.site != 0 || state.is_reported();
            state.is_active
        });
        self.0.lock().extend(all.iter().map(Arc::downgrade));
        all
    }
}

/// An item that must go back to the shard's queue because of a pause or a full flow.
#[derive(Debug)]
pub(crate) struct Surplus {
    pub(crate) work: DeliveryItem,
    pub(crate) flow: Arc<Flow>,
    /// The provider that owns `flow`.
    pub(crate) provider: Arc<Provider>,
    /// The pause that blocks the item, or `None` if its flow is full.
    pub(crate) pause: Option<v1::Constraint>,
}

impl NextHopQueue {
    /// Marks the next hop active and, if needed, triggers a report to the allocator.
    pub(super) fn mark_changed(&self, state: &mut NextHopState) {
        let is_reported = state.site != 0 || state.is_reported();
        if (is_reported || !state.queue.is_empty())
            && !std::mem::replace(&mut state.is_active, true)
        {
            self.active.add(self.own.clone());
        }
        if is_reported {
            self.limits.report_needed.notify_one();
        }
    }

    /// Returns the pause that keeps an item in the shard's queue, if any.
    pub(super) fn blocking_pause(
        &self,
        state: &NextHopState,
        work: &DeliveryItem,
        now: Instant,
    ) -> Option<v1::Constraint> {
        let rules = Some(&state.terms.rules).filter(|rules| rules.has_pauses())?;
        rules.blocking_pause(
            &self.provider,
            (work.destination(), work.tenant(), work.class()),
            now,
        )
    }

    /// Removes and returns paused items and items that exceed their flow's capacity.
    pub(crate) fn trim(&self, now: Instant) -> Vec<Surplus> {
        let mut state = self.state();
        let mut queue = std::mem::take(&mut state.queue);
        for waiting in queue.iter().filter(|one| now >= one.since + SLOW_AFTER) {
            // Sender-routed mail is deferred rather than parked, which is only worthwhile under a
            // rate limit.
            let is_routed = state.terms.rules.is_routed_by_sender(waiting.work.tenant());
            if !is_routed || self.via.smart_hosts().is_empty() {
                waiting.seat.flow.set_slow();
                waiting.wide.iter().for_each(|seat| seat.flow.set_slow());
            }
        }
        let mut leaving: HashMap<*const Flow, usize> = HashMap::new();
        let mut is_surplus = |seat: &Seat| {
            seat.flow.is_overfull(0) && {
                let gone = leaving.entry(Arc::as_ptr(&seat.flow)).or_default();
                let goes = seat.flow.is_overfull(*gone);
                *gone += usize::from(goes);
                goes
            }
        };
        let mut causes = HashMap::new();
        let surplus = queue.extract(
            |WaitingItem {
                 work, seat, wide, ..
             }| {
                let pause = self.blocking_pause(&state, work, now);
                let (seat, provider) = match wide {
                    _ if pause.is_some() || is_surplus(seat) => (seat, &self.provider),
                    Some(wide) if is_surplus(wide) => (wide, self.limits.all_providers()),
                    _ => return false,
                };
                causes.insert(work.item, (seat.flow.clone(), provider.clone(), pause));
                true
            },
        );
        state.queue = queue;
        let surplus = surplus.into_iter().filter_map(|WaitingItem { work, .. }| {
            let (flow, provider, pause) = causes.remove(&work.item)?;
            Some(Surplus {
                work,
                flow,
                provider,
                pause,
            })
        });
        surplus.collect()
    }

    /// Wakes idle connections if no mail is waiting, so that they can close.
    pub(crate) fn wake_unused(&self) {
        let state = self.state();
        if state.queue.is_empty() {
            (0..state.idle).for_each(|_| self.wake.notify_one());
        }
    }

    /// Returns the number of connections, from before dialing until closed.
    pub(crate) fn open(&self) -> u32 {
        self.state().open
    }

    /// Whether mail for the destination has come lately.
    pub(crate) fn has_seen(&self, destination: &str) -> bool {
        self.state().destination_stats.contains_key(destination)
    }

    /// Returns a constraint if mail has waited a while and all connections are still dialing.
    pub(crate) fn dialing_constraint(&self, now: Instant) -> Option<v1::Constraint> {
        let state = self.state();
        let is_dialing = state.dialing > 0 && state.dialing >= state.connections;
        let has_waited = state.queue.iter().any(|one| now >= one.since + SLOW_AFTER);
        (is_dialing && has_waited).then(|| v1::Constraint {
            kind: Kind::HostsDown.into(),
            text: format!("still connecting to {}; no host has answered yet", self.via),
            ..Default::default()
        })
    }

    /// Returns the constraint that delays this next hop's mail, other than the pauses in
    /// [`crate::limits::Rules`].
    pub(crate) fn limiting_constraint(&self, now: Instant) -> Option<v1::Constraint> {
        let state = self.state();
        let constraint = |kind: Kind, text: &str, set_by: &str| v1::Constraint {
            kind: kind.into(),
            text: text.to_owned(),
            set_by: set_by.to_owned(),
            ..Default::default()
        };
        if let Some(pause) = state.pause_left(now) {
            let (kind, set_by) = match pause.cause {
                PauseCause::Asked => (Kind::ProviderPause, "the next hop's reply or its quota"),
                _ => (
                    Kind::HostsDown,
                    "failed attempts; `postroad queue retry` ends the pause",
                ),
            };
            return Some(v1::Constraint {
                left_ms: millis(pause.duration).into(),
                ..constraint(kind, &pause.text, set_by)
            });
        }
        if state.queue.is_empty() {
            return None;
        }
        if state.site != 0 && !state.share.is_valid(now) {
            let text = "the control group's leader hands out no share of the limits; `postroad status` shows whether it has one";
            return Some(constraint(Kind::NoAllocator, text, ""));
        }
        let most = state.connections_max(now);
        let is_full = state.connections >= most && state.idle == 0;
        state.share.binding_constraint().cloned().or_else(|| {
            let text = format!("this node's {most} connection(s) to these hosts are all in use; it opens more with success");
            let field = "spec.limits.connectionsPerSite of the DeliveryPool";
            is_full.then(|| constraint(Kind::Connections, &text, field))
        })
    }
}
