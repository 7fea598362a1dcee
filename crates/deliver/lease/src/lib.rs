//! The lease logic of a delivery node. It decides when to open, reattach or abandon a lease
//! session, and how much work to request.
//!
//! This crate does no I/O. It takes stream events, the time and the topology, and returns requests
//! and work. The driver is `delivery/src/intake/leases.rs`.
//!
//! ```text
//!             OpenSession          SessionOpened
//!  (closed) ─────────────► opening ─────────────► open ◄── Reattach (new leader or stream)
//!     ▲                                            │
//!     └── SessionEnded, or no response for 20 s ───┘
//! ```

mod hints;
mod item;
mod leased;
mod lost;
pub mod outcomes;
mod parks;
mod pause;
mod planted;
mod shard;
pub mod sharing;
#[cfg(test)]
mod tests;
pub mod transaction;

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use proto::v1;
use proto::v1::lease_event::What as Event;
use proto::v1::lease_request::What as Request;

use hints::{Hint, HintQueue, PRUNE_INTERVAL};
use lost::{LostSessions, OutageLogged};
use parks::PENDING_PARKS_MAX;
use planted::{Mutation as Bug, planted};
use shard::{OPEN_TIMEOUT, Shard};

pub use item::ItemId;
pub use leased::{
    FENCE_TIMEOUT, HandoutOutcome, LeasedItem, LeasedItems, SettleAck, Stage, StopReason,
    credit_bytes,
};
pub use parks::Lane;
pub use pause::{Pause, PauseCause};
#[cfg(feature = "planted-bugs")]
pub use planted::{Mutation, plant};

/// Keepalive interval for lease sessions. Three keepalives may be lost before the node fences
/// itself.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum leased items across all shards. More than are in flight at full speed, but few enough to
/// release at shutdown.
pub const LEASED_ITEMS_MAX: u32 = 2_000;

/// Maximum body bytes of leased items across all shards.
pub const LEASED_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// Default limit on unsettled items that the queue leases to this node per destination, tenant and
/// traffic class (`queue.proto`).
pub const WINDOW_DEFAULT: u32 = 20;

/// Delay before retrying a shard that rejected or ended a lease session.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// Maximum number of destinations with a custom window (limit on unsettled leased items). Further
/// destinations use the default window.
const WINDOWS_MAX: usize = 10_000;

/// Maximum destinations in backoff at once. Matches the queue's limit per delivery node.
const BACKOFFS_MAX: usize = 100_000;

/// Maximum number of unsent requests to pause (park) or resume (wake) leasing for a lane, per
/// stream. Dropping a pause only costs one extra leased item, but dropping a resume delays mail
/// until the pause expires, so every pause has room for its resume.
const PENDING_LANE_HINTS_MAX: usize = 2 * PENDING_PARKS_MAX;

/// An action for the I/O driver to perform.
#[derive(Debug)]
pub enum Effect {
    /// Send the request to the queue node at the address.
    Send(String, Request),
    /// Deliver the item leased from this shard.
    Work(u32, Box<v1::Handout>),
    /// Settle results recovered from the journal. Either the item is still leased, or some
    /// recipients were delivered.
    SettleRecovered(v1::SettleRequest),
    /// Remove an item from the journal because it is no longer leased.
    Forget(ItemId),
    /// An operator asked to retry these destinations now.
    TryNow(Vec<String>),
    /// Return a lease grant to the queue unattempted.
    Release {
        /// The shard that owns the item.
        shard: u32,
        /// The item to release.
        item: ItemId,
        /// The lease token: the log index of the entry that granted the lease.
        token: u64,
        /// The ID of the lease session under which the lease was granted.
        session: u64,
    },
}

#[derive(Debug)]
struct QueueStream {
    serial: u64,
    /// Flow-control credit, in queue items, not yet sent to the queue node.
    items: u32,
    bytes: u64,
    /// Unsent per-destination hints for the queue node: window sizes, backoffs and lane pauses.
    hints: HintQueue,
    /// The latest pause for each lane (destination, tenant and class) with an unsent entry in
    /// `hints`. `None` resumes leasing for the lane.
    parks: HashMap<Lane, Option<Pause>>,
}

/// Manages this node's lease sessions, streams and flow-control credit.
#[derive(Debug)]
pub struct Leases {
    keepalive_interval: Duration,
    /// Maximum leased items across all shards.
    items_max: u32,
    shards: Vec<Shard>,
    links: BTreeMap<String, QueueStream>,
    last_serial: u64,
    /// Sequence number of the last `OpenSession`, across all shards.
    last_open_sequence: u64,
    nodes: u32,
    windows: HashMap<String, u32>,
    backoffs: HashMap<String, (Instant, Pause)>,
    /// When expired entries were last removed from `backoffs`.
    last_pruned_at: Option<Instant>,
    /// Items recovered from the journal, by shard, until the new lease session reports whether it
    /// kept them.
    recovered: HashMap<u32, Vec<(ItemId, v1::SettleRequest)>>,
    leaving: bool,
    lost_sessions: LostSessions,
    /// The message that the previous process crashed on.
    crashed_on: Option<message::Ulid>,
}

impl Leases {
    /// Creates a manager with no shards until the topology is set. `items_max` limits leased items
    /// and is usually [`LEASED_ITEMS_MAX`].
    pub fn new(keepalive_interval: Duration, items_max: u32) -> Leases {
        Leases {
            keepalive_interval,
            items_max,
            shards: Vec::new(),
            links: BTreeMap::new(),
            last_serial: 0,
            last_open_sequence: 0,
            nodes: 1,
            windows: HashMap::new(),
            backoffs: HashMap::new(),
            last_pruned_at: None,
            recovered: HashMap::new(),
            leaving: false,
            lost_sessions: LostSessions::default(),
            crashed_on: None,
        }
    }

    /// Registers a journal result that must be settled before the shard's first lease session
    /// opens.
    pub fn add_recovered_result(&mut self, shard: u32) {
        self.shard(shard).recovered_results += 1;
    }

    /// Records that one of a shard's journal results has been settled.
    pub fn recovered_result_settled(&mut self, shard: u32) {
        let shard = self.shard(shard);
        shard.recovered_results = shard.recovered_results.saturating_sub(1);
    }

    /// Tells every shard, with its first lease session, which message crashed the previous process.
    pub fn report_crash(&mut self, message: message::Ulid) {
        self.crashed_on = Some(message);
    }

    /// Registers a journal item that is past its final dot. It must already be among the leased
    /// items.
    pub fn add_recovered_item(&mut self, shard: u32, item: ItemId, if_lost: v1::SettleRequest) {
        self.recovered
            .entry(shard)
            .or_default()
            .push((item, if_lost));
    }

    /// Updates the shard leaders and the number of queue nodes that share this node's credit.
    /// Returns the addresses that need a stream.
    pub fn set_topology(&mut self, leaders: &[(u32, Option<String>)], nodes: usize) -> Vec<String> {
        self.nodes = u32::try_from(nodes).unwrap_or(u32::MAX).max(1);
        for (shard, leader) in leaders {
            let shard = self.shard(*shard);
            if shard.leader != *leader {
                shard.leader.clone_from(leader);
                shard.link = None;
                shard.retry_at = None;
            }
        }
        let mut addresses: Vec<String> = self
            .shards
            .iter()
            .filter_map(|shard| shard.leader.clone())
            .collect();
        addresses.sort();
        addresses.dedup();
        addresses
    }

    /// Registers a new stream to a queue node and returns its serial number. Items from closed
    /// streams are charged to its credit.
    pub fn link_up(&mut self, address: &str, leased: &mut LeasedItems) -> u64 {
        self.last_serial += 1;
        let share = (
            (self.items_max / self.nodes).max(1),
            (LEASED_BYTES_MAX / u64::from(self.nodes)).max(1),
        );
        self.links.remove(address);
        let live: Vec<u64> = self.links.values().map(|link| link.serial).collect();
        let (items, bytes) = leased.charge_orphans(&live, self.last_serial, share);
        let mut hints = HintQueue::default();
        for destination in self.windows.keys() {
            hints.push(Hint::Window(destination.clone()));
        }
        let link = QueueStream {
            serial: self.last_serial,
            items: share.0.saturating_sub(items),
            bytes: share.1.saturating_sub(bytes),
            hints,
            parks: HashMap::new(),
        };
        self.links.insert(address.to_string(), link);
        self.last_serial
    }

    /// Removes the stream with this serial number.
    pub fn link_down(&mut self, address: &str, serial: u64) {
        if self
            .links
            .get(address)
            .is_some_and(|link| link.serial == serial)
        {
            self.links.remove(address);
        }
        for shard in self
            .shards
            .iter_mut()
            .filter(|shard| shard.link == Some(serial))
        {
            shard.link = None;
            shard.pending_open = None;
        }
    }

    /// Starts draining: no more lease sessions are opened and no more credit is granted.
    pub fn start_draining(&mut self) {
        self.leaving = true;
    }

    /// Returns whether the node is draining.
    pub fn is_leaving(&self) -> bool {
        self.leaving
    }

    /// Returns freed flow-control credit to a stream.
    fn return_credit(&mut self, serial: u64, items: u32, bytes: u64) {
        let items_max = self.items_max;
        if let Some(link) = self.links.values_mut().find(|link| link.serial == serial) {
            link.items = (link.items + items).min(items_max);
            link.bytes = (link.bytes + bytes).min(LEASED_BYTES_MAX);
        }
    }

    /// Runs timers: fences, opens, reattaches and renews sessions, and grants credit. Call after
    /// every input and at short intervals.
    pub fn tick(&mut self, leased: &mut LeasedItems, now: Instant, out: &mut Vec<Effect>) {
        for number in 0..self.shards.len() {
            self.tick_shard(number, leased, now, out);
        }
        for (serial, (items, bytes)) in leased.take_freed() {
            self.return_credit(serial, items, bytes);
        }
        self.prune_if_due(now);
        if self.leaving {
            return;
        }
        if self.is_ready() {
            self.lost_sessions.record_recovery(now);
        }
        for (address, link) in &mut self.links {
            // Send flow-control credit only once a lease session is open, since nothing can be
            // leased before that.
            let open = self
                .shards
                .iter()
                .any(|shard| shard.link == Some(link.serial) && shard.session.is_some());
            if open && link.items > 0 {
                let credit = v1::Credit {
                    items: link.items,
                    bytes: link.bytes,
                    classes: Vec::new(),
                };
                (link.items, link.bytes) = (0, 0);
                out.push(Effect::Send(address.clone(), Request::Credit(credit)));
            }
        }
    }

    /// Handles an event from the stream with this serial number.
    pub fn handle_event(
        &mut self,
        serial: u64,
        event: v1::LeaseEvent,
        leased: &mut LeasedItems,
        now: Instant,
        out: &mut Vec<Effect>,
    ) {
        let id = event.shard;
        if id as usize >= self.shards.len() {
            return;
        }
        match event.what {
            Some(Event::Handout(handout)) => self.handle_handout(serial, id, handout, leased, out),
            Some(Event::Opened(opened)) => {
                self.handle_session_opened(serial, id, &opened, leased, out)
            }
            Some(Event::KeptAlive(kept)) => {
                let shard = &mut self.shards[id as usize];
                if shard.session == Some(kept.session) {
                    shard.delivery_nodes = kept.delivery_nodes;
                }
                while let Some((sequence, sent)) = shard.pending_keepalives.front().copied() {
                    if sequence > kept.sequence || shard.session != Some(kept.session) {
                        break;
                    }
                    shard.pending_keepalives.pop_front();
                    if sequence == kept.sequence {
                        let late = planted(Bug::KeepaliveCountedFromResponse);
                        leased.confirm_session(id, kept.session, if late { now } else { sent });
                    }
                }
            }
            Some(Event::Ended(ended)) => {
                let outage_logged = self.outage_logged();
                let shard = &mut self.shards[id as usize];
                if shard.session == Some(ended.session) {
                    self.lost_sessions.record_loss(
                        outage_logged,
                        id,
                        ended.session,
                        &ended.reason,
                        now,
                    );
                    metrics::counter!("postroad_lease_sessions_ended_total").increment(1);
                    leased.end_session(id);
                    shard.close();
                    shard.retry_at = Some(now + RETRY_AFTER);
                }
            }
            Some(Event::Revoke(item)) => {
                if let Some(item) = ItemId::from_wire(Some(&item)) {
                    leased.revoke(item);
                }
            }
            Some(Event::StillWorking(request)) => {
                self.handle_still_working(id, &request, leased, out)
            }
            Some(Event::Withdraw(request)) => self.handle_withdraw(id, &request, leased, out),
            Some(Event::TryNow(request)) => out.push(Effect::TryNow(request.destinations)),
            Some(Event::NotLeader(_)) => {
                let shard = &mut self.shards[id as usize];
                if shard.link == Some(serial) {
                    (shard.link, shard.pending_open) = (None, None);
                    shard.retry_at = Some(now + RETRY_AFTER);
                }
            }
            Some(Event::NotOpened(refused)) => {
                let shard = &mut self.shards[id as usize];
                if shard
                    .pending_open
                    .is_some_and(|(sequence, _)| sequence == refused.sequence)
                {
                    (shard.link, shard.pending_open) = (None, None);
                    shard.retry_at = Some(now + RETRY_AFTER);
                }
            }
            None => {}
        }
    }

    /// Returns whether every known shard has a lease session.
    pub fn is_ready(&self) -> bool {
        !self.leaving
            && !self.shards.is_empty()
            && self.shards.iter().all(|shard| shard.session.is_some())
    }

    /// Returns the number of delivery nodes sharing the work, including this one.
    pub fn delivery_nodes(&self) -> u32 {
        let counts = self.shards.iter().map(|shard| shard.delivery_nodes);
        counts.max().unwrap_or_default().max(1)
    }

    fn outage_logged(&self) -> OutageLogged {
        if self.links.is_empty() {
            OutageLogged::Yes
        } else {
            OutageLogged::No
        }
    }

    fn shard(&mut self, number: u32) -> &mut Shard {
        let number = number as usize;
        if self.shards.len() <= number {
            self.shards.resize_with(number + 1, Shard::default);
        }
        &mut self.shards[number]
    }
}

/// Handles events from a shard leader: newly leased items, opened lease sessions and `StillWorking`
/// probes.
impl Leases {
    fn handle_handout(
        &mut self,
        serial: u64,
        id: u32,
        handout: v1::Handout,
        leased: &mut LeasedItems,
        out: &mut Vec<Effect>,
    ) {
        let bytes = crate::leased::credit_bytes(&handout);
        let shard = &self.shards[id as usize];
        let Some(item) = ItemId::from_wire(handout.item.as_ref()) else {
            return;
        };
        if shard.link != Some(serial) {
            // The sender no longer leads the shard and may not know it yet. After a stall it may
            // resend grants that are long settled. Its successor resends those that are still
            // valid.
            self.return_credit(serial, 1, bytes);
            return;
        }
        if shard.session != Some(handout.session) {
            // The grant belongs to a lease session that has since ended on this node.
            self.return_credit(serial, 1, bytes);
            leased.record_refused_grant(item, handout.token);
            out.push(Effect::Release {
                shard: id,
                item,
                token: handout.token,
                session: handout.session,
            });
            return;
        }
        match leased.accept_handout(item, id, serial, &handout) {
            HandoutOutcome::New => out.push(Effect::Work(id, Box::new(handout))),
            HandoutOutcome::Known => self.return_credit(serial, 1, bytes),
            HandoutOutcome::Refused => {
                self.return_credit(serial, 1, bytes);
                leased.record_refused_grant(item, handout.token);
                out.push(Effect::Release {
                    shard: id,
                    item,
                    token: handout.token,
                    session: handout.session,
                });
            }
        }
    }

    fn handle_session_opened(
        &mut self,
        serial: u64,
        id: u32,
        opened: &v1::SessionOpened,
        leased: &mut LeasedItems,
        out: &mut Vec<Effect>,
    ) {
        let shard = &mut self.shards[id as usize];
        let (Some((sequence, requested_at)), true) =
            (shard.pending_open, shard.link == Some(serial))
        else {
            return;
        };
        if sequence != opened.sequence && !planted(Bug::AcceptsStaleOpenResponse) {
            return;
        }
        shard.pending_open = None;
        shard.was_open = true;
        shard.session = Some(opened.session);
        shard.delivery_nodes = opened.delivery_nodes;
        shard.last_keepalive = Some(requested_at);
        leased.open_session(id, opened.session, requested_at);
        self.resend_backoffs(serial);
        tracing::debug!(
            shard = id,
            session = opened.session,
            kept = opened.kept.len(),
            "lease session opened"
        );
        let mut recovered = self.recovered.remove(&id).unwrap_or_default();
        for kept in &opened.kept {
            let Some(item) = ItemId::from_wire(kept.item.as_ref()) else {
                continue;
            };
            leased.adopt(item, kept.token, opened.session);
            if let Some(at) = recovered.iter().position(|(known, _)| *known == item) {
                let (_, if_lost) = recovered.swap_remove(at);
                leased.begin_settle(item, any_delivered(&if_lost.results));
                out.push(Effect::SettleRecovered(v1::SettleRequest {
                    token: kept.token,
                    session: opened.session,
                    ..if_lost
                }));
            } else if leased.get(item).is_none() {
                // The item's results were rejected as stale while the session was opening, so no
                // attempt is running.
                leased.record_refused_grant(item, kept.token);
                out.push(Effect::Release {
                    shard: id,
                    item,
                    token: kept.token,
                    session: opened.session,
                });
            }
        }
        for (item, if_lost) in recovered {
            // A success counts regardless of who holds the lease now. The queue rejects the other
            // results as stale.
            if any_delivered(&if_lost.results) {
                leased.begin_settle(item, true);
                out.push(Effect::SettleRecovered(if_lost));
            } else {
                out.push(Effect::Forget(item));
            }
        }
    }

    fn handle_still_working(
        &mut self,
        id: u32,
        probe: &v1::StillWorking,
        leased: &mut LeasedItems,
        out: &mut Vec<Effect>,
    ) {
        let shard = &self.shards[id as usize];
        let (Some(session), Some(address)) = (shard.session, shard.leader.clone()) else {
            return;
        };
        let Some(item) = ItemId::from_wire(probe.item.as_ref()) else {
            return;
        };
        match leased.get(item).filter(|held| held.token == probe.token) {
            Some(held) => {
                let past_dot = held.stage >= crate::leased::Stage::PastDot;
                let items = vec![v1::HeldItem {
                    item: Some(item.to_wire()),
                    token: probe.token,
                    past_dot,
                }];
                out.push(Effect::Send(
                    address,
                    Request::Extend(v1::ExtendItems {
                        shard: id,
                        session,
                        items,
                    }),
                ));
            }
            None => {
                leased.record_refused_grant(item, probe.token);
                out.push(Effect::Release {
                    shard: id,
                    item,
                    token: probe.token,
                    session,
                });
            }
        }
    }
}

impl Leases {
    /// Sets a destination's window: how many unsettled items each shard may lease to this node per
    /// tenant and traffic class.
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
    pub fn start_backoff(&mut self, destination: &str, pause: Pause, now: Instant) {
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
    fn resend_backoffs(&mut self, serial: u64) {
        let link = self.links.values_mut().find(|link| link.serial == serial);
        if let Some(link) = link {
            for destination in self.backoffs.keys() {
                link.hints.push(Hint::Busy(destination.clone()));
            }
        }
    }

    /// Periodically removes expired backoffs.
    fn prune_if_due(&mut self, now: Instant) {
        if self
            .last_pruned_at
            .is_none_or(|last| now - last >= PRUNE_INTERVAL)
        {
            self.prune(now);
        }
    }

    fn prune(&mut self, now: Instant) {
        self.last_pruned_at = Some(now);
        self.backoffs.retain(|_, (until, _)| *until > now);
    }

    /// Returns up to `capacity` pending hints (window sizes, backoffs and lane pauses) for the
    /// queue node at `address`. The rest stay queued.
    pub fn take_hints(&mut self, address: &str, capacity: usize, now: Instant) -> Vec<Effect> {
        let mut out = Vec::new();
        let Some(link) = self.links.get_mut(address) else {
            return out;
        };
        while out.len() < capacity {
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
                // Skip the cancellation if a new backoff started after it was queued.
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

impl Leases {
    /// Fences, opens, reattaches or renews one shard's lease session as needed.
    fn tick_shard(
        &mut self,
        number: usize,
        leased: &mut LeasedItems,
        now: Instant,
        out: &mut Vec<Effect>,
    ) {
        let (id, leaving, outage_logged) = (number as u32, self.leaving, self.outage_logged());
        let keepalive_interval = self.keepalive_interval;
        let shard = &mut self.shards[number];
        if let Some(session) = shard
            .session
            .filter(|session| leased.live_session(id, now) != Some(*session))
        {
            let reason = "the shard's leader has not answered for 20 s";
            self.lost_sessions
                .record_loss(outage_logged, id, session, reason, now);
            metrics::counter!("postroad_lease_sessions_fenced_total").increment(1);
            leased.end_session(id);
            shard.close();
        }
        if shard
            .pending_open
            .is_some_and(|(_, since)| now - since >= OPEN_TIMEOUT)
        {
            (shard.pending_open, shard.link) = (None, None);
        }
        let Some(link) = shard
            .leader
            .as_ref()
            .and_then(|leader| self.links.get(leader))
        else {
            return;
        };
        let address = shard.leader.clone().unwrap_or_default();
        let retry_pending = shard.retry_at.is_some_and(|at| now < at);
        match (shard.session, shard.link == Some(link.serial)) {
            (None, false) if leaving || retry_pending || shard.recovered_results > 0 => {}
            (None, false) => {
                self.last_open_sequence += 1;
                let crashed_on = self.crashed_on.filter(|_| !shard.was_open);
                let open = v1::OpenSession {
                    shard: id,
                    holding: leased.items_past_final_dot(id),
                    sequence: self.last_open_sequence,
                    crashed_on: crashed_on.map(proto::ulid_bytes).unwrap_or_default(),
                };
                out.push(Effect::Send(address, Request::Open(open)));
                (shard.link, shard.pending_open) =
                    (Some(link.serial), Some((self.last_open_sequence, now)));
            }
            (None, true) => {}
            (Some(_), false) if retry_pending => {}
            (Some(session), false) => {
                let holding = leased.items_in_session(id, session);
                let reattach = v1::Reattach {
                    shard: id,
                    session,
                    holding,
                };
                out.push(Effect::Send(address.clone(), Request::Reattach(reattach)));
                let serial = link.serial;
                shard.link = Some(serial);
                out.push(Effect::Send(address, shard.keepalive(id, session, now)));
                self.resend_backoffs(serial);
            }
            (Some(session), true) => {
                if shard
                    .last_keepalive
                    .is_none_or(|last| now - last >= keepalive_interval)
                {
                    out.push(Effect::Send(address, shard.keepalive(id, session, now)));
                }
            }
        }
    }
}

impl Leases {
    /// Asks the shard's leader to stop leasing a lane's mail for `pause`, counted from when the
    /// leader receives the request. `None` resumes leasing. The latest call for a lane wins. Does
    /// nothing without a stream to that leader.
    pub fn set_lane_pause(&mut self, lane: Lane, pause: Option<Pause>) {
        let shard = self.shards.get(lane.shard as usize);
        let leader = shard.and_then(|shard| shard.leader.as_ref());
        let Some(link) = leader.and_then(|leader| self.links.get_mut(leader)) else {
            return;
        };
        let max = match pause {
            Some(_) => PENDING_PARKS_MAX,
            None => PENDING_LANE_HINTS_MAX,
        };
        if link.parks.len() < max || link.parks.contains_key(&lane) {
            link.parks.insert(lane.clone(), pause);
            link.hints.push(Hint::Lane(lane));
        }
    }
}

impl Leases {
    fn handle_withdraw(
        &self,
        shard: u32,
        request: &v1::Withdraw,
        leased: &mut LeasedItems,
        out: &mut Vec<Effect>,
    ) {
        let Some(item) = ItemId::from_wire(request.item.as_ref()) else {
            return;
        };
        let (token, session) = (request.token, self.shards[shard as usize].session);
        match (leased.items.get_mut(&item), session) {
            (Some(held), _) if held.token >= token || held.stage < Stage::Settling => {
                held.withdrawn = true;
            }
            // The withdrawal may arrive before the leased item itself, whose body is still being
            // read. Reject that lease grant in advance and release it.
            (_, Some(session)) => {
                leased.record_refused_grant(item, token);
                out.push(Effect::Release {
                    shard,
                    item,
                    token,
                    session,
                });
            }
            (_, None) => {}
        }
    }
}

/// Returns whether any result is a success. A success must always reach the queue.
pub fn any_delivered(results: &[v1::RecipientResult]) -> bool {
    let mut verdicts = results.iter().map(v1::RecipientResult::verdict);
    verdicts.any(|verdict| verdict == v1::Verdict::Delivered)
}
