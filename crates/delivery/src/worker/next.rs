//! Which item a connection serves next, and when it ends.

use std::sync::atomic::Ordering;
use std::time::Duration;

use lease::Stop;

use super::{Served, Worker, quit};
use crate::attempt::{At, Work};
use crate::clock::now;
use crate::connection::{Connection, Event};
use crate::next_hop::Pass;
use crate::route::Route;

/// How long a connection stays silent while its mail waits for a permit. Hosts wait five minutes by RFC 5321, and many only one.
const SILENT_MAX: Duration = Duration::from_secs(45);
/// How long a new connection waits for its first message while its slot is wanted elsewhere.
const OWED_FOR: Duration = Duration::from_secs(5);

impl Worker {
    /// Serves items until there are none for a while. The session has asked for the next transaction.
    pub(super) async fn serve(
        &mut self,
        mut connection: Connection,
        route: &Route,
        at: usize,
    ) -> Served {
        let most =
            (self.settings.messages_per_connection).min(self.next_hop.messages_per_connection());
        let mut sent = 0;
        loop {
            let idle = self.is_idle();
            let spent = sent > 0
                && (connection.is_spent_stopgap(idle)
                    || self.is_outdated(&connection)
                    || self.is_used_up(&connection.hop).is_some());
            let worn = sent >= most || spent && !idle;
            let work = if worn || spent {
                None
            } else {
                self.next_work(&mut connection, sent == 0).await
            };
            let Some(work) = work else {
                if !worn {
                    // What comes from now on must not wait for the reply to QUIT, which may be long in coming.
                    self.depart();
                }
                quit(connection).await;
                return if worn { Served::Worn } else { Served::Enough };
            };
            let over = self.attempt(&mut connection, work, sent > 0).await;
            if let Some((work, results)) = self.put_off.take() {
                let has_others = route.hops.len() > at + 1;
                if has_others && self.next_hop.needs_slots() {
                    // The other hosts are asked in this connection's slot.
                    if over.is_none() {
                        quit(connection).await;
                    } else {
                        drop(connection);
                    }
                    Box::pin(self.try_elsewhere(work, results, route, at)).await;
                    return Served::Worn;
                }
                Box::pin(self.try_elsewhere(work, results, route, at)).await;
            }
            if let Some(used) = over {
                return Served::Broken { used };
            }
            if self.is_slowed {
                quit(connection).await;
                return Served::Enough;
            }
            sent += 1;
        }
    }

    /// The next item that may be begun; `None` when the connection is to be closed.
    async fn next_work(&mut self, connection: &mut Connection, is_new: bool) -> Option<Work> {
        let (since, idle) = (now(), self.parts.configured.config.idle);
        let login = connection.login.clone();
        loop {
            let is_owed = is_new && now() < since + OWED_FOR;
            if let Some(work) = self.begin_next(is_owed) {
                return Some(work);
            }
            let is_empty = self.next_hop.is_empty();
            let must_yield = (is_empty || !is_owed) && self.next_hop.is_crowded(now());
            let must_yield =
                must_yield || is_empty && self.parts.connections.starved.load(Ordering::Relaxed);
            let until = since + if is_empty { idle } else { idle.max(SILENT_MAX) };
            if self.parts.lifecycle.leaving.is_cancelled() || must_yield || now() >= until {
                return None;
            }
            self.next_hop.idle(true, now());
            // Its mail may go to others meanwhile.
            let until = until.min(now() + idle);
            let event = connection.next(async {
                tokio::select! {
                    () = self.next_hop.wake.notified() => {}
                    () = self.parts.lifecycle.leaving.cancelled() => {}
                    () = self.parts.logins.outdated(login.as_ref()) => {}
                    () = tokio::time::sleep_until(until.into()) => {}
                }
            });
            let event = event.await;
            self.next_hop.idle(false, now());
            // Closed by the other end.
            if self.is_outdated(connection) || !matches!(event, Event::Interrupted) {
                return None;
            }
        }
    }

    fn begin_next(&mut self, is_owed: bool) -> Option<Work> {
        loop {
            let (work, pass) = match self.carry.take() {
                Some((work, _)) => (work, None),
                None => {
                    let (work, pass) = self.next_hop.next(is_owed, now())?;
                    (work, Some(pass))
                }
            };
            let Some(work) = self
                .parts
                .dispatcher
                .unless_superseded(work, &self.next_hop.via)
            else {
                continue;
            };
            if crate::suppress::is_stale(&self.parts.suppressions, &work) {
                self.parts.outcomes.give_up(work.item, lease::Stop::Fenced);
                continue;
            }
            let begun = self.parts.outcomes.leased().begin(work.item, now());
            match begun {
                Ok(()) => {
                    self.pass = pass;
                    return Some(work);
                }
                Err(stop) => self.parts.outcomes.give_up(work.item, stop),
            }
        }
    }

    /// Leave for one transaction. An item's first one has it already. `None`: there is none in time, and the item waits in the queue.
    pub(super) async fn with_pass(&mut self, work: Work) -> Option<(Work, Pass)> {
        let pass = match self.pass.take() {
            None => {
                Box::pin(
                    self.next_hop
                        .pass_for(&work, SILENT_MAX, &self.parts.lifecycle.leaving),
                )
                .await
            }
            pass => pass,
        };
        // It may have been held or dropped while it waited for the permit.
        if self.parts.outcomes.leased().is_withdrawn(work.item) {
            self.parts.outcomes.give_up(work.item, Stop::Fenced);
            return None;
        }
        if let Some(pass) = pass {
            return Some((work, pass));
        }
        // RFC 3463 X.4.5: mail system congestion.
        let text = "a limit kept this attempt from going on; `postroad why` names it";
        let results = work.all(&proto::v1::RecipientResult {
            never_reached: true,
            ..At::default().deferred("4.4.5", text)
        });
        self.end_attempt(work, results, None);
        None
    }
}
