//! What follows the outcome of an attempt: what the journal must know before the queue hears of it, what it may forget afterwards, and
//! which grants go back. The order of these steps is what keeps a restart from sending mail twice, so every driver takes them from here;
//! what they return is to be settled with the queue until it answers.

use std::fmt::Display;
use std::ops::DerefMut;
use std::time::Instant;

use proto::v1;

use crate::planted::{Mutation as Bug, planted};
use crate::transaction::{NextStep, TransactionEnd, next_step};
use crate::{ItemId, LeasedItems, Leases, SettleAck, Stage, StopReason, any_delivered};

/// The journal of a delivery node: what a restart knows of items past their final dot.
pub trait Journal {
    /// Why its disk refused.
    type Error: Display;

    /// The final dot of an item is about to be sent; `if_lost` are the results to settle if the reply never becomes known.
    ///
    /// # Errors
    /// The dot must then not be sent.
    fn record_final_dot(&mut self, if_lost: &v1::SettleRequest) -> Result<(), Self::Error>;

    /// Whether the final dot of an item may have gone out.
    fn contains_item(&self, item: ItemId) -> bool;

    /// What a restart would settle of an item.
    fn stored_results(&self, item: ItemId) -> Option<v1::SettleRequest>;

    /// The results of an item.
    ///
    /// # Errors
    /// They are not safe from the death of this process.
    fn record_results(&mut self, results: &v1::SettleRequest) -> Result<(), Self::Error>;

    /// The item need not be known any more.
    ///
    /// # Errors
    /// A restart settles it once more.
    fn remove_item(&mut self, item: ItemId) -> Result<(), Self::Error>;
}

/// Where a node has its items and its journal. Each is borrowed for one change at a time: who asks what is in hand never waits for the
/// disk.
pub trait Stores {
    /// What a restart knows.
    type Journal: Journal;

    /// The items in hand.
    fn leased(&mut self) -> impl DerefMut<Target = LeasedItems>;

    /// The journal.
    fn journal(&mut self) -> impl DerefMut<Target = Self::Journal>;
}

/// Why a final dot is held back.
#[derive(Debug, PartialEq, Eq)]
pub enum FinalDotError<E> {
    /// The item may not be sent by this node.
    Stop(StopReason),
    /// The journal cannot be written.
    Journal(E),
}

/// What an answer of the queue leaves to do.
#[derive(Debug, PartialEq)]
pub enum SettleFollowUp {
    /// The item came back under a newer grant while its results were on their way: this is to be settled.
    Resettle(Box<v1::SettleRequest>),
    /// Nothing. `first`: it was a result for which the lease session of its shard waits ([`Leases::recovered_result_settled`]).
    Over {
        /// See there.
        first: bool,
    },
}

/// Whether a leased item gets an attempt.
#[derive(Debug, PartialEq)]
pub enum Admission {
    /// It may wait for a connection.
    Admitted,
    /// It goes back untried, with this request if the node still has its grant.
    Released(Option<v1::SettleRequest>),
}

/// Decides on an item before it waits for a connection. A node that is `leaving` starts no attempt, and hands the item back at once so
/// that another node need not wait for the lease to expire.
pub fn admit(node: &mut impl Stores, item: ItemId, leaving: bool) -> Admission {
    match leaving && !planted(Bug::StartsWhileLeaving) {
        true => Admission::Released(give_up(node, item, StopReason::Fenced)),
        false => Admission::Admitted,
    }
}

/// May the final dot be sent? `if_lost`: the results while the reply is unknown, without a grant. The journal has them before.
///
/// # Errors
/// [`FinalDotError`]: the transaction must end without the dot.
pub fn pass_dot<S: Stores>(
    node: &mut S,
    item: ItemId,
    if_lost: v1::SettleRequest,
    now: Instant,
) -> Result<(u64, u64), FinalDotError<<S::Journal as Journal>::Error>> {
    let grant = node
        .leased()
        .pass_dot(item, now)
        .map_err(FinalDotError::Stop)?;
    let if_lost = with_grant(grant, if_lost);
    if !planted(Bug::DotUnwritten) {
        node.journal()
            .record_final_dot(&if_lost)
            .map_err(FinalDotError::Journal)?;
    }
    Ok(grant)
}

/// Decides what follows a transaction, and prepares it: an item that needs another connection is queued again, and the journal gets the
/// results before another transaction. If that transaction may not begin, the results are to be settled. `request` gives them as the
/// journal keeps them, without a grant.
pub fn after_transaction(
    node: &mut impl Stores,
    item: ItemId,
    ended: TransactionEnd,
    results: &[v1::RecipientResult],
    request: impl FnOnce() -> v1::SettleRequest,
    now: Instant,
) -> NextStep {
    match next_step(ended, results) {
        NextStep::Reconnect => {
            node.leased().requeue(item);
            NextStep::Reconnect
        }
        NextStep::NextTransaction => match begin_next_transaction(node, item, request(), now) {
            Ok(()) => NextStep::NextTransaction,
            Err(FinalDotError::Stop(_)) => NextStep::Settle,
            Err(FinalDotError::Journal(error)) => {
                tracing::error!(%item, %error, "cannot write the journal; the remaining recipients are deferred");
                NextStep::Settle
            }
        },
        other => other,
    }
}

/// The last requests of a node that leaves, in the order in which they are sent.
#[derive(Debug)]
pub struct ShutdownRequests {
    /// Items before their final dot go back untried.
    pub releases: Vec<v1::SettleRequest>,
    /// Items past their final dot are settled as perhaps delivered.
    pub in_doubt: Vec<v1::SettleRequest>,
}

/// Ends all attempts of a node that leaves, after its connections are cut. An item past its final dot is never handed back: another node
/// would send it again at once.
pub fn leave(node: &mut impl Stores) -> ShutdownRequests {
    let items = node.leased().before_dot().into_iter();
    let handed_back = items
        .filter_map(|item| give_up(node, item, StopReason::Fenced))
        .collect();
    let items = node.leased().in_doubt().into_iter();
    let in_doubt = items.filter_map(|item| end_in_doubt(node, item)).collect();
    ShutdownRequests {
        releases: handed_back,
        in_doubt,
    }
}

/// May another transaction of the same attempt begin? The item counts as past its final dot, and
/// the journal gets `results` (without a grant) first, so that a restart repeats no delivery.
///
/// # Errors
/// [`FinalDotError`]: what is known is to be settled ([`finish`]).
fn begin_next_transaction<S: Stores>(
    node: &mut S,
    item: ItemId,
    results: v1::SettleRequest,
    now: Instant,
) -> Result<(), FinalDotError<<S::Journal as Journal>::Error>> {
    let grant = node
        .leased()
        .pass_dot(item, now)
        .map_err(FinalDotError::Stop)?;
    let results = with_grant(grant, results);
    node.journal()
        .record_results(&results)
        .map_err(FinalDotError::Journal)
}

/// Another host is asked for an item that nobody has. The one before said no, also where it was after the final dot: nothing is in doubt
/// any more.
///
/// # Errors
/// [`StopReason`]: no transaction may begin ([`give_up`]).
pub fn begin_next_host(
    node: &mut impl Stores,
    item: ItemId,
    now: Instant,
) -> Result<(), StopReason> {
    forget(node, item);
    let mut leased = node.leased();
    leased.requeue(item);
    leased.begin(item, now)
}

/// The results of an attempt are known (`results`, without a grant). `None`: nobody waits for them.
pub fn finish(
    node: &mut impl Stores,
    item: ItemId,
    results: v1::SettleRequest,
) -> Option<v1::SettleRequest> {
    let delivered = any_delivered(&results.results);
    let grant = node.leased().begin_settle(item, delivered);
    let Some(grant) = grant else {
        forget(node, item);
        return None;
    };
    Some(journal_results(node, with_grant(grant, results)))
}

/// Results that go to the queue under the grant that they name: the journal has them before, where a restart could else send the mail
/// again.
pub fn journal_results(node: &mut impl Stores, results: v1::SettleRequest) -> v1::SettleRequest {
    if let Some(item) = ItemId::from_wire(results.item.as_ref()) {
        let mut journal = node.journal();
        if journal.contains_item(item)
            && !planted(Bug::ResultsUnwritten)
            && let Err(error) = journal.record_results(&results)
        {
            tracing::error!(%item, %error, "the results are not in the journal: if this node dies now, the mail may be sent again");
        }
    }
    results
}

/// The connection of an item was cut after its final dot. What a restart would settle of it is settled now: it was perhaps delivered,
/// and waits. Left to its lease session it would be due elsewhere at once when that runs out.
pub fn end_in_doubt(node: &mut impl Stores, item: ItemId) -> Option<v1::SettleRequest> {
    let kept = node.journal().stored_results(item);
    let Some(kept) = kept.filter(|_| !planted(Bug::DoubtHandedBack)) else {
        // No dot leaves before it is in the journal.
        return give_up(node, item, StopReason::Fenced);
    };
    let results = finish(node, item, kept)?;
    tracing::warn!(
        %item,
        "shutting down during a delivery: known results are settled; the other recipients are retried \
         and may get the message twice"
    );
    Some(results)
}

/// Stops working on an item: hands it back, or, when it is no longer ours, forgets it.
pub fn give_up(
    node: &mut impl Stores,
    item: ItemId,
    stop: StopReason,
) -> Option<v1::SettleRequest> {
    forget(node, item);
    if stop == StopReason::Revoked {
        tracing::info!(%item, "the item was taken back by the queue");
    }
    let (shard, token, session) = node.leased().give_up(item, stop)?;
    Some(release(shard, item, (token, session)))
}

/// The queue had an outcome for what it was asked.
pub fn handle_settle_response(
    node: &mut impl Stores,
    request: v1::SettleRequest,
) -> SettleFollowUp {
    let over = SettleFollowUp::Over { first: false };
    let Some(item) = ItemId::from_wire(request.item.as_ref()) else {
        return over;
    };
    if request.release {
        node.leased().released(item);
        return over;
    }
    let answered = node.leased().settled(item, request.token);
    match answered {
        SettleAck::Regranted { token, session } => {
            SettleFollowUp::Resettle(Box::new(with_grant((token, session), request)))
        }
        // What the journal has of the item is the next attempt's.
        SettleAck::Stale => over,
        SettleAck::Over => {
            forget(node, item);
            let first = node.leased().finish_recovered(item);
            SettleFollowUp::Over { first }
        }
    }
}

/// The journal need not know of the item any more.
pub fn forget(node: &mut impl Stores, item: ItemId) {
    if let Err(error) = node.journal().remove_item(item) {
        tracing::warn!(%item, %error, "the journal keeps a settled item; a restart will settle it once more");
    }
}

/// Takes up what an earlier process left in the journal: `unsettled`, the results that may not have reached the queue, and `past_dot`, what
/// holds of items whose replies are unknown. Gives what is to be settled before the first lease sessions.
pub fn restore_journal(
    leased: &mut LeasedItems,
    leases: &mut Leases,
    unsettled: Vec<v1::SettleRequest>,
    past_dot: Vec<v1::SettleRequest>,
) -> Vec<v1::SettleRequest> {
    for request in past_dot {
        if let Some(item) = ItemId::from_wire(request.item.as_ref()) {
            leased.restore(item, &request, Stage::PastDot);
            leases.add_recovered_item(request.shard, item, request);
        }
    }
    let mut first = unsettled;
    first.retain(|request| {
        let item = ItemId::from_wire(request.item.as_ref());
        if let Some(item) = item {
            leased.restore(item, request, Stage::Settling);
            leases.add_recovered_result(request.shard);
        }
        item.is_some()
    });
    first
}

/// A grant goes back: the item counts no attempt and is due at once.
pub fn release(shard: u32, item: ItemId, (token, session): (u64, u64)) -> v1::SettleRequest {
    v1::SettleRequest {
        shard,
        item: Some(item.to_wire()),
        token,
        session,
        release: true,
        ..Default::default()
    }
}

fn with_grant((token, session): (u64, u64), results: v1::SettleRequest) -> v1::SettleRequest {
    v1::SettleRequest {
        token,
        session,
        ..results
    }
}

#[cfg(test)]
mod tests;
