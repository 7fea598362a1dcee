//! Applies cluster-wide limits to a next hop: which connections and messages this node's share
//! allows, and what it reports to the allocator.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use pacing::Rank;
use proto::v1;
use tokio_util::sync::CancellationToken;

use super::{NextHopQueue, NextHopState};
use crate::attempt::DeliveryItem;
use crate::clock::now;

/// How often a transaction waiting for a permit rechecks its deadline and shutdown.
const PERMIT_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// See [`SendPermit::overdue`].
const ASSUME_SEEN_AFTER: Duration = Duration::from_secs(1);

/// The last site ID used in reports to the allocator. IDs are never reused.
static LAST_SITE_ID: AtomicU64 = AtomicU64::new(0);

/// Permission to start one transaction. On drop, reports to the allocator whether it was used.
pub(crate) struct SendPermit {
    /// The rate-limit permit. `None` if messages are not metered.
    permit: Option<(Arc<NextHopQueue>, pacing::Permit)>,
    is_sent: bool,
    is_answered: bool,
}

impl SendPermit {
    pub(crate) fn mark_sent(&mut self) {
        self.is_sent = true;
    }

    /// Completes once the host has been silent long enough to have seen the message. A stalled host
    /// must not tie up the pool's rate.
    pub(crate) async fn overdue(&self) {
        match self.permit.is_some() && !self.is_answered {
            true => Box::pin(tokio::time::sleep(ASSUME_SEEN_AFTER)).await,
            false => std::future::pending().await,
        }
    }

    /// Records that the host has seen the message.
    pub(crate) fn mark_answered(&mut self) {
        if let Some((next_hop, permit)) = self.permit.as_ref().filter(|_| !self.is_answered) {
            next_hop.state().share.mark_used(permit, now());
            next_hop.limits.report_needed.notify_one();
            self.is_answered = true;
        }
    }
}

impl Drop for SendPermit {
    fn drop(&mut self) {
        if self.is_sent {
            self.mark_answered();
        }
        if let Some((next_hop, permit)) = self.permit.take() {
            match self.is_sent {
                true => next_hop.state().share.mark_ended(permit, now()),
                false => next_hop.state().share.return_unused(permit, now()),
            }
            next_hop.limits.report_needed.notify_one();
        }
    }
}

/// Returns a tenant's permits that are not reserved for the connections in `asking`.
fn spare_permits(
    share: &pacing::Share,
    asking: &[(String, Rank)],
    tenant: &str,
    now: Instant,
) -> usize {
    let asked = asking.iter().filter(|(one, _)| one == tenant).count();
    (share.permits(tenant, now) as usize).saturating_sub(asked)
}

impl NextHopState {
    /// Returns whether connections need slots from the allocator: the next hop has limits, or all
    /// its mail belongs to limited tenants.
    pub(super) fn needs_slots(&self) -> bool {
        let rules = &self.terms.rules;
        let are_all_limited = || {
            let mut tenants = self.queue.tenants();
            !self.queue.is_empty() && tenants.all(|(tenant, ..)| rules.tenant(tenant).is_some())
        };
        self.terms.is_limited() || rules.limits_tenants() && are_all_limited()
    }

    /// Returns whether this next hop must be reported to the allocator.
    pub(super) fn is_reported(&self) -> bool {
        let rules = &self.terms.rules;
        let is_limited = |tenant: &str| rules.tenant(tenant).is_some();
        let has_limited = || self.queue.tenants().any(|(tenant, ..)| is_limited(tenant));
        let is_in_use = self.open > 0 || !self.queue.is_empty();
        self.terms.is_limited() && is_in_use
            || !self.share.is_settled()
            || !self.permit_waiters.is_empty()
            || rules.limits_tenants() && has_limited()
    }

    /// Returns whether there are more connections than this node's share allows.
    pub(super) fn exceeds_share(&self, now: Instant) -> bool {
        self.share.is_answered()
            && self.connections > self.share.keep_limit(now)
            && self.needs_slots()
    }

    /// Whether a transaction may begin, for a tenant that needs no permit or has one.
    pub(super) fn is_open(&self, now: Instant) -> bool {
        !self.terms.is_paused(now) && (!self.needs_slots() || self.share.is_valid(now))
    }

    /// Returns how many messages idle connections could start now.
    pub(super) fn ready(&self, now: Instant) -> usize {
        let ready = |(tenant, waiting, _): (&str, usize, Rank)| match self.terms.is_metered(tenant)
        {
            true => waiting.min(spare_permits(
                &self.share,
                &self.permit_waiters,
                tenant,
                now,
            )),
            false => waiting,
        };
        match self.is_open(now) {
            true => self.queue.tenants().map(ready).sum(),
            false => 0,
        }
    }

    fn demand(&mut self, provider: &str, now: Instant) -> v1::SiteDemand {
        let terms = &self.terms;
        let flow = |tenant: &str| v1::FlowDemand {
            tenant: tenant.to_owned(),
            weight: terms.rules.pacing.tenant(tenant).weight,
            limit: terms.rules.tenant(tenant).cloned(),
            metered: terms.is_metered(tenant),
            ..Default::default()
        };
        let mut flows: Vec<v1::FlowDemand> = Vec::new();
        let asking = self
            .permit_waiters
            .iter()
            .map(|(tenant, rank)| (&**tenant, 1, *rank));
        for (tenant, waiting, rank) in asking.chain(self.queue.tenants()) {
            match flows.iter_mut().find(|one| one.tenant == tenant) {
                Some(known) => known.waiting += waiting as u32,
                None => flows.push(v1::FlowDemand {
                    waiting: waiting as u32,
                    priority: rank.priority,
                    arrived_ms: rank.arrived_ms,
                    ..flow(tenant)
                }),
            }
        }
        self.share.report(&mut flows, flow, now);
        let busy = self.connections.saturating_sub(self.idle + self.dialing);
        let wanted = busy + self.queue.len() as u32;
        v1::SiteDemand {
            site: self.site,
            provider: provider.to_owned(),
            slow_start: terms.slow_start,
            limits: terms.limits.clone(),
            open: self.open,
            wanted: wanted.min(self.connections_max(now)),
            idle: self.idle + self.permit_waiters.len() as u32 + self.share.in_flight(),
            standing: self.connections.saturating_sub(self.dialing),
            accepted: std::mem::take(&mut self.accepted),
            flows,
        }
    }
}

impl NextHopQueue {
    fn send_permit(self: &Arc<Self>, permit: Option<pacing::Permit>) -> SendPermit {
        SendPermit {
            permit: permit.map(|permit| (self.clone(), permit)),
            is_sent: false,
            is_answered: false,
        }
    }

    /// Returns the next item that may start. A connection that `is_owed` a message gets one even if
    /// its slot is being reassigned. Otherwise slots could rotate faster than connections are
    /// established.
    pub(crate) fn next(
        self: &Arc<Self>,
        is_owed: bool,
        now: Instant,
    ) -> Option<(DeliveryItem, SendPermit)> {
        let mut guard = self.state();
        let state = &mut *guard;
        if !state.is_open(now) || !is_owed && state.exceeds_share(now) {
            return None;
        }
        let (terms, share, asking) = (&state.terms, &state.share, &state.permit_waiters);
        let may = |tenant: &str| {
            !terms.is_metered(tenant) || spare_permits(share, asking, tenant, now) > 0
        };
        let work = state.queue.pop(may)?.work;
        let permit = match state.terms.is_metered(work.tenant()) {
            true => state.share.take(work.tenant(), now),
            false => None,
        };
        if permit.is_none() {
            self.mark_changed(state);
        }
        drop(guard);
        Some((work, self.send_permit(permit)))
    }

    /// Waits for permission to start a further transaction for an item. Returns `None` after
    /// `max_wait` or on shutdown.
    pub(crate) async fn acquire_send_permit(
        self: &Arc<Self>,
        work: &DeliveryItem,
        max_wait: Duration,
        leaving: &CancellationToken,
    ) -> Option<SendPermit> {
        let (until, tenant) = (now() + max_wait, work.tenant());
        let asks = (tenant.to_owned(), super::rank(work));
        let mut is_asking = false;
        loop {
            let answered = self.allocator_responded.notified();
            {
                let (mut state, now) = (self.state(), now());
                let permit = match (state.is_open(now), state.terms.is_metered(tenant)) {
                    (false, _) => None,
                    (true, false) => Some(None),
                    (true, true) => state.share.take(tenant, now).map(Some),
                };
                let is_over = permit.is_some() || now >= until || leaving.is_cancelled();
                if is_over && is_asking {
                    let place = state.permit_waiters.iter().position(|one| *one == asks);
                    place.map(|place| state.permit_waiters.swap_remove(place));
                } else if !is_over && !is_asking {
                    state.permit_waiters.push(asks.clone());
                    self.mark_changed(&mut state);
                    is_asking = true;
                }
                drop(state);
                if is_over {
                    return permit.map(|permit| self.send_permit(permit));
                }
            }
            let _ = tokio::time::timeout(PERMIT_POLL_INTERVAL, answered).await;
        }
    }

    /// Returns whether connections count against a cluster-wide limit.
    pub(crate) fn needs_slots(&self) -> bool {
        self.state().needs_slots()
    }

    /// Returns whether there are more connections than this node's share allows.
    pub(crate) fn exceeds_share(&self, now: Instant) -> bool {
        self.state().exceeds_share(now)
    }

    /// Returns whether a connection task may open a socket. A task that `is_searching` for a
    /// responsive host continues even if its slot is being reassigned, since a new task would start
    /// with the same silent host.
    pub(crate) fn may_dial(&self, is_searching: bool, now: Instant) -> bool {
        let state = self.state();
        let has_slot = || match is_searching {
            true => state.share.is_valid(now),
            false => state.connections <= state.share.open_limit(now),
        };
        !state.terms.is_paused(now) && (!state.needs_slots() || has_slot())
    }

    /// Returns the provider's maximum messages per connection.
    pub(crate) fn messages_per_connection(&self) -> usize {
        let most = self.state().terms.messages_per_connection;
        most.filter(|most| *most > 0)
            .map_or(usize::MAX, |most| most as usize)
    }

    /// Returns this next hop's demand for the allocator. If there is none, gives up its share and
    /// returns `None`.
    pub(crate) fn demand(&self, now: Instant) -> Option<v1::SiteDemand> {
        let mut state = self.state();
        if !state.is_reported() {
            if std::mem::take(&mut state.site) != 0 {
                state.share.release();
            }
            return None;
        }
        if state.site == 0 {
            (state.site, state.accepted) = (LAST_SITE_ID.fetch_add(1, Ordering::Relaxed) + 1, 0);
        }
        Some(state.demand(&self.provider.key, now))
    }

    /// Applies the allocator's response to the report sent at `sent`.
    pub(crate) fn apply(&self, share: v1::SiteShare, sent: Instant, now: Instant) {
        let mut state = self.state();
        if state.site == share.site && state.share.apply(share, sent, now) {
            self.limits.report_needed.notify_one();
        }
        self.allocator_responded.notify_waiters();
    }

    /// Detaches the share after the stream to the allocator has ended.
    pub(crate) fn detach(&self) {
        self.state().share.detach();
    }

    /// Wakes idle connections that have work. Returns the number of new connections claimed.
    pub(crate) fn wake_connections(&self, now: Instant) -> usize {
        let mut state = self.state();
        let woken = match state.exceeds_share(now) {
            true => state.idle as usize,
            false => state.ready(now).min(state.idle as usize),
        };
        (0..woken).for_each(|_| self.wake.notify_one());
        let claimed = (0..).take_while(|_| state.claim(now)).count();
        if claimed > 0 {
            self.mark_changed(&mut state);
        }
        claimed
    }
}
