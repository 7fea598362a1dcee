//! The task for one connection. It connects to a host of the next hop and delivers items until none
//! is left.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use lease::{Pause, PauseCause};
use proto::v1;
use resource::DeliverySettings;
use smtp::client::{Answer, Question};
use tokio::sync::mpsc;

use crate::attempt::{self, AttemptInfo, DeliveryItem};
use crate::clock::now;
use crate::connect::connection::{Connection, Event};
use crate::connect::null_sender;
use crate::intake::suspects::CrashSuspect;
use crate::route::next_hop::{NextHopQueue, SendPermit};
use crate::route::resolve::{self, Resolution, RouteKey};
use crate::route::{Hop, RouteError};

mod chunking;
mod continuation;
mod dial;
mod login;
mod outcome;
mod panics;
mod parts;
mod prepare;
mod quota;
mod rejection;
mod reply_rules;
mod serve;

use dial::failure_to_report;
use outcome::AbortReason;
pub(crate) use parts::WorkerContext;
use reply_rules::ThrottleEffect;

/// Maximum connections an item may lose in one attempt before it is deferred.
const LOST_CONNECTIONS_MAX: u32 = 3;
/// Delay before redialing a host that rejected a connection, because it may still count one that
/// just closed.
const REDIAL_DELAY: Duration = Duration::from_secs(1);

/// Items that have waited longer than this are not bounced on a routing error, because their MX
/// lookup may be stale.
const ROUTE_MAX_AGE: Duration = Duration::from_secs(30);
/// How long a closed connection still counts towards the cluster-wide connection limit, so that the
/// host notices the close before another node connects.
const SLOT_RELEASE_DELAY: Duration = Duration::from_millis(20);

/// How serving a connection ended.
enum ServeOutcome {
    /// No work is left, or the node is shutting down.
    Done,
    /// The connection reached its message limit or must be replaced.
    Reconnect,
    /// The connection broke. If `used`, it completed a transaction, so the host will probably
    /// accept a new one.
    Broken { used: bool },
}

/// A queue item whose delivery attempt is unfinished, with the results to report if the attempt
/// cannot continue.
type UnfinishedItem = Option<(DeliveryItem, Vec<v1::RecipientResult>)>;

/// Spawns a worker for each requested connection.
pub(crate) async fn spawn_workers(
    parts: Arc<WorkerContext>,
    mut wanted: mpsc::UnboundedReceiver<Arc<NextHopQueue>>,
) {
    while let Some(next_hop) = wanted.recv().await {
        parts.lifecycle.spawn(run(parts.clone(), next_hop));
    }
}

/// Runs a connection worker until `next_hop` no longer needs it. The caller must already have
/// counted it as a connecting worker of `next_hop`.
async fn run(parts: Arc<WorkerContext>, next_hop: Arc<NextHopQueue>) {
    let mut worker = Worker {
        settings: parts.live_config.settings(),
        parts,
        next_hop,
        is_registered: true,
        dialing: true,
        reconnect_item: None,
        next_transaction_item: None,
        next_host_item: None,
        setup_rejected: false,
        message_judged: false,
        retry_same_host: false,
        send_permit: None,
        has_dialed: false,
        is_throttled: false,
    };
    worker.serve_catching_panics().await;
    if let Some((work, results)) = worker.reconnect_item.take() {
        worker.parts.outcomes.finish(work, results, None);
    }
    worker.deregister();
    worker.wait_after_close().await;
    worker.parts.connections.record_closed();
    if worker.next_hop.connection_closed(now()) {
        worker.parts.connections.start(&worker.next_hop);
    }
}

struct Worker {
    parts: Arc<WorkerContext>,
    next_hop: Arc<NextHopQueue>,
    settings: DeliverySettings,
    /// Whether this worker is still included in the next hop's connection count.
    is_registered: bool,
    dialing: bool,
    /// An item that lost its connection and may use another one.
    reconnect_item: UnfinishedItem,
    /// An item whose remaining recipients need another transaction.
    next_transaction_item: UnfinishedItem,
    /// An item that the host accepted for no recipient, to be offered to the next host.
    next_host_item: UnfinishedItem,
    /// Whether the last host rejected at least one recipient because of this relay's configuration,
    /// such as its credentials or TLS.
    setup_rejected: bool,
    /// Whether the last host gave a verdict on the message itself.
    message_judged: bool,
    /// Whether to reconnect to the same host, for example without PIPELINING.
    retry_same_host: bool,
    /// The rate limiter's permission to start the next transaction, if already acquired.
    send_permit: Option<SendPermit>,
    has_dialed: bool,
    /// Whether the host is throttling. The connection then ends and no other host is tried.
    is_throttled: bool,
}

impl Worker {
    async fn connect_and_serve(&mut self) {
        let config = &self.parts.live_config.config;
        let found = resolve::resolve_hops(
            &self.next_hop.route,
            &self.parts.resolver,
            &self.parts.live_config.own_identity(),
            config.smtp_port,
            config.ipv4_only || self.settings.ipv4_only,
            self.settings.dane,
        )
        .await;
        let route = match found {
            Ok(Resolution::Route(route)) => route,
            Ok(Resolution::Site(domain)) => {
                let site = Box::pin(self.parts.dispatcher.resolve_next_hop(&domain)).await;
                return self.parts.dispatcher.reroute(self.next_hop.drain(), &site);
            }
            Err(no_route) => return self.fail_unroutable(&no_route),
        };
        let mut last: Option<v1::RecipientResult> = None;
        let mut next = 0;
        // Whether this task just closed a connection to the current host.
        let mut ended = false;
        while let Some(hop) = route.build_route.get(next) {
            self.wait_after_close().await;
            if !self.next_hop.may_dial(last.is_some(), now()) {
                return self.requeue_carried_item();
            }
            self.has_dialed = true;
            match self.dial(hop).await {
                Err(failure) if ended && !failure.never_reached => {
                    ended = false;
                    let leaving = self.parts.lifecycle.draining.cancelled();
                    let _ = tokio::time::timeout(REDIAL_DELAY, leaving).await;
                }
                Err(failure) => {
                    ended = false;
                    next = continuation::next_hop_after_failure(&route.build_route, next, &failure);
                    match self.apply_session_reply_rules(&failure) {
                        ThrottleEffect::No => {}
                        ThrottleEffect::TooManyConnections => next = route.build_route.len(),
                        ThrottleEffect::Throttled => return self.defer_throttled(&failure),
                    }
                    last = Some(failure_to_report(last, *failure));
                }
                Ok(connection) => {
                    last = None;
                    self.set_established(true);
                    let served = self.serve(connection, &route, next).await;
                    self.set_established(false);
                    ended = matches!(
                        served,
                        ServeOutcome::Reconnect | ServeOutcome::Broken { used: true }
                    );
                    match served {
                        _ if self.is_throttled => return,
                        ServeOutcome::Done => return,
                        ServeOutcome::Reconnect if self.is_idle() => return,
                        ServeOutcome::Reconnect => {}
                        ServeOutcome::Broken { used } if self.reconnect_item.is_some() => {
                            let again = used || std::mem::take(&mut self.retry_same_host);
                            next = self.next_hop_after_loss(&route.build_route, next, again);
                        }
                        ServeOutcome::Broken { .. } => return,
                    }
                }
            }
        }
        // Every host rejected the connection or dropped it during the item.
        let lost_result = self.reconnect_item.as_ref();
        let lost_result =
            lost_result.and_then(|(work, results)| work.first_pending_result(results));
        let Some(failure) = last.as_ref().or(lost_result) else {
            return;
        };
        if let Some(pause) = self.all_quotas_exhausted(&route.build_route) {
            return self.back_off_for_quota(pause);
        }
        let cause = match failure.code / 100 {
            _ if failure.never_reached => PauseCause::Unreachable,
            4 => PauseCause::Asked,
            _ => PauseCause::Refused,
        };
        if self.is_registered
            && self
                .next_hop
                .record_connect_failure(cause != PauseCause::Unreachable, now())
        {
            return self.requeue_for_other_connections();
        }
        let text = match &last {
            Some(failure) => attempt::describe_session_failure(failure),
            None => "its hosts end connections under mail".to_owned(),
        };
        let pause = self
            .next_hop
            .record_failure(cause, &text, now(), rand::random());
        match (last, pause) {
            (Some(failure), pause) => self.fail_without_session(&failure, pause.is_some(), pause),
            (None, Some(pause)) => self.back_off_and_release(&pause),
            (None, None) => {}
        }
    }

    /// Requeues the item that lost its connection, so that another connection can send it. Does so
    /// only if the item lost at most one connection or the host deferred it.
    fn requeue_for_other_connections(&mut self) {
        let should_requeue = |(work, results): &mut (DeliveryItem, Vec<v1::RecipientResult>)| {
            work.lost_connections <= 1 || attempt::host_deferred(results)
        };
        if let Some((work, _)) = self.reconnect_item.take_if(should_requeue) {
            self.next_hop.put_back(work, now());
        }
    }

    /// Requeues the item that lost its connection, because this worker may no longer connect.
    fn requeue_carried_item(&mut self) {
        if let Some((work, _)) = self.reconnect_item.take() {
            self.next_hop.put_back(work, now());
        }
    }

    async fn wait_after_close(&self) {
        if self.has_dialed && self.next_hop.has_cluster_limit() {
            tokio::time::sleep(SLOT_RELEASE_DELAY).await;
        }
    }

    /// Applies a routing error to all waiting items, since it concerns their destinations and not
    /// one connection.
    fn fail_unroutable(&mut self, no_route: &RouteError) {
        let error_for = |destination: &str| match &self.next_hop.route {
            RouteKey::Mx(domain) => self
                .parts
                .inbound_domains
                .soften_loop_error(domain, no_route.clone()),
            RouteKey::Site(_) => self
                .parts
                .inbound_domains
                .soften_loop_error(destination, no_route.for_domain(destination)),
            RouteKey::Fixed(_) | RouteKey::SmartHosts(_) => no_route.clone(),
        };
        let text = no_route.for_domain("the domain").text;
        let failed = || {
            (self.next_hop).record_failure(PauseCause::Unreachable, &text, now(), rand::random())
        };
        if let Some(pause) = (!no_route.permanent).then(failed).flatten() {
            self.announce_backoff(&pause);
        }
        if no_route.permanent && matches!(self.next_hop.route, RouteKey::Site(_)) {
            // Return long-waiting items to the queue instead of bouncing them, since their domains'
            // MX records may have changed.
            for work in self.next_hop.drain_older(ROUTE_MAX_AGE, now()) {
                self.parts
                    .outcomes
                    .abandon(work.item, lease::StopReason::Fenced);
            }
        }
        let mut known: HashMap<String, v1::RecipientResult> = HashMap::new();
        for work in self.next_hop.drain() {
            let result = known.entry(work.destination().to_owned());
            let result = result.or_insert_with_key(|to| attempt::unroutable(&error_for(to)));
            let results = work.results_for_all(result);
            self.settle_unsent(work, results);
        }
    }

    /// Handles failure to get a session with any host. Settles this connection's item, or all
    /// waiting items if `all`. The results are marked as never reached, because the mail was not
    /// offered.
    fn fail_without_session(
        &mut self,
        result: &v1::RecipientResult,
        all: bool,
        pause: Option<Pause>,
    ) {
        if let Some(pause) = &pause {
            self.announce_backoff(pause);
        }
        let result = v1::RecipientResult {
            never_reached: true,
            ..result.clone()
        };
        // An item that lost its connection already has results from a host, so report those.
        let carried = self.reconnect_item.take();
        let is_carried = carried.is_some();
        if let Some((work, results)) = carried {
            self.settle_unsent(work, results);
        }
        let mut waiting = if all {
            self.next_hop.drain()
        } else {
            Vec::new()
        };
        if !is_carried && !all {
            waiting.extend(self.next_hop.pop());
        }
        for work in waiting {
            let results = work.results_for_all(&result);
            self.settle_unsent(work, results);
        }
    }

    /// Settles an item with its failure. Mail for a smart host is retried as soon as that accepts
    /// mail again.
    fn settle_unsent(&self, work: DeliveryItem, results: Vec<v1::RecipientResult>) {
        match self.next_hop.route {
            RouteKey::SmartHosts(_) => self.next_hop.track_unattempted(&work),
            _ => self.next_hop.track_results(&work, &results),
        }
        self.parts.sites.invalidate(work.destination());
        self.parts.outcomes.finish(work, results, None);
    }

    /// Ends an item's attempt with these results.
    fn end_attempt(
        &self,
        work: DeliveryItem,
        results: Vec<v1::RecipientResult>,
        hop: Option<&Hop>,
    ) {
        self.next_hop.track_results(&work, &results);
        if results
            .iter()
            .any(|one| one.verdict() == v1::Verdict::Deferred)
        {
            self.parts.sites.invalidate(work.destination());
            if self.is_throttled {
                self.retry_when_accepting(&work);
            }
        }
        self.parts.outcomes.finish(work, results, hop);
    }

    /// Returns whether no item is waiting for a connection.
    fn is_idle(&self) -> bool {
        self.next_hop.is_empty() && self.reconnect_item.is_none()
    }

    /// Starts a backoff caused by other items' results and returns the waiting items unattempted.
    /// They do not get those results, which do not apply to them and may identify other senders.
    fn back_off_and_release(&mut self, pause: &Pause) {
        self.announce_backoff(pause);
        for work in self.next_hop.drain() {
            self.parts
                .dispatcher
                .defer_for_backoff(&self.next_hop, work, pause);
        }
    }

    /// Logs a backoff and reports it to the queue.
    fn announce_backoff(&self, pause: &Pause) {
        let reason = self.parts.live_config.log_addresses().redact(&pause.text);
        tracing::warn!(site = %self.next_hop.route, pause = ?pause.duration, %reason, "the next hop is left alone for a while");
        metrics::counter!("postroad_dead_sites_total").increment(1);
        let mut destinations = self.next_hop.waiting_destinations();
        let carried = self.reconnect_item.iter();
        destinations.extend(carried.map(|(work, _)| work.destination().to_string()));
        for destination in destinations {
            self.parts
                .dispatcher
                .report_backoff(&self.next_hop, &destination, pause);
        }
    }

    /// Runs one SMTP transaction for an item. Returns `None` if the connection is still usable, or
    /// `Some(used)` if it has ended.
    async fn transact(
        &mut self,
        connection: &mut Connection,
        work: DeliveryItem,
        used: bool,
    ) -> Option<bool> {
        let (work, mut permit) = self.with_send_permit(work).await?;
        let start = now();
        let (work, admitted) = self.charge_quota(&connection.hop, work).await?;
        let suspect = CrashSuspect::from(&work);
        let preparing = Box::pin(self.prepare(connection, &work));
        let prepared = self.parts.suspects.parse(suspect, preparing).await;
        let prepare::PreparedTransaction {
            transaction,
            mut fields,
            mut body,
            mut editor,
            selectors,
            can_replace_null_sender: has_substitute,
        } = match prepared {
            Ok(prepared) => prepared,
            Err(result) => {
                self.refund_quota(&connection.hop, admitted, None);
                let results = work.results_for_all(&result);
                self.end_attempt(work, results, None);
                return None;
            }
        };
        let _sending = self.parts.suspects.begin_sending(suspect);
        connection.answer(Answer::Send(Box::new(transaction)));
        permit.mark_sent();
        let mut stopped: Option<AbortReason> = None;
        loop {
            let at = |connection: &Connection| AttemptInfo {
                selectors: selectors.clone(),
                ..connection.attempt_info(start)
            };
            let event = connection.next(permit.overdue()).await;
            if !matches!(event, Event::Ask(Question::Next)) {
                permit.mark_answered();
            }
            match event {
                Event::Ask(Question::Next) | Event::Interrupted => {}
                Event::Ask(Question::Body) if fields.is_some() => {
                    let bytes = fields.take().unwrap_or_default();
                    connection.answer(Answer::Body { bytes, last: false });
                }
                Event::Ask(Question::Body) => match body.next(&self.parts.queue, &work).await {
                    Ok((bytes, last)) => {
                        let bytes = editor.push(bytes, last);
                        connection.answer(Answer::Body { bytes, last });
                    }
                    Err(error) => {
                        stopped = Some(AbortReason::LocalError(error.to_string()));
                        connection.answer(Answer::Abort);
                    }
                },
                Event::Ask(Question::ConfirmFinalDot) => {
                    connection.flush_if_long().await;
                    match self.prepare_final_dot(&work, &body, &connection.hop, &at(connection)) {
                        Ok(()) => connection.answer(Answer::Proceed),
                        Err(halt) => {
                            stopped = Some(halt);
                            connection.answer(Answer::Abort);
                        }
                    }
                }
                Event::Done(outcome) => {
                    let at = at(connection);
                    self.refund_quota(&connection.hop, admitted, Some(&outcome));
                    if connection.pipelining_failed() {
                        self.next_hop.disable_pipelining(now());
                        self.retry_same_host = true;
                    }
                    connection.has_delivered |= attempt::any_accepted(&outcome);
                    if has_substitute
                        && stopped.is_none()
                        && null_sender::is_sender_rejected(&outcome)
                    {
                        self.retry_with_sender(work, &outcome, &at, &connection.hop);
                    } else {
                        self.handle_transaction_end(work, &outcome, stopped, &at, connection);
                    }
                    drop(permit);
                    return self.finish_transaction(connection, used).await;
                }
                Event::Broken(_) | Event::Closed | Event::StartTls => {
                    // The session always reports an outcome before it ends, so this only handles a
                    // bug in it.
                    let results = work.results_for_all(
                        &at(connection).deferred("4.4.2", "the session ended without an outcome"),
                    );
                    self.end_attempt(work, results, Some(&connection.hop));
                    return Some(used);
                }
            }
        }
    }

    /// Returns whether the connection's CA bundles or credentials have changed, or its token has
    /// expired.
    fn is_outdated(&self, connection: &Connection) -> bool {
        let login = connection.login.as_ref();
        login.is_some_and(|login| !self.parts.logins.is_current(login))
            || self.trust_changed(connection)
    }

    fn set_established(&mut self, established: bool) {
        if self.is_registered && self.dialing == established {
            let more = self.next_hop.set_established(established, now());
            self.dialing = !established;
            (0..more).for_each(|_| self.parts.connections.start(&self.next_hop));
        }
    }

    /// Removes this task from the next hop's connection count, starting a replacement if items
    /// would be left waiting.
    fn deregister(&mut self) {
        if std::mem::take(&mut self.is_registered)
            && self.next_hop.connection_ended(self.dialing, now())
        {
            self.parts.connections.start(&self.next_hop);
        }
    }
}

/// Sends QUIT and waits for the connection to close.
async fn quit(mut connection: Connection) {
    connection.answer(Answer::Quit);
    while !matches!(connection.next(std::future::pending()).await, Event::Closed) {}
}
