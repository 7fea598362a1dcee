//! The task for one connection. It connects to a host of the next hop and delivers items until none
//! is left.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use lease::{LeasePause, LeasePauseCause};
use proto::v1;
use resource::DeliverySettings;
use smtp::client::{Answer, Question};
use tokio::sync::mpsc;

use crate::attempt::{self, AttemptInfo, DeliveryItem};
use crate::clock::now;
use crate::connect::connection::{Connection, SmtpSessionEvent};
use crate::connect::null_sender;
use crate::intake::suspects::CrashSuspect;
use crate::limits::connections::ConnectionRequest;
use crate::route::next_hop::{NextHopQueue, SendPermit};
use crate::route::resolve::{self, RouteKey, RouteResolution};
use crate::route::{Hop, RouteError};

mod chunking;
mod context;
mod continuation;
mod dial;
mod login;
mod next_item;
mod outcome;
mod panics;
mod prepare;
mod quota;
mod rejection;
mod reply_rules;
mod serve;
mod source;
mod warm_up;

pub(crate) use context::WorkerContext;
use dial::failure_to_report;
use next_item::{NextItem, PROMPT_ACCEPTANCE_MAX};
use outcome::TransactionAbortReason;
use prepare::{Preparation, content_support};
use reply_rules::ThrottleEffect;

/// Maximum connections an item may lose in one attempt before it is deferred.
const LOST_CONNECTIONS_MAX: u32 = 3;
/// Delay before redialing a host that rejected a connection, because it may still count one that
/// just closed.
const RECONNECT_AFTER_REJECTION_DELAY: Duration = Duration::from_secs(1);

/// Items that have waited longer than this are not bounced on a routing error, because their MX
/// lookup may be stale.
const ROUTE_MAX_AGE: Duration = Duration::from_secs(30);
/// How long a closed connection still counts towards the cluster-wide connection limit, so that the
/// host notices the close before another node connects.
const SLOT_RELEASE_DELAY: Duration = Duration::from_millis(20);

/// Why a worker stopped sending items over a connection.
enum ConnectionEnd {
    /// No work is left, or the node is shutting down.
    Done,
    /// The connection reached its message limit or must be replaced.
    Reconnect,
    /// The connection broke. If `used`, it completed a transaction, so the host will probably
    /// accept a new one.
    Broken { used: bool },
}

/// The state of a connection after a transaction.
#[derive(Clone, Copy, PartialEq)]
enum ConnectionState {
    /// It can carry another transaction.
    Usable,
    /// It has ended. If `used`, it had carried an earlier transaction.
    Ended { used: bool },
}

/// A queue item whose delivery attempt is unfinished, with the results to report if the attempt
/// cannot continue.
type UnfinishedItem = Option<(DeliveryItem, Vec<v1::RecipientResult>)>;

/// Spawns a worker for each requested connection.
pub(crate) async fn spawn_workers(
    context: Arc<WorkerContext>,
    mut wanted: mpsc::UnboundedReceiver<ConnectionRequest>,
) {
    while let Some(request) = wanted.recv().await {
        context
            .lifecycle
            .spawn(run_connection_worker(context.clone(), request));
    }
}

/// Runs a connection worker until its next hop no longer needs it. The caller must already have
/// counted it as a connecting worker of that next hop.
async fn run_connection_worker(context: Arc<WorkerContext>, request: ConnectionRequest) {
    let mut worker = ConnectionWorker {
        settings: context.live_config.settings(),
        context,
        next_hop: request.next_hop,
        tenant: request.tenant,
        is_registered: true,
        dialing: true,
        reconnect_item: None,
        next_transaction_item: None,
        next_host_item: None,
        next_item: None,
        setup_rejected: false,
        message_judged: false,
        retry_same_host: false,
        send_permit: None,
        has_dialed: false,
        is_throttled: false,
        is_source_throttled: false,
    };
    worker.serve_catching_panics().await;
    worker.give_back_next_item();
    if let Some((work, results)) = worker.reconnect_item.take()
        && let Some(work) = worker.try_other_source(work, &results)
    {
        worker.context.outcomes.finish_attempt(work, results, None);
    }
    worker.deregister_from_next_hop();
    worker.wait_after_close().await;
    worker.context.connections.record_closed(&worker.tenant);
    if worker.next_hop.record_socket_closed(now()) {
        worker
            .context
            .connections
            .start_connection(&worker.next_hop);
    }
}

struct ConnectionWorker {
    context: Arc<WorkerContext>,
    next_hop: Arc<NextHopQueue>,
    /// The tenant for whose mail the connection was opened.
    tenant: String,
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
    /// The item to send next, if it was taken before the current transaction ended.
    next_item: Option<NextItem>,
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
    /// Whether the throttling applies only to this source address, so that another one may send the
    /// mail. It is false for the pause of one tenant and for a smart host.
    is_source_throttled: bool,
}

impl ConnectionWorker {
    async fn connect_and_serve(&mut self) {
        let config = &self.context.live_config.config;
        let found = resolve::resolve_hops(
            &self.next_hop.route,
            &self.context.resolver,
            &self.context.live_config.own_identity(),
            config.smtp_port,
            config.ipv4_only || self.settings.ipv4_only,
            self.settings.dane,
        )
        .await;
        let route = match found {
            Ok(RouteResolution::Route(route)) => route,
            Ok(RouteResolution::Site(domain)) => {
                let lookup = (self.context.dispatcher).resolve_next_hop(&domain, &self.tenant);
                let site = Box::pin(lookup).await;
                return self
                    .context
                    .dispatcher
                    .move_items_to_next_hop(self.next_hop.drain(), &site);
            }
            Err(no_route) => return self.settle_waiting_items_as_unroutable(&no_route),
        };
        let Some(route) = self.restrict_route_to_source(route) else {
            return;
        };
        let mut last: Option<v1::RecipientResult> = None;
        let mut next = 0;
        // Whether this task just closed a connection to the current host.
        let mut ended = false;
        while let Some(hop) = route.hops.get(next) {
            self.wait_after_close().await;
            if !self.next_hop.may_dial(last.is_some(), now()) {
                return self.requeue_interrupted_item();
            }
            self.has_dialed = true;
            let dialed = self.dial(hop).await;
            if dialed.is_err() && self.leave_source_if_down() {
                return;
            }
            match dialed {
                Err(failure) if ended && !failure.never_reached => {
                    ended = false;
                    let leaving = self.context.lifecycle.draining.cancelled();
                    let _ = tokio::time::timeout(RECONNECT_AFTER_REJECTION_DELAY, leaving).await;
                }
                Err(failure) => {
                    ended = false;
                    next = continuation::next_hop_after_failure(&route.hops, next, &failure);
                    self.record_refused_session_for_warm_up(&failure);
                    match self.apply_session_reply_rules(&failure) {
                        ThrottleEffect::No => {}
                        ThrottleEffect::TooManyConnections => next = route.hops.len(),
                        ThrottleEffect::Throttled => {
                            return self.defer_one_throttled_item(&failure);
                        }
                    }
                    last = Some(failure_to_report(last, *failure));
                }
                Ok(connection) => {
                    last = None;
                    self.set_connection_established(true);
                    let served = self.deliver_over_connection(connection, &route, next).await;
                    self.set_connection_established(false);
                    ended = matches!(
                        served,
                        ConnectionEnd::Reconnect | ConnectionEnd::Broken { used: true }
                    );
                    match served {
                        _ if self.is_throttled => return,
                        ConnectionEnd::Done => return,
                        ConnectionEnd::Reconnect if self.has_no_waiting_items() => return,
                        ConnectionEnd::Reconnect => {}
                        ConnectionEnd::Broken { used } if self.reconnect_item.is_some() => {
                            let again = used || std::mem::take(&mut self.retry_same_host);
                            next = self.next_hop_after_loss(&route.hops, next, again);
                        }
                        ConnectionEnd::Broken { .. } => return,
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
        if let Some(pause) = self.all_quotas_exhausted(&route.hops) {
            return self.back_off_for_quota(pause);
        }
        let cause = match failure.code / 100 {
            _ if failure.never_reached => LeasePauseCause::Unreachable,
            4 => LeasePauseCause::Asked,
            _ => LeasePauseCause::Refused,
        };
        if self.is_registered
            && self
                .next_hop
                .record_connect_failure(cause != LeasePauseCause::Unreachable, now())
        {
            return self.requeue_for_other_connections();
        }
        let text = match &last {
            Some(failure) => attempt::describe_session_failure(failure),
            None => "the destination's servers dropped the connection during the mail transaction"
                .to_owned(),
        };
        let pause = self
            .next_hop
            .record_all_hosts_failed(cause, &text, now(), rand::random());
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
            work.lost_connections <= 1 || attempt::any_deferred_by_host_reply(results)
        };
        if let Some((work, _)) = self.reconnect_item.take_if(should_requeue) {
            self.next_hop.requeue_item(work, now());
        }
    }

    /// Requeues the item that lost its connection, because this worker may no longer connect.
    fn requeue_interrupted_item(&mut self) {
        if let Some((work, _)) = self.reconnect_item.take() {
            self.next_hop.requeue_item(work, now());
        }
    }

    async fn wait_after_close(&self) {
        if self.has_dialed && self.next_hop.has_cluster_limit() {
            tokio::time::sleep(SLOT_RELEASE_DELAY).await;
        }
    }

    /// Applies a routing error to all waiting items, since it concerns their destinations and not
    /// one connection.
    fn settle_waiting_items_as_unroutable(&mut self, no_route: &RouteError) {
        let error_for = |destination: &str| match &self.next_hop.route {
            RouteKey::Mx(domain) => self
                .context
                .inbound_domains
                .make_loop_error_temporary(domain, no_route.clone()),
            RouteKey::Site(_) => self.context.inbound_domains.make_loop_error_temporary(
                destination,
                no_route.with_domain_filled_in(destination),
            ),
            RouteKey::Fixed(_) | RouteKey::SmartHosts(_) => no_route.clone(),
        };
        let text = no_route.with_domain_filled_in("the domain").text;
        let failed = || {
            (self.next_hop).record_all_hosts_failed(
                LeasePauseCause::Unreachable,
                &text,
                now(),
                rand::random(),
            )
        };
        if let Some(pause) = (!no_route.permanent).then(failed).flatten() {
            self.log_and_report_backoff(&pause);
        }
        if no_route.permanent && matches!(self.next_hop.route, RouteKey::Site(_)) {
            // Return long-waiting items to the queue instead of bouncing them, since their domains'
            // MX records may have changed.
            for work in self.next_hop.drain_older_than(ROUTE_MAX_AGE, now()) {
                self.context
                    .outcomes
                    .abandon_attempt(work.item, lease::AttemptStopReason::Fenced);
            }
        }
        let mut known: HashMap<String, v1::RecipientResult> = HashMap::new();
        for work in self.next_hop.drain() {
            let result = known.entry(work.destination().to_owned());
            let result = result.or_insert_with_key(|to| attempt::unroutable_result(&error_for(to)));
            let results = work.results_for_all(result);
            self.settle_unsent_item(work, results);
        }
    }

    /// Handles the failure to open a session with any host. Settles one item with `result`, or all
    /// waiting items if `all` is set. The results are marked `never_reached`, because the mail was
    /// never offered to a host.
    fn fail_without_session(
        &mut self,
        result: &v1::RecipientResult,
        all: bool,
        pause: Option<LeasePause>,
    ) {
        if let Some(pause) = &pause {
            self.log_and_report_backoff(pause);
        }
        let result = v1::RecipientResult {
            never_reached: true,
            ..result.clone()
        };
        // An item that lost its connection already has results from a host, so report those.
        let carried = self.reconnect_item.take();
        let is_carried = carried.is_some();
        if let Some((work, results)) = carried
            && let Some(work) = self.try_other_source(work, &results)
        {
            self.settle_unsent_item(work, results);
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
            if let Some(work) = self.try_other_source(work, &results) {
                self.settle_unsent_item(work, results);
            }
        }
    }

    /// Reports the failure of an item that was not sent to the queue. Mail for a smart host is
    /// retried as soon as that host accepts mail again.
    fn settle_unsent_item(&self, work: DeliveryItem, results: Vec<v1::RecipientResult>) {
        match self.next_hop.route {
            RouteKey::SmartHosts(_) => self.next_hop.mark_for_retry_on_recovery(&work),
            _ => self.next_hop.track_if_deferred(&work, &results),
        }
        self.context.sites.invalidate(work.destination());
        self.context.outcomes.finish_attempt(work, results, None);
    }

    /// Ends an item's attempt with these results, unless the host is throttling this source
    /// address and another address takes the item.
    fn end_attempt(
        &self,
        work: DeliveryItem,
        results: Vec<v1::RecipientResult>,
        hop: Option<&Hop>,
    ) {
        let work = if self.is_source_throttled {
            self.try_other_source(work, &results)
        } else {
            Some(work)
        };
        let Some(work) = work else { return };
        self.next_hop.track_if_deferred(&work, &results);
        if results
            .iter()
            .any(|one| one.verdict() == v1::Verdict::Deferred)
        {
            self.context.sites.invalidate(work.destination());
            if self.is_throttled {
                self.retry_when_accepting(&work);
            }
        }
        self.context.outcomes.finish_attempt(work, results, hop);
    }

    /// Returns whether no item is waiting for a connection.
    fn has_no_waiting_items(&self) -> bool {
        self.next_hop.is_empty() && self.reconnect_item.is_none()
    }

    /// Starts a backoff for the next hop and returns its waiting items to the queue without an
    /// attempt. They do not get the replies that caused the backoff, since those concern other
    /// items and may identify other senders.
    fn back_off_and_release(&mut self, pause: &LeasePause) {
        self.log_and_report_backoff(pause);
        for work in self.next_hop.drain() {
            self.context
                .dispatcher
                .defer_for_backoff(&self.next_hop, work, pause);
        }
    }

    /// Logs a backoff and reports it to the queue.
    fn log_and_report_backoff(&self, pause: &LeasePause) {
        let reason = self
            .context
            .live_config
            .address_log_detail()
            .redact(&pause.text);
        let source = self.next_hop.provider.source.map(tracing::field::display);
        tracing::warn!(site = %self.next_hop.route, source, pause = ?util::clock::round_for_log(pause.duration), %reason, "backing off from the next hop; deliveries to it are temporarily paused");
        metrics::counter!("postroad_dead_sites_total").increment(1);
        let mut destinations = self.next_hop.waiting_destinations();
        let carried = self.reconnect_item.iter();
        destinations.extend(carried.map(|(work, _)| work.destination().to_string()));
        for destination in destinations {
            self.context
                .dispatcher
                .report_backoff_to_queue(&self.next_hop, &destination, pause);
        }
    }

    /// Runs one SMTP transaction for an item. `used` tells whether the connection has carried an
    /// earlier one. An item that was taken early already has its `preparation`.
    async fn run_transaction(
        &mut self,
        connection: &mut Connection,
        work: DeliveryItem,
        preparation: Option<Box<Preparation>>,
        used: bool,
    ) -> ConnectionState {
        let Some((work, mut permit)) = self.with_send_permit(work).await else {
            return ConnectionState::Usable;
        };
        let Some(work) = self.give_back_if_outdated(work, connection) else {
            return ConnectionState::Usable;
        };
        let start = now();
        let Some((work, admitted)) = self.charge_quota(&connection.hop, work).await else {
            return ConnectionState::Usable;
        };
        let is_taken_early = preparation.is_some();
        let charging = self.charge_warm_up(&connection.hop, work, is_taken_early);
        let Some((work, warm_up)) = charging.await else {
            return ConnectionState::Usable;
        };
        let suspect = CrashSuspect::from(&work);
        let preparation = match preparation {
            Some(preparation) => preparation,
            None => {
                let (hop, support) = (&connection.hop, content_support(connection));
                self.context.prepare(hop, support, &work, start).await
            }
        };
        let start = preparation.start;
        let prepare::PreparedTransaction {
            transaction,
            mut fields,
            mut body,
            mut editor,
            selectors,
            can_replace_null_sender: has_substitute,
        } = match preparation.result {
            Ok(prepared) => prepared,
            Err(result) => {
                self.refund_quota(&connection.hop, work.tenant(), admitted, None);
                if let Some(charge) = warm_up {
                    charge.settle(None);
                }
                let results = work.results_for_all(&result);
                self.end_attempt(work, results, None);
                return ConnectionState::Usable;
            }
        };
        let _sending = self.context.suspects.track_transaction(suspect);
        connection.answer_session_question(Answer::Send(Box::new(transaction)));
        permit.mark_sent();
        let mut stopped: Option<TransactionAbortReason> = None;
        let mut dot_sent_at = None;
        loop {
            let at = |connection: &Connection| AttemptInfo {
                selectors: selectors.clone(),
                ..connection.attempt_info(start)
            };
            let interrupt = async {
                match &mut self.next_item {
                    Some(next) => next.wait_until_prepared_or_overdue().await,
                    None => permit.wait_until_assumed_seen().await,
                }
            };
            let event = connection.next(interrupt).await;
            if !matches!(event, SmtpSessionEvent::Ask(Question::Next)) {
                permit.mark_answered();
            }
            match event {
                SmtpSessionEvent::Ask(Question::Next) => {}
                SmtpSessionEvent::Interrupted => self.advance_next_item(connection),
                SmtpSessionEvent::Ask(Question::Body) if fields.is_some() => {
                    let bytes = fields.take().unwrap_or_default();
                    connection.answer_session_question(Answer::Body { bytes, last: false });
                }
                SmtpSessionEvent::Ask(Question::Body) => {
                    match body.next(&self.context.queue, &work).await {
                        Ok((bytes, last)) => {
                            let bytes = editor.push(bytes, last);
                            connection.answer_session_question(Answer::Body { bytes, last });
                        }
                        Err(error) => {
                            stopped = Some(TransactionAbortReason::LocalError(error.to_string()));
                            connection.answer_session_question(Answer::Abort);
                        }
                    }
                }
                SmtpSessionEvent::Ask(Question::ConfirmFinalDot) => {
                    connection.flush_if_half_full().await;
                    // This item may need the next transaction for itself: for a substitute sender,
                    // or for the recipients beyond this batch. A retry after a doubted rejection
                    // shows its cause only if nothing follows the dot.
                    let batch = work.next_recipient_batch(&connection.hop);
                    if !has_substitute
                        && batch.len() == work.handout.recipients.len()
                        && work.doubted_rejection.is_none()
                    {
                        self.take_next_item_early(connection, work.tenant()).await;
                    }
                    match self.prepare_final_dot(&work, &body, &connection.hop, &at(connection)) {
                        Ok(()) => {
                            connection.answer_session_question(Answer::Proceed);
                            dot_sent_at = Some(now());
                            self.advance_next_item(connection);
                        }
                        Err(halt) => {
                            stopped = Some(halt);
                            connection.answer_session_question(Answer::Abort);
                        }
                    }
                }
                SmtpSessionEvent::Done(outcome) => {
                    let at = at(connection);
                    self.refund_quota(&connection.hop, work.tenant(), admitted, Some(&outcome));
                    if let Some(charge) = warm_up {
                        charge.settle(Some(&outcome));
                    }
                    if connection.pipelining_failed() {
                        self.next_hop.disable_pipelining(now());
                        self.retry_same_host = true;
                    }
                    let is_accepted = attempt::any_recipient_accepted(&outcome);
                    connection.has_delivered |= is_accepted;
                    if let Some(sent_at) = dot_sent_at {
                        connection.accepts_promptly =
                            is_accepted && now() - sent_at <= PROMPT_ACCEPTANCE_MAX;
                    }
                    if has_substitute
                        && stopped.is_none()
                        && null_sender::is_sender_rejected(&outcome)
                    {
                        self.retry_with_sender(work, &outcome, &at, &connection.hop);
                    } else {
                        self.handle_transaction_end(work, &outcome, stopped, &at, connection);
                    }
                    drop(permit);
                    return self.wait_until_ready_or_closed(connection, used).await;
                }
                SmtpSessionEvent::Broken(_)
                | SmtpSessionEvent::Closed
                | SmtpSessionEvent::StartTls => {
                    // The session always reports an outcome before it ends, so this only handles a
                    // bug in it.
                    let results = work.results_for_all(&at(connection).local_deferral_result(
                        "4.4.2",
                        "internal error: the SMTP session ended without a delivery result",
                    ));
                    self.end_attempt(work, results, Some(&connection.hop));
                    return ConnectionState::Ended { used };
                }
            }
        }
    }

    /// Returns whether the connection's pool, CA bundles or credentials have changed, or its token
    /// has expired.
    fn has_outdated_login_or_trust(&self, connection: &Connection) -> bool {
        let login = connection.login.as_ref();
        login.is_some_and(|login| !self.context.logins.is_login_still_valid(login))
            || self.ca_bundles_changed(connection)
            || self.context.live_config.has_left_pool(&connection.pool)
    }

    fn set_connection_established(&mut self, established: bool) {
        if self.is_registered && self.dialing == established {
            let more = self.next_hop.set_connection_established(established, now());
            self.dialing = !established;
            (0..more).for_each(|_| self.context.connections.start_connection(&self.next_hop));
        }
    }

    /// Removes this task from the next hop's connection count, starting a replacement if items
    /// would be left waiting.
    fn deregister_from_next_hop(&mut self) {
        if std::mem::take(&mut self.is_registered)
            && self.next_hop.record_worker_stopped(self.dialing, now())
        {
            self.context.connections.start_connection(&self.next_hop);
        }
    }
}

/// Sends QUIT, unless an envelope was sent ahead, and waits for the connection to close.
async fn quit_and_wait_for_close(mut connection: Connection) {
    connection.answer_session_question(Answer::Quit);
    while !matches!(
        connection.next(std::future::pending()).await,
        SmtpSessionEvent::Closed
    ) {}
}
