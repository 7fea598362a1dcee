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

/// How often a transaction that waits for a rate-limit permit rechecks its deadline and the
/// shutdown signal.
const PERMIT_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Time after which a host that has not replied is assumed to have seen the message, for rate
/// limiting. See [`SendPermit::overdue`].
const ASSUME_SEEN_AFTER: Duration = Duration::from_secs(1);

/// The last ID assigned to a next hop in demand reports to the allocator of cluster-wide limits.
/// IDs are never reused.
static LAST_SITE_ID: AtomicU64 = AtomicU64::new(0);

/// Permission to start one SMTP transaction under the cluster-wide rate limits. On drop, reports to
/// the allocator whether it was used.
pub(crate) struct SendPermit {
    /// The rate-limit permit and its next hop. `None` if no message rate limit applies.
    permit: Option<(Arc<NextHopQueue>, pacing::Permit)>,
    is_sent: bool,
    is_answered: bool,
}

impl SendPermit {
    pub(crate) fn mark_sent(&mut self) {
        self.is_sent = true;
    }

    /// Completes once the host has been silent for so long that the message is assumed to have
    /// reached it. This keeps a stalled host from tying up the pool's rate limit. Never completes
    /// without a rate limit or after a reply.
    pub(crate) async fn overdue(&self) {
        if self.permit.is_some() && !self.is_answered {
            Box::pin(tokio::time::sleep(ASSUME_SEEN_AFTER)).await
        } else {
            std::future::pending().await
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
            if self.is_sent {
                next_hop.state().share.mark_ended(permit, now())
            } else {
                next_hop.state().share.return_unused(permit, now())
            }
            next_hop.limits.report_needed.notify_one();
        }
    }
}

/// Returns how many of a tenant's rate-limit permits are not reserved for the waiting connections
/// in `waiters`.
fn spare_permits(
    share: &pacing::Share,
    waiters: &[(String, Rank)],
    tenant: &str,
    now: Instant,
) -> usize {
    let reserved = waiters.iter().filter(|(one, _)| one == tenant).count();
    (share.permits(tenant, now) as usize).saturating_sub(reserved)
}

impl NextHopState {
    /// Returns whether connections count against a cluster-wide limit: either the next hop has
    /// limits, or all its mail belongs to tenants with limits.
    pub(super) fn has_cluster_limit(&self) -> bool {
        let rules = &self.effective_limits.rules;
        let are_all_limited = || {
            let mut tenants = self.queue.tenants();
            !self.queue.is_empty() && tenants.all(|(tenant, ..)| rules.tenant(tenant).is_some())
        };
        self.effective_limits.is_limited() || rules.limits_tenants() && are_all_limited()
    }

    /// Returns whether this next hop must be included in demand reports to the allocator of
    /// cluster-wide limits.
    pub(super) fn is_reported(&self) -> bool {
        let rules = &self.effective_limits.rules;
        let is_limited = |tenant: &str| rules.tenant(tenant).is_some();
        let has_limited = || self.queue.tenants().any(|(tenant, ..)| is_limited(tenant));
        let is_in_use = self.open > 0 || !self.queue.is_empty();
        self.effective_limits.is_limited() && is_in_use
            || !self.share.has_no_permits()
            || !self.permit_waiters.is_empty()
            || rules.limits_tenants() && has_limited()
    }

    /// Returns whether this node has more connections than its share of the cluster-wide connection
    /// limit allows.
    pub(super) fn exceeds_share(&self, now: Instant) -> bool {
        self.share.is_answered()
            && self.connections > self.share.max_kept_connections(now)
            && self.has_cluster_limit()
    }

    /// Returns whether transactions may start: the provider is not paused, and this node's share of
    /// any cluster-wide limit is valid. A tenant may additionally need a rate-limit permit.
    pub(super) fn may_send(&self, now: Instant) -> bool {
        !self.effective_limits.is_paused(now)
            && (!self.has_cluster_limit() || self.share.is_valid(now))
    }

    /// Returns how many messages idle connections could start now.
    pub(super) fn sendable_count(&self, now: Instant) -> usize {
        let ready = |(tenant, waiting, _): (&str, usize, Rank)| {
            if self.effective_limits.is_metered(tenant) {
                waiting.min(spare_permits(
                    &self.share,
                    &self.permit_waiters,
                    tenant,
                    now,
                ))
            } else {
                waiting
            }
        };
        if self.may_send(now) {
            self.queue.tenants().map(ready).sum()
        } else {
            0
        }
    }

    fn demand(&mut self, provider: &str, now: Instant) -> v1::SiteDemand {
        let terms = &self.effective_limits;
        let flow = |tenant: &str| v1::FlowDemand {
            tenant: tenant.to_owned(),
            weight: terms.rules.pacing.tenant(tenant).weight,
            limit: terms.rules.tenant(tenant).cloned(),
            metered: terms.is_metered(tenant),
            ..Default::default()
        };
        let mut flows: Vec<v1::FlowDemand> = Vec::new();
        let waiters = self
            .permit_waiters
            .iter()
            .map(|(tenant, rank)| (&**tenant, 1, *rank));
        for (tenant, waiting, rank) in waiters.chain(self.queue.tenants()) {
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
            site: self.report_id,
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

    /// Returns the next item that may be sent now, with its send permit.
    ///
    /// If `in_grace_period` is set, the connection is new and gets an item even if the node now
    /// exceeds its share of the connection limit. Otherwise that share could move between nodes
    /// faster than connections are established.
    pub(crate) fn next_sendable(
        self: &Arc<Self>,
        in_grace_period: bool,
        now: Instant,
    ) -> Option<(DeliveryItem, SendPermit)> {
        let mut guard = self.state();
        let state = &mut *guard;
        if !state.may_send(now) || !in_grace_period && state.exceeds_share(now) {
            return None;
        }
        let (terms, share, waiters) =
            (&state.effective_limits, &state.share, &state.permit_waiters);
        let may = |tenant: &str| {
            !terms.is_metered(tenant) || spare_permits(share, waiters, tenant, now) > 0
        };
        let work = state.queue.pop(may)?.work;
        let permit = if state.effective_limits.is_metered(work.tenant()) {
            state.share.take(work.tenant(), now)
        } else {
            None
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
        draining: &CancellationToken,
    ) -> Option<SendPermit> {
        let (until, tenant) = (now() + max_wait, work.tenant());
        let waiter = (tenant.to_owned(), super::rank(work));
        let mut is_waiting = false;
        loop {
            let answered = self.allocator_responded.notified();
            {
                let (mut state, now) = (self.state(), now());
                let permit = match (
                    state.may_send(now),
                    state.effective_limits.is_metered(tenant),
                ) {
                    (false, _) => None,
                    (true, false) => Some(None),
                    (true, true) => state.share.take(tenant, now).map(Some),
                };
                let is_over = permit.is_some() || now >= until || draining.is_cancelled();
                if is_over && is_waiting {
                    let place = state.permit_waiters.iter().position(|one| *one == waiter);
                    place.map(|place| state.permit_waiters.swap_remove(place));
                } else if !is_over && !is_waiting {
                    state.permit_waiters.push(waiter.clone());
                    self.mark_changed(&mut state);
                    is_waiting = true;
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
    pub(crate) fn has_cluster_limit(&self) -> bool {
        self.state().has_cluster_limit()
    }

    /// Returns whether this node has more connections than its share of the cluster-wide connection
    /// limit allows.
    pub(crate) fn exceeds_share(&self, now: Instant) -> bool {
        self.state().exceeds_share(now)
    }

    /// Returns whether a connection task may open a socket under the current pauses and
    /// cluster-wide limits.
    ///
    /// A task that `is_searching` for a responsive host may continue even if the node's share of
    /// the connection limit has shrunk, since a new task would start again with the same
    /// unresponsive host.
    pub(crate) fn may_dial(&self, is_searching: bool, now: Instant) -> bool {
        let state = self.state();
        let has_slot = || {
            if is_searching {
                state.share.is_valid(now)
            } else {
                state.connections <= state.share.max_open_connections(now)
            }
        };
        !state.effective_limits.is_paused(now) && (!state.has_cluster_limit() || has_slot())
    }

    /// Returns the provider's maximum messages per connection.
    pub(crate) fn messages_per_connection(&self) -> usize {
        let limit = self.state().effective_limits.messages_per_connection;
        limit
            .filter(|limit| *limit > 0)
            .map_or(usize::MAX, |limit| limit as usize)
    }

    /// Returns this next hop's demand for the allocator of cluster-wide limits. If it has none,
    /// releases its share of those limits and returns `None`.
    pub(crate) fn demand(&self, now: Instant) -> Option<v1::SiteDemand> {
        let mut state = self.state();
        if !state.is_reported() {
            if std::mem::take(&mut state.report_id) != 0 {
                state.share.release();
            }
            return None;
        }
        if state.report_id == 0 {
            (state.report_id, state.accepted) =
                (LAST_SITE_ID.fetch_add(1, Ordering::Relaxed) + 1, 0);
        }
        Some(state.demand(&self.provider.provider_key, now))
    }

    /// Applies the share of cluster-wide limits that the allocator granted in response to the
    /// report sent at `sent`.
    pub(crate) fn apply_share(&self, share: v1::SiteShare, sent: Instant, now: Instant) {
        let mut state = self.state();
        if state.report_id == share.site && state.share.apply(share, sent, now) {
            self.limits.report_needed.notify_one();
        }
        self.allocator_responded.notify_waiters();
    }

    /// Detaches this node's share of the cluster-wide limits from the allocator stream, which has
    /// ended.
    pub(crate) fn detach_share(&self) {
        self.state().share.detach();
    }

    /// Wakes idle connections that have work. Returns how many new connections the caller must
    /// start.
    pub(crate) fn wake_connections(&self, now: Instant) -> usize {
        let mut state = self.state();
        let woken = if state.exceeds_share(now) {
            state.idle as usize
        } else {
            state.sendable_count(now).min(state.idle as usize)
        };
        (0..woken).for_each(|_| self.wake.notify_one());
        let claimed = (0..).take_while(|_| state.reserve_connection(now)).count();
        if claimed > 0 {
            self.mark_changed(&mut state);
        }
        claimed
    }
}
