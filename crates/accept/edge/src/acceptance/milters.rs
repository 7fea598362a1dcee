//! Asks the milters about the sender, each recipient and the content, and applies their changes.

use std::collections::HashSet;
use std::pin::Pin;

use bytes::Bytes;
use futures::FutureExt;
use message::{Envelope, Mailbox, Reply, ReversePath, Ulid};
use milter::{EnvelopeChange, MilterChain, MilterRefusal, SessionInfo, Verdict};
use policy::{QueuedRecipient, QueuedRecipients, Refusal};
use smtp::server::CommitRequest;

use super::checks::NotQueuedReason;
use super::{MailClient, MailTransaction, MessageRefusal};
use crate::append::IncomingMessage;
use crate::log::MessageCheckResults;
use crate::{forged_results, milters};

/// The reason in the history for a recipient that a milter deletes.
const DELETED_REASON: &str = "deleted by a milter";
/// The content that is stored for a discarded message: the end of the header.
const EMPTY_MESSAGE: &[u8] = b"\r\n";

/// The milters of one transaction. A change to the EdgePool applies from the next transaction on.
#[derive(Default)]
pub(super) enum TransactionMilters {
    #[default]
    NotStarted,
    /// No milter applies to the recipients so far.
    NoneYet,
    /// The transaction is a dry run, or its milters have ended.
    None,
    Running(Box<MilterChain>),
}

impl TransactionMilters {
    pub fn is_running(&self) -> bool {
        matches!(self, TransactionMilters::Running(_))
    }

    /// Takes the chain, to pass it the content.
    pub fn take(&mut self) -> Option<Box<MilterChain>> {
        match std::mem::replace(self, TransactionMilters::None) {
            TransactionMilters::Running(chain) => Some(chain),
            _ => None,
        }
    }
}

impl MailClient {
    /// Asks the milters about the client and the sender of `envelope`, unless that has been done.
    /// `before_lookup` is awaited only if a milter applies.
    pub async fn start_milters(
        &self,
        transaction: &mut MailTransaction,
        envelope: &Envelope,
        helo: &str,
        before_lookup: impl Future<Output = ()>,
    ) -> Result<(), MessageRefusal> {
        if !matches!(transaction.milters, TransactionMilters::NotStarted) {
            return Ok(());
        }
        let is_submission = transaction.is_submission;
        let applicable = self.node.applicable_milters(is_submission);
        if applicable.is_empty() {
            transaction.milters = TransactionMilters::NoneYet;
            return Ok(());
        }
        before_lookup.await;
        // Boxed, because most relays have no milters and this would enlarge each session's future.
        let start = async {
            let session = self.milter_session(envelope, helo, is_submission).await;
            self.node.milters.start_chain(applicable, session).await
        };
        let chain = start.boxed().await;
        let refusal = chain.refusal();
        transaction.milters = TransactionMilters::Running(chain);
        let Some(refusal) = refusal else {
            return Ok(());
        };
        let logged = self.refuse_sender(&envelope.return_path, &to_policy_refusal(&refusal));
        Err(from_milter(refusal, &logged))
    }

    async fn milter_session(
        &self,
        envelope: &Envelope,
        helo: &str,
        is_submission: bool,
    ) -> SessionInfo {
        // Milters use the reverse DNS name to judge clients that may not relay. Clients that submit
        // mail often have no such name, and must not wait for the lookup.
        let mut client_name = None;
        if let Some(address) = self.address_for_checks().filter(|_| !is_submission) {
            if self.client_name.get().is_none() {
                let checked = auth::iprev::check(&self.node.config.resolver, address);
                let name = checked.boxed().await.name;
                self.client_name.get_or_init(|| name);
            }
            client_name = self.client_name.get().cloned().flatten();
        }
        let (tls, account) = (self.tls.as_ref(), self.account.as_ref());
        SessionInfo {
            hostname: self.hostname.to_string(),
            listener: self.listener.name.to_string(),
            client: self.peer.client,
            client_name,
            helo: helo.into(),
            tls: tls.map(|tls| (tls.version.into(), tls.cipher.clone())),
            login: account.map(|account| (account.username.to_string(), String::new())),
            sender: envelope.return_path.clone(),
            eight_bit: envelope.eight_bit,
            smtputf8: envelope.smtputf8,
        }
    }

    /// Keeps a caller without a MAIL command from bypassing the milters.
    async fn ensure_milters_started(
        &self,
        transaction: &mut MailTransaction,
        helo: &str,
        before_lookup: Pin<&mut impl Future<Output = ()>>,
    ) -> Result<(), MessageRefusal> {
        if let (TransactionMilters::NotStarted, Some(sender)) =
            (&transaction.milters, &transaction.return_path)
        {
            let envelope = Envelope::new(sender.clone());
            Box::pin(self.start_milters(transaction, &envelope, helo, before_lookup)).await?;
        }
        Ok(())
    }

    /// Adds the milters for inbound mail to a submitter's transaction.
    pub(super) async fn add_inbound_milters(
        &self,
        transaction: &mut MailTransaction,
        helo: &str,
        mut before_lookup: Pin<&mut impl Future<Output = ()>>,
    ) -> Result<(), MessageRefusal> {
        self.ensure_milters_started(transaction, helo, before_lookup.as_mut())
            .await?;
        let inbound = self.node.applicable_milters(false);
        if inbound.is_empty() || matches!(transaction.milters, TransactionMilters::None) {
            return Ok(());
        }
        before_lookup.await;
        let sender = transaction.return_path.clone();
        let envelope = Envelope::new(sender.unwrap_or(ReversePath::Null));
        let session = SessionInfo {
            // Spam filters skip most checks for a client that has logged in.
            login: None,
            ..self.milter_session(&envelope, helo, false).boxed().await
        };
        if let TransactionMilters::Running(chain) = &mut transaction.milters {
            chain.add_milters(inbound, session);
        } else {
            let chain = self
                .node
                .milters
                .start_chain(inbound, session)
                .boxed()
                .await;
            transaction.milters = TransactionMilters::Running(chain);
        }
        Ok(())
    }

    /// Asks the milters about a recipient that has passed the relay's own checks.
    pub(super) async fn check_recipient_with_milters(
        &self,
        transaction: &mut MailTransaction,
        recipient: &Mailbox,
        helo: &str,
        mut before_lookup: Pin<&mut impl Future<Output = ()>>,
    ) -> Result<(), MessageRefusal> {
        self.ensure_milters_started(transaction, helo, before_lookup.as_mut())
            .await?;
        let TransactionMilters::Running(chain) = &mut transaction.milters else {
            return Ok(());
        };
        if chain.has_pending_milters() {
            before_lookup.await;
        }
        let checked = self.node.milters.check_recipient(chain, recipient);
        let checked = checked.boxed().await;
        checked.map_err(|refusal| {
            let logged =
                self.refuse_recipient(transaction, recipient, &to_policy_refusal(&refusal));
            from_milter(refusal, &logged)
        })
    }

    /// Passes `content` to the milters, and applies their verdict and their changes. On success,
    /// the content and our own header fields have been passed on for appending.
    pub(super) async fn check_content_with_milters(
        &self,
        chain: MilterChain,
        content: FilterInput<'_>,
        transaction: &mut MailTransaction,
        incoming: &mut IncomingMessage,
        commit: &mut CommitRequest,
        findings: &mut MessageCheckResults,
    ) -> Result<(), NotQueuedReason> {
        let unreachable = || NotQueuedReason::Refused(Reply::queue_unreachable(), "unreachable");
        let id = incoming.assign_id().await.ok_or_else(unreachable)?.id;
        let (fields, queue_id) = (content.own_fields.as_bytes(), id.to_string());
        let (recipients, bytes_max) = (&commit.envelope.recipients, incoming.message_bytes_max);
        let runner = &self.node.milters;
        let filtered =
            runner.check_content(chain, &queue_id, recipients, content.join(), bytes_max);
        let filtered = filtered.await;
        let mut runs = filtered.runs.iter();
        let decisive = runs.rfind(|run| run.metric_label() != "accept");
        findings.milter = decisive.map(|run| format!("{}: {}", run.name, run.metric_label()));
        let hold_reason = match filtered.verdict {
            Verdict::Accept => None,
            Verdict::Refuse(reply) => return Err(NotQueuedReason::Refused(reply, "milter")),
            Verdict::Discard => {
                let milter = decisive.map_or("", |run| &run.name);
                let (former, reason) = (
                    transaction.recipients.clone(),
                    format!("discarded by the milter {milter}"),
                );
                return self
                    .discard(id, (&former, &reason), transaction, incoming, commit)
                    .await;
            }
            Verdict::Hold(_) if !incoming.supports_split_messages() => {
                return Err(NotQueuedReason::Refused(Reply::cannot_hold(), "milter"));
            }
            Verdict::Hold(reason) => Some(reason),
        };
        let is_addition = |it: &EnvelopeChange| matches!(it, EnvelopeChange::AddRecipient(..));
        if filtered.envelope_changes.iter().any(is_addition) {
            // Received names a sole recipient, which may be a blind copy.
            incoming.hide_recipient();
        }
        if !filtered.envelope_changes.is_empty() {
            let former = transaction.recipients.clone();
            let changed = self.change_envelope(transaction, filtered.envelope_changes, findings);
            changed.await?;
            if !transaction.recipients.has_recipients() {
                findings.milter = Some("all recipients deleted".into());
                return self
                    .discard(id, (&former, DELETED_REASON), transaction, incoming, commit)
                    .await;
            }
            if self.can_record_discards().await? {
                let mut all = transaction.recipients.clone();
                all.add_discarded(&former, DELETED_REASON);
                // The mail matters more than the record, if a message has no room for both.
                if transaction.recipient_budget.try_replace(&all) {
                    transaction.recipients = all;
                }
            }
        }
        if let Some(reason) = hold_reason {
            let (budget, count) = (&transaction.recipient_budget, transaction.recipients.len());
            incoming.mark_for_hold(budget.truncate_hold_reason(&reason, count));
            findings.hold_reason = Some(reason);
        }
        let (header, body) = (filtered.message.header(), filtered.message.body());
        let rest = milters::strip_own_fields(header, fields);
        if rest.is_some() {
            incoming.prepend_header_fields(fields);
        }
        let header = rest.as_deref().unwrap_or(&header[..]);
        commit.header = forged_results::summarize_header(header);
        if filtered.changed {
            commit.eight_bit = !header.is_ascii() || !body.is_ascii();
        }
        incoming.buffer_content(header).await;
        incoming.buffer_content(body).await;
        Ok(())
    }

    /// Empties a discarded message, so that appending it only records its recipients as dropped for
    /// this reason.
    async fn discard(
        &self,
        id: Ulid,
        (recipients, reason): (&[QueuedRecipient], &str),
        transaction: &mut MailTransaction,
        incoming: &mut IncomingMessage,
        commit: &mut CommitRequest,
    ) -> Result<(), NotQueuedReason> {
        transaction.recipients = QueuedRecipients::default();
        transaction.recipients.add_discarded(recipients, reason);
        let fits = (transaction.recipient_budget).try_replace(&transaction.recipients);
        if !fits || !self.can_record_discards().await? {
            return Err(NotQueuedReason::Discarded(id));
        }
        transaction.is_discarded = true;
        commit.header.size = EMPTY_MESSAGE.len();
        incoming.buffer_content(EMPTY_MESSAGE).await;
        Ok(())
    }

    /// A node that has just started must first learn the queue's format.
    async fn can_record_discards(&self) -> Result<bool, NotQueuedReason> {
        let reached = self.wait_for_option_support().boxed().await;
        reached.map_err(|refusal| NotQueuedReason::Refused(refusal.reply, "unreachable"))?;
        Ok(self.can_queue_failures())
    }

    /// Applies the net effect of `changes`. Deleting all recipients in one pass keeps the time
    /// linear, and frees their share of the limits for the added ones.
    async fn change_envelope(
        &self,
        transaction: &mut MailTransaction,
        changes: Vec<EnvelopeChange>,
        findings: &mut MessageCheckResults,
    ) -> Result<(), NotQueuedReason> {
        // The client is not at fault and must not learn the address, so it gets a generic reply.
        let mut defer = |finding: String| {
            findings.milter = Some(finding);
            NotQueuedReason::Refused(Reply::filter_unavailable(), "milter")
        };
        let (mut sender, mut deleted, mut added) = (None, HashSet::new(), Vec::new());
        for change in changes.into_iter().rev() {
            match change {
                EnvelopeChange::Sender(earlier) => sender = sender.or(Some(earlier)),
                EnvelopeChange::DeleteRecipient(recipient) => deleted.extend([recipient]),
                EnvelopeChange::AddRecipient(recipient, _) if deleted.contains(&recipient) => {}
                EnvelopeChange::AddRecipient(recipient, dsn) => added.push((recipient, dsn)),
                EnvelopeChange::InvalidAddress(text) => {
                    return Err(defer(format!(
                        "sent the invalid address {text}; configure the milter to send a complete \
                         address, such as ann@example.com"
                    )));
                }
            }
        }
        // A milter that repeats the sender, to add ESMTP parameters, must not undo the sender map.
        if sender.is_some() && sender != transaction.return_path {
            transaction.rewritten_sender = sender;
        }
        if !deleted.is_empty() {
            transaction.remove_recipients(&deleted);
        }
        for (recipient, dsn) in added.iter().rev() {
            if let Err(refusal) = self.add_filter_recipient(transaction, recipient, dsn).await {
                let from = transaction.return_path.as_ref();
                self.logger().recipient_refused(from, recipient, &refusal);
                return Err(defer("added a recipient that is refused".into()));
            }
        }
        Ok(())
    }
}

/// The content that milters see.
pub(super) struct FilterInput<'a> {
    /// The header fields with our own check results.
    pub own_fields: &'a str,
    /// The client's content.
    pub content: Vec<u8>,
}

impl FilterInput<'_> {
    fn join(mut self) -> Bytes {
        self.content.reserve_exact(self.own_fields.len());
        self.content.splice(..0, self.own_fields.bytes());
        self.content.into()
    }
}

/// Returns the refusal to log, whose reason names the milter.
fn to_policy_refusal(refusal: &MilterRefusal) -> Refusal {
    let reason = format!("milter {}: {}", refusal.milter, refusal.reply);
    Refusal::new(refusal.reply.clone(), reason)
}

/// Returns the refusal for the client: it has the milter's own reply, and refers to the same part
/// of the message as `logged`.
fn from_milter(refusal: MilterRefusal, logged: &MessageRefusal) -> MessageRefusal {
    MessageRefusal {
        part: logged.part,
        ..MessageRefusal::from_filter(refusal.reply)
    }
}
