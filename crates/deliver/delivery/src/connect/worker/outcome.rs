//! Handles an item after a transaction ends.

use lease::transaction::{NextStep, TransactionEnd};
use lease::{StopReason, outcomes};
use smtp::client::{Answer, Outcome, Question};

use super::{LOST_CONNECTIONS_MAX, Worker};
use crate::attempt::{self, AttemptInfo, DeliveryItem};
use crate::clock::now;
use crate::connect::batch;
use crate::connect::connection::{Connection, Event};
use crate::content::body::BodyReader;
use crate::route::Hop;

/// Why the final dot was not sent.
pub(super) enum AbortReason {
    Stop(StopReason),
    LocalError(String),
}

impl Worker {
    /// Decides what happens to an item after its transaction completed or was `stopped`.
    pub(super) fn handle_transaction_end(
        &mut self,
        mut work: DeliveryItem,
        outcome: &Outcome,
        stopped: Option<AbortReason>,
        at: &AttemptInfo,
        connection: &Connection,
    ) {
        let hop = &connection.hop;
        let wants_data = stopped.is_none() && self.should_retry_with_data(connection, outcome);
        self.retry_same_host |= wants_data;
        let should_reconnect =
            wants_data || connection.has_delivered && attempt::may_need_new_connection(outcome);
        let deferred_outcome = should_reconnect.then(|| attempt::as_deferred(outcome));
        let login = connection.login.as_ref();
        let logged_in = login.is_some_and(|login| login.sasl_credentials.is_some());
        let logged_out = logged_in && attempt::needs_reauthentication(outcome);
        self.retry_same_host |= logged_out;
        let outcome = deferred_outcome.as_ref().unwrap_or(outcome);
        let overrides = self
            .apply_reply_rules(&work, outcome, hop)
            .filter(|_| stopped.is_none());
        let is_ruled = self.is_throttled
            || overrides
                .as_ref()
                .is_some_and(|overrides| overrides.is_final());
        let is_lost =
            should_reconnect || logged_out || attempt::is_retryable_connection_loss(outcome);
        let left = batch::remaining_recipients(outcome, &work.handout.recipients);
        let (ended, mut results) = match stopped {
            Some(AbortReason::Stop(stop)) => {
                let text = "this node had to stop before the end of content";
                (
                    TransactionEnd::Stopped(stop),
                    work.results_for_all(&at.deferred("4.3.0", text)),
                )
            }
            Some(AbortReason::LocalError(text)) => (
                TransactionEnd::Aborted,
                work.results_for_all(&at.deferred("4.3.0", &text)),
            ),
            None if is_lost
                && !is_ruled
                && work.lost_connections < LOST_CONNECTIONS_MAX
                && !work.is_delivered_in_part() =>
            {
                (TransactionEnd::Lost, work.results(outcome, at))
            }
            None => {
                self.record_replies(&work, outcome, hop);
                let must_stop = self.is_throttled || self.parts.lifecycle.draining.is_cancelled();
                let more = !left.is_empty() && !must_stop;
                (
                    TransactionEnd::Answered {
                        has_more_recipients: more,
                    },
                    work.results(outcome, at),
                )
            }
        };
        if let Some(overrides) = overrides {
            overrides.apply(&mut results, &work, hop, &self.parts);
        }
        // A known provider's hosts share one mail store, so the other hosts would give the same
        // reply.
        let applies_to_all_hosts =
            self.next_hop.route.provider().is_some() && self.message_judged && !self.setup_rejected;
        let applies_to_all_hosts =
            applies_to_all_hosts && matches!(ended, TransactionEnd::Answered { .. });
        let mut stores = &*self.parts.outcomes;
        let request = || work.settle_request(0, 0, results.clone());
        let next_step =
            outcomes::after_transaction(&mut stores, work.item, ended, &results, request, now());
        match next_step {
            NextStep::Release(stop) => self.parts.outcomes.abandon(work.item, stop),
            NextStep::Reconnect => {
                work.lost_connections += 1;
                self.reconnect_item = Some((work, results));
            }
            NextStep::NextTransaction => {
                work.retain_pending(&left, &results);
                self.next_transaction_item = Some((work, results));
            }
            NextStep::TryNextHost if !self.is_throttled && !applies_to_all_hosts => {
                self.next_host_item = Some((work, results))
            }
            NextStep::TryNextHost | NextStep::Settle => self.end_attempt(work, results, Some(hop)),
        }
    }

    /// Repeats a transaction with a sender address after the smart host rejected the null sender.
    /// Until then the rejection counts as a deferral, so that a crash loses no bounce.
    pub(super) fn retry_with_sender(
        &mut self,
        mut work: DeliveryItem,
        outcome: &Outcome,
        at: &AttemptInfo,
        hop: &Hop,
    ) {
        let results = work.results(&attempt::as_deferred(outcome), at);
        let mut stores = &*self.parts.outcomes;
        let request = || work.settle_request(0, 0, results.clone());
        let ended = TransactionEnd::Answered {
            has_more_recipients: true,
        };
        let next_step =
            outcomes::after_transaction(&mut stores, work.item, ended, &results, request, now());
        if next_step == NextStep::NextTransaction {
            work.null_sender_refused_by = Some(hop.host.clone());
            self.next_transaction_item = Some((work, results));
        } else {
            self.end_attempt(work, results, Some(hop));
        }
    }

    /// Drives the session after a transaction. Returns `None` if the connection can serve another
    /// item.
    pub(super) async fn finish_transaction(
        &self,
        connection: &mut Connection,
        used: bool,
    ) -> Option<bool> {
        loop {
            match connection.next(std::future::pending()).await {
                // Keep the connection only if the host is not throttling and no item needs a new
                // connection (for example after a 421).
                Event::Ask(Question::Next)
                    if self.reconnect_item.is_none() && !self.is_throttled =>
                {
                    return None;
                }
                Event::Ask(Question::Next) => connection.answer(Answer::Quit),
                Event::Closed => return Some(used),
                _ => {}
            }
        }
    }

    /// Verifies the body and the lease, and journals the final dot before it is sent.
    pub(super) fn prepare_final_dot(
        &self,
        work: &DeliveryItem,
        body: &BodyReader,
        hop: &Hop,
        at: &AttemptInfo,
    ) -> Result<(), AbortReason> {
        body.check(work)
            .map_err(|error| AbortReason::LocalError(error.to_string()))?;
        let if_lost = work.settle_request(0, 0, work.results_if_crashed(hop, at));
        let mut stores = &*self.parts.outcomes;
        let passed = outcomes::prepare_final_dot(&mut stores, work.item, if_lost, now());
        passed.map(|_| ()).map_err(|halt| match halt {
            outcomes::FinalDotError::Stop(stop) => AbortReason::Stop(stop),
            outcomes::FinalDotError::Journal(error) => {
                tracing::error!(item = %work.item, %error, "no final dot is sent without the journal");
                AbortReason::LocalError("this node cannot write its journal".into())
            }
        })
    }
}
