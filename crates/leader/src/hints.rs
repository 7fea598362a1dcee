//! Whom a request on a Lease stream concerns, and hints: what a delivery node says of the mail that it wants. A hint is no
//! entry of the log; it changes the scheduler only.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use mail::Destination;
use proto::v1;
use proto::v1::lease_request::What as Request;
use queue::{Item, ItemId, LaneKey, LeaseSessionId, Message, Timestamp};

use super::{Leader, Streams};
use crate::StreamId;

/// Octets of the reason for which a node leaves a destination or a lane alone: there may be a hundred thousand of them.
const REASON_BYTES_MAX: usize = 200;

/// Octets of a parked lane's destination, class and tenant together, for the same reason: each is a name of DNS or shorter.
const LANE_NAMES_MAX: usize = 3 * 255;

/// Items that a node may report as waiting for a limit: twice what it can lease.
const LIMITED_ITEMS_MAX: usize = 4_000;

/// What a delivery node wants under one lease session.
#[derive(Clone, PartialEq, Debug)]
pub enum Hint {
    /// These classes; empty: all.
    Classes(Vec<Arc<str>>),
    /// So many unsettled items of each lane of a destination.
    Window(Destination, u32),
    /// Nothing of a destination for a while.
    Busy {
        /// Which.
        destination: Destination,
        /// How long; 0: not any more.
        for_ms: u32,
        /// Its hosts say so; else none of them is reached.
        is_reachable: bool,
        /// For people; it may be empty.
        why: Arc<str>,
    },
    /// Nothing of a lane for a while.
    Park {
        /// Which.
        lane: LaneKey,
        /// How long; 0: not any more.
        for_ms: u32,
        /// For people; it may be empty.
        why: Arc<str>,
    },
}

/// What is left to do about a request when [`Streams::route`] has seen it.
#[derive(Clone, PartialEq, Debug)]
pub enum RouteAction {
    /// Nothing.
    Done,
    /// It is for [`Leader::lease_request`] of this shard. Where that has no leader here, the stream is told `NotLeader`.
    Request(u32, Request),
    /// It is for [`Leader::hint`] of each of these shards that has a leader here.
    Hint(Vec<(u32, LeaseSessionId)>, Hint),
}

impl Streams {
    /// Takes in what a request says of the stream itself, and says which leaders are to hear of it.
    pub fn route(&mut self, id: StreamId, request: Request) -> RouteAction {
        let shard = match &request {
            Request::Open(open) => open.shard,
            Request::Reattach(reattach) => reattach.shard,
            Request::Keepalive(keepalive) => keepalive.shard,
            Request::Extend(extend) => extend.shard,
            Request::Retry(retry) => retry.shard,
            Request::Credit(credit) if self.credit(id, credit) => {
                let classes = self.get(id).map(|stream| stream.classes.clone());
                return self.address(id, None, Hint::Classes(classes.unwrap_or_default()));
            }
            Request::Window(window) => {
                let destination = Destination::from_canonical(&window.destination);
                self.window(id, &destination, window.items);
                return self.address(id, None, Hint::Window(destination, window.items));
            }
            Request::Busy(busy) => {
                let only = busy.lane.as_ref().map(|lane| lane.shard);
                return busy_hint(busy)
                    .map_or(RouteAction::Done, |hint| self.address(id, only, hint));
            }
            Request::Limited(limited) => {
                if let Some(stream) = self.get(id) {
                    stream.limited = limits_by_item(limited);
                }
                return RouteAction::Done;
            }
            Request::Credit(_) | Request::Hello(_) => return RouteAction::Done,
        };
        RouteAction::Request(shard, request)
    }

    /// To the stream's lease sessions, or `only` to that of one shard.
    fn address(&mut self, id: StreamId, only: Option<u32>, hint: Hint) -> RouteAction {
        let Some(stream) = self.get(id) else {
            return RouteAction::Done;
        };
        let shards = only.map_or(0..=u32::MAX, |shard| shard..=shard);
        let sessions = stream.sessions.range(shards);
        let sessions = sessions.map(|(shard, session)| (*shard, *session));
        RouteAction::Hint(sessions.collect(), hint)
    }
}

fn limits_by_item(limited: &v1::LimitedItems) -> BTreeMap<ItemId, Arc<str>> {
    let all = limited.groups.iter().flat_map(|group| {
        let limit: Arc<str> =
            group.limit[..group.limit.floor_char_boundary(REASON_BYTES_MAX)].into();
        let items = group.items.iter().filter_map(super::lease::item_id);
        items.map(move |item| (item, limit.clone()))
    });
    all.take(LIMITED_ITEMS_MAX).collect()
}

/// `None`: it names a lane that no mail can have.
fn busy_hint(busy: &v1::DestinationBusy) -> Option<Hint> {
    let destination = Destination::from_canonical(&busy.destination);
    let why: Arc<str> =
        Arc::from(&busy.reason[..busy.reason.floor_char_boundary(REASON_BYTES_MAX)]);
    let for_ms = busy.for_ms;
    let Some(lane) = &busy.lane else {
        return Some(Hint::Busy {
            destination,
            for_ms,
            is_reachable: busy.answers,
            why,
        });
    };
    if busy.destination.len() + lane.class.len() + lane.tenant.len() > LANE_NAMES_MAX {
        return None;
    }
    let lane = LaneKey {
        destination,
        class: lane.class.as_str().into(),
        tenant: lane.tenant.as_str().into(),
    };
    Some(Hint::Park { lane, for_ms, why })
}

impl Leader {
    /// A node says what it wants under a lease session of this shard.
    pub fn hint(&mut self, session: LeaseSessionId, hint: &Hint, now: Instant) {
        match hint {
            Hint::Classes(classes) => self.scheduler.connect(session, classes.clone()),
            Hint::Window(destination, items) => self.scheduler.window(session, destination, *items),
            Hint::Busy {
                destination,
                for_ms,
                is_reachable,
                why,
            } => {
                self.busy(session, destination, *for_ms, now);
                if *is_reachable {
                    self.scheduler.mark_reachable(session, destination);
                }
                if !why.is_empty() {
                    self.scheduler.set_busy_reason(session, destination, why);
                }
            }
            Hint::Park {
                lane, for_ms: 0, ..
            } => self.scheduler.unpark(session, lane),
            Hint::Park { lane, for_ms, why } => {
                let until = self.time(now).plus(u64::from(*for_ms));
                self.scheduler.park(session, lane, until, why.clone());
            }
        }
    }

    /// A destination that a node backs off from: it leaves the ring of that node until its time.
    pub(super) fn busy(
        &mut self,
        session: LeaseSessionId,
        destination: &Destination,
        for_ms: u32,
        now: Instant,
    ) {
        let until = self.time(now).plus(u64::from(for_ms));
        self.scheduler.busy(session, destination, until);
    }

    /// Where no delivery node may get mail of the destination: until when, and why.
    pub fn destination_pause(&self, destination: &Destination) -> Option<(Timestamp, Arc<str>)> {
        self.scheduler.destination_pause(destination)
    }

    /// The same for one item, whose lane may be parked too.
    pub fn item_pause(&self, item: &Item, message: &Message) -> Option<(Timestamp, Arc<str>)> {
        self.scheduler.lane_pause(&item.lane(message))
    }
}
