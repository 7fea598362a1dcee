//! The lease side of a delivery node: which lease session to open, reattach or give up, and how much work to ask for.
//! Pure: streams, the clock and the topology come in, requests and work go out; `delivery/src/leases.rs` is the driver.
//!
//! ```text
//!              OpenSession          SessionOpened
//!   (closed) ─────────────► opening ─────────────► open ◄──── Reattach (other leader, other stream)
//!      ▲                                            │
//!      └── SessionEnded, or 20 s without an answer ─┘
//! ```

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use proto::v1;
use v1::lease_event::What as Event;
use v1::lease_request::What as Request;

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
mod withdraw;
mod work;

pub use item::ItemId;
pub use leased::{
    FENCE_TIMEOUT, HandoutOutcome, LeasedItem, LeasedItems, SettleAck, Stage, StopReason,
    credit_bytes,
};
pub use parks::Lane;
pub use pause::{Pause, PauseCause};
#[cfg(feature = "planted-bugs")]
pub use planted::{Mutation, plant};
pub use work::any_delivered;

use hints::{Hint, Hints};
use lost::{LostSessions, OutageLogged};
use planted::{Mutation as Bug, planted};
use shard::Shard;

/// How often a lease session is kept alive: three may be lost before the fence.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Items in hand at most, over all shards: more than are in flight at full speed, few enough to hand back at leaving.
pub const LEASED_ITEMS_MAX: u32 = 2_000;
/// Octets of bodies in hand at most, over all shards.
pub const LEASED_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// What the queue hands out of each lane of a destination until told otherwise (queue.proto).
pub const WINDOW_DEFAULT: u32 = 20;
/// How long a request to open waits for its answer, and a refused shard for its next try.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// Destinations whose windows are remembered; those beyond keep the default.
const WINDOWS_MAX: usize = 10_000;
/// Destinations that may back off at once: the queue remembers no more of one delivery node either.
const BACKOFFS_MAX: usize = 100_000;

/// What the driver has to do.
#[derive(Debug)]
pub enum Effect {
    /// Send this to the queue node at the address.
    Send(String, Request),
    /// Deliver this.
    Work(u32, Box<v1::Handout>),
    /// Settle this, which the journal knew of an item: the item is still ours, or some of its recipients have the mail.
    SettleRecovered(v1::SettleRequest),
    /// The journal's item is no longer ours: forget it.
    Forget(ItemId),
    /// A person wants the mail of these destinations tried now.
    TryNow(Vec<String>),
    /// Hand this grant back.
    Release {
        /// Its shard.
        shard: u32,
        /// Which.
        item: ItemId,
        /// Of the grant.
        token: u64,
        /// Of the grant.
        session: u64,
    },
}

#[derive(Debug)]
struct Link {
    serial: u64,
    /// Credit to be given.
    items: u32,
    bytes: u64,
    /// What its queue node has not heard yet of destinations.
    hints: Hints,
    /// The latest word for each lane among those hints; `None` wakes it.
    parks: HashMap<Lane, Option<Pause>>,
}

/// The leases of this node.
#[derive(Debug)]
pub struct Leases {
    keepalive_every: Duration,
    /// Items that it may have in hand, over all shards.
    items_max: u32,
    shards: Vec<Shard>,
    links: BTreeMap<String, Link>,
    last_serial: u64,
    /// Of the last OpenSession, over all shards.
    last_open: u64,
    nodes: u32,
    windows: HashMap<String, u32>,
    backoffs: HashMap<String, (Instant, Pause)>,
    /// When `backoffs` was last cleared of what is over.
    pruned: Option<Instant>,
    /// Items that only the journal knows, until the new lease session says whether it kept them.
    recovered: HashMap<u32, Vec<(ItemId, v1::SettleRequest)>>,
    leaving: bool,
    lost_sessions: LostSessions,
    /// The message that the previous process crashed on.
    crashed_on: Option<mail::Ulid>,
}

impl Leases {
    /// Without shards: the topology brings them. `items_max`: items in hand at most, usually [`LEASED_ITEMS_MAX`].
    pub fn new(keepalive_every: Duration, items_max: u32) -> Leases {
        Leases {
            keepalive_every,
            items_max,
            shards: Vec::new(),
            links: BTreeMap::new(),
            last_serial: 0,
            last_open: 0,
            nodes: 1,
            windows: HashMap::new(),
            backoffs: HashMap::new(),
            pruned: None,
            recovered: HashMap::new(),
            leaving: false,
            lost_sessions: LostSessions::default(),
            crashed_on: None,
        }
    }

    /// The journal's results of this shard go before its first lease session.
    pub fn add_recovered_result(&mut self, shard: u32) {
        self.shard(shard).recovered_results += 1;
    }

    /// One of those results has its outcome.
    pub fn recovered_result_settled(&mut self, shard: u32) {
        let shard = self.shard(shard);
        shard.recovered_results = shard.recovered_results.saturating_sub(1);
    }

    /// Tells every shard, with its first lease session, which message crashed the previous process.
    pub fn report_crash(&mut self, message: mail::Ulid) {
        self.crashed_on = Some(message);
    }

    /// The journal knows an item past its dot; it is in the hand as such.
    pub fn add_recovered_item(&mut self, shard: u32, item: ItemId, if_lost: v1::SettleRequest) {
        self.recovered
            .entry(shard)
            .or_default()
            .push((item, if_lost));
    }

    /// Who leads, by shard, and how many queue nodes share this node's credit. Gives the addresses to have streams to.
    pub fn topology(&mut self, leaders: &[(u32, Option<String>)], nodes: usize) -> Vec<String> {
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

    /// A stream to a queue node stands. Gives its serial. What is in hand of streams that are gone is charged to it.
    pub fn link_up(&mut self, address: &str, leased: &mut LeasedItems) -> u64 {
        self.last_serial += 1;
        let share = (
            (self.items_max / self.nodes).max(1),
            (LEASED_BYTES_MAX / u64::from(self.nodes)).max(1),
        );
        self.links.remove(address);
        let live: Vec<u64> = self.links.values().map(|link| link.serial).collect();
        let (items, bytes) = leased.charge_orphans(&live, self.last_serial, share);
        let mut hints = Hints::default();
        for destination in self.windows.keys() {
            hints.push(Hint::Window(destination.clone()));
        }
        let link = Link {
            serial: self.last_serial,
            items: share.0.saturating_sub(items),
            bytes: share.1.saturating_sub(bytes),
            hints,
            parks: HashMap::new(),
        };
        self.links.insert(address.to_string(), link);
        self.last_serial
    }

    /// The stream with this serial is gone.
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
            shard.opening = None;
        }
    }

    /// No new work from now on: no lease session is opened and no credit is given.
    pub fn leave(&mut self) {
        self.leaving = true;
    }

    /// It was told to leave.
    pub fn is_leaving(&self) -> bool {
        self.leaving
    }

    /// This much of a stream's credit is free again.
    fn return_credit(&mut self, serial: u64, items: u32, bytes: u64) {
        let most = self.items_max;
        if let Some(link) = self.links.values_mut().find(|link| link.serial == serial) {
            link.items = (link.items + items).min(most);
            link.bytes = (link.bytes + bytes).min(LEASED_BYTES_MAX);
        }
    }

    /// What time it is: fences, opens, reattaches, keeps alive, gives credit. Called after every input and at
    /// short intervals.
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
        if self.ready() {
            self.lost_sessions.record_recovery(now);
        }
        for (address, link) in &mut self.links {
            // The first credit goes out with the first open lease session: until then nothing could be handed out.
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

    /// What came on the stream with this serial.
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
                while let Some((sequence, sent)) = shard.unanswered.front().copied() {
                    if sequence > kept.sequence || shard.session != Some(kept.session) {
                        break;
                    }
                    shard.unanswered.pop_front();
                    if sequence == kept.sequence {
                        let late = planted(Bug::ProvedByAnswer);
                        leased.confirm_session(id, kept.session, if late { now } else { sent });
                    }
                }
            }
            Some(Event::Ended(ended)) => {
                let told = self.outage_logged();
                let shard = &mut self.shards[id as usize];
                if shard.session == Some(ended.session) {
                    self.lost_sessions
                        .record_loss(told, id, ended.session, &ended.reason, now);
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
            Some(Event::StillWorking(asked)) => self.handle_still_working(id, &asked, leased, out),
            Some(Event::Withdraw(asked)) => self.withdraw(id, &asked, leased, out),
            Some(Event::TryNow(asked)) => out.push(Effect::TryNow(asked.destinations)),
            Some(Event::NotLeader(_)) => {
                let shard = &mut self.shards[id as usize];
                if shard.link == Some(serial) {
                    (shard.link, shard.opening) = (None, None);
                    shard.retry_at = Some(now + RETRY_AFTER);
                }
            }
            Some(Event::NotOpened(refused)) => {
                let shard = &mut self.shards[id as usize];
                if shard
                    .opening
                    .is_some_and(|(sequence, _)| sequence == refused.sequence)
                {
                    (shard.link, shard.opening) = (None, None);
                    shard.retry_at = Some(now + RETRY_AFTER);
                }
            }
            None => {}
        }
    }

    /// Every known shard has a lease session.
    pub fn ready(&self) -> bool {
        !self.leaving
            && !self.shards.is_empty()
            && self.shards.iter().all(|shard| shard.session.is_some())
    }

    /// Delivery nodes that share the work, this one among them.
    pub fn delivery_nodes(&self) -> u32 {
        let told = self.shards.iter().map(|shard| shard.delivery_nodes);
        told.max().unwrap_or_default().max(1)
    }

    fn outage_logged(&self) -> OutageLogged {
        match self.links.is_empty() {
            true => OutageLogged::Yes,
            false => OutageLogged::No,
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
