//! Tracks the next hops that have mail, connections or a share of a cluster-wide limit. Only these
//! few, out of perhaps a hundred thousand, are maintained several times a second.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use proto::v1;
use v1::ConstraintKind as Kind;

use super::{NextHopQueue, NextHopState, WaitingItem};
use crate::attempt::DeliveryItem;
use crate::limits::{LeaseCapacityGuard, Provider, TenantProviderFlow};

/// Once an item has waited this long for a connection, its flow (the tenant's mail for that
/// provider) counts as slow and may hold only a limited part of the node's leased items.
const SLOW_CONNECTION_WAIT_THRESHOLD: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct ActiveNextHops(Mutex<Vec<Weak<NextHopQueue>>>);

impl ActiveNextHops {
    pub(super) fn add(&self, next_hop: Weak<NextHopQueue>) {
        self.0.lock().push(next_hop);
    }

    pub(crate) fn all(&self) -> Vec<Arc<NextHopQueue>> {
        self.0.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// Removes next hops that have no mail, no connections, no share of a cluster-wide limit and no
    /// backoff shown in metrics. Returns the remaining ones.
    pub(crate) fn remove_inactive(&self, now: Instant) -> Vec<Arc<NextHopQueue>> {
        // Do not hold the list's lock here: a next hop takes it while holding its own.
        let all = std::mem::take(&mut *self.0.lock());
        let mut all: Vec<_> = all.iter().filter_map(Weak::upgrade).collect();
        all.retain(|next_hop| {
            let mut state = next_hop.state();
            let is_shown =
                next_hop.provider.has_own_metrics && state.remaining_backoff(now).is_some();
            let is_busy = state.open > 0 || !state.queue.is_empty();
            state.is_active =
                is_shown || is_busy || state.report_id != 0 || state.needs_demand_report();
            state.is_active
        });
        self.0.lock().extend(all.iter().map(Arc::downgrade));
        all
    }
}

/// An item that must be returned to the queue, because it is paused or its tenant already has too
/// many leased items for the provider.
#[derive(Debug)]
pub(crate) struct ExcessItem {
    pub(crate) work: DeliveryItem,
    pub(crate) flow: Arc<TenantProviderFlow>,
    /// The provider (group of next hops that are throttled together) whose leased-item accounting
    /// `flow` belongs to.
    pub(crate) provider: Arc<Provider>,
    /// The pause that blocks the item, or `None` if the item exceeds the limit on leased items for
    /// its tenant and provider.
    pub(crate) pause: Option<v1::Constraint>,
}

impl NextHopQueue {
    /// Adds the next hop to the active list and, if cluster-wide limits apply, triggers a demand
    /// report to their allocator.
    pub(super) fn mark_active_and_request_report(&self, state: &mut NextHopState) {
        let is_reported = state.report_id != 0 || state.needs_demand_report();
        if (is_reported || !state.queue.is_empty())
            && !std::mem::replace(&mut state.is_active, true)
        {
            self.active.add(self.weak_self.clone());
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
        let rules = Some(&state.effective_limits.rules).filter(|rules| rules.has_pauses())?;
        rules.blocking_pause(
            &self.provider,
            (work.destination(), work.tenant(), work.traffic_class()),
            now,
        )
    }

    /// Returns whether a pause or a backoff keeps an item out of this next hop's queue.
    pub(crate) fn is_paused_or_in_backoff(&self, work: &DeliveryItem, now: Instant) -> bool {
        let state = self.state();
        self.blocking_pause(&state, work, now).is_some() || state.remaining_backoff(now).is_some()
    }

    /// Removes and returns the waiting items that are paused or exceed their tenant's limit on
    /// leased items.
    pub(crate) fn take_excess_items(&self, now: Instant) -> Vec<ExcessItem> {
        let mut state = self.state();
        let mut queue = std::mem::take(&mut state.queue);
        for waiting in queue
            .iter()
            .filter(|one| now >= one.since + SLOW_CONNECTION_WAIT_THRESHOLD)
        {
            // Do not mark sender-routed smart host mail as slow. Its excess items are deferred one
            // by one instead of having their lane paused, which is only worthwhile under a rate
            // limit.
            let is_routed = state
                .effective_limits
                .rules
                .is_routed_by_sender(waiting.work.tenant());
            if !is_routed || self.route.smart_hosts().is_empty() {
                waiting.seat.flow.mark_waiting_for_connections();
                waiting
                    .global_seat
                    .iter()
                    .for_each(|seat| seat.flow.mark_waiting_for_connections());
            }
        }
        let mut leaving: HashMap<*const TenantProviderFlow, usize> = HashMap::new();
        let mut is_surplus = |seat: &LeaseCapacityGuard| {
            seat.flow.exceeds_leased_item_limit(0) && {
                let gone = leaving.entry(Arc::as_ptr(&seat.flow)).or_default();
                let goes = seat.flow.exceeds_leased_item_limit(*gone);
                *gone += usize::from(goes);
                goes
            }
        };
        let mut causes = HashMap::new();
        let surplus = queue.remove_matching(
            |WaitingItem {
                 work,
                 seat,
                 global_seat: wide,
                 ..
             }| {
                let pause = self.blocking_pause(&state, work, now);
                let (seat, provider) = match wide {
                    _ if pause.is_some() || is_surplus(seat) => (seat, &self.provider),
                    Some(wide) if is_surplus(wide) => (wide, self.limits.catch_all_provider()),
                    _ => return false,
                };
                causes.insert(work.item, (seat.flow.clone(), provider.clone(), pause));
                true
            },
        );
        state.queue = queue;
        let surplus = surplus.into_iter().filter_map(|WaitingItem { work, .. }| {
            let (flow, provider, pause) = causes.remove(&work.item)?;
            Some(ExcessItem {
                work,
                flow,
                provider,
                pause,
            })
        });
        surplus.collect()
    }

    /// Wakes idle connections if no mail is waiting, so that they can close.
    pub(crate) fn wake_idle_connections(&self) {
        let state = self.state();
        if state.queue.is_empty() {
            (0..state.idle).for_each(|_| self.wake.notify_one());
        }
    }

    /// Returns the number of connections, from before dialing until closed.
    pub(crate) fn open_connections(&self) -> u32 {
        self.state().open
    }

    /// Returns whether this next hop has recently had mail for `destination`.
    pub(crate) fn recently_had_mail_for(&self, destination: &str) -> bool {
        self.state().destination_stats.contains_key(destination)
    }

    /// Returns a constraint if mail has waited a while and all connections are still dialing.
    pub(crate) fn still_connecting_constraint(&self, now: Instant) -> Option<v1::Constraint> {
        let state = self.state();
        let is_dialing = state.dialing > 0 && state.dialing >= state.connections;
        let has_waited = state
            .queue
            .iter()
            .any(|one| now >= one.since + SLOW_CONNECTION_WAIT_THRESHOLD);
        (is_dialing && has_waited).then(|| v1::Constraint {
            kind: Kind::HostsDown.into(),
            text: format!(
                "still connecting to {}; no host has answered yet",
                self.route
            ),
            ..Default::default()
        })
    }

    /// Returns the constraint that delays this next hop's mail, other than the pauses in
    /// [`crate::limits::LimitRules`].
    pub(crate) fn limiting_constraint(&self, now: Instant) -> Option<v1::Constraint> {
        let state = self.state();
        let constraint = |kind: Kind, text: &str, set_by: &str| v1::Constraint {
            kind: kind.into(),
            text: text.to_owned(),
            set_by: set_by.to_owned(),
            ..Default::default()
        };
        if let Some(backoff) = state.backoff_constraint(now) {
            return Some(backoff);
        }
        if state.queue.is_empty() {
            return None;
        }
        if state.report_id != 0 && !state.share.is_valid(now) {
            let text = "this node is waiting for the leader of the queue cluster to \
             assign it a share of the cluster-wide sending limits; run `postroad status` to check that the control group has a leader";
            return Some(constraint(Kind::NoAllocator, text, ""));
        }
        let max_connections = state.adaptive_connection_limit(now);
        let is_full = state.connections >= max_connections && state.idle == 0;
        state.share.bottleneck().cloned().or_else(|| {
            let text = format!(
                "all {max_connections} connection(s) from this node to the next hop are in \
                 use; more are opened as deliveries succeed"
            );
            let field = "spec.limits.connectionsPerSite of the DeliveryPool";
            is_full.then(|| constraint(Kind::Connections, &text, field))
        })
    }
}
