//! A next hop: destinations that share their hosts, the items that wait for it, and the connections that serve them.
//!
//! Each connection is a task that pulls from its next hop's queue, so a message costs no task and a kept connection starts
//! the next one at once.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use lease::{Pause, PauseCause};
use pacing::{FairQueue, Rank, Share};
use tokio::sync::Notify;

use crate::attempt::DeliveryItem;
use crate::limits::{EffectiveLimits, Flow, Limits, Provider, Seat};
use crate::resolve::RouteKey;
use crate::window::ConnectionWindow;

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

/// A flow over all providers has room for so many of one provider: a slow one must not take it all.
const GLOBAL_FLOW_MULTIPLIER: u32 = 6;
/// How often a refusal because of this relay's set-up is logged for one next hop.
const SETUP_LOG_INTERVAL: Duration = Duration::from_secs(600);
/// How long a next hop that offers PIPELINING and cannot do it is spoken to without: a try costs a message the whole time of a reply.
const NO_PIPELINING_DURATION: Duration = Duration::from_secs(3600);

/// One next hop.
#[derive(Debug)]
pub(crate) struct NextHopQueue {
    pub(crate) via: RouteKey,
    pub(crate) provider: Arc<Provider>,
    limits: Arc<Limits>,
    active: Arc<ActiveNextHops>,
    own: Weak<NextHopQueue>,
    state: Mutex<NextHopState>,
    /// The allocator has answered.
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
    /// Tasks that may still take items.
    connections: u32,
    /// Those, and the ones whose socket is not closed yet.
    open: u32,
    dialing: u32,
    idle: u32,
    /// Until when, and why.
    paused: Option<(Instant, PauseCause, Arc<str>)>,
    tenants: TenantRejections,
    /// The destination that last did so since the next hop judged any mail.
    last_rejecting_destination: Option<String>,
    /// When that was last logged.
    setup_logged_at: Option<Instant>,
    /// Until when no PIPELINING is used.
    no_pipelining_until: Option<Instant>,
    /// A transaction came to its end there, and it was not found dead since.
    proven: bool,
    /// Whether the host takes our login is not known: one connection finds out. Twenty wrong passwords at once lock an account.
    login_untested: bool,
    held: DeferredItems,
    terms: EffectiveLimits,
    share: Share,
    /// Its number in reports to the allocator; 0: it is in none.
    site: u64,
    /// Messages that were taken since the last report.
    accepted: u32,
    /// Connections that have an item and wait for a permit, with its tenant and rank.
    permit_waiters: Vec<(String, Rank)>,
    /// [`ActiveNextHops`] lists it.
    is_active: bool,
    last_used: Instant,
    destination_stats: HashMap<String, DestinationStats>,
}

/// What became of an item that was given to a next hop.
#[derive(Debug)]
pub(crate) enum Enqueued {
    /// A connection will take it.
    Waits,
    /// Start one more connection.
    Connect,
    /// The next hop takes nothing for so long: hand the item back.
    Dead(Box<DeliveryItem>, Pause),
    /// It is to wait in the queue.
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

    /// Gives it an item.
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

    /// The item's flow over all providers, where its tenant or the pool has limits.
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

    /// No item waits.
    pub(crate) fn is_empty(&self) -> bool {
        self.state().queue.is_empty()
    }

    /// An item that lost its connection waits for another one, in its former place.
    pub(crate) fn put_back(&self, work: DeliveryItem, now: Instant) {
        let flow = self.provider.flow(work.tenant(), work.class());
        let mut state = self.state();
        let wide = self.global_flow(&state, &work);
        self.push(&mut state, work, (flow, wide), now);
    }

    /// The next item, for a result that needs no transaction.
    pub(crate) fn pop(&self) -> Option<DeliveryItem> {
        self.state().queue.pop(|_| true).map(|waiting| waiting.work)
    }

    /// All items.
    pub(crate) fn drain(&self) -> Vec<DeliveryItem> {
        let all = self.state().queue.extract(|_| true);
        all.into_iter().map(|waiting| waiting.work).collect()
    }

    /// The items that have waited for so long.
    pub(crate) fn drain_older(&self, age: Duration, now: Instant) -> Vec<DeliveryItem> {
        let old = self.state().queue.extract(|one| now >= one.since + age);
        old.into_iter().map(|waiting| waiting.work).collect()
    }

    /// A connection's task begins to wait for work (`true`) or no longer does.
    pub(crate) fn set_idle(&self, idle: bool, now: Instant) {
        let mut state = self.state();
        if !idle {
            state.idle = state.idle.saturating_sub(1);
            return;
        }
        state.idle += 1;
        // It may have come since the task looked.
        if state.ready(now) > 0 && !state.exceeds_share(now) {
            self.wake.notify_one();
        }
        self.mark_changed(&mut state);
    }

    /// A connection stands (`true`), or its task looks for a host again. Gives how many more are claimed, which waited for the first.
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
        // This one takes an item itself.
        state.idle += 1;
        let more = (0..).take_while(|_| state.claim(now)).count();
        state.idle -= 1;
        more
    }

    /// A transaction ended on a live connection, and the host may have `taken` the message. `true`: there is room for one more
    /// connection, claimed.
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

    /// A counted connection did not come about. `true`: others stand, so that it was only one too many, and they serve what waits. So
    /// may those that are being made where a host was `reached`: it turns one away before it has greeted the others.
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

    /// PIPELINING failed there.
    pub(crate) fn disable_pipelining(&self, now: Instant) {
        self.state().no_pipelining_until = Some(now + NO_PIPELINING_DURATION);
    }

    /// Whether it is spoken to without PIPELINING.
    pub(crate) fn is_pipelining_disabled(&self, now: Instant) -> bool {
        self.state()
            .no_pipelining_until
            .is_some_and(|until| now < until)
    }

    /// Whether a refusal because of this relay's set-up is to be logged: one in a while is.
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

    /// A connection's task takes no item any more: it ends while dialing (`dialing`), or its connection does. `true`: start
    /// another one, claimed.
    pub(crate) fn connection_ended(&self, dialing: bool, now: Instant) -> bool {
        let mut state = self.state();
        state.last_used = now;
        state.connections = state.connections.saturating_sub(1);
        if dialing {
            state.dialing = state.dialing.saturating_sub(1);
        }
        state.claim(now)
    }

    /// The task of a claimed connection has ended, and its socket is closed. `true`: start another one, claimed.
    pub(crate) fn connection_closed(&self, now: Instant) -> bool {
        let mut state = self.state();
        state.open = state.open.saturating_sub(1);
        self.mark_changed(&mut state);
        state.claim(now)
    }

    /// `true`: a connection is claimed because items wait that nobody will take.
    #[cfg(test)]
    fn claim(&self, now: Instant) -> bool {
        self.state().claim(now)
    }

    /// A claimed connection will not be made now.
    pub(crate) fn unclaim(&self) {
        let mut state = self.state();
        state.connections = state.connections.saturating_sub(1);
        state.open = state.open.saturating_sub(1);
        state.dialing = state.dialing.saturating_sub(1);
    }

    /// Destinations of which items wait.
    pub(crate) fn waiting_destinations(&self) -> HashSet<String> {
        self.state()
            .queue
            .iter()
            .map(|waiting| waiting.work.destination().to_string())
            .collect()
    }

    /// Nothing happened here since `since`, and nothing is going on.
    pub(crate) fn unused_since(&self, since: Instant) -> bool {
        let state = self.state();
        let is_quiet = state.queue.is_empty() && state.open == 0;
        is_quiet && state.last_used < since && state.held.is_expired(state.last_used, since)
    }

    fn state(&self) -> MutexGuard<'_, NextHopState> {
        // Each change is a few assignments that do not panic.
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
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
    /// What this node's own window allows.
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
