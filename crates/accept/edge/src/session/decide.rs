//! Answers the SMTP session's policy questions using the `policy` crate and the current catalog.

use std::io;
use std::sync::Arc;
use std::time::Instant;

use message::{Envelope, Mailbox, RecipientDsnParams, Reply, ReversePath};
use policy::{PolicyResult, RecipientAdmission, RecipientCheckInput, Refusal};
use resource::Catalog;
use smtp::server::{Answer, CommitRequest, Question};

use super::checks::NotQueuedReason;
use super::{MailTransaction, SmtpSessionHandler};
use crate::append::{AppendOutcome, SmtpClientInfo};
use crate::call_forward::RecipientCheckContext;
use crate::log::MessageCheckResults;
use crate::quota::QuotaReservation;

impl SmtpSessionHandler {
    pub(super) async fn answer_policy_question(
        &mut self,
        question: Question,
    ) -> io::Result<Answer> {
        let answer = match question {
            Question::Connect => {
                self.delay_greeting().await?;
                self.handle_connect()
            }
            Question::Login(login) => return Box::pin(self.handle_auth(login)).await,
            Question::Mail(facts) => {
                self.handle_mail(facts.return_path, facts.priority.unwrap_or(0))
            }
            Question::Rcpt(recipient, dsn) => self.handle_rcpt(&recipient, &dsn).await?,
            Question::Data(envelope) => self.handle_data(envelope),
            Question::CommitRequest(commit) => {
                self.flush().await?;
                return Ok(self.handle_end_of_data(commit).await);
            }
        };
        Ok(match answer {
            Ok(()) => Answer::Accept,
            Err(reply) => Answer::Refuse(reply),
        })
    }

    fn handle_connect(&mut self) -> Result<(), Reply> {
        if self.node.draining.is_cancelled() {
            return Err(Reply::shutting_down());
        }
        let (catalog, client) = (self.node.catalog(), self.policy_client());
        let verdict = policy::check_connection(catalog.as_deref(), &client);
        let is_lenient = verdict.map_err(|refusal| refusal.reply())?;
        if catalog.is_some_and(|catalog| policy::is_submitter(&catalog, &client)) {
            self.smtp.allow_relay_without_login();
        } else if is_lenient {
            self.smtp.enable_lenient_parsing();
        }
        Ok(())
    }

    /// Returns the current catalog, or a refusal if there is none yet.
    pub(super) fn require_catalog(&self) -> PolicyResult<Arc<Catalog>> {
        let catalog = self.node.catalog();
        catalog.ok_or_else(|| Refusal::from_reply(Reply::no_configuration()))
    }

    fn handle_mail(&mut self, return_path: ReversePath, priority: i8) -> Result<(), Reply> {
        match self.check_sender(&return_path) {
            Ok(transaction) => {
                self.transaction = MailTransaction {
                    return_path: Some(return_path),
                    priority,
                    ..transaction
                };
                Ok(())
            }
            Err(refusal) => {
                self.logger().sender_refused(&return_path, &refusal);
                Err(refusal.reply())
            }
        }
    }

    /// Checks the sender and starts a transaction with its quota and relay permission.
    fn check_sender(&self, return_path: &ReversePath) -> PolicyResult<MailTransaction> {
        let (catalog, client) = (self.require_catalog()?, self.policy_client());
        policy::check_sender(&catalog, &client, return_path)?;
        let edges = self.node.appender.queue.edge_node_count();
        let quota = policy::hourly_quota_for_sender(&catalog, &client, return_path, edges)?;
        if let Some(quota) = &quota {
            self.node
                .hourly_limits
                .lock()
                .check(quota, 1, Instant::now())?;
        }
        let domain = return_path.mailbox().map(Mailbox::destination);
        let domain = domain.as_ref().map(|domain| domain.as_str());
        Ok(MailTransaction {
            is_submission: policy::is_submitter(&catalog, &client),
            owns_return_path: policy::may_relay(&catalog, &client, domain),
            quota,
            ..MailTransaction::default()
        })
    }

    async fn handle_rcpt(
        &mut self,
        recipient: &Mailbox,
        dsn: &RecipientDsnParams,
    ) -> io::Result<Result<(), Reply>> {
        let postmaster = self.node.resolve_postmaster_alias(recipient);
        let mailbox = postmaster.as_ref().unwrap_or(recipient);
        let feedback = self.check_feedback_recipient(mailbox);
        let is_feedback = feedback.is_some();
        let mut verdict =
            feedback.unwrap_or_else(|| self.authorize_recipient(mailbox, postmaster.is_some()));
        if verdict.is_ok()
            && let Err(refusal) = self.check_block_lists(recipient).await?
        {
            verdict = Err(refusal);
        }
        if verdict.is_ok()
            && !is_feedback
            && postmaster.is_none()
            && let Err(refusal) = self.check_recipient_exists(mailbox).await?
        {
            verdict = Err(refusal);
        }
        let taken = verdict.and_then(|admission| self.add_recipient(mailbox, admission, dsn));
        self.transaction.is_feedback |= is_feedback && taken.is_ok();
        if taken.is_ok() {
            self.begin_spf_dkim_dmarc_checks(mailbox);
        }
        Ok(taken.map_err(|refusal| {
            let code = refusal.reply.code.to_string();
            metrics::counter!("postroad_refused_recipients_total", "code" => code).increment(1);
            let from = self.transaction.return_path.as_ref();
            self.logger().recipient_refused(from, recipient, &refusal);
            refusal.reply_for_recipient(recipient)
        }))
    }

    /// Decides whether mail to `recipient` is accepted, and for which tenant and class.
    fn authorize_recipient(
        &self,
        recipient: &Mailbox,
        postmaster: bool,
    ) -> PolicyResult<RecipientAdmission> {
        let return_path = self.transaction.return_path.as_ref();
        let sender = return_path.and_then(ReversePath::mailbox);
        let sender = sender.map(|mailbox| mailbox.destination());
        let first = self.transaction.admissions.first();
        let question = RecipientCheckInput {
            sender: sender.as_ref().map(|domain| domain.as_str()),
            destination: &recipient.destination(),
            postmaster,
            first_admission: first.filter(|_| !self.node.appender.supports_split_messages()),
        };
        let (catalog, client) = (self.require_catalog()?, self.policy_client());
        let admission =
            policy::authorize_recipient(&catalog, &client, question).map_err(|refusal| {
                let source = self.node.address_source();
                self.peer.explain_missing_address_setting(
                    source,
                    &catalog,
                    question.sender,
                    refusal,
                )
            })?;
        // Skip the source-routing check for the postmaster, whose address the administrator
        // configured.
        if !postmaster {
            policy::check_source_routing(recipient, &admission)?;
        }
        Ok(admission)
    }

    /// Rejects a nonexistent recipient in an inbound domain.
    async fn check_recipient_exists(&mut self, recipient: &Mailbox) -> io::Result<PolicyResult> {
        let catalog = match self.require_catalog() {
            Ok(catalog) => catalog,
            Err(refusal) => return Ok(Err(refusal)),
        };
        let targets = match policy::check_recipient_or_get_targets(&catalog, recipient) {
            Ok(Some(targets)) => targets,
            Ok(None) => return Ok(Ok(())),
            Err(refusal) => return Ok(Err(refusal)),
        };
        // Send pending replies before the recipient check.
        self.flush().await?;
        let context = RecipientCheckContext {
            hostname: &self.hostname,
            detail: self.node.address_log_detail(),
            catalog: &catalog,
        };
        let check = Box::pin(
            self.node
                .call_forward
                .verify_recipient(&targets, recipient, context),
        );
        Ok(check.await.map_err(|refused| {
            let reply = Reply::unknown_recipient().with_text(refused.text.to_string());
            Refusal::new(reply, &*refused.reason)
        }))
    }

    /// Adds a recipient to the transaction if the quota and size limits allow it.
    fn add_recipient(
        &mut self,
        mailbox: &Mailbox,
        admission: RecipientAdmission,
        dsn: &RecipientDsnParams,
    ) -> PolicyResult {
        let transaction = &mut self.transaction;
        if let Some(quota) = &transaction.quota {
            let recipients = transaction.admissions.len() + 1;
            self.node
                .hourly_limits
                .lock()
                .check(quota, recipients, Instant::now())?;
        }
        if !transaction
            .recipient_budget
            .try_reserve(mailbox, &admission, dsn)
        {
            return Err(Refusal::too_many_recipients());
        }
        transaction.admissions.push(admission);
        Ok(())
    }

    fn handle_data(&mut self, envelope: Arc<Envelope>) -> Result<(), Reply> {
        let admissions = self.transaction.admissions.clone();
        // This should not happen: every recipient in the envelope was accepted at RCPT and has an
        // entry in `admissions`.
        if admissions.len() != envelope.recipients.len() {
            return Err(Reply::try_again());
        }
        if let Some(quota) = &self.transaction.quota {
            let reservation =
                QuotaReservation::new(self.node.clone(), quota.clone(), admissions.len());
            let reservation = reservation.map_err(|refusal| {
                self.logger()
                    .sender_refused(&envelope.return_path, &refusal);
                refusal.reply()
            })?;
            self.transaction.quota_reservation = Some(reservation);
        }
        let mut envelope = Arc::unwrap_or_clone(envelope);
        // Queue a bounce or complaint with the null return path. Its sender may be forged, so no
        // DSN must be sent to that sender.
        if self.transaction.is_feedback {
            envelope.return_path = ReversePath::Null;
        }
        for recipient in &mut envelope.recipients {
            if let Some(postmaster) = self.node.resolve_postmaster_alias(recipient) {
                *recipient = postmaster;
            }
        }
        let catalog = self.require_catalog().map_err(|refusal| refusal.reply())?;
        let plan = self.build_inspection_plan(&catalog, &envelope);
        let client = SmtpClientInfo {
            address: self.peer.client.ip(),
            helo: self.smtp.helo_name().unwrap_or_default().into(),
            protocol: self.smtp.protocol(),
            listener: self.peer.listener.clone(),
            tls: self.tls.clone(),
            server_name: self.hostname.clone(),
            is_submitter: self.transaction.is_submission,
        };
        let appender = &self.node.appender;
        let mut incoming =
            appender.begin_message(envelope.into(), admissions, client, self.message_bytes_max);
        if let Some(plan) = plan {
            incoming.start_inspection(plan);
        }
        self.transaction.incoming = Some(incoming);
        Ok(())
    }

    /// Handles the final dot. Only this function replies 250 to a message, after the append has
    /// committed or a milter has discarded it.
    async fn handle_end_of_data(&mut self, mut commit: CommitRequest) -> Answer {
        let mut transaction = std::mem::take(&mut self.transaction);
        let Some(mut incoming) = transaction.incoming.take() else {
            return Answer::Refuse(Reply::try_again());
        };
        let mut began = Instant::now();
        let count = |outcome: &'static str| {
            metrics::counter!("postroad_accepted_messages_total", "outcome" => outcome)
                .increment(1);
        };
        let authors = incoming.finish_header_repair(&mut commit.header).await;
        let mut checked = self.check_authors(authors.as_ref(), &mut transaction, &mut incoming);
        let mut findings = MessageCheckResults::default();
        if checked.is_ok()
            && let Some(inspection) = incoming.end_inspection()
        {
            checked = Box::pin(self.verify_and_run_milters(
                *inspection,
                &transaction,
                &mut incoming,
                &mut commit,
                &mut findings,
            ))
            .await;
            // Restart the append latency timer, because DNS lookups and milters have their own
            // metrics.
            began = Instant::now();
        }
        match checked {
            Ok(()) => {}
            Err(NotQueuedReason::Refused(reply, reason)) => {
                self.logger()
                    .message_rejected(incoming.id(), &commit, &reply, reason, &findings);
                count(reason);
                return Answer::Refuse(reply);
            }
            Err(NotQueuedReason::Discarded(id)) => {
                if let Some(reservation) = transaction.quota_reservation {
                    reservation.commit();
                }
                self.logger().message_discarded(id, &commit, &findings);
                count("discarded");
                return Answer::Committed(Reply::queued_as(&id.to_string()));
            }
        }
        let priority = policy::effective_priority(transaction.priority, &transaction.admissions);
        let outcome = incoming.finish_append(&commit, priority).await;
        if let (AppendOutcome::Queued(_) | AppendOutcome::Unknown(_), Some(reservation)) =
            (&outcome, transaction.quota_reservation)
        {
            reservation.commit();
        }
        let seconds = began.elapsed().as_secs_f64();
        let mut principals = transaction.admissions.into_iter();
        let principal = principals.find_map(|admission| admission.principal);
        let log = self.logger();
        let (outcome_label, answer) = match outcome {
            AppendOutcome::Queued(id) => {
                log.message_accepted(id, &commit, principal.as_deref(), seconds, &findings);
                let reply = if priority == transaction.priority {
                    Reply::queued_as(&id.to_string())
                } else {
                    Reply::queued_with_lower_priority(&id.to_string())
                };
                ("queued", Answer::Committed(reply))
            }
            AppendOutcome::Refused(id, reply, reason) => {
                log.message_rejected(id, &commit, &reply, reason, &findings);
                (reason, Answer::Refuse(reply))
            }
            AppendOutcome::Unknown(id) => {
                log.append_outcome_unknown(id, &commit);
                ("unknown", Answer::CloseSilently)
            }
        };
        count(outcome_label);
        metrics::histogram!("postroad_append_seconds").record(seconds);
        answer
    }
}
