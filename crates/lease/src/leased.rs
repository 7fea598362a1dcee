//! What this node has in hand: each item's token, how far its attempt is, and whether the lease session behind it still
//! lives. Pure: the moment comes in as argument.
//!
//! Every step that the outside can see asks here first: [`LeasedItems::begin`] before DATA, [`LeasedItems::pass_dot`] before the final
//! dot. A node that has not heard from a shard's leader for [`FENCE_TIMEOUT`] answers no to itself, so it has fallen silent before
//! the leader gives its items to another node.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::time::{Duration, Instant};

use proto::v1;

use crate::ItemId;
use crate::planted::{Mutation as Bug, planted};

/// A lease session that was not proved for this long is dead for good. The leader waits 30 s from a later moment, so ten
/// seconds are left for clocks that differ, a slow commit and a late scheduler.
pub const FENCE_TIMEOUT: Duration = Duration::from_secs(20);

/// Grants that are over and still known by their tokens: half a minute of a busy node, some 3 MiB. A leader that stood
/// still may hand one of them out when it goes on; most of those come on a stream that counts for nothing any more.
const FINISHED_GRANTS_MAX: usize = 32 * 1024;

/// A larger body is fetched piece by piece, so this is what it takes of our memory, and what the queue counts of credit.
const BODY_HELD_MAX: u64 = 1024 * 1024;

/// Octets of credit that a hand-out takes.
pub fn credit_bytes(handout: &v1::Handout) -> u64 {
    handout
        .message
        .as_ref()
        .map_or(0, |message| message.size.min(BODY_HELD_MAX))
}

/// How far the attempt of an item is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// Waits for a connection.
    Queued,
    /// In a transaction, before its final dot.
    Sending,
    /// The final dot is out, or about to go out: the mail may be delivered, whatever comes.
    PastDot,
    /// Its results are known and on their way to the queue.
    Settling,
}

/// One item in hand.
#[derive(Debug)]
pub struct LeasedItem {
    /// Its shard.
    pub shard: u32,
    /// The last grant's.
    pub token: u64,
    /// Of the grant that this attempt began with.
    first_token: u64,
    /// The lease session that it is held under.
    pub session: u64,
    /// How far its attempt is.
    pub stage: Stage,
    /// Octets of credit that it takes.
    pub bytes: u64,
    /// Serial of the stream that handed it out, to which its credit goes back; 0: none.
    pub link: u64,
    /// The numbers of its open recipients.
    pub recipients: Vec<u32>,
    /// Its results, when settling, hold a success: another attempt would be a duplicate.
    delivered: bool,
    /// The queue or a newer grant took it away: stop, unless past the dot.
    revoked: bool,
    /// It was held or dropped: it goes back to the queue before its next transaction.
    pub(crate) withdrawn: bool,
}

/// Why an attempt must stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// The lease session is dead or too long unproved: hand the item back.
    Fenced,
    /// The item is no longer ours: forget it.
    Revoked,
}

/// What a hand-out means to what is in hand.
#[derive(Debug, PartialEq, Eq)]
pub enum HandoutOutcome {
    /// To be worked on.
    New,
    /// Already being worked on: under this token, or now under this one.
    Known,
    /// An older attempt with other recipients runs: it was told to stop, and the new grant must be handed back.
    Refused,
}

/// What an answer of the queue to results means for their item.
#[derive(Debug, PartialEq, Eq)]
pub enum SettleAck {
    /// This node has it no more: the journal may forget it.
    Over,
    /// It came back under this newer grant while its results were on their way: they must be settled again.
    Regranted {
        /// Of the newer grant.
        token: u64,
        /// Of the newer grant.
        session: u64,
    },
    /// The results were those of an earlier attempt. What the journal has of the item is the next one's.
    Stale,
}

#[derive(Debug)]
struct Session {
    id: u64,
    /// When the youngest request was sent that the leader answered.
    confirmed_at: Instant,
}

/// All items and lease sessions of this node.
#[derive(Debug)]
pub struct LeasedItems {
    fence: Duration,
    /// In order, so that the same inputs give the same requests.
    pub(crate) items: BTreeMap<ItemId, LeasedItem>,
    sessions: HashMap<u32, Session>,
    /// Handed back under this token, and not yet answered: a stream that reopens may send it once more.
    released: HashMap<ItemId, u64>,
    /// The last token of items that are no longer in hand, oldest first in `finished_order`.
    finished: HashMap<ItemId, u64>,
    finished_order: VecDeque<(ItemId, u64)>,
    /// By the serial of the stream: credit that is free again.
    freed: HashMap<u64, (u32, u64)>,
    /// Items whose results a journal held: the lease session of their shard waits for them.
    recovered: HashSet<ItemId>,
}

impl LeasedItems {
    /// An empty hand that falls silent after `fence` without an answer.
    pub fn new(fence: Duration) -> LeasedItems {
        LeasedItems {
            fence,
            items: BTreeMap::new(),
            sessions: HashMap::new(),
            released: HashMap::new(),
            finished: HashMap::new(),
            finished_order: VecDeque::new(),
            freed: HashMap::new(),
            recovered: HashSet::new(),
        }
    }

    /// A new lease session of a shard; `confirmed_at` is when it was asked for.
    pub fn open_session(&mut self, shard: u32, id: u64, confirmed_at: Instant) {
        self.sessions.insert(shard, Session { id, confirmed_at });
    }

    /// The leader answered what was sent at `sent`.
    pub fn confirm_session(&mut self, shard: u32, id: u64, sent: Instant) {
        if let Some(session) = self
            .sessions
            .get_mut(&shard)
            .filter(|session| session.id == id)
        {
            session.confirmed_at = session.confirmed_at.max(sent);
        }
    }

    /// The shard's lease session is dead for good: nothing under it starts DATA or sends a final dot from now on.
    pub fn end_session(&mut self, shard: u32) {
        self.sessions.remove(&shard);
    }

    /// The shard's lease session, when it has not been unproved for too long.
    pub fn live_session(&self, shard: u32, now: Instant) -> Option<u64> {
        let session = self.sessions.get(&shard)?;
        let is_confirmed = now.saturating_duration_since(session.confirmed_at) < self.fence;
        (is_confirmed || planted(Bug::NoFence)).then_some(session.id)
    }

    /// Takes a hand-out in.
    pub fn accept_handout(
        &mut self,
        item: ItemId,
        shard: u32,
        link: u64,
        handout: &v1::Handout,
    ) -> HandoutOutcome {
        let recipients: Vec<u32> = handout
            .recipients
            .iter()
            .map(|recipient| recipient.recipient)
            .collect();
        if self.released.get(&item) == Some(&handout.token) {
            return HandoutOutcome::Known;
        }
        // Tokens of an item only grow: this grant is settled or handed back, and a leader of before has not heard of it.
        if self
            .finished
            .get(&item)
            .is_some_and(|over| *over >= handout.token)
        {
            return HandoutOutcome::Known;
        }
        // A deferral that the queue has, but not yet told us: the next attempt begins.
        let next = |held: &LeasedItem| {
            held.stage == Stage::Settling && !held.delivered && held.token < handout.token
        };
        if let Some(held) = self.items.get_mut(&item).filter(|held| !next(held)) {
            if held.token > handout.token {
                return HandoutOutcome::Known; // An older grant, sent again: ours is newer.
            }
            if held.recipients != recipients
                && held.stage < Stage::PastDot
                && held.token != handout.token
            {
                held.revoked = true;
                return HandoutOutcome::Refused;
            }
            // The queue gave it to us again while we still work on it: go on, under the new token. Whatever took the earlier
            // grant away does not touch this one.
            held.revoked &= held.token == handout.token;
            (held.token, held.session) = (handout.token, handout.session);
            return HandoutOutcome::Known;
        }
        let bytes = credit_bytes(handout);
        let (token, session) = (handout.token, handout.session);
        let held = LeasedItem {
            shard,
            token,
            first_token: token,
            session,
            stage: Stage::Queued,
            bytes,
            link,
            recipients,
            delivered: false,
            revoked: false,
            withdrawn: false,
        };
        // The credit of an attempt that is replaced goes back.
        self.drop_item(item);
        self.items.insert(item, held);
        HandoutOutcome::New
    }

    /// Takes in what the journal says: past the dot or settling, without a stream.
    pub fn restore(&mut self, item: ItemId, request: &v1::SettleRequest, stage: Stage) {
        let recipients = request
            .results
            .iter()
            .map(|result| result.recipient)
            .collect();
        let held = LeasedItem {
            shard: request.shard,
            token: request.token,
            first_token: request.token,
            session: request.session,
            stage,
            bytes: 0,
            link: 0,
            recipients,
            delivered: false,
            revoked: false,
            withdrawn: false,
        };
        self.items.insert(item, held);
        if stage == Stage::Settling {
            self.recovered.insert(item);
        }
    }

    /// The queue has an item's results; true: a journal held them, and the lease session of its shard waits for them.
    pub fn finish_recovered(&mut self, item: ItemId) -> bool {
        self.recovered.remove(&item)
    }

    /// May a transaction start for it?
    pub fn begin(&mut self, item: ItemId, now: Instant) -> Result<(), StopReason> {
        if self.is_withdrawn(item) {
            return Err(StopReason::Fenced);
        }
        self.advance(item, Stage::Sending, now).map(drop)
    }

    /// May its final dot be sent, or may it go on after one? From here on it counts as perhaps delivered. Gives its token and
    /// lease session.
    pub fn pass_dot(&mut self, item: ItemId, now: Instant) -> Result<(u64, u64), StopReason> {
        self.advance(item, Stage::PastDot, now)
    }

    fn advance(
        &mut self,
        item: ItemId,
        stage: Stage,
        now: Instant,
    ) -> Result<(u64, u64), StopReason> {
        let held = self
            .items
            .get(&item)
            .filter(|held| !held.revoked)
            .ok_or(StopReason::Revoked)?;
        let live = self.live_session(held.shard, now);
        if live.is_none_or(|live| live != held.session && !planted(Bug::AnySession)) {
            return Err(StopReason::Fenced);
        }
        let held = self.items.get_mut(&item).ok_or(StopReason::Revoked)?;
        held.stage = stage;
        Ok((held.token, held.session))
    }

    /// It waits for another connection.
    pub fn requeue(&mut self, item: ItemId) {
        if let Some(held) = self.items.get_mut(&item) {
            held.stage = Stage::Queued;
        }
    }

    /// Its results are known; `delivered`: one of them is a success. Gives the token and lease session to settle them
    /// with; `None`: nobody waits for them.
    pub fn begin_settle(&mut self, item: ItemId, delivered: bool) -> Option<(u64, u64)> {
        let held = self.items.get_mut(&item)?;
        held.stage = Stage::Settling;
        held.delivered = delivered;
        Some((held.token, held.session))
    }

    /// One item.
    pub fn get(&self, item: ItemId) -> Option<&LeasedItem> {
        self.items.get(&item)
    }

    /// The queue answered what was settled under `token`.
    pub fn settled(&mut self, item: ItemId, token: u64) -> SettleAck {
        let Some(held) = self.items.get(&item) else {
            return SettleAck::Over;
        };
        if held.token == token {
            self.drop_item(item);
            return SettleAck::Over;
        }
        if token < held.first_token && !planted(Bug::EndsNextAttempt) {
            return SettleAck::Stale;
        }
        match held.stage {
            Stage::Settling => SettleAck::Regranted {
                token: held.token,
                session: held.session,
            },
            _ => SettleAck::Over,
        }
    }

    /// It is no longer ours: its credit is free again.
    pub fn drop_item(&mut self, item: ItemId) -> Option<LeasedItem> {
        let held = self.items.remove(&item)?;
        self.record_finished(item, held.token);
        if held.link != 0 {
            let (items, bytes) = self.freed.entry(held.link).or_default();
            *items += 1;
            *bytes += held.bytes;
        }
        Some(held)
    }

    fn record_finished(&mut self, item: ItemId, token: u64) {
        if planted(Bug::ForgetsGrants) {
            return;
        }
        let over = self.finished.entry(item).or_default();
        *over = token.max(*over);
        self.finished_order.push_back((item, *over));
        if self.finished_order.len() > FINISHED_GRANTS_MAX
            && let Some((oldest, token)) = self.finished_order.pop_front()
            && self.finished.get(&oldest) == Some(&token)
        {
            self.finished.remove(&oldest);
        }
    }

    /// It goes back unattempted. Gives shard, token and lease session.
    pub fn release(&mut self, item: ItemId) -> Option<(u32, u64, u64)> {
        let held = self.drop_item(item)?;
        self.released.insert(item, held.token);
        Some((held.shard, held.token, held.session))
    }

    /// Its attempt was stopped. Gives shard, token and lease session of the grant that must be handed back: after a revocation
    /// only one that came since.
    pub fn give_up(&mut self, item: ItemId, stop: StopReason) -> Option<(u32, u64, u64)> {
        if stop == StopReason::Revoked && self.items.get(&item)?.revoked {
            self.drop_item(item);
            return None;
        }
        self.release(item)
    }

    /// A grant goes back that is not in hand. It may come once more before the queue has heard of that.
    pub fn refuse(&mut self, item: ItemId, token: u64) {
        self.record_finished(item, token);
        self.released.insert(item, token);
    }

    /// The queue answered a release.
    pub fn released(&mut self, item: ItemId) {
        self.released.remove(&item);
    }

    /// A new stream stands in for those that are gone: what they handed out and is still in hand takes of the new one's
    /// credit, up to its share of items and octets, and gives it back there. Else each new stream would add a whole
    /// share to what is in hand. Gives what was charged.
    pub fn charge_orphans(&mut self, live: &[u64], to: u64, share: (u32, u64)) -> (u32, u64) {
        let (mut items, mut bytes) = (0, 0);
        for held in self.items.values_mut() {
            if items == share.0 || bytes >= share.1 {
                break;
            }
            if held.link != 0 && !live.contains(&held.link) {
                held.link = to;
                items += 1;
                bytes += held.bytes;
            }
        }
        (items, bytes)
    }

    /// Takes the credit that became free, by stream.
    pub fn take_freed(&mut self) -> HashMap<u64, (u32, u64)> {
        std::mem::take(&mut self.freed)
    }

    /// Items whose credit is free and not yet given.
    pub fn freed_items(&self) -> u32 {
        self.freed.values().map(|(items, _)| items).sum()
    }

    /// All that have not passed their dot.
    pub fn before_dot(&self) -> Vec<ItemId> {
        self.items_in_stage(|stage| stage < Stage::PastDot)
    }

    /// All that have, and whose results are not known.
    pub fn in_doubt(&self) -> Vec<ItemId> {
        self.items_in_stage(|stage| stage == Stage::PastDot)
    }

    fn items_in_stage(&self, stage: impl Fn(Stage) -> bool) -> Vec<ItemId> {
        let items = self.items.iter();
        items
            .filter(|(_, held)| stage(held.stage))
            .map(|(item, _)| *item)
            .collect()
    }

    /// Another node delivered it, or an operator dropped it.
    pub fn revoke(&mut self, item: ItemId) {
        if let Some(held) = self.items.get_mut(&item) {
            held.revoked = !planted(Bug::RevokeIgnored);
        }
    }

    /// A new lease session took over an item past the dot, under this token.
    pub fn adopt(&mut self, item: ItemId, token: u64, session: u64) {
        if let Some(held) = self.items.get_mut(&item) {
            (held.token, held.session) = (token, session);
        }
    }

    /// What is held under the shard's lease session `session`, for `Reattach`.
    pub fn holding(&self, shard: u32, session: u64) -> Vec<v1::HeldItem> {
        self.list(|held| held.shard == shard && held.session == session)
    }

    /// What must stay leased under a new lease session: perhaps delivered, or with results on their way.
    pub fn past_dot(&self, shard: u32) -> Vec<v1::HeldItem> {
        let claims = !planted(Bug::ClaimsNothing);
        self.list(|held| held.shard == shard && held.stage >= Stage::PastDot && claims)
    }

    fn list(&self, which: impl Fn(&LeasedItem) -> bool) -> Vec<v1::HeldItem> {
        let held = self.items.iter().filter(|(_, held)| which(held));
        held.map(|(item, held)| v1::HeldItem {
            item: Some(item.to_wire()),
            token: held.token,
            past_dot: held.stage >= Stage::PastDot,
        })
        .collect()
    }

    /// Items in hand.
    pub fn len(&self) -> usize {
        self.items.len()
    }

    /// Nothing is in hand, and the queue has answered all that was handed back.
    pub fn is_empty(&self) -> bool {
        self.items.is_empty() && self.released.is_empty()
    }
}

#[cfg(test)]
pub mod tests;
