//! Applies cluster-wide limits to a next hop: which connections and messages this node's share
//! allows, and what it reports to the allocator.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use pacing::PriorityAndArrival;
use proto::v1;
use tokio_util::sync::CancellationToken;

use super::{NextHopQueue, NextHopState};
use crate::attempt::DeliveryItem;
use crate::clock::now;

/// How often a transaction that waits for a rate-limit permit rechecks its deadline and the
/// shutdown signal.
const PERMIT_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Time after which a host that has not replied is assumed to have seen the message, for rate
/// limiting. See [`SendPermit::wait_until_assumed_seen`].
const ASSUME_SEEN_AFTER: Duration = Duration::from_secs(1);

/// The last ID assigned to a next hop in demand reports to the allocator of cluster-wide limits.
/// IDs are never reused.
static LAST_SITE_ID: AtomicU64 = AtomicU64::new(0);

/// Permission to start one SMTP transaction under the cluster-wide rate limits. On drop, reports to
/// the allocator whether it was used.
pub(crate) struct SendPermit {
    /// The rate-limit permit and its next hop. `None` if no message rate limit applies.
    permit: Option<(Arc<NextHopQueue>, pacing::MessagePermit)>,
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
    pub(crate) async fn wait_until_assumed_seen(&self) {
        if self.permit.is_some() && !self.is_answered {
            Box::pin(tokio::time::sleep(ASSUME_SEEN_AFTER)).await
        } else {
            std::future::pending().await
        }
    }

    /// Records that the host has seen the message.
    pub(crate) fn mark_answered(&mut self) {
        if let Some((next_hop, permit)) = self.permit.as_ref().filter(|_| !self.is_answered) {
            next_hop.state().share.mark_permit_used(permit, now());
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
                next_hop.state().share.mark_transaction_ended(permit, now())
            } else {
                next_hop.state().share.return_unused_permit(permit, now())
            }
            next_hop.limits.report_needed.notify_one();
        }
    }
}

/// Returns how many of a tenant's rate-limit permits are not reserved for the waiting connections
/// in `waiters`.
fn unreserved_permit_count(
    share: &pacing::NodeLimitShare,
    waiters: &[(String, PriorityAndArrival)],
    tenant: &str,
    now: Instant,
) -> usize {
    let reserved = waiters.iter().filter(|(one, _)| one == tenant).count();
    (share.available_permits(tenant, now) as usize).saturating_sub(reserved)
}

impl NextHopState {
    /// Returns whether connections count against a cluster-wide limit: either the next hop has
    /// limits, or all its mail belongs to tenants with limits.
    pub(super) fn has_cluster_limit(&self) -> bool {
        let rules = &self.effective_limits.rules;
        let are_all_limited = || {
            let mut tenants = self.queue.tenant_backlogs();
            !self.queue.is_empty()
                && tenants.all(|(tenant, ..)| rules.tenant_limit(tenant).is_some())
        };
        self.effective_limits.needs_connection_grants()
            || rules.has_tenant_limits() && are_all_limited()
    }

    /// Returns whether this next hop must be included in demand reports to the allocator of
    /// cluster-wide limits.
    pub(super) fn needs_demand_report(&self) -> bool {
        let rules = &self.effective_limits.rules;
        let is_limited = |tenant: &str| rules.tenant_limit(tenant).is_some();
        let has_limited = || {
            self.queue
                .tenant_backlogs()
                .any(|(tenant, ..)| is_limited(tenant))
        };
        let is_in_use = self.open > 0 || !self.queue.is_empty();
        self.effective_limits.needs_connection_grants() && is_in_use
            || !self.share.has_no_permits()
            || !self.permit_waiters.is_empty()
            || rules.has_tenant_limits() && has_limited()
    }

    /// Returns whether this node has more connections than its share of the cluster-wide connection
    /// limit allows.
    pub(super) fn exceeds_connection_share(&self, now: Instant) -> bool {
        self.share.has_allocator_responded()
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
        let ready = |(tenant, waiting, _): (&str, usize, PriorityAndArrival)| {
            if self.effective_limits.needs_rate_permit(tenant) {
                waiting.min(unreserved_permit_count(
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
            self.queue.tenant_backlogs().map(ready).sum()
        } else {
            0
        }
    }

    fn build_demand_report(&mut self, provider: &str, now: Instant) -> v1::SiteDemand {
        let terms = &self.effective_limits;
        let flow = |tenant: &str| v1::FlowDemand {
            tenant: tenant.to_owned(),
            weight: terms.rules.pacing.settings_for_tenant(tenant).weight,
            limit: terms.rules.tenant_limit(tenant).cloned(),
            metered: terms.needs_rate_permit(tenant),
            ..Default::default()
        };
        let mut flows: Vec<v1::FlowDemand> = Vec::new();
        let waiters = self
            .permit_waiters
            .iter()
            .map(|(tenant, rank)| (&**tenant, 1, *rank));
        for (tenant, waiting, rank) in waiters.chain(self.queue.tenant_backlogs()) {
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
        self.share.add_permit_usage_to_report(&mut flows, flow, now);
        let busy = self.connections.saturating_sub(self.idle + self.dialing);
        let wanted = busy + self.queue.len() as u32;
        v1::SiteDemand {
            site: self.report_id,
            provider: provider.to_owned(),
            slow_start: terms.slow_start,
            limits: terms.limits.clone(),
            open: self.open,
            wanted: wanted.min(self.adaptive_connection_limit(now)),
            idle: self.idle + self.permit_waiters.len() as u32 + self.share.in_flight_permits(),
            standing: self.connections.saturating_sub(self.dialing),
            accepted: std::mem::take(&mut self.accepted),
            flows,
        }
    }
}

impl NextHopQueue {
    fn wrap_rate_permit(self: &Arc<Self>, permit: Option<pacing::MessagePermit>) -> SendPermit {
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
    pub(crate) fn take_next_sendable_item(
        self: &Arc<Self>,
        in_grace_period: bool,
        now: Instant,
    ) -> Option<(DeliveryItem, SendPermit)> {
        let mut guard = self.state();
        let state = &mut *guard;
        if !state.may_send(now) || !in_grace_period && state.exceeds_connection_share(now) {
            return None;
        }
        let (terms, share, waiters) =
            (&state.effective_limits, &state.share, &state.permit_waiters);
        let may = |tenant: &str| {
            !terms.needs_rate_permit(tenant)
                || unreserved_permit_count(share, waiters, tenant, now) > 0
        };
        let work = state.queue.pop(may)?.work;
        let permit = if state.effective_limits.needs_rate_permit(work.tenant()) {
            state.share.take_permit(work.tenant(), now)
        } else {
            None
        };
        if permit.is_none() {
            self.mark_active_and_request_report(state);
        }
        drop(guard);
        Some((work, self.wrap_rate_permit(permit)))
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
        let waiter = (tenant.to_owned(), super::scheduling_rank(work));
        let mut is_waiting = false;
        loop {
            let answered = self.allocator_responded.notified();
            {
                let (mut state, now) = (self.state(), now());
                let permit = match (
                    state.may_send(now),
                    state.effective_limits.needs_rate_permit(tenant),
                ) {
                    (false, _) => None,
                    (true, false) => Some(None),
                    (true, true) => state.share.take_permit(tenant, now).map(Some),
                };
                let is_over = permit.is_some() || now >= until || draining.is_cancelled();
                if is_over && is_waiting {
                    let place = state.permit_waiters.iter().position(|one| *one == waiter);
                    place.map(|place| state.permit_waiters.swap_remove(place));
                } else if !is_over && !is_waiting {
                    state.permit_waiters.push(waiter.clone());
                    self.mark_active_and_request_report(&mut state);
                    is_waiting = true;
                }
                drop(state);
                if is_over {
                    return permit.map(|permit| self.wrap_rate_permit(permit));
                }
            }
            let _ = tokio::time::timeout(PERMIT_POLL_INTERVAL, answered).await;
        }
    }

    /// Returns whether pauses and this node's share of any cluster-wide limit allow sending.
    pub(crate) fn may_send(&self, now: Instant) -> bool {
        self.state().may_send(now)
    }

    /// Returns whether connections count against a cluster-wide limit.
    pub(crate) fn has_cluster_limit(&self) -> bool {
        self.state().has_cluster_limit()
    }

    /// Returns whether this node has more connections than its share of the cluster-wide connection
    /// limit allows.
    pub(crate) fn exceeds_connection_share(&self, now: Instant) -> bool {
        self.state().exceeds_connection_share(now)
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
    pub(crate) fn demand_for_allocator(&self, now: Instant) -> Option<v1::SiteDemand> {
        let mut state = self.state();
        if !state.needs_demand_report() {
            if std::mem::take(&mut state.report_id) != 0 {
                state.share.release_all();
            }
            return None;
        }
        if state.report_id == 0 {
            (state.report_id, state.accepted) =
                (LAST_SITE_ID.fetch_add(1, Ordering::Relaxed) + 1, 0);
        }
        Some(state.build_demand_report(&self.provider.provider_key, now))
    }

    /// Applies the share of cluster-wide limits that the allocator granted in response to the
    /// report sent at `sent`.
    pub(crate) fn apply_granted_limit_share(
        &self,
        share: v1::SiteShare,
        sent: Instant,
        now: Instant,
    ) {
        let mut state = self.state();
        if state.report_id == share.site && state.share.apply_allocation(share, sent, now) {
            self.limits.report_needed.notify_one();
        }
        self.allocator_responded.notify_waiters();
    }

    /// Detaches this node's share of the cluster-wide limits from the allocator stream, which has
    /// ended.
    pub(crate) fn detach_from_allocator(&self) {
        self.state().share.on_allocator_disconnected();
    }

    /// Wakes idle connections that have work. Returns how many new connections the caller must
    /// start.
    pub(crate) fn wake_and_reserve_connections(&self, now: Instant) -> usize {
        let mut state = self.state();
        let woken = if state.exceeds_connection_share(now) {
            state.idle as usize
        } else {
            state.sendable_count(now).min(state.idle as usize)
        };
        (0..woken).for_each(|_| self.wake.notify_one());
        let claimed = (0..).take_while(|_| state.reserve_connection(now)).count();
        if claimed > 0 {
            self.mark_active_and_request_report(&mut state);
        }
        claimed
    }
}
