//! Handles an item after a transaction ends.

use lease::transaction::{StepAfterTransaction, TransactionEnd};
use lease::{AttemptStopReason, outcomes};
use smtp::client::{Answer, Question, TransactionOutcome};

use super::{ConnectionState, ConnectionWorker, LOST_CONNECTIONS_MAX};
use crate::attempt::{self, AttemptInfo, DeliveryItem};
use crate::clock::now;
use crate::connect::batch;
use crate::connect::connection::{Connection, SmtpSessionEvent};
use crate::content::body::BodyReader;
use crate::route::Hop;

/// Why the final dot was not sent.
pub(super) enum TransactionAbortReason {
    Stop(AttemptStopReason),
    LocalError(String),
}

impl ConnectionWorker {
    /// Decides what happens to an item after its transaction completed or was `stopped`.
    pub(super) fn handle_transaction_end(
        &mut self,
        mut work: DeliveryItem,
        outcome: &TransactionOutcome,
        stopped: Option<TransactionAbortReason>,
        at: &AttemptInfo,
        connection: &Connection,
    ) {
        let hop = &connection.hop;
        // Both checks run, because each also records its failure for the host.
        let retries_with_data =
            stopped.is_none() && self.should_retry_with_data(connection, outcome);
        let retries_alone = stopped.is_none()
            && self.should_retry_without_sending_ahead(connection, &mut work, outcome);
        let wants_fallback = retries_with_data || retries_alone;
        self.retry_same_host |= wants_fallback;
        let should_reconnect =
            wants_fallback || connection.has_delivered && attempt::may_need_new_connection(outcome);
        let deferred_outcome =
            should_reconnect.then(|| attempt::with_all_recipients_deferred(outcome));
        let login = connection.login.as_ref();
        let logged_in = login.is_some_and(|login| login.sasl_credentials.is_some());
        let logged_out = logged_in && attempt::needs_reauthentication(outcome);
        self.retry_same_host |= logged_out;
        let outcome = deferred_outcome.as_ref().unwrap_or(outcome);
        // A rejection that is in doubt may throttle, but no rule may make it bounce.
        let overrides = self
            .apply_reply_rules(&work, outcome, hop)
            .filter(|_| stopped.is_none() && !retries_alone);
        let is_ruled = self.is_throttled
            || overrides
                .as_ref()
                .is_some_and(|overrides| overrides.bounces_any_recipient());
        let is_lost =
            should_reconnect || logged_out || attempt::is_retryable_connection_loss(outcome);
        let left = batch::remaining_recipients(outcome, &work.handout.recipients);
        let (ended, mut results) = match stopped {
            Some(TransactionAbortReason::Stop(stop)) => {
                let text = "the delivery node had to abort the transaction before the end of \
                 data, because it lost contact with the queue or the message was no longer \
                  assigned to this node";
                (
                    TransactionEnd::Stopped(stop),
                    work.results_for_all(&at.local_deferral_result("4.3.0", text)),
                )
            }
            Some(TransactionAbortReason::LocalError(text)) => (
                TransactionEnd::Aborted,
                work.results_for_all(&at.local_deferral_result("4.3.0", &text)),
            ),
            None if is_lost
                && !is_ruled
                && work.lost_connections < LOST_CONNECTIONS_MAX
                && !work.is_delivered_in_part() =>
            {
                (TransactionEnd::Lost, work.results_from_outcome(outcome, at))
            }
            None => {
                self.update_next_hop_from_replies(&work, outcome, hop);
                let must_stop = self.is_throttled || self.context.lifecycle.draining.is_cancelled();
                let resumes = is_lost && !is_ruled && work.plan_retry_for_remaining_links();
                let more = !left.is_empty() && !must_stop && !resumes;
                (
                    TransactionEnd::Answered {
                        has_more_recipients: more,
                    },
                    work.results_from_outcome(outcome, at),
                )
            }
        };
        if let Some(overrides) = overrides {
            overrides.apply_to_results(&mut results, &work, hop, &self.context);
        }
        // A known provider's hosts share one mail store, so the other hosts would give the same
        // reply.
        let applies_to_all_hosts = self.next_hop.route.known_provider_name().is_some()
            && self.message_judged
            && !self.setup_rejected;
        let applies_to_all_hosts =
            applies_to_all_hosts && matches!(ended, TransactionEnd::Answered { .. });
        let mut stores = &*self.context.outcomes;
        let request = || work.settle_request(0, 0, results.clone());
        let next_step = outcomes::step_after_transaction(
            &mut stores,
            work.item,
            ended,
            &results,
            request,
            now(),
        );
        match next_step {
            StepAfterTransaction::Release(stop) => {
                self.context.outcomes.abandon_attempt(work.item, stop)
            }
            StepAfterTransaction::Reconnect => {
                work.lost_connections += 1;
                self.reconnect_item = Some((work, results));
            }
            StepAfterTransaction::NextTransaction => {
                work.keep_recipients_pending(&left, &results);
                self.next_transaction_item = Some((work, results));
            }
            StepAfterTransaction::TryNextHost if !self.is_throttled && !applies_to_all_hosts => {
                self.next_host_item = Some((work, results))
            }
            StepAfterTransaction::TryNextHost | StepAfterTransaction::Settle => {
                self.end_attempt(work, results, Some(hop))
            }
        }
    }

    /// Repeats a transaction with a real sender address after the smart host rejected the null
    /// sender. Until the retry ends, the rejection is recorded as a deferral, so that a crash does
    /// not lose the bounce being sent.
    pub(super) fn retry_with_sender(
        &mut self,
        mut work: DeliveryItem,
        outcome: &TransactionOutcome,
        at: &AttemptInfo,
        hop: &Hop,
    ) {
        let results =
            work.results_from_outcome(&attempt::with_all_recipients_deferred(outcome), at);
        let mut stores = &*self.context.outcomes;
        let request = || work.settle_request(0, 0, results.clone());
        let ended = TransactionEnd::Answered {
            has_more_recipients: true,
        };
        let next_step = outcomes::step_after_transaction(
            &mut stores,
            work.item,
            ended,
            &results,
            request,
            now(),
        );
        if next_step == StepAfterTransaction::NextTransaction {
            work.null_sender_refused_by = Some(hop.host.clone());
            self.next_transaction_item = Some((work, results));
        } else {
            self.end_attempt(work, results, Some(hop));
        }
    }

    /// Drives the session after a transaction, until it can serve another item or has ended.
    pub(super) async fn wait_until_ready_or_closed(
        &mut self,
        connection: &mut Connection,
        used: bool,
    ) -> ConnectionState {
        loop {
            match connection.next(std::future::pending()).await {
                // Keep the connection only if the host is not throttling and no item needs a new
                // connection (for example after a 421).
                SmtpSessionEvent::Ask(Question::Next)
                    if self.reconnect_item.is_none() && !self.is_throttled =>
                {
                    return ConnectionState::Usable;
                }
                SmtpSessionEvent::Ask(Question::Next) => {
                    // The host may be slow to answer QUIT.
                    self.give_back_next_item();
                    connection.answer_session_question(Answer::Quit)
                }
                SmtpSessionEvent::Closed => return ConnectionState::Ended { used },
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
    ) -> Result<(), TransactionAbortReason> {
        body.check(work)
            .map_err(|error| TransactionAbortReason::LocalError(error.to_string()))?;
        let if_lost = work.settle_request(0, 0, work.results_if_crashed(hop, at));
        let mut stores = &*self.context.outcomes;
        let passed = outcomes::prepare_final_dot(&mut stores, work.item, if_lost, now());
        passed.map(|_| ()).map_err(|halt| match halt {
            outcomes::FinalDotError::Stop(stop) => TransactionAbortReason::Stop(stop),
            outcomes::FinalDotError::Journal(error) => {
                tracing::error!(item = %work.item, %error, "failed to write the delivery journal \
                 (this node's file of delivery results); aborting the SMTP transaction, so the \
                 message stays queued; check the disk of the data directory");
                TransactionAbortReason::LocalError(
                    "the delivery node failed to write its \
                 delivery journal (a file of delivery results); check the disk of its data \
                 directory"
                        .into(),
                )
            }
        })
    }
}
