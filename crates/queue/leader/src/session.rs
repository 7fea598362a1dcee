//! Opens, attaches, keeps alive and expires lease sessions, and checks the deadlines of their
//! leases.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use proto::v1;
use proto::v1::lease_event::What;
use proto::v1::lease_request::What as Request;
use queue::{
    Command, Effect, GrantBatch, ItemId, LeaseSessionId, LeaseToken, OpenSession, Timestamp,
};
use rand::RngExt;

use super::lease::{DEADLINE, item_id, item_ref};
use super::planted::{Mutation as Bug, planted};
use super::waiter::Waiter;
use super::{Leader, LeaderContext, Liveness, ShardRows, Streams};
use crate::{HandoutReason, StreamId};

/// A lease session expires this long after its last applied keepalive or the leader's start. An
/// acknowledged keepalive is committed, so later leaders know of it. The node itself stops after 20
/// s.
pub const SESSION_TTL: Duration = Duration::from_secs(30);

/// In-flight rows read per scan.
const INFLIGHT_SCAN_ROWS: usize = 1_000;

/// Maximum items listed in one OpenSession. Twice what a delivery node holds across all shards, and
/// about 120 KiB of an entry's 256 KiB context.
pub(super) const LISTED_ITEMS_MAX: usize = 4_000;

/// Maximum lease extensions per entry, to fit in the entry's context.
const EXTENDS_PER_ENTRY_MAX: usize = 4_000;

impl Leader {
    /// Handles a Lease stream request that [`Streams::route`] assigned to this shard.
    pub fn lease_request(
        &mut self,
        id: StreamId,
        request: Request,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        match request {
            Request::Open(open) => self.open(id, &open, cx),
            Request::Reattach(r) => self.reattach(id, &r, cx),
            Request::Keepalive(k) => self.keepalive(id, &k, cx),
            Request::Extend(e) => self.extend(&e, cx.now),
            Request::Retry(r) => self.retry(id, &r, cx),
            // These are handled per stream, not per shard.
            Request::Hello(_)
            | Request::Credit(_)
            | Request::Window(_)
            | Request::Busy(_)
            | Request::Limited(_) => {}
        }
    }

    fn open(
        &mut self,
        id: StreamId,
        open: &v1::OpenSession,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        let Some(stream) = cx.streams.get(id) else {
            return;
        };
        if !self.ready {
            let not_leader = What::NotLeader(v1::NotLeader::default());
            return cx.out.event(id, self.shard, not_leader);
        }
        let in_force = cx.rows.shard().version_in_force();
        let is_old = stream.supported_version < in_force && !planted(Bug::OldNodeServed);
        if in_force >= queue::version::ALLOWED_BY_CONTROL && is_old {
            tracing::warn!(node = %stream.node, shard = self.shard, knows = stream.supported_version, in_force,
                "a delivery node gets no mail: its program does not know the stored format that is in force; upgrade it");
            let refused = v1::SessionNotOpened {
                sequence: open.sequence,
                leader_address: String::new(),
            };
            return cx.out.event(id, self.shard, What::NotOpened(refused));
        }
        if open.holding.len() > LISTED_ITEMS_MAX {
            tracing::error!(node = %stream.node, shard = self.shard, items = open.holding.len(), HOLDING_MAX = LISTED_ITEMS_MAX,
                "a delivery node lists too many items for its new lease session; the excess counts as lost");
        }
        let ids = |past_dot: bool| {
            let held = open.holding.iter().take(LISTED_ITEMS_MAX);
            held.filter(|h| h.past_dot == past_dot)
                .filter_map(|h| item_id(h.item.as_ref()?))
                .collect()
        };
        let retry = self.lost_retry(cx.now);
        let mut command = OpenSession {
            node: stream.node.clone(),
            incarnation: stream.incarnation,
            sequence: open.sequence,
            boot_id: stream.boot_id.clone(),
            past_dot: ids(true),
            handed_back: ids(false),
            retry,
        };
        // Flush before the former session ends, or its delivered items would become due again.
        self.flush_settles(cx);
        if let Some(message) = proto::ulid(&open.crashed_on) {
            self.hold_after_crash(message, &mut command, cx);
        }
        let command = Command::OpenSession(command);
        self.propose(command, Bytes::new(), Waiter::Open(id, open.sequence), cx);
    }

    /// When items that lost an attempt for the second time or more are due again.
    pub(super) fn lost_retry(&mut self, now: Instant) -> Timestamp {
        let jitter = self.rng.random_range(0.0..=1.0);
        let time = self.time(now);
        self.policy.retry.lost_attempt_retry_at(time, jitter)
    }

    /// Responds to an applied OpenSession with the new session, or with a rejection if a later
    /// request from the node came first.
    pub(super) fn opened<R>(
        &mut self,
        id: StreamId,
        sequence: u64,
        effects: &[Effect],
        cx: &mut LeaderContext<'_, R>,
    ) {
        for effect in effects {
            match effect {
                Effect::SessionOpened { session, kept, .. } => {
                    self.attach(id, *session, cx.streams, cx.now);
                    let kept = kept
                        .iter()
                        .map(|kept| v1::HeldItem {
                            item: Some(item_ref(kept.item)),
                            token: kept.token.0,
                            past_dot: true,
                        })
                        .collect();
                    let opened = v1::SessionOpened {
                        session: session.0,
                        ttl_ms: SESSION_TTL.as_millis() as u32,
                        kept,
                        sequence,
                        delivery_nodes: self.delivery_nodes(),
                    };
                    let opened = What::Opened(opened);
                    cx.streams.send(self.shard, *session, opened, cx.out);
                }
                Effect::OpenRefused { node } => {
                    tracing::info!(%node, shard = self.shard, sequence,
                        "ignoring an OpenSession that arrived after a newer one from the same node");
                    let refused = v1::SessionNotOpened {
                        sequence,
                        leader_address: String::new(),
                    };
                    cx.out.event(id, self.shard, What::NotOpened(refused));
                }
                _ => {}
            }
        }
    }

    /// Attaches a lease session to a stream.
    fn attach(
        &mut self,
        id: StreamId,
        session: LeaseSessionId,
        streams: &mut Streams,
        now: Instant,
    ) {
        streams.attach(id, self.shard, session);
        let time = self.time(now);
        self.availability.record_available(time);
        let Some(stream) = streams.get(id) else {
            return;
        };
        // Unpark requests on an earlier stream may be lost, and that stream's end may not have been
        // noticed yet.
        self.scheduler.end_parks(session);
        self.scheduler.connect(session, stream.classes.clone());
        for (destination, items) in &stream.windows {
            self.scheduler.window(session, destination, *items);
        }
    }

    /// Handles the loss of a lease session's stream.
    pub fn detached(&mut self, session: LeaseSessionId) {
        self.scheduler.disconnect(session);
    }

    /// Reattaches a lease session on a new stream. Resends leased items that the node does not
    /// list, or lists under an old token, so that a grant committed just before a leader change is
    /// not stuck. Revokes listed items that the session no longer holds.
    fn reattach(
        &mut self,
        id: StreamId,
        request: &v1::Reattach,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        let session = LeaseSessionId(request.session);
        let Some(stream) = cx.streams.get(id) else {
            return;
        };
        let mut known = request.holding.iter().map(|held| held.token);
        let behind = self.is_behind(session.0) || known.any(|token| self.is_behind(token));
        if !self.ready || behind {
            let not_leader = What::NotLeader(v1::NotLeader::default());
            return cx.out.event(id, self.shard, not_leader);
        }
        let row = cx.rows.sessions().get(&session);
        if row.is_none_or(|row| row.incarnation != stream.incarnation) {
            let reason = "the queue does not know this lease session (any more)";
            return cx.out.event(id, self.shard, ended(session, reason));
        }
        self.attach(id, session, cx.streams, cx.now);
        let listed: BTreeMap<ItemId, LeaseToken> = request
            .holding
            .iter()
            .filter_map(|h| Some((item_id(h.item.as_ref()?)?, LeaseToken(h.token))))
            .collect();
        let granted = self.hand_out_unlisted(session, &listed, cx);
        for item in listed.keys().filter(|item| !granted.contains(item)) {
            cx.streams.revoke(self.shard, session, *item, cx.out);
        }
        // A withdrawal may have been lost with the previous stream or leader.
        for item in granted {
            self.withdraw_if_marked(item, cx);
        }
    }

    /// Resends a session's leased items that its node did not list. Returns all items the session
    /// holds.
    fn hand_out_unlisted(
        &mut self,
        session: LeaseSessionId,
        listed: &BTreeMap<ItemId, LeaseToken>,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) -> BTreeSet<ItemId> {
        let mut granted = BTreeSet::new();
        let first = ItemId {
            message: message::Ulid::nil(),
            number: 0,
        };
        let mut from = (session, first);
        loop {
            let page = cx.rows.inflight().range(Some(&from), INFLIGHT_SCAN_ROWS);
            let full = page.len() == INFLIGHT_SCAN_ROWS;
            let mut others = false;
            for ((of, item), row) in page {
                if of != session {
                    others = true;
                    break;
                }
                from.1 = ItemId {
                    message: item.message,
                    number: item.number.saturating_add(1),
                };
                granted.insert(item);
                let wanted = listed.get(&item) != Some(&row.token)
                    && !self.taken_back.contains(&(item, row.token));
                if wanted && !planted(Bug::ReattachSilent) {
                    let grant = (row.token, row.deadline);
                    self.hand_out(item, session, grant, (HandoutReason::Unlisted, false), cx);
                }
            }
            if !full || others {
                return granted;
            }
        }
    }

    fn keepalive<R>(
        &mut self,
        id: StreamId,
        keepalive: &v1::Keepalive,
        cx: &mut LeaderContext<'_, R>,
    ) {
        let session = LeaseSessionId(keepalive.session);
        if !self.ready || self.is_behind(session.0) {
            return;
        }
        if !self.sessions.contains_key(&session) {
            let expired = ended(session, "the lease session has expired");
            return cx.out.event(id, self.shard, expired);
        }
        if planted(Bug::KeptAliveEarly) {
            let kept = self.keepalive_response(session, keepalive.sequence);
            cx.out.event(id, self.shard, kept);
        }
        // The latest keepalive in a batch also acknowledges the earlier ones.
        self.keepalives.insert(session, keepalive.sequence);
        self.open_window(cx.now);
    }

    pub(super) fn kept_alive<R>(
        &mut self,
        keepalives: &[(LeaseSessionId, u64)],
        effects: &[Effect],
        cx: &mut LeaderContext<'_, R>,
    ) {
        for (session, sequence) in keepalives {
            let applied = effects
                .iter()
                .any(|e| matches!(e, Effect::KeptAlive { session: s } if s == session));
            if applied {
                let kept = self.keepalive_response(*session, *sequence);
                cx.streams.send(self.shard, *session, kept, cx.out);
            }
        }
    }

    fn keepalive_response(&self, session: LeaseSessionId, sequence: u64) -> What {
        What::KeptAlive(v1::KeptAlive {
            session: session.0,
            sequence,
            delivery_nodes: self.delivery_nodes(),
        })
    }

    /// Returns the number of delivery nodes sharing the work. Each has one lease session on this
    /// shard.
    fn delivery_nodes(&self) -> u32 {
        let live = self.sessions.values().filter(|session| !session.ending);
        live.count() as u32
    }

    fn extend(&mut self, extend: &v1::ExtendItems, now: Instant) {
        let gathered: usize = self.extends.iter().map(|batch| batch.items.len()).sum();
        let deadline = Timestamp(self.time(now).0 + DEADLINE.as_millis() as u64);
        // Extensions that do not fit in this entry are requested again later. A missed deadline
        // does not end a lease.
        let items: Vec<_> = extend
            .items
            .iter()
            .filter_map(|h| Some((item_id(h.item.as_ref()?)?, deadline)))
            .take(EXTENDS_PER_ENTRY_MAX.saturating_sub(gathered))
            .collect();
        if !items.is_empty() && self.ready {
            self.extends.push(GrantBatch {
                session: LeaseSessionId(extend.session),
                items,
            });
            self.open_window(now);
        }
    }

    /// Proposes the expiry of lease sessions whose keepalives have stopped.
    pub(super) fn expire_sessions(&mut self, cx: &mut LeaderContext<'_, impl ShardRows>) {
        let now = cx.now;
        let short = u32::from(planted(Bug::SessionsShort)) * 2;
        let ttl = SESSION_TTL / (1 + short);
        let silent =
            |l: &Liveness| !l.ending && now.saturating_duration_since(l.last_keepalive) > ttl;
        let silent: Vec<_> = self
            .sessions
            .iter()
            .filter(|(_, l)| silent(l))
            .map(|(s, _)| *s)
            .collect();
        for session in silent {
            if let Some(liveness) = self.sessions.get_mut(&session) {
                liveness.ending = true;
            }
            let retry = self.lost_retry(now);
            let command = Command::ExpireSession { session, retry };
            self.flush_settles(cx);
            self.propose(command, Bytes::new(), Waiter::Expire(session), cx);
        }
    }

    /// Probes the nodes whose leases are past their deadline. The lease is not revoked, because a
    /// slow but live SMTP transaction must not be duplicated.
    pub(super) fn probe_overdue_leases(&mut self, cx: &mut LeaderContext<'_, impl ShardRows>) {
        let (time, now) = (self.time(cx.now), cx.now);
        let page = cx
            .rows
            .inflight()
            .range(self.slow_cursor.as_ref(), INFLIGHT_SCAN_ROWS);
        let last = page.last().map(|(key, _)| *key);
        self.slow_cursor = if page.len() == INFLIGHT_SCAN_ROWS {
            last
        } else {
            None
        };
        for ((session, item), row) in page {
            let probed_at = self.probed_at.get(&item);
            if row.deadline > time || probed_at.is_some_and(|at| now < *at + DEADLINE / 10) {
                continue;
            }
            self.probed_at.insert(item, now);
            tracing::warn!(message = %item.message, number = item.number, "an attempt has passed its deadline; asking its node");
            metrics::counter!("postroad_deadlines_passed_total").increment(1);
            self.probe_lease(item, row.token, session, cx);
        }
    }

    /// Asks a session's node whether it is still working on an item. If not, the node returns the
    /// lease.
    pub(super) fn probe_lease<R>(
        &self,
        item: ItemId,
        token: LeaseToken,
        session: LeaseSessionId,
        cx: &mut LeaderContext<'_, R>,
    ) {
        let probe = What::StillWorking(v1::StillWorking {
            item: Some(item_ref(item)),
            token: token.0,
        });
        cx.streams.send(self.shard, session, probe, cx.out);
    }
}

fn ended(session: LeaseSessionId, reason: &str) -> What {
    What::Ended(v1::SessionEnded {
        session: session.0,
        reason: reason.to_owned(),
    })
}
