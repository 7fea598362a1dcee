//! Takes a message of an HTTP request through the acceptance path. Unlike in SMTP, the envelope
//! arrives as a whole, and one refused recipient refuses the message.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use message::trace::ReceivedProtocol;
use message::{Envelope, Mailbox, RecipientDsnParams, Reply, ReversePath};
use policy::Refusal;
use smtp::command::UNKNOWN_HELO_NAME;
use smtp::server::{Rejection, SubmittedContent};

use super::milters::TransactionMilters;
use super::{
    MailClient, MailTransaction, MessageOutcome, MessageRefusal, RefusedPart, SendOptions,
    SpaceNeed,
};
use crate::append::{CHUNK_BYTES_MAX, IncomingMessage, QueueAppender};
use crate::quota::QuotaReservation;
use crate::shares::MemoryBudget;

/// How long each call to the queue waits for a leader. It covers many elections, and ends before
/// the 30 s after which common HTTP clients and proxies give up.
pub(super) const HTTP_QUEUE_TIMEOUT: Duration = Duration::from_secs(25);
/// Maximum bytes processed in one step. Repairing the header or the line endings copies a step.
const STEP_BYTES_MAX: usize = 64 << 10;
/// Copies of up to one chunk that exist at once: the chunk being filled, the one in flight, and its
/// encoded request.
const CHUNK_COPIES_MAX: usize = 3;

/// The envelope and options of one message of an HTTP request.
#[derive(Clone, Debug)]
pub(crate) struct Submission {
    pub return_path: ReversePath,
    /// The recipients, all distinct.
    pub recipients: Vec<Mailbox>,
    pub options: SendOptions,
}

/// A message whose envelope was accepted and whose content is arriving.
pub(crate) struct Upload<'a> {
    client: &'a MailClient,
    transaction: MailTransaction,
    envelope: Arc<Envelope>,
    content: SubmittedContent,
}

/// Checks the messages of a request without queueing them.
pub(crate) struct DryRun<'a> {
    client: &'a MailClient,
    /// The quota of the messages checked so far, refunded on drop.
    reservations: Vec<QuotaReservation>,
}

impl MailClient {
    /// Queues a message that the caller holds in memory. `request_digest` tells a retry from
    /// another request with the same idempotency key.
    ///
    /// This reserves no memory, because waiting for more while holding some could deadlock. The
    /// caller's reservation must include [`MailClient::send_memory_bytes`].
    pub async fn send(
        &self,
        submission: Submission,
        content: &[Bytes],
        request_digest: [u8; 32],
    ) -> MessageOutcome {
        let (appender, milters) = (self.unlimited_appender(), TransactionMilters::NotStarted);
        let begun = self.begin(submission, appender, total_bytes(content), milters);
        let mut upload = match begun.await {
            Ok(upload) => upload,
            Err(refusal) => return MessageOutcome::Refused(refusal),
        };
        for piece in content {
            if let Err(refusal) = upload.push(piece.clone()).await {
                return MessageOutcome::Refused(refusal);
            }
        }
        upload.finish(request_digest).await
    }

    /// Returns how many bytes [`MailClient::send`] allocates for content of this size.
    pub fn send_memory_bytes(&self, content_bytes: usize) -> usize {
        let is_streamed =
            !self.node.may_filter_submitted_mail() && self.node.appender.supports_split_messages();
        let whole_copy = if is_streamed { 0 } else { content_bytes };
        CHUNK_COPIES_MAX * content_bytes.min(CHUNK_BYTES_MAX) + whole_copy
    }

    /// Checks the envelope of a streamed message of at least `known_bytes` bytes. The upload reserves
    /// memory as its content arrives.
    pub async fn begin_upload(
        &self,
        submission: Submission,
        known_bytes: u64,
    ) -> Result<Upload<'_>, MessageRefusal> {
        let (appender, milters) = (self.node.appender.clone(), TransactionMilters::NotStarted);
        self.begin(submission, appender, known_bytes, milters).await
    }

    /// Starts checking the messages of one request. Drop the result before sending them, or their
    /// quota counts twice.
    pub fn dry_run(&self) -> DryRun<'_> {
        DryRun {
            client: self,
            reservations: Vec::new(),
        }
    }

    /// Returns an appender that reserves no memory.
    fn unlimited_appender(&self) -> QueueAppender {
        QueueAppender {
            memory: MemoryBudget::UNCOUNTED,
            ..self.node.appender.clone()
        }
    }

    /// Checks the envelope and starts the content, which has at least `known_bytes` bytes.
    async fn begin(
        &self,
        submission: Submission,
        mut appender: QueueAppender,
        known_bytes: u64,
        milters: TransactionMilters,
    ) -> Result<Upload<'_>, MessageRefusal> {
        let sender = submission.return_path;
        let settings = self.node.settings();
        let mut transaction = self.begin_transaction(sender.clone(), 0)?;
        // Only a submitter's header is repaired, and mail composed from a request relies on that.
        if !transaction.is_submission {
            let reason = "the client is neither logged in nor in a permitted network";
            return Err(self.refuse_sender(&sender, &Refusal::new(Reply::relay_denied(), reason)));
        }
        if known_bytes > settings.message_size {
            let limit = format!("the limit is {} bytes", settings.message_size);
            return Err(self.refuse_request(&sender, Reply::too_large().with_detail(limit)));
        }
        if submission.recipients.is_empty() {
            return Err(self.refuse_request(&sender, Reply::no_recipients()));
        }
        // The decisions below depend on the queue's format.
        let reached = appender.queue.wait_for_topology(HTTP_QUEUE_TIMEOUT).await;
        reached.map_err(|_| self.refuse_request(&sender, Reply::queue_unreachable()))?;

        let (mut envelope, no_dsn) = (Envelope::new(sender), RecipientDsnParams::default());
        // As an SMTP client would, declare SMTPUTF8 only if an address needs it.
        envelope.smtputf8 = !envelope.return_path.is_ascii()
            || !submission.recipients.iter().all(Mailbox::is_ascii);
        transaction.milters = milters;
        let nothing = std::future::ready(());
        self.start_milters(&mut transaction, &envelope, UNKNOWN_HELO_NAME, nothing)
            .await?;
        for recipient in submission.recipients {
            if envelope.recipients.len() >= settings.recipients {
                let limit = format!("the limit is {} per message", settings.recipients);
                let refusal = Refusal::with_visible_reason(Reply::too_many_recipients(), limit);
                return Err(self.refuse_recipient(&transaction, &recipient, &refusal));
            }
            let (helo, nothing) = (UNKNOWN_HELO_NAME, std::future::ready(()));
            self.add_recipient(&mut transaction, &recipient, &no_dsn, helo, nothing)
                .await?;
            envelope.recipients.push(recipient);
            // Recipient checks seldom wait, and a thousand must not hold up other connections.
            tokio::task::coop::consume_budget().await;
        }
        let protocol = ReceivedProtocol {
            http: true,
            tls: self.tls.is_some() || self.tls_at_proxy,
            utf8: envelope.smtputf8,
            ..ReceivedProtocol::default()
        };
        appender.is_reserved = submission.options.is_reserved;
        transaction.requested_options = submission.options;
        appender.queue_timeout = HTTP_QUEUE_TIMEOUT;
        self.begin_content(
            &mut transaction,
            envelope.clone(),
            UNKNOWN_HELO_NAME,
            protocol,
            appender,
            settings.message_size,
        )?;
        Ok(Upload {
            client: self,
            transaction,
            envelope: envelope.into(),
            content: SubmittedContent::new(settings.message_size),
        })
    }

    /// Logs a refusal that in SMTP the protocol's state machine would decide, and converts it.
    fn refuse_request(&self, sender: &ReversePath, reply: Reply) -> MessageRefusal {
        let command = "HTTP".to_owned();
        let rejection = Rejection { reply, command };
        self.logger().command_refused(Some(sender), &rejection);
        MessageRefusal::new(rejection.reply, RefusedPart::Message)
    }
}

fn total_bytes(content: &[Bytes]) -> u64 {
    content.iter().map(Bytes::len).sum::<usize>() as u64
}

impl Upload<'_> {
    /// Waits for the client's next data. Meanwhile, content that has been buffered for long is
    /// flushed, so that a slow client neither holds memory nor loses its upload.
    pub async fn wait_for<T>(&mut self, next: impl Future<Output = T>) -> T {
        let mut next = pin!(next);
        while let Some(incoming) = &mut self.transaction.incoming
            && let Some(due) = incoming.flush_deadline()
        {
            if let Ok(output) = tokio::time::timeout_at(due.into(), next.as_mut()).await {
                return output;
            }
            incoming.flush_if_due(Instant::now()).await;
        }
        next.await
    }

    /// Returns false once it is certain that the message has no idempotency key.
    pub fn may_have_key(&self) -> bool {
        self.transaction.incoming.as_ref().is_some_and(|incoming| {
            let has_key = incoming.options.as_ref().is_some_and(|it| it.key.is_some());
            has_key || incoming.is_collecting_header()
        })
    }

    /// Processes the next piece of content, of any size and with any line endings.
    ///
    /// # Errors
    /// Fails as soon as the message is certain to be refused. The upload must then be dropped.
    pub async fn push(&mut self, mut piece: Bytes) -> Result<(), MessageRefusal> {
        while !piece.is_empty() {
            self.push_step(&mut piece).await?;
        }
        Ok(())
    }

    /// Processes the start of `piece` and removes it.
    async fn push_step(&mut self, piece: &mut Bytes) -> Result<(), MessageRefusal> {
        let (client, sender) = (self.client, &self.envelope.return_path);
        let step = piece.split_to(piece.len().min(STEP_BYTES_MAX));
        let step = self.content.push(step);
        let step = step.map_err(|reply| client.refuse_request(sender, reply))?;
        client.push_content(&mut self.transaction, &step).await;
        let incoming = self.transaction.incoming.as_ref();
        if incoming.is_some_and(IncomingMessage::has_failed) {
            return Box::pin(self.end_without_queueing()).await.map(drop);
        }
        Ok(())
    }

    /// Ends the content here, and returns the refusal if the message has failed or fails the checks
    /// of its header.
    async fn end_without_queueing(&mut self) -> Result<IncomingMessage, MessageRefusal> {
        let content = std::mem::replace(&mut self.content, SubmittedContent::new(0));
        let mut commit = content.finish(self.envelope.clone());
        let ended = self.client.end_content(&mut self.transaction, &mut commit);
        ended.await
    }

    async fn end_last_line(&mut self) -> Result<(), MessageRefusal> {
        if self.content.is_within_line() {
            self.push_step(&mut Bytes::from_static(b"\r\n")).await?;
        }
        Ok(())
    }

    /// Queues the message. `request_digest` is as for [`MailClient::send`].
    pub async fn finish(mut self, request_digest: [u8; 32]) -> MessageOutcome {
        if let Err(refusal) = self.end_last_line().await {
            return MessageOutcome::Refused(refusal);
        }
        if let Some(incoming) = &mut self.transaction.incoming {
            incoming.request_digest = request_digest;
        }
        let commit = self.content.finish(self.envelope);
        let finished = self.client.finish_message(&mut self.transaction, commit);
        finished.await
    }
}

impl DryRun<'_> {
    /// Checks the envelope, the size, the header and the options of a message, and whether the
    /// quota covers it together with those checked before. Milters do not run, and the body is not
    /// read. Like [`MailClient::send`], this reserves no memory. Returns what the message would take
    /// in the queue.
    pub async fn check(
        &mut self,
        submission: Submission,
        content: &[Bytes],
    ) -> Result<SpaceNeed, MessageRefusal> {
        let client = self.client;
        let check = pin!(async {
            // Checks seldom wait, and a thousand of them must not hold up other connections.
            tokio::task::yield_now().await;
            self.check_now(submission, content).await
        });
        let windows = &client.node.appender.windows;
        windows.check(&client.owner(), check).await
    }

    async fn check_now(
        &mut self,
        submission: Submission,
        content: &[Bytes],
    ) -> Result<SpaceNeed, MessageRefusal> {
        let (appender, bytes) = (self.client.unlimited_appender(), total_bytes(content));
        let begun = self
            .client
            .begin(submission, appender, bytes, TransactionMilters::None);
        let mut upload = begun.await?;
        let is_in_header = |transaction: &MailTransaction| {
            let incoming = transaction.incoming.as_ref();
            incoming.is_some_and(IncomingMessage::is_collecting_header)
        };
        // A header and one more step are less than a chunk, so nothing reaches the queue.
        for piece in content {
            let mut piece = piece.clone();
            while !piece.is_empty() && is_in_header(&upload.transaction) {
                upload.push_step(&mut piece).await?;
            }
        }
        upload.end_last_line().await?;
        let incoming = upload.end_without_queueing().await?;
        let reservation = upload.transaction.quota_reservation.take();
        self.reservations.extend(reservation);
        (self
            .client
            .space_need(&mut upload.transaction, incoming, bytes))
        .await
    }
}
