//! Which item a connection serves next, and when it ends.

use std::sync::atomic::Ordering;
use std::time::Duration;

use lease::StopReason;

use super::{ServeOutcome, Worker, quit};
use crate::attempt::{AttemptInfo, DeliveryItem};
use crate::clock::now;
use crate::connect::connection::{Connection, Event};
use crate::route::Route;
use crate::route::next_hop::SendPermit;

/// Maximum idle time for a connection whose mail is waiting for a permit. RFC 5321 has hosts wait
/// five minutes, but many wait only one.
const PERMIT_WAIT_MAX: Duration = Duration::from_secs(45);
/// How long a new connection may wait for its first message while its slot is being reassigned.
const FIRST_MESSAGE_GRACE: Duration = Duration::from_secs(5);

impl Worker {
    /// Delivers items until the connection is idle or must be replaced. The session must be ready
    /// for a transaction.
    pub(super) async fn serve(
        &mut self,
        mut connection: Connection,
        route: &Route,
        at: usize,
    ) -> ServeOutcome {
        let most =
            (self.settings.messages_per_connection).min(self.next_hop.messages_per_connection());
        let mut sent = 0;
        loop {
            let idle = self.is_idle();
            let spent = sent > 0
                && (connection.should_close_plaintext_fallback(idle)
                    || self.is_outdated(&connection)
                    || self.quota_exhausted(&connection.hop).is_some());
            let worn = sent >= most || spent && !idle;
            let work = if worn || spent {
                None
            } else {
                self.next_work(&mut connection, sent == 0).await
            };
            let Some(work) = work else {
                if !worn {
                    // Deregister first, so that new mail does not wait for a slow reply to QUIT.
                    self.deregister();
                }
                quit(connection).await;
                return if worn {
                    ServeOutcome::Reconnect
                } else {
                    ServeOutcome::Done
                };
            };
            let over = self.attempt(&mut connection, work, sent > 0).await;
            if let Some((work, results)) = self.next_host_item.take() {
                let has_others = route.hops.len() > at + 1;
                if has_others && self.next_hop.needs_slots() {
                    // Close this connection, so that the other hosts can be tried in its slot.
                    if over.is_none() {
                        quit(connection).await;
                    } else {
                        drop(connection);
                    }
                    Box::pin(self.try_other_hosts(work, results, route, at)).await;
                    return ServeOutcome::Reconnect;
                }
                Box::pin(self.try_other_hosts(work, results, route, at)).await;
            }
            if let Some(used) = over {
                return ServeOutcome::Broken { used };
            }
            if self.is_throttled {
                quit(connection).await;
                return ServeOutcome::Done;
            }
            sent += 1;
        }
    }

    /// Waits for the next item that may start. Returns `None` if the connection should close.
    async fn next_work(
        &mut self,
        connection: &mut Connection,
        is_new: bool,
    ) -> Option<DeliveryItem> {
        let (since, idle) = (now(), self.parts.configured.config.idle);
        let login = connection.login.clone();
        loop {
            let is_owed = is_new && now() < since + FIRST_MESSAGE_GRACE;
            if let Some(work) = self.begin_next(is_owed) {
                return Some(work);
            }
            let is_empty = self.next_hop.is_empty();
            let must_yield = (is_empty || !is_owed) && self.next_hop.exceeds_share(now());
            let must_yield =
                must_yield || is_empty && self.parts.connections.starved.load(Ordering::Relaxed);
            let until = since
                + if is_empty {
                    idle
                } else {
                    idle.max(PERMIT_WAIT_MAX)
                };
            if self.parts.lifecycle.draining.is_cancelled() || must_yield || now() >= until {
                return None;
            }
            self.next_hop.set_idle(true, now());
            // Recheck periodically, because other connections may take the waiting mail.
            let until = until.min(now() + idle);
            let event = connection.next(async {
                tokio::select! {
                    () = self.next_hop.wake.notified() => {}
                    () = self.parts.lifecycle.draining.cancelled() => {}
                    () = self.parts.logins.wait_until_outdated(login.as_ref()) => {}
                    () = tokio::time::sleep_until(until.into()) => {}
                }
            });
            let event = event.await;
            self.next_hop.set_idle(false, now());
            // Any event other than an interrupt means that the host closed the connection.
            if self.is_outdated(connection) || !matches!(event, Event::Interrupted) {
                return None;
            }
        }
    }

    fn begin_next(&mut self, is_owed: bool) -> Option<DeliveryItem> {
        loop {
            let (work, pass) = match self.reconnect_item.take() {
                Some((work, _)) => (work, None),
                None => {
                    let (work, pass) = self.next_hop.next(is_owed, now())?;
                    (work, Some(pass))
                }
            };
            let Some(work) = self
                .parts
                .dispatcher
                .reroute_if_stale(work, &self.next_hop.via)
            else {
                continue;
            };
            if crate::intake::suppress::is_stale(&self.parts.suppressions, &work) {
                self.parts
                    .outcomes
                    .give_up(work.item, lease::StopReason::Fenced);
                continue;
            }
            let begun = self.parts.outcomes.leased().begin(work.item, now());
            match begun {
                Ok(()) => {
                    self.send_permit = pass;
                    return Some(work);
                }
                Err(stop) => self.parts.outcomes.give_up(work.item, stop),
            }
        }
    }

    /// Gets the send permit for a transaction. An item's first transaction already has one. Returns
    /// `None` if none arrives in time, and the item goes back to the queue.
    pub(super) async fn with_send_permit(
        &mut self,
        work: DeliveryItem,
    ) -> Option<(DeliveryItem, SendPermit)> {
        let pass = match self.send_permit.take() {
            None => {
                Box::pin(self.next_hop.acquire_send_permit(
                    &work,
                    PERMIT_WAIT_MAX,
                    &self.parts.lifecycle.draining,
                ))
                .await
            }
            pass => pass,
        };
        // It may have been held or dropped while it waited for the permit.
        if self.parts.outcomes.leased().is_withdrawn(work.item) {
            self.parts.outcomes.give_up(work.item, StopReason::Fenced);
            return None;
        }
        if let Some(pass) = pass {
            return Some((work, pass));
        }
        // RFC 3463 X.4.5: mail system congestion.
        let text = "a limit kept this attempt from going on; `postroad why` names it";
        let results = work.results_for_all(&proto::v1::RecipientResult {
            never_reached: true,
            ..AttemptInfo::default().deferred("4.4.5", text)
        });
        self.end_attempt(work, results, None);
        None
    }
}
