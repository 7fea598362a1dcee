//! Gives items whose route is known to the queues of their next hops, and starts connections for
//! them.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Instant;

use lease::{AttemptStopReason, ItemId, LeasePause};
use parking_lot::Mutex;
use proto::v1;

use crate::attempt::DeliveryItem;
use crate::clock::now;
use crate::lifecycle::NodeLifecycle;
use crate::limits::connections::ConnectionLimiter;
use crate::limits::parking::LanePauser;
use crate::live_config::LiveConfig;
use crate::notice::{LeaseCommandSender, LeaseTaskCommand};
use crate::outcome::DeliveryResultReporter;
use crate::route;
use crate::route::lookup::MxSiteResolver;
use crate::route::next_hop::{EnqueueOutcome, NextHopQueue};
use crate::route::next_hops::NextHopRegistry;
use crate::route::resolve::RouteKey;
use crate::route::site::MxHostSetCache;
use crate::route::sources::SourceAvailability;

/// Assigns routed items to next-hop queues and starts connections.
pub(crate) struct NextHopDispatcher {
    pub(crate) configured: Arc<LiveConfig>,
    pub(crate) lifecycle: NodeLifecycle,
    pub(crate) notices: LeaseCommandSender,
    pub(crate) outcomes: Arc<DeliveryResultReporter>,
    pub(crate) next_hops: Arc<NextHopRegistry>,
    pub(crate) sites: Arc<MxHostSetCache>,
    pub(crate) lookup: Arc<MxSiteResolver>,
    pub(crate) parking: Arc<LanePauser>,
    pub(crate) connections: Arc<ConnectionLimiter>,
    pub(crate) sources: SourceAvailability,
    /// Items waiting for an MX lookup, by domain.
    pub(crate) pending_lookups: Mutex<HashMap<String, Vec<DeliveryItem>>>,
    /// Number of queue shards. The items that this node requests for a destination are divided
    /// among them.
    pub(crate) shards: AtomicU32,
}

impl NextHopDispatcher {
    /// Enqueues an item at the next hop for the route `via`.
    pub(crate) fn enqueue_by_route(self: &Arc<Self>, work: DeliveryItem, via: RouteKey) {
        let domain = match &via {
            RouteKey::Mx(domain) if route::parse_address_literal(domain).is_none() => domain,
            _ => return self.enqueue_at_next_hop(work, &self.next_hops.get(via)),
        };
        if let Some(site) = self.sites.get_if_fresh(domain, now()) {
            return self.enqueue_at_next_hop(work, &self.next_hops.get(RouteKey::Site(site)));
        }
        // If the domain's last MX lookup found no hosts, queue the item at the domain's own next
        // hop. Its next connection attempt repeats the lookup.
        let own = self.next_hops.get_existing(&via);
        if let Some(next_hop) = own.filter(|_| self.sites.get_even_if_stale(domain).is_none()) {
            return self.enqueue_at_next_hop(work, &next_hop);
        }
        let tenant = work.tenant().to_owned();
        match self.pending_lookups.lock().entry(domain.clone()) {
            Entry::Occupied(waiting) => return waiting.into_mut().push(work),
            Entry::Vacant(first) => first.insert(vec![work]),
        };
        self.lifecycle.tasks.spawn(
            self.clone()
                .resolve_and_enqueue_waiting(domain.clone(), tenant),
        );
    }

    async fn resolve_and_enqueue_waiting(self: Arc<Self>, domain: String, tenant: String) {
        let next_hop = self.resolve_next_hop(&domain, &tenant).await;
        let waiting = self.pending_lookups.lock().remove(&domain);
        self.move_items_to_next_hop(waiting.unwrap_or_default(), &next_hop);
    }

    /// Resolves a domain for a tenant's mail, and returns its next-hop queue.
    pub(crate) async fn resolve_next_hop(&self, domain: &str, tenant: &str) -> Arc<NextHopQueue> {
        let found = self
            .lifecycle
            .draining
            .run_until_cancelled(self.lookup.resolve_mx_and_tls_policy(domain, tenant))
            .await;
        let Some(site) = found.flatten() else {
            // No MX hosts were found. Use the domain's own next-hop queue, which reports the lookup
            // error and never connects.
            self.sites.mark_no_hosts(domain);
            return self.next_hops.get(RouteKey::Mx(domain.to_owned()));
        };
        let next_hop = self.next_hops.get(RouteKey::Site(Arc::new(site)));
        if let RouteKey::Site(site) = &next_hop.route {
            self.sites.insert(domain, site.clone(), now());
        }
        next_hop
    }

    /// Returns the item if `via` is still valid. If its domain's TLS requirements have changed,
    /// reroutes it and returns `None`.
    pub(crate) fn reroute_if_stale(
        &self,
        work: DeliveryItem,
        via: &RouteKey,
    ) -> Option<DeliveryItem> {
        let RouteKey::Site(site) = via else {
            return Some(work);
        };
        let Some(latest) = self.sites.get_if_superseded(&work.recipient_domain(), site) else {
            return Some(work);
        };
        self.move_items_to_next_hop(vec![work], &self.next_hops.get(RouteKey::Site(latest)));
        None
    }

    pub(crate) fn move_items_to_next_hop(
        &self,
        items: Vec<DeliveryItem>,
        next_hop: &Arc<NextHopQueue>,
    ) {
        for work in items {
            if self.outcomes.admit_or_release(work.item) {
                self.enqueue_at_next_hop(work, next_hop);
            }
        }
    }

    /// Enqueues an item on the route of `next_hop`, from whichever source address suits it now.
    fn enqueue_at_next_hop(&self, work: DeliveryItem, next_hop: &Arc<NextHopQueue>) {
        match self.sources_for(&next_hop.route) {
            Some(sources) => self.enqueue_at_best_source(work, next_hop, &sources),
            None if next_hop.source.is_none() => self.enqueue_at_chosen_next_hop(work, next_hop),
            None => {
                let without_source = self.next_hops.get(next_hop.route.clone());
                self.enqueue_at_chosen_next_hop(work, &without_source);
            }
        }
    }

    pub(super) fn enqueue_at_chosen_next_hop(
        &self,
        work: DeliveryItem,
        next_hop: &Arc<NextHopQueue>,
    ) {
        let destination = work.destination();
        let shards = self.shards.load(Ordering::Relaxed);
        if let Some(mut items) = next_hop.update_lease_window(destination, shards, now()) {
            if next_hop.source.is_some() {
                items = (self.next_hops).combined_lease_window(&next_hop.route, destination);
            }
            self.notices.send(LeaseTaskCommand::SetItemWindow(
                destination.to_string(),
                items,
            ));
        }
        match next_hop.enqueue(work, now()) {
            EnqueueOutcome::Waits => {}
            EnqueueOutcome::NeedsConnection => self.connections.start_connection(next_hop),
            EnqueueOutcome::Dead(work, left) => {
                self.report_backoff_to_queue(next_hop, work.destination(), &left);
                self.defer_for_backoff(next_hop, *work, &left);
            }
            EnqueueOutcome::Excess(surplus) => self.parking.release_excess_item(next_hop, *surplus),
        }
    }

    /// Returns an item unattempted because its next hop is in backoff. It is not leased again until
    /// the backoff ends. If other mail for the destination may take another route, the item is
    /// deferred individually, with the reason. If the pool has other source addresses, the item
    /// moves to one of them instead.
    pub(crate) fn defer_for_backoff(
        &self,
        next_hop: &Arc<NextHopQueue>,
        work: DeliveryItem,
        pause: &LeasePause,
    ) {
        if self.has_other_sources(next_hop) {
            return self.move_items_to_next_hop(vec![work], next_hop);
        }
        if !self.has_alternate_routes(&next_hop.route) {
            return self
                .outcomes
                .abandon_attempt(work.item, AttemptStopReason::Fenced);
        }
        next_hop.mark_for_retry_on_recovery(&work);
        // RFC 3463 X.4.1: no answer from host.
        self.outcomes
            .defer_without_attempt(work, "4.4.1", &pause.text);
    }

    /// Tells the queue that a destination is in backoff, unless some of its mail may take another
    /// route or source address.
    pub(crate) fn report_backoff_to_queue(
        &self,
        next_hop: &NextHopQueue,
        destination: &str,
        pause: &LeasePause,
    ) {
        if !self.has_other_sources(next_hop) {
            self.report_backoff_of_all_sources(next_hop, destination, pause);
        }
    }

    /// Tells the queue that a destination is in backoff for every source address, unless some of
    /// its mail may take another route.
    pub(crate) fn report_backoff_of_all_sources(
        &self,
        next_hop: &NextHopQueue,
        destination: &str,
        pause: &LeasePause,
    ) {
        if !self.has_alternate_routes(&next_hop.route) {
            let destination = destination.to_owned();
            self.notices
                .send(LeaseTaskCommand::Busy(destination, pause.clone()));
        }
    }

    /// Returns whether mail for one destination may take different routes, because routes depend on
    /// the sender or `delivery.catch` captures only some recipients.
    fn has_alternate_routes(&self, via: &RouteKey) -> bool {
        self.configured.is_catch_enabled()
            || (!matches!(via, RouteKey::Fixed(_)) && self.configured.routes_by_sender())
    }

    /// Returns paused or excess items to the queue, resumes paused lanes, and starts connections as
    /// limits allow. Runs several times a second and whenever pauses change.
    pub(crate) fn enforce_limits_and_pauses(&self, now: Instant) {
        if self.lifecycle.draining.is_cancelled() {
            // A closing connection may have requeued its item.
            self.release_waiting_items();
        }
        // Clear the flag. Next hops that still wait for the node's connection limit set it again
        // below.
        self.connections
            .has_waiting_next_hop
            .store(false, Ordering::Relaxed);
        let active = self.next_hops.active.remove_inactive(now);
        let withdrawn = self.outcomes.leased().waiting_withdrawn_items();
        for next_hop in &active {
            if !withdrawn.is_empty() {
                for work in next_hop.remove_waiting_items(&withdrawn) {
                    self.outcomes
                        .abandon_attempt(work.item, AttemptStopReason::Fenced);
                }
            }
            self.move_mail_to_better_sources(next_hop, now);
            for surplus in next_hop.take_excess_items(now) {
                self.parking.release_excess_item(next_hop, surplus);
            }
            (0..next_hop.wake_and_reserve_connections(now))
                .for_each(|_| self.connections.start_connection(next_hop));
        }
        if self
            .connections
            .has_waiting_next_hop
            .load(Ordering::Relaxed)
        {
            active
                .iter()
                .for_each(|next_hop| next_hop.wake_idle_connections());
        }
        self.parking.resume_ready_lanes(now);
        self.resume_lanes_waiting_for_source();
    }

    /// Returns the items on this node that are waiting for a rate limit.
    pub(crate) fn rate_limited_items(&self, now: Instant) -> v1::LimitedItems {
        let mut all = BTreeMap::new();
        for next_hop in self.next_hops.active.all() {
            next_hop.collect_rate_limited_items(&mut all, now);
        }
        let groups = all.into_iter().map(|(limit, items)| v1::LimitedGroup {
            limit,
            items: items.into_iter().map(ItemId::to_wire).collect(),
        });
        v1::LimitedItems {
            groups: groups.collect(),
        }
    }

    /// Releases all items that no connection has started.
    pub(crate) fn release_waiting_items(&self) {
        let next_hops = self.next_hops.all();
        for work in next_hops.iter().flat_map(|next_hop| next_hop.drain()) {
            self.outcomes
                .abandon_attempt(work.item, AttemptStopReason::Fenced);
        }
    }
}
