//! Grants leases and sends leased items (handouts) to delivery nodes.
//!
//! An item is sent only after its grant is applied. A deposed leader cannot commit a grant, so the
//! log never gives an item to two nodes, and no leader lease is needed.

use std::time::{Duration, Instant};

use bytes::Bytes;
use proto::v1;
use proto::v1::lease_event::What;
use queue::scheduler::Credit;
use queue::{
    Command, GrantBatch, ItemId, ItemState, LaneKey, LeaseBatch, LeaseSessionId, LeaseToken,
    MessageFacts, RecipientId, SettleItem, Timestamp,
};

use super::grants::CreditReservation;
use super::planted::{Mutation as Bug, planted};
use super::waiter::Waiter;
use super::{Leader, LeaderContext, ShardRows, Streams};
use crate::{BodyPiece, HandoutId, HandoutReason, Outgoing, StreamId, UnreadableBody};

/// Maximum grants per entry, which makes an entry of about 10 KiB.
const GRANTS_PER_ENTRY_MAX: usize = 256;

/// Bodies up to this size are sent with the leased item. Larger ones are fetched by range.
pub const HANDOUT_BODY_MAX: u64 = 1 << 20;

/// Lease deadline for a small item, after which the leader checks that the node is still working on
/// it. RFC 5321 4.5.3.2.6 allows ten minutes after the final dot.
pub(super) const DEADLINE: Duration = Duration::from_secs(600);

/// Assumed throughput of a slow receiver, in bytes per second. Extends the deadline of large mail.
const SLOW_RECEIVER_BYTES_PER_SECOND: u64 = 20_000;

/// The handout occasion and retry flag for a newly applied grant.
pub(super) const GRANTED: (HandoutReason, bool) = (HandoutReason::Granted, false);

impl Leader {
    /// Picks items for sessions with credit and proposes them with the batched keepalives and
    /// extensions.
    pub(super) fn run_window(&mut self, cx: &mut LeaderContext<'_, impl ShardRows>) {
        let mut reserved = CreditReservation::default();
        let grants = self.pick(&mut reserved, cx);
        let due = self
            .window_since
            .is_some_and(|since| cx.now >= since + super::BATCH_WINDOW);
        if grants.is_empty() && !due {
            return self.grants.applied(reserved);
        }
        self.window_since = None;
        let keepalives: Vec<_> = std::mem::take(&mut self.keepalives).into_iter().collect();
        let window = LeaseBatch {
            keepalives: keepalives.iter().map(|(s, _)| *s).collect(),
            grants,
            extends: std::mem::take(&mut self.extends),
        };
        if window.keepalives.is_empty() && window.grants.is_empty() && window.extends.is_empty() {
            return self.grants.applied(reserved);
        }
        let early = planted(Bug::HandOutEarly).then(|| window.grants.clone());
        let waiter = Waiter::Window(keepalives, reserved);
        self.propose(Command::LeaseBatch(window), Bytes::new(), waiter, cx);
        for batch in early.into_iter().flatten() {
            let token = super::planted::guess(self.waiters.len());
            for (item, deadline) in batch.items {
                self.hand_out(item, batch.session, (token, deadline), GRANTED, cx);
            }
        }
    }

    fn pick(
        &mut self,
        reserved: &mut CreditReservation,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) -> Vec<GrantBatch> {
        let time = self.due_until(cx.now);
        let mut grants = Vec::new();
        for session in cx.streams.sessions_of(self.shard) {
            let Some(stream) = cx.streams.for_session(self.shard, session) else {
                continue;
            };
            if stream.credit_items == 0 || stream.credit_bytes <= 0 || self.is_ending(session) {
                continue;
            }
            let credit = Credit {
                items: (stream.credit_items as usize).min(GRANTS_PER_ENTRY_MAX),
                bytes: u64::try_from(stream.credit_bytes).unwrap_or(0),
            };
            let rows = &mut *cx.rows;
            let picked = self.scheduler.pick(time, session, credit, |item| {
                rows.messages()
                    .get(&item.message)
                    .map_or(0, |m| m.size.min(HANDOUT_BODY_MAX))
            });
            let mut items = Vec::with_capacity(picked.len());
            for item in picked {
                let size = rows.messages().get(&item.message).map_or(0, |m| m.size);
                stream.credit_items = stream.credit_items.saturating_sub(1);
                let bytes = size.min(HANDOUT_BODY_MAX);
                stream.credit_bytes -= bytes as i64;
                self.grants.take(reserved, item, stream.id, bytes);
                items.push((item, deadline(time, size)));
            }
            if !items.is_empty() {
                grants.push(GrantBatch { session, items });
            }
        }
        grants
    }

    /// Returns the time up to which items count as due or expired.
    pub(super) fn due_until(&mut self, now: Instant) -> Timestamp {
        let early_ms = u64::from(planted(Bug::Hasty)) * 3_000;
        self.time(now).plus(early_ms)
    }

    fn is_ending(&self, session: LeaseSessionId) -> bool {
        self.sessions.get(&session).is_none_or(|l| l.ending)
    }

    /// Chooses express grants, which are part of the Append's own entry, for lanes without a
    /// backlog.
    pub(super) fn express_grants(
        &mut self,
        facts: &MessageFacts,
        streams: &mut Streams,
        time: Timestamp,
        reserved: &mut CreditReservation,
    ) -> Vec<queue::ExpressGrant> {
        let mut grants = Vec::new();
        let sessions = streams.sessions_of(self.shard);
        if sessions.is_empty() {
            return grants;
        }
        // Start at a random session, to spread messages across delivery nodes.
        let first = (facts.message.random() >> 8) as usize % sessions.len();
        for (number, item) in facts.items.iter().enumerate() {
            if item.hold.is_some() {
                continue;
            }
            let (class, tenant) = match &item.owner {
                Some(owner) => (&owner.class, &owner.tenant),
                None => (&facts.class, &facts.tenant),
            };
            let lane = LaneKey {
                destination: item.destination.clone(),
                class: class.clone(),
                tenant: tenant.clone(),
            };
            for n in 0..sessions.len() {
                let session = sessions[(first + n) % sessions.len()];
                if self.is_ending(session) {
                    continue;
                }
                let Some(stream) = streams.for_session(self.shard, session) else {
                    continue;
                };
                let room = stream.credit_items > 0 && stream.credit_bytes > 0;
                let left = Credit {
                    items: stream.credit_items as usize,
                    bytes: u64::try_from(stream.credit_bytes).unwrap_or(0),
                };
                if room
                    && self
                        .scheduler
                        .can_grant_on_append(session, &lane, time, left)
                {
                    let id = ItemId {
                        message: facts.message,
                        number: number as u32,
                    };
                    let bytes = facts.size.min(HANDOUT_BODY_MAX);
                    self.scheduler.reserve(session, id, lane, bytes);
                    stream.credit_items -= 1;
                    stream.credit_bytes -= bytes as i64;
                    self.grants.take(reserved, id, stream.id, bytes);
                    let deadline = deadline(time, facts.size);
                    grants.push(queue::ExpressGrant {
                        number: number as u32,
                        session,
                        deadline,
                    });
                    break;
                }
            }
        }
        grants
    }

    /// Sends a leased item, with envelope and body, to the node that holds it. `grant` is the token
    /// and deadline. `again` marks a retry after a failed body read.
    pub(super) fn hand_out(
        &mut self,
        item: ItemId,
        session: LeaseSessionId,
        grant: (LeaseToken, Timestamp),
        (occasion, again): (HandoutReason, bool),
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        let wall_ms = self.wall_ms(cx.now);
        let Some((stream, attachment)) = self.attachment(session, cx.streams) else {
            return;
        };
        let rows = &mut *cx.rows;
        let Some(message) = rows.messages().get(&item.message) else {
            return;
        };
        let Some(row) = rows.items().get(&item) else {
            return;
        };
        let recipients = open_recipients(rows, item, &row);
        let inline = message.size <= HANDOUT_BODY_MAX;
        let body = cx.bodies.get(&item.message).filter(|_| inline);
        let read = body.is_none() && inline && message.size > 0;
        let head = message
            .head
            .as_ref()
            .filter(|_| !planted(Bug::HeadNotHandedOut));
        let dsn = message
            .dsn
            .as_deref()
            .filter(|_| !planted(Bug::MessageDsnDropped));
        let (tenant, has_principal) = match planted(Bug::OwnerOfMessage) {
            true => (
                message.tenant.to_string(),
                !message.origin.principal.is_empty(),
            ),
            false => (
                row.tenant(&message).to_string(),
                !row.principal(&message).is_empty(),
            ),
        };
        // Look up the backlog only if there is one, so that ordinary mail costs no lookup.
        let counts = match self.scheduler.has_due(&row.destination) {
            true => rows.destinations().get(&row.destination),
            false => None,
        };
        let handout = v1::Handout {
            item: Some(item_ref(item)),
            token: grant.0.0,
            session: session.0,
            deadline_ms: self.clock_offset().to_wall(grant.1),
            cluster_time_ms: wall_ms,
            attempts: row.attempts,
            unreached: row.unreached,
            lost_attempts: row.lost_attempts,
            backlog: counts.map_or(0, |counts| counts.waiting),
            recipients,
            body: body.unwrap_or_default(),
            message: Some(v1::HandoutMessage {
                tenant,
                class: row.class(&message).to_string(),
                priority: message.priority.into(),
                return_path: message.return_path.to_string(),
                destination: row.destination.to_string(),
                size: message.size,
                digest: Bytes::copy_from_slice(&message.digest.0),
                eight_bit: message.eight_bit,
                smtputf8: message.smtputf8,
                trace_context: message.trace_context.to_string(),
                arrived_ms: message.arrived.0,
                has_principal,
                is_report: message.is_report,
                head: head.map(Into::into),
                dsn: dsn.map(Into::into),
            }),
        };
        let event = Box::new(v1::LeaseEvent {
            shard: self.shard,
            what: Some(What::Handout(handout)),
        });
        let outgoing = if read {
            let pieces = pieces(rows, &message.body);
            let term = self.term;
            let id = HandoutId {
                stream,
                term,
                attachment,
                occasion,
                is_retry: again,
                bytes: message.size.min(HANDOUT_BODY_MAX),
            };
            Outgoing::Read { event, pieces, id }
        } else {
            Outgoing::Event(event)
        };
        cx.out.events.push((stream, outgoing));
    }

    /// Handles a failed body read for a handout. The read is retried once, since the body may have
    /// moved after the lookup. Then the lease is revoked as a lost attempt: due immediately the
    /// first time, later by the retry schedule, and eventually held. A damaged body therefore never
    /// causes a loop.
    ///
    /// The handout is void if its lease session has since reattached, to any stream or leader. The
    /// session was then resent every item that its node did not list, so the node may be working on
    /// this one.
    pub fn handle_unreadable_body(
        &mut self,
        failure: UnreadableBody,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        let deadline = self.pending_handout_deadline(&failure, cx);
        if let Some(deadline) = deadline
            && !failure.id.is_retry
        {
            let grant = (failure.token, deadline);
            let occasion = (failure.id.occasion, true);
            return self.hand_out(failure.item, failure.session, grant, occasion, cx);
        }
        // The node never saw the handout, so refund its credit.
        cx.streams.refund(failure.id.stream, failure.id.bytes);
        if deadline.is_none() {
            return;
        }
        // An earlier handout of this grant on the same stream may have reached the node after it
        // listed its items.
        let repeated = failure.id.occasion == HandoutReason::Unlisted && failure.id.attachment > 1;
        if repeated && !planted(Bug::TakesBackBlindly) {
            return self.probe_lease(failure.item, failure.token, failure.session, cx);
        }
        tracing::error!(message = %failure.item.message, number = failure.item.number, shard = self.shard, reason = failure.reason,
            "the body cannot be read for its handout; the item is tried again later, and held after some times. \
             Look at this node's disk; moving the shard's leader to another node lets that one's copy be used");
        metrics::counter!("postroad_bodies_unreadable_total").increment(1);
        let settle = SettleItem {
            item: failure.item,
            token: failure.token,
            session: failure.session,
            release: true,
            results: Vec::new(),
            retry: Some(self.lost_retry(cx.now)),
            give_up: false,
            reports: Vec::new(),
        };
        if !planted(Bug::TakesBackBlindly) {
            self.taken_back.insert((failure.item, failure.token));
        }
        self.take_back(settle, cx);
    }

    /// Returns the lease deadline for a handout, or `None` if the node no longer expects it.
    fn pending_handout_deadline(
        &self,
        failure: &UnreadableBody,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) -> Option<Timestamp> {
        let row = cx.rows.items().get(&failure.item)?;
        let ItemState::Leased {
            session,
            token,
            deadline,
        } = row.state
        else {
            return None;
        };
        let attached = self.attachment(session, cx.streams);
        let void = attached != Some((failure.id.stream, failure.id.attachment))
            || self.term != failure.id.term;
        let granted = (token, session) == (failure.token, failure.session) && self.ready;
        let counts = granted && (!void || planted(Bug::TakesBackBlindly));
        counts.then_some(deadline)
    }

    /// Returns a lease session's stream, and how many times this shard's sessions have attached to
    /// it.
    fn attachment(
        &self,
        session: LeaseSessionId,
        streams: &mut Streams,
    ) -> Option<(StreamId, u64)> {
        let stream = streams.for_session(self.shard, session)?;
        Some((stream.id, *stream.attachments.get(&self.shard)?))
    }

    pub(super) fn take_back<R>(&mut self, settle: SettleItem, cx: &mut LeaderContext<'_, R>) {
        let command = Command::Settle(vec![settle.clone()]);
        let waiter = Waiter::TakeBack(Box::new(settle));
        self.propose(command, Bytes::new(), waiter, cx);
    }
}

/// The recipients of an item that are neither delivered nor failed.
fn open_recipients(
    rows: &mut impl ShardRows,
    item: ItemId,
    row: &queue::Item,
) -> Vec<v1::HandoutRecipient> {
    let from = RecipientId { item, number: 0 };
    let all = rows
        .recipients()
        .range(Some(&from), row.recipients as usize);
    let with_dsn = !planted(Bug::RecipientDsnDropped);
    all.into_iter()
        .filter(|(id, r)| id.item == item && !r.is_ended())
        .map(|(id, r)| v1::HandoutRecipient {
            recipient: id.number,
            address: r.address.to_string(),
            dsn: r.dsn.as_deref().filter(|_| with_dsn).map(Into::into),
        })
        .collect()
}

/// Returns the log locations of a body's extents. Missing ones are omitted, so the read comes up
/// short and reports it.
pub(super) fn pieces(rows: &mut impl ShardRows, body: &[queue::Extent]) -> Vec<BodyPiece> {
    let at = |e: &queue::Extent| {
        Some(BodyPiece {
            index: e.index,
            location: rows.locate(e.index)?,
            offset: e.offset,
            length: e.length,
        })
    };
    body.iter().filter_map(at).collect()
}

fn deadline(time: Timestamp, size: u64) -> Timestamp {
    Timestamp(time.0 + DEADLINE.as_millis() as u64 + size * 1000 / SLOW_RECEIVER_BYTES_PER_SECOND)
}

/// Converts an item ID to its wire form.
pub fn item_ref(item: ItemId) -> v1::ItemRef {
    v1::ItemRef {
        message: proto::ulid_bytes(item.message),
        number: item.number,
    }
}

/// Parses an item ID from its wire form. Returns `None` if the message ID is not 16 bytes long.
pub fn item_id(item: &v1::ItemRef) -> Option<ItemId> {
    Some(ItemId {
        message: proto::ulid(&item.message)?,
        number: item.number,
    })
}

/// Whether an item is leased under this token.
pub(super) fn is_granted(state: &ItemState, token: LeaseToken) -> bool {
    matches!(state, ItemState::Leased { token: t, .. } if *t == token)
}
