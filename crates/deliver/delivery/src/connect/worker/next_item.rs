//! Takes a connection's next item before the current one has ended, so that its envelope can follow
//! the current final dot (RFC 2920 section 3.1).
//!
//! The next item has a checked lease and a send permit, like any item whose transaction starts. Its
//! content is sent only after the current transaction has been handled. Until then it is not in the
//! journal, and can go back to the next hop's queue at any time without an attempt being counted.

use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, FutureExt, MaybeDone, maybe_done};
use lease::AttemptStopReason;
use parking_lot::Mutex;
use smtp::client::{SendAheadFailure, TransactionOutcome};

use super::ConnectionWorker;
use super::prepare::{Preparation, content_support};
use crate::attempt::{self, DeliveryItem, DoubtedRejection};
use crate::clock::now;
use crate::connect::capabilities::FEATURE_RETRY_DELAY;
use crate::connect::connection::Connection;
use crate::intake::suppress::is_newly_suppressed;
use crate::route::Hop;
use crate::route::next_hop::SendPermit;

/// Maximum time that an item waits for the reply to another message's final dot. It is then offered
/// to other connections, so that a message that the host is slow to accept delays no other.
const NEXT_ITEM_WAIT_MAX: Duration = Duration::from_secs(2);
/// A connection takes an item early only if its previous message was accepted within this time. It
/// is well below [`NEXT_ITEM_WAIT_MAX`], because the connection must be closed if an item is given
/// back after its envelope was sent.
pub(super) const PROMPT_ACCEPTANCE_MAX: Duration = Duration::from_secs(1);
/// How long nothing is sent ahead to a host that deferred a message and then accepted it alone. It
/// is short because the deferral may have had a passing cause.
const SUSPENSION_AFTER_DEFERRAL: Duration = Duration::from_secs(600);

/// The future that prepares the next item. It yields `None` if the preparation panicked, in which
/// case the item has already been deferred.
type PendingPreparation = MaybeDone<BoxFuture<'static, Option<Box<Preparation>>>>;

/// The item that a connection sends after the current one.
pub(super) struct NextItem {
    /// Shared only with `preparation`, until that completes or is dropped.
    work: Arc<DeliveryItem>,
    permit: SendPermit,
    /// The preparation of `work`. The mutex is never locked, and only makes the worker `Sync`.
    preparation: Mutex<PendingPreparation>,
    /// Whether the finished preparation has been offered to the SMTP session, or must not be.
    is_offered: bool,
    give_back_at: Instant,
}

impl NextItem {
    /// Completes when [`ConnectionWorker::advance_next_item`] has something to do.
    pub(super) async fn wait_until_prepared_or_overdue(&mut self) {
        let until = self.give_back_at.into();
        if self.is_offered {
            tokio::time::sleep_until(until).await;
        } else {
            let _ = tokio::time::timeout_at(until, self.preparation.get_mut()).await;
        }
    }
}

impl ConnectionWorker {
    /// Takes the next item if no other connection is free for it, and prepares it as far as is
    /// possible without waiting. Call this just before the final dot of `tenant`'s message.
    pub(super) async fn take_next_item_early(&mut self, connection: &Connection, tenant: &str) {
        let hop = &connection.hop;
        // A daily quota or a warm-up allowance may admit only some recipients, which is known only
        // when it is charged.
        let is_worthwhile = connection.may_take_item_early
            && connection.accepts_promptly
            && connection.can_send_ahead()
            && hop.quota.is_none()
            && (self.warm_up_allowance(tenant)).is_none_or(|one| one.share().is_complete())
            && self.next_hop.has_backlog_for_busy_connections()
            && (self.context.host_capabilities).may_send_ahead(hop.address, now())
            && (self.context.limits.rules().pacing)
                .allows_sending_ahead(&hop.host, hop.address.ip())
            && self.may_start_another_item(connection);
        if !is_worthwhile {
            return;
        }
        let Some((work, permit)) = self.take_waiting_item(false) else {
            return;
        };
        let (work, support) = (Arc::new(work), content_support(connection));
        let (context, hop, shared) = (self.context.clone(), hop.clone(), work.clone());
        let preparation = async move {
            let preparing = context.prepare(&hop, support, &shared, now());
            context.outcomes.catch_panic(shared.item, preparing).await
        };
        let next = self.next_item.insert(NextItem {
            is_offered: work.doubted_rejection.is_some(),
            work,
            permit,
            preparation: Mutex::new(maybe_done(preparation.boxed())),
            give_back_at: now() + NEXT_ITEM_WAIT_MAX,
        });
        let _ = futures::poll!(next.preparation.get_mut());
    }

    /// Sends the next item's envelope if it is prepared, or gives the item back if it is overdue.
    /// Call this while the reply to the final dot is outstanding.
    pub(super) fn advance_next_item(&mut self, connection: &mut Connection) {
        let Some(next) = &mut self.next_item else {
            return;
        };
        if connection.is_reading_replies_ahead() {
            // The item now waits for its own replies, as it would on any other connection.
            next.give_back_at = now() + NEXT_ITEM_WAIT_MAX;
        }
        if now() >= next.give_back_at {
            return self.give_back_next_item();
        }
        let Some(preparation) = Pin::new(next.preparation.get_mut()).output_mut() else {
            return;
        };
        if !std::mem::replace(&mut next.is_offered, true)
            && let Some(preparation) = preparation
            && let Ok(prepared) = &preparation.result
            && connection.send_ahead(&prepared.transaction)
        {
            next.permit.mark_sent();
        }
    }

    /// Gives the next item back if it may no longer be sent on this connection.
    pub(super) fn recheck_next_item(&mut self, connection: &Connection) {
        let Some(NextItem { work, .. }) = &self.next_item else {
            return;
        };
        let is_withdrawn = self.context.outcomes.leased().is_withdrawn(work.item);
        if is_withdrawn
            || is_newly_suppressed(&self.context.suppressions, work)
            || !self.next_hop.may_send(now())
            || self.next_hop.is_paused_or_in_backoff(work, now())
            || !self.may_start_another_item(connection)
        {
            self.give_back_next_item();
        }
    }

    fn may_start_another_item(&self, connection: &Connection) -> bool {
        !self.is_throttled
            && !self.context.lifecycle.draining.is_cancelled()
            && !self.is_connection_stale(connection, false)
    }

    /// Finishes preparing the next item and makes it the current one.
    pub(super) async fn start_next_item(&mut self) -> Option<(DeliveryItem, Box<Preparation>)> {
        let next = self.next_item.take()?;
        let mut preparation = next.preparation.into_inner();
        (&mut preparation).await;
        let preparation = Pin::new(&mut preparation).take_output().flatten()?;
        self.send_permit = Some(next.permit);
        Some((unshare(next.work), preparation))
    }

    /// Returns the next item to its place in the next hop's queue, or releases it if it may not
    /// wait there. If its envelope was sent, the connection must be closed.
    pub(super) fn give_back_next_item(&mut self) {
        let Some(next) = self.next_item.take() else {
            return;
        };
        let has_panicked = matches!(next.preparation.into_inner(), MaybeDone::Done(None));
        if has_panicked {
            return;
        }
        let (work, outcomes) = (unshare(next.work), &self.context.outcomes);
        if self.context.lifecycle.draining.is_cancelled() {
            return outcomes.abandon_attempt(work.item, AttemptStopReason::Fenced);
        }
        outcomes.leased().mark_waiting_for_connection(work.item);
        if self.next_hop.is_paused_or_in_backoff(&work, now()) {
            // If the item were requeued here, the next connection would send it despite the pause
            // or backoff. Pass it to the dispatcher, which releases it.
            (self.context.dispatcher).move_items_to_next_hop(vec![work], &self.next_hop);
        } else {
            self.next_hop.requeue_item(work, now());
        }
    }

    /// Records whether sending ahead failed with the host. Returns `true` if it may have, and the
    /// host certainly has not accepted the message, which may then be resent immediately.
    pub(super) fn should_retry_without_sending_ahead(
        &self,
        connection: &Connection,
        work: &mut DeliveryItem,
        outcome: &TransactionOutcome,
    ) -> bool {
        let hop = &connection.hop;
        let is_accepted = attempt::any_recipient_accepted(outcome);
        let rejections = || {
            let replies = outcome
                .recipients
                .iter()
                .filter_map(|one| one.reply.as_ref());
            replies.filter(|reply| !reply.is_success())
        };
        // A host that repeats its rejection objects to the message, not to sending ahead.
        if let Some(doubted) = work.doubted_rejection.take_if(|_| is_accepted)
            && doubted.host == hop.address
            && rejections().count() < doubted.recipients
        {
            let duration = if doubted.is_permanent {
                FEATURE_RETRY_DELAY
            } else {
                SUSPENSION_AFTER_DEFERRAL
            };
            self.suspend_sending_ahead(hop, duration);
        }
        match connection.sending_ahead_failure(outcome) {
            None => return false,
            Some(SendAheadFailure::Mishandled) => {
                self.suspend_sending_ahead(hop, FEATURE_RETRY_DELAY);
            }
            Some(SendAheadFailure::Rejected) => {
                work.doubted_rejection = Some(Box::new(DoubtedRejection {
                    host: hop.address,
                    recipients: rejections().count(),
                    is_permanent: rejections().any(message::Reply::is_permanent),
                }));
            }
        }
        !is_accepted && !outcome.recipients.iter().any(|one| one.ambiguous)
    }

    fn suspend_sending_ahead(&self, hop: &Hop, duration: Duration) {
        (self.context.host_capabilities).suspend_sending_ahead(hop.address, now() + duration);
        metrics::counter!("postroad_delivery_send_ahead_failed_total").increment(1);
        tracing::info!(host = hop.host, address = %hop.address, ?duration, "a transaction failed \
            after commands were pipelined behind the end of a message; for a while, this node \
            waits for this host's reply to each message before it starts the next");
    }
}

fn unshare(work: Arc<DeliveryItem>) -> DeliveryItem {
    Arc::into_inner(work).expect("the item's preparation has completed or been dropped")
}
