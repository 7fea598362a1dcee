//! A next hop: destinations that share hosts, their waiting items and their connections.
//!
//! Each connection is a task that pulls from the next hop's queue. So messages need no task of
//! their own, and an open connection starts the next one immediately.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use lease::{Pause, PauseCause};
use pacing::{FairQueue, Rank, Share};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::attempt::DeliveryItem;
use crate::limits::window::ConnectionWindow;
use crate::limits::{EffectiveLimits, Flow, Limits, Provider, Seat};
use crate::route::resolve::RouteKey;

mod active;
mod destinations;
mod held;
mod limited;
mod pauses;
mod shared;
mod tenants;

pub(crate) use active::{ActiveNextHops, Surplus};
use destinations::DestinationStats;
use held::DeferredItems;
pub(crate) use shared::SendPermit;
use tenants::TenantRejections;

/// A cross-provider flow gets this many times the capacity of a single-provider flow, so that one
/// slow provider cannot use it all.
const GLOBAL_FLOW_MULTIPLIER: u32 = 6;
/// Minimum interval per next hop between log lines about rejections caused by this relay's setup.
const SETUP_LOG_INTERVAL: Duration = Duration::from_secs(600);
/// How long PIPELINING stays disabled for a next hop that advertises it but fails. Each retry
/// delays a message by a full reply timeout.
const NO_PIPELINING_DURATION: Duration = Duration::from_secs(3600);

/// The waiting items and connection state of one next hop.
#[derive(Debug)]
pub(crate) struct NextHopQueue {
    pub(crate) via: RouteKey,
    pub(crate) provider: Arc<Provider>,
    limits: Arc<Limits>,
    active: Arc<ActiveNextHops>,
    own: Weak<NextHopQueue>,
    state: Mutex<NextHopState>,
    /// Notified when the allocator responds.
    allocator_responded: Notify,
    /// One permit for each item that came while connections were idle.
    pub(crate) wake: Notify,
}

/// An item that waits for a connection.
#[derive(Debug)]
struct WaitingItem {
    work: DeliveryItem,
    seat: Seat,
    wide: Option<Seat>,
    since: Instant,
}

#[derive(Debug)]
struct NextHopState {
    queue: FairQueue<WaitingItem>,
    window: ConnectionWindow,
    /// Connection tasks that may still take items.
    connections: u32,
    /// `connections`, plus tasks whose socket is still closing.
    open: u32,
    dialing: u32,
    idle: u32,
    /// The end time and cause of the current backoff.
    paused: Option<(Instant, PauseCause, Arc<str>)>,
    tenants: TenantRejections,
    /// The destination that last rejected this relay's setup, since the next hop last gave a
    /// verdict on a message.
    last_rejecting_destination: Option<String>,
    /// When a setup rejection was last logged.
    setup_logged_at: Option<Instant>,
    /// PIPELINING is disabled until this time.
    no_pipelining_until: Option<Instant>,
    /// Whether a transaction has completed since the next hop was last found down.
    proven: bool,
    /// Whether the login is untested. Only one connection is opened until it succeeds, because
    /// twenty wrong passwords at once lock an account.
    login_untested: bool,
    held: DeferredItems,
    terms: EffectiveLimits,
    share: Share,
    /// This next hop's ID in reports to the allocator, or 0 if it is not reported.
    site: u64,
    /// Messages accepted since the last report.
    accepted: u32,
    /// Tenant and rank of each connection that has an item and is waiting for a rate-limit permit.
    permit_waiters: Vec<(String, Rank)>,
    /// Whether this next hop is listed in [`ActiveNextHops`].
    is_active: bool,
    last_used: Instant,
    destination_stats: HashMap<String, DestinationStats>,
}

/// The result of enqueuing an item at a next hop.
#[derive(Debug)]
pub(crate) enum Enqueued {
    /// The item is queued for an existing or later connection.
    Waits,
    /// Start one more connection.
    Connect,
    /// The next hop is in backoff. Release the item.
    Dead(Box<DeliveryItem>, Pause),
    /// The item must go back to the shard's queue because of a pause or a full flow.
    Surplus(Box<Surplus>),
}

impl NextHopQueue {
    pub(crate) fn new(
        via: RouteKey,
        connections_max: u32,
        limits: Arc<Limits>,
        active: Arc<ActiveNextHops>,
        now: Instant,
    ) -> Arc<NextHopQueue> {
        let provider = limits.provider(&via);
        let state = NextHopState {
            queue: FairQueue::default(),
            window: match via.is_by_mx() {
                true => ConnectionWindow::with_slow_start(connections_max),
                false => ConnectionWindow::new(connections_max),
            },
            open: 0,
            connections: 0,
            dialing: 0,
            idle: 0,
            paused: None,
            tenants: TenantRejections::default(),
            last_rejecting_destination: None,
            setup_logged_at: None,
            no_pipelining_until: None,
            proven: false,
            login_untested: via.credentials().next().is_some(),
            held: DeferredItems::default(),
            terms: limits.rules().effective_limits(&via, &provider),
            share: Share::default(),
            site: 0,
            accepted: 0,
            permit_waiters: Vec::new(),
            is_active: false,
            last_used: now,
            destination_stats: HashMap::new(),
        };
        Arc::new_cyclic(|own| NextHopQueue {
            via,
            provider,
            limits,
            active,
            own: own.clone(),
            state: Mutex::new(state),
            allocator_responded: Notify::new(),
            wake: Notify::new(),
        })
    }

    /// Adds an item to the next hop's queue.
    pub(crate) fn enqueue(&self, work: DeliveryItem, now: Instant) -> Enqueued {
        let mut state = self.state();
        state.last_used = now;
        state.tenants.came(work.tenant(), now);
        let pause = self.blocking_pause(&state, &work, now);
        if let Some(left) = state.pause_left(now).filter(|_| pause.is_none()) {
            return Enqueued::Dead(Box::new(work), left);
        }
        let flow = self.provider.flow(work.tenant(), work.class());
        flow.set_rate(state.terms.per_hour, self.limits.nodes());
        let wide = self.global_flow(&state, &work);
        let (lane, is_urgent) = ((work.shard, work.destination()), rank(&work).priority > 0);
        let full = match &wide {
            _ if pause.is_some() || !flow.admits(lane, is_urgent, now) => {
                Some((&flow, &self.provider))
            }
            Some(wide) if !wide.admits(lane, is_urgent, now) => {
                Some((wide, self.limits.all_providers()))
            }
            _ => None,
        };
        if let Some((flow, provider)) = full {
            let (flow, provider) = (flow.clone(), provider.clone());
            return Enqueued::Surplus(Box::new(Surplus {
                work,
                flow,
                provider,
                pause,
            }));
        }
        self.provider
            .note_backlog(lane, work.handout.backlog, None, now);
        self.push(&mut state, work, (flow, wide), now);
        if state.claim(now) {
            Enqueued::Connect
        } else {
            Enqueued::Waits
        }
    }

    /// Returns the item's cross-provider flow, if its tenant or the pool has limits.
    fn global_flow(&self, state: &NextHopState, work: &DeliveryItem) -> Option<Arc<Flow>> {
        let per_hour = state.terms.rules.global_limit(work.tenant())?;
        let flow = self
            .limits
            .all_providers()
            .flow(work.tenant(), work.class());
        flow.set_rate(
            per_hour.map(|rate| rate.saturating_mul(GLOBAL_FLOW_MULTIPLIER)),
            self.limits.nodes(),
        );
        Some(flow)
    }

    fn push(
        &self,
        state: &mut NextHopState,
        work: DeliveryItem,
        (flow, wide): (Arc<Flow>, Option<Arc<Flow>>),
        since: Instant,
    ) {
        let tenant = flow.tenant.clone();
        let weight = state.terms.rules.pacing.tenant(&tenant).weight;
        let octets = work.handout.body.len();
        let (seat, wide) = (flow.seat(octets), wide.map(|flow| flow.seat(octets)));
        let waiting = WaitingItem {
            work,
            seat,
            wide,
            since,
        };
        state
            .queue
            .push(&tenant, weight, rank(&waiting.work), waiting);
        if state.idle > 0 {
            self.wake.notify_one();
        }
        self.mark_changed(state);
    }

    /// Returns whether no items are waiting.
    pub(crate) fn is_empty(&self) -> bool {
        self.state().queue.is_empty()
    }

    /// Requeues an item that lost its connection, at its former position.
    pub(crate) fn put_back(&self, work: DeliveryItem, now: Instant) {
        let flow = self.provider.flow(work.tenant(), work.class());
        let mut state = self.state();
        let wide = self.global_flow(&state, &work);
        self.push(&mut state, work, (flow, wide), now);
    }

    /// Removes the next item, to give it a result without a transaction.
    pub(crate) fn pop(&self) -> Option<DeliveryItem> {
        self.state().queue.pop(|_| true).map(|waiting| waiting.work)
    }

    /// Removes and returns all items.
    pub(crate) fn drain(&self) -> Vec<DeliveryItem> {
        let all = self.state().queue.extract(|_| true);
        all.into_iter().map(|waiting| waiting.work).collect()
    }

    /// Removes and returns the items that have waited at least `age`.
    pub(crate) fn drain_older(&self, age: Duration, now: Instant) -> Vec<DeliveryItem> {
        let old = self.state().queue.extract(|one| now >= one.since + age);
        old.into_iter().map(|waiting| waiting.work).collect()
    }

    /// Records that a connection became idle or stopped being idle.
    pub(crate) fn set_idle(&self, idle: bool, now: Instant) {
        let mut state = self.state();
        if !idle {
            state.idle = state.idle.saturating_sub(1);
            return;
        }
        state.idle += 1;
        // An item may have arrived since the task last checked.
        if state.ready(now) > 0 && !state.exceeds_share(now) {
            self.wake.notify_one();
        }
        self.mark_changed(&mut state);
    }

    /// Records that a connection was established (`true`) or is dialing again. Returns how many
    /// more connections were claimed after the first login succeeded.
    pub(crate) fn set_established(&self, standing: bool, now: Instant) -> usize {
        let mut state = self.state();
        if !standing {
            state.dialing += 1;
            return 0;
        }
        state.dialing = state.dialing.saturating_sub(1);
        let stand = state.connections.saturating_sub(state.dialing);
        state.window.record_established(stand, now);
        if !std::mem::take(&mut state.login_untested) {
            return 0;
        }
        // This connection will take one item itself.
        state.idle += 1;
        let more = (0..).take_while(|_| state.claim(now)).count();
        state.idle -= 1;
        more
    }

    /// Records a completed transaction. `taken` is whether the host accepted the message. Returns
    /// `true` if another connection was claimed.
    pub(crate) fn record_transaction(&self, taken: bool, now: Instant) -> bool {
        if taken {
            self.provider.accepted(now);
        }
        let mut state = self.state();
        state.accepted = state.accepted.saturating_add(taken.into());
        state.window.record_success(now);
        state.paused = None;
        state.tenants.reset();
        state.last_rejecting_destination = None;
        state.proven = true;
        state.claim(now)
    }

    /// Handles a failed connection attempt. Returns `true` if other connections can serve the
    /// queue, so this was only one too many.
    ///
    /// If a host was `reached`, connections still dialing count too, since a host may reject one
    /// before greeting the others.
    pub(crate) fn record_connect_failure(&self, reached: bool, now: Instant) -> bool {
        let mut state = self.state();
        let others = match reached {
            true => state.connections.saturating_sub(1),
            false => state.connections.saturating_sub(state.dialing),
        };
        if others > 0 {
            state.window.record_limit_reached(others, now);
        }
        others > 0
    }

    /// Disables PIPELINING for a while after it failed.
    pub(crate) fn disable_pipelining(&self, now: Instant) {
        self.state().no_pipelining_until = Some(now + NO_PIPELINING_DURATION);
    }

    /// Returns whether PIPELINING is disabled.
    pub(crate) fn is_pipelining_disabled(&self, now: Instant) -> bool {
        self.state()
            .no_pipelining_until
            .is_some_and(|until| now < until)
    }

    /// Returns whether to log a setup rejection now, subject to a rate limit.
    pub(crate) fn should_log_setup_rejection(&self, now: Instant) -> bool {
        let mut state = self.state();
        let quiet = state
            .setup_logged_at
            .is_some_and(|at| now < at + SETUP_LOG_INTERVAL);
        if !quiet {
            state.setup_logged_at = Some(now);
        }
        !quiet
    }

    /// Records that a connection task stopped taking items, possibly while `dialing`. Returns
    /// `true` if a replacement was claimed and must be started.
    pub(crate) fn connection_ended(&self, dialing: bool, now: Instant) -> bool {
        let mut state = self.state();
        state.last_used = now;
        state.connections = state.connections.saturating_sub(1);
        if dialing {
            state.dialing = state.dialing.saturating_sub(1);
        }
        state.claim(now)
    }

    /// Records that a connection's socket is closed. Returns `true` if a replacement was claimed
    /// and must be started.
    pub(crate) fn connection_closed(&self, now: Instant) -> bool {
        let mut state = self.state();
        state.open = state.open.saturating_sub(1);
        self.mark_changed(&mut state);
        state.claim(now)
    }

    /// Claims a connection if items are waiting that no connection will take.
    #[cfg(test)]
    fn claim(&self, now: Instant) -> bool {
        self.state().claim(now)
    }

    /// Cancels a connection claim.
    pub(crate) fn unclaim(&self) {
        let mut state = self.state();
        state.connections = state.connections.saturating_sub(1);
        state.open = state.open.saturating_sub(1);
        state.dialing = state.dialing.saturating_sub(1);
    }

    /// Returns the destinations of the waiting items.
    pub(crate) fn waiting_destinations(&self) -> HashSet<String> {
        self.state()
            .queue
            .iter()
            .map(|waiting| waiting.work.destination().to_string())
            .collect()
    }

    /// Returns whether the next hop has been idle since `since`.
    pub(crate) fn unused_since(&self, since: Instant) -> bool {
        let state = self.state();
        let is_quiet = state.queue.is_empty() && state.open == 0;
        is_quiet && state.last_used < since && state.held.is_expired(state.last_used, since)
    }

    fn state(&self) -> MutexGuard<'_, NextHopState> {
        // Ignore poisoning: updates are plain assignments that cannot panic.
        let mut state = self.state.lock();
        if state.terms.revision() != self.limits.revision() {
            state.terms = self
                .limits
                .rules()
                .effective_limits(&self.via, &self.provider);
        }
        state
    }
}

fn rank(work: &DeliveryItem) -> Rank {
    let message = work.handout.message.as_ref();
    Rank {
        priority: message.map_or(0, |message| message.priority),
        arrived_ms: work.arrived_ms(),
    }
}

impl NextHopState {
    /// Returns the connection limit from this node's own window.
    fn connections_max(&self, now: Instant) -> u32 {
        match self.login_untested {
            true => 1,
            false => self.window.connections_at(now),
        }
    }

    fn claim(&mut self, now: Instant) -> bool {
        let taken_care_of = (self.idle + self.dialing) as usize;
        if self.queue.len() <= taken_care_of || self.connections >= self.connections_max(now) {
            return false;
        }
        if self.terms.is_paused(now)
            || self.needs_slots() && self.open >= self.share.open_limit(now)
        {
            return false;
        }
        self.connections += 1;
        self.open += 1;
        self.dialing += 1;
        true
    }
}

#[cfg(test)]
mod tests;
