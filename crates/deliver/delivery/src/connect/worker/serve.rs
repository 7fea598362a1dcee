//! Chooses the next item that a connection delivers, and decides when the connection closes.

use std::sync::atomic::Ordering;
use std::time::Duration;

use lease::{AttemptStage, AttemptStopReason};

use super::{ConnectionEnd, ConnectionState, ConnectionWorker, quit_and_wait_for_close};
use crate::attempt::{AttemptInfo, DeliveryItem};
use crate::clock::now;
use crate::connect::connection::{Connection, SmtpSessionEvent};
use crate::intake::suppress::is_newly_suppressed;
use crate::route::Route;
use crate::route::next_hop::SendPermit;

/// Maximum idle time for a connection whose mail is waiting for a rate limit. RFC 5321 has hosts
/// wait five minutes, but many wait only one.
const PERMIT_WAIT_MAX: Duration = Duration::from_secs(45);
/// How long a new connection may stay open for its first message although the node now exceeds its
/// share of the cluster-wide connection limit.
const FIRST_MESSAGE_GRACE: Duration = Duration::from_secs(5);

impl ConnectionWorker {
    /// Delivers items until the connection is idle or must be replaced. The session must be ready
    /// for a transaction.
    pub(super) async fn deliver_over_connection(
        &mut self,
        mut connection: Connection,
        route: &Route,
        at: usize,
    ) -> ConnectionEnd {
        let max_messages = self.messages_per_connection();
        loop {
            let sent = connection.message_count;
            self.recheck_next_item(&connection);
            let early = self.start_next_item().await;
            let mut must_reconnect = false;
            let next = match early {
                Some((work, preparation)) => Some((work, Some(preparation))),
                None => {
                    let idle = self.has_no_waiting_items();
                    let is_stale = sent > 0 && self.is_connection_stale(&connection, idle);
                    // Only closing the connection cancels an envelope that was sent ahead.
                    must_reconnect = sent >= max_messages
                        || is_stale && !idle
                        || connection.has_envelope_ahead();
                    if must_reconnect || is_stale {
                        None
                    } else {
                        let work = self.wait_for_next_item(&mut connection, sent == 0).await;
                        work.map(|work| (work, None))
                    }
                }
            };
            let Some((work, preparation)) = next else {
                if !must_reconnect {
                    // Deregister first, so that new mail does not wait for a slow reply to QUIT.
                    self.deregister_from_next_hop();
                }
                quit_and_wait_for_close(connection).await;
                return if must_reconnect {
                    ConnectionEnd::Reconnect
                } else {
                    ConnectionEnd::Done
                };
            };
            connection.may_take_item_early = sent + 1 < max_messages;
            let state = self
                .send_item_on_connection(&mut connection, work, preparation, sent > 0)
                .await;
            let has_others = route.hops.len() > at + 1;
            if state != ConnectionState::Usable || has_others && self.next_host_item.is_some() {
                self.give_back_next_item();
            }
            if let Some((work, results)) = self.next_host_item.take() {
                if has_others
                    && (self.next_hop.has_cluster_limit() || connection.has_envelope_ahead())
                {
                    // Close this connection first, so that trying the other hosts stays within the
                    // connection limit and leaves no transaction open.
                    if state == ConnectionState::Usable {
                        quit_and_wait_for_close(connection).await;
                    } else {
                        drop(connection);
                    }
                    Box::pin(self.try_other_hosts(work, results, route, at)).await;
                    return ConnectionEnd::Reconnect;
                }
                Box::pin(self.try_other_hosts(work, results, route, at)).await;
            }
            if let ConnectionState::Ended { used } = state {
                return ConnectionEnd::Broken { used };
            }
            if self.is_throttled {
                quit_and_wait_for_close(connection).await;
                return ConnectionEnd::Done;
            }
        }
    }

    /// Returns how many messages one connection to this next hop may carry.
    pub(super) fn messages_per_connection(&self) -> usize {
        (self.settings.messages_per_connection).min(self.next_hop.messages_per_connection())
    }

    /// Returns whether a connection that has been used should carry no further item.
    pub(super) fn is_connection_stale(&self, connection: &Connection, idle: bool) -> bool {
        connection.should_close_plaintext_fallback(idle)
            || self.has_outdated_login_or_trust(connection)
            || self.deferral_if_quota_exhausted(&connection.hop).is_some()
    }

    /// Waits for the next item that may start. Returns `None` if the connection should close.
    async fn wait_for_next_item(
        &mut self,
        connection: &mut Connection,
        is_new: bool,
    ) -> Option<DeliveryItem> {
        let (since, idle) = (now(), self.context.live_config.config.idle_timeout);
        let login = connection.login.clone();
        loop {
            let in_grace_period = is_new && now() < since + FIRST_MESSAGE_GRACE;
            if let Some(work) = self.take_next_sendable_item(in_grace_period) {
                return Some(work);
            }
            let is_empty = self.next_hop.is_empty();
            let must_yield =
                (is_empty || !in_grace_period) && self.next_hop.exceeds_connection_share(now());
            let must_yield = must_yield
                || is_empty
                    && self
                        .context
                        .connections
                        .has_waiting_next_hop
                        .load(Ordering::Relaxed);
            let until = since
                + if is_empty {
                    idle
                } else {
                    idle.max(PERMIT_WAIT_MAX)
                };
            if self.context.lifecycle.draining.is_cancelled() || must_yield || now() >= until {
                return None;
            }
            self.next_hop.set_connection_idle(true, now());
            // Recheck periodically, because other connections may take the waiting mail.
            let until = until.min(now() + idle);
            let event = connection.next(async {
                tokio::select! {
                    () = self.next_hop.wake.notified() => {}
                    () = self.context.lifecycle.draining.cancelled() => {}
                    () = self.context.logins.wait_until_outdated(login.as_ref()) => {}
                    () = tokio::time::sleep_until(until.into()) => {}
                }
            });
            let event = event.await;
            self.next_hop.set_connection_idle(false, now());
            // Any event other than an interrupt means that the host closed the connection.
            if self.has_outdated_login_or_trust(connection)
                || !matches!(event, SmtpSessionEvent::Interrupted)
            {
                return None;
            }
        }
    }

    fn take_next_sendable_item(&mut self, in_grace_period: bool) -> Option<DeliveryItem> {
        let interrupted = self.reconnect_item.take();
        let (work, permit) = match interrupted.and_then(|(work, _)| self.begin_item(work)) {
            Some(work) => (work, None),
            None => {
                let (work, permit) = self.take_waiting_item(in_grace_period)?;
                (work, Some(permit))
            }
        };
        self.send_permit = permit;
        Some(work)
    }

    /// Takes the next item that may start from the next hop's queue, with its send permit.
    pub(super) fn take_waiting_item(
        &self,
        in_grace_period: bool,
    ) -> Option<(DeliveryItem, SendPermit)> {
        loop {
            let (work, permit) = self
                .next_hop
                .take_next_sendable_item(in_grace_period, now())?;
            if let Some(work) = self.begin_item(work) {
                return Some((work, permit));
            }
        }
    }

    /// Marks an item as being sent. Returns `None` if it had to be rerouted or abandoned instead.
    fn begin_item(&self, work: DeliveryItem) -> Option<DeliveryItem> {
        let context = &self.context;
        let work = (context.dispatcher).reroute_if_stale(work, &self.next_hop.route)?;
        let begun = if is_newly_suppressed(&context.suppressions, &work)
            || context.live_config.is_route_outdated(&work, &self.next_hop)
        {
            Err(AttemptStopReason::Fenced)
        } else {
            let mut leased = context.outcomes.leased();
            leased.begin_transaction(work.item, now())
        };
        if let Err(stop) = begun {
            context.outcomes.abandon_attempt(work.item, stop);
            return None;
        }
        Some(work)
    }

    /// Returns the item, unless the configuration no longer lets this connection send it.
    pub(super) fn give_back_if_outdated(
        &self,
        mut work: DeliveryItem,
        connection: &Connection,
    ) -> Option<DeliveryItem> {
        let (config, outcomes) = (&self.context.live_config, &self.context.outcomes);
        if !config.is_route_outdated(&work, &self.next_hop)
            && !config.has_left_pool(&connection.pool)
        {
            return Some(work);
        }
        let stage = outcomes.leased().get(work.item).map(|held| held.stage);
        if work.is_delivered_in_part() || stage == Some(AttemptStage::PastDot) {
            // The results of the earlier transactions must reach the queue.
            work.retries_at_once = true;
            let text = "the DeliveryPool or the route changed during this attempt; the next \
                 attempt will use the new one";
            // RFC 3463 X.3.5: system incorrectly configured.
            outcomes.defer_without_attempt(work, "4.3.5", text);
        } else {
            outcomes.abandon_attempt(work.item, AttemptStopReason::Fenced);
        }
        None
    }

    /// Acquires the rate limiter's permit for a transaction. An item's first transaction already
    /// has one. If no permit arrives in time, returns the item to the queue and returns `None`.
    pub(super) async fn with_send_permit(
        &mut self,
        work: DeliveryItem,
    ) -> Option<(DeliveryItem, SendPermit)> {
        let permit = match self.send_permit.take() {
            None => {
                Box::pin(self.next_hop.acquire_send_permit(
                    &work,
                    PERMIT_WAIT_MAX,
                    &self.context.lifecycle.draining,
                ))
                .await
            }
            permit => permit,
        };
        // An operator may have held or dropped the item while it waited for the rate limiter.
        if self.context.outcomes.leased().is_withdrawn(work.item) {
            self.context
                .outcomes
                .abandon_attempt(work.item, AttemptStopReason::Fenced);
            return None;
        }
        if let Some(permit) = permit {
            return Some((work, permit));
        }
        // RFC 3463 X.4.5: mail system congestion.
        let text =
            "delivery attempt deferred by a sending limit; run `postroad why` to see which limit";
        let results = work.results_for_all(&proto::v1::RecipientResult {
            never_reached: true,
            ..AttemptInfo::default().local_deferral_result("4.4.5", text)
        });
        self.end_attempt(work, results, None);
        None
    }
}
