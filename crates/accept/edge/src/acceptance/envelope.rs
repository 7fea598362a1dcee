//! Decides on the sender and the recipients, using the `policy` crate and the current catalog.

use std::pin::{Pin, pin};
use std::time::Instant;

use futures::future::{FutureExt, maybe_done};
use message::{Mailbox, RecipientDsnParams, Reply, ReversePath};
use policy::{PolicyResult, RecipientAdmission, RecipientCheckInput, Refusal};

use super::{MailClient, MailTransaction, MessageRefusal, RefusedPart};
use crate::call_forward::RecipientCheckContext;

impl MailClient {
    /// Checks the sender, and starts a transaction with its quota and relay permission.
    pub fn begin_transaction(
        &self,
        return_path: ReversePath,
        priority: i8,
    ) -> Result<MailTransaction, MessageRefusal> {
        match self.check_sender(&return_path) {
            Ok(transaction) => Ok(MailTransaction {
                return_path: Some(return_path),
                priority,
                ..transaction
            }),
            Err(refusal) => Err(self.refuse_sender(&return_path, &refusal)),
        }
    }

    /// Logs the refusal of a sender and converts it.
    pub(super) fn refuse_sender(&self, sender: &ReversePath, refusal: &Refusal) -> MessageRefusal {
        self.logger().sender_refused(sender, refusal);
        MessageRefusal::new(refusal.reply(), RefusedPart::Sender)
    }

    fn check_sender(&self, return_path: &ReversePath) -> PolicyResult<MailTransaction> {
        let (catalog, client) = (self.require_catalog()?, self.policy_context());
        policy::check_sender(&catalog, &client, return_path)?;
        let edges = self.node.appender.queue.edge_node_count();
        let quota = policy::hourly_quota_for_sender(&catalog, &client, return_path, edges)?;
        if let Some(quota) = &quota {
            let limits = self.node.hourly_limits.lock();
            limits.check(quota, 1, Instant::now())?;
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

    /// Checks a recipient and adds it to the transaction. `before_lookup` is awaited only if the
    /// decision has to wait for another server; an SMTP session sends its pending replies in it.
    pub async fn add_recipient(
        &self,
        transaction: &mut MailTransaction,
        recipient: &Mailbox,
        dsn: &RecipientDsnParams,
        helo: &str,
        before_lookup: impl Future<Output = ()>,
    ) -> Result<(), MessageRefusal> {
        // There can be two lookups, and `maybe_done` may be awaited again.
        let mut before_lookup = pin!(maybe_done(before_lookup));
        let postmaster = self.node.resolve_postmaster_alias(recipient);
        let mailbox = postmaster.as_ref().unwrap_or(recipient);
        let feedback = self.check_feedback_recipient(transaction, mailbox);
        let is_feedback = feedback.is_some();
        let mut verdict = feedback.unwrap_or_else(|| {
            self.authorize_recipient(transaction, mailbox, postmaster.is_some())
        });
        if verdict.is_ok() && !transaction.is_submission {
            let checked = self.check_block_lists(recipient, before_lookup.as_mut());
            verdict = checked.await.and(verdict);
        }
        if verdict.is_ok() && !is_feedback && postmaster.is_none() {
            let checked = self.check_recipient_exists(mailbox, before_lookup.as_mut());
            verdict = checked.await.and(verdict);
        }
        let taken = verdict.and_then(|admission| self.admit(transaction, mailbox, admission, dsn));
        taken.map_err(|refusal| self.refuse_recipient(transaction, recipient, &refusal))?;
        transaction.is_feedback |= is_feedback;
        self.begin_spf_dkim_dmarc_checks(transaction, mailbox, helo);
        Ok(())
    }

    /// Counts and logs the refusal of the transaction's next recipient, and converts it.
    pub(super) fn refuse_recipient(
        &self,
        transaction: &MailTransaction,
        recipient: &Mailbox,
        refusal: &Refusal,
    ) -> MessageRefusal {
        let code = refusal.reply.code.to_string();
        metrics::counter!("postroad_refused_recipients_total", "code" => code).increment(1);
        let from = transaction.return_path.as_ref();
        self.logger().recipient_refused(from, recipient, refusal);
        let part = RefusedPart::Recipient(transaction.admissions.len());
        MessageRefusal {
            reply: refusal.reply_for_recipient(recipient),
            ..MessageRefusal::new(refusal.reply.clone(), part)
        }
    }

    /// Decides whether mail to `recipient` is accepted, and for which tenant and class.
    fn authorize_recipient(
        &self,
        transaction: &MailTransaction,
        recipient: &Mailbox,
        postmaster: bool,
    ) -> PolicyResult<RecipientAdmission> {
        let sender = transaction.sender_domain();
        let first = transaction.admissions.first();
        let question = RecipientCheckInput {
            sender: sender.as_ref().map(|domain| domain.as_str()),
            destination: &recipient.destination(),
            postmaster,
            first_admission: first.filter(|_| !self.node.appender.supports_split_messages()),
        };
        let (catalog, client) = (self.require_catalog()?, self.policy_context());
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
    async fn check_recipient_exists(
        &self,
        recipient: &Mailbox,
        before_lookup: Pin<&mut impl Future<Output = ()>>,
    ) -> PolicyResult {
        let catalog = self.require_catalog()?;
        let Some(targets) = policy::check_recipient_or_get_targets(&catalog, recipient)? else {
            return Ok(());
        };
        before_lookup.await;
        let context = RecipientCheckContext {
            hostname: &self.hostname,
            detail: self.node.address_log_detail(),
            catalog: &catalog,
        };
        let verifier = &self.node.call_forward;
        let check = verifier.verify_recipient(&targets, recipient, context);
        // Erasing the type keeps the DNS client's deeply nested future within the compiler's limit.
        check.boxed().await.map_err(|refused| {
            let reply = Reply::unknown_recipient().with_text(refused.text.to_string());
            Refusal::new(reply, &*refused.reason)
        })
    }

    /// Adds a recipient to the transaction if the quota and size limits allow it.
    fn admit(
        &self,
        transaction: &mut MailTransaction,
        mailbox: &Mailbox,
        admission: RecipientAdmission,
        dsn: &RecipientDsnParams,
    ) -> PolicyResult {
        if let Some(quota) = &transaction.quota {
            let limits = self.node.hourly_limits.lock();
            limits.check(quota, transaction.admissions.len() + 1, Instant::now())?;
        }
        let budget = &mut transaction.recipient_budget;
        if !budget.try_reserve(mailbox, &admission, dsn) {
            return Err(Refusal::too_many_recipients());
        }
        transaction.admissions.push(admission);
        Ok(())
    }
}
