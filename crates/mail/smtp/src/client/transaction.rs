//! A client mail transaction: preconditions, commands, content and results.

use bytes::Bytes;
use message::code::report;
use message::{EnhancedCode, MessageDsnParams, Reply};

use crate::client::chunks::ChunkBuffer;
use crate::client::classify::{FailureScope, NextHopKind};
use crate::client::types::{
    DeliveryVerdict, Output, Question, RecipientOutcome, SessionFailure, Stage, Transaction,
    TransactionOutcome,
};
use crate::client::{ClientSessionState, CommandStep, Session};
use crate::command::{Command, MailParameters};
use crate::dot::DotStuffer;
use crate::limits;

/// The transaction in progress.
#[derive(Debug)]
pub(super) struct ActiveTransaction {
    pub(super) transaction: Transaction,
    /// The outcome of each recipient, or `None` while the outcome is still open (including after an
    /// accepted RCPT).
    results: Vec<Option<RecipientOutcome>>,
    accepted_recipients: Vec<usize>,
    encoder: DotStuffer,
    /// Unsent content, if BDAT is used.
    pub(super) chunks: Option<ChunkBuffer>,
    /// Whether MAIL was accepted. The next hop then holds a transaction until it ends or is reset.
    pub(super) mail_accepted: bool,
    /// Whether the final dot was sent, so that the next hop may have accepted the message.
    pub(super) final_dot_sent: bool,
    /// Whether the caller has supplied any content.
    has_content: bool,
    /// Whether DATA got its 354, which shows that the replies to the envelope were not shifted.
    pub(super) is_envelope_aligned: bool,
    /// Whether every reply after the one to MAIL was 5xx.
    pub(super) has_only_permanent_replies: bool,
}

impl ActiveTransaction {
    fn new(transaction: Transaction) -> ActiveTransaction {
        let results = vec![None; transaction.envelope.recipients.len()];
        ActiveTransaction {
            transaction,
            results,
            accepted_recipients: Vec::new(),
            encoder: DotStuffer::default(),
            chunks: None,
            mail_accepted: false,
            final_dot_sent: false,
            has_content: false,
            is_envelope_aligned: false,
            has_only_permanent_replies: true,
        }
    }

    /// Returns the indexes of the recipients that RCPT accepted.
    pub(super) fn accepted_recipients(&self) -> &[usize] {
        &self.accepted_recipients
    }

    /// Returns the outcomes that are decided so far.
    pub(super) fn outcomes(&self) -> impl Iterator<Item = &RecipientOutcome> {
        self.results.iter().flatten()
    }

    /// Returns whether any recipient has this verdict so far.
    pub(super) fn has_verdict(&self, verdict: DeliveryVerdict) -> bool {
        self.outcomes().any(|one| one.verdict == verdict)
    }

    /// Returns whether the next hop is receiving content after DATA, and so may reject it without
    /// waiting for its end.
    pub(super) fn is_streaming_content(&self) -> bool {
        self.has_content && self.chunks.is_none()
    }

    /// Reopens the outcomes that a shift of the replies may have falsified. The 354 vouches for the
    /// replies before it, and with LMTP also for the first one after it.
    pub(super) fn discard_doubtful_outcomes(&mut self, is_lmtp: bool) {
        if !self.is_envelope_aligned {
            return self.results.fill(None);
        }
        let about_content = (self.results.iter_mut())
            .filter(|it| it.as_ref().is_some_and(|it| it.stage == Stage::FinalDot));
        for result in about_content.skip(usize::from(is_lmtp)) {
            *result = None;
        }
    }

    pub(super) fn mark_recipient_accepted(&mut self, recipient: usize) {
        if self.results[recipient].is_none() {
            self.accepted_recipients.push(recipient);
        }
    }

    /// Records a recipient's outcome, unless it already has one.
    pub(super) fn set_outcome(&mut self, recipient: usize, outcome: RecipientOutcome) {
        self.results[recipient].get_or_insert(outcome);
    }

    /// Records `outcome` for all undecided recipients.
    pub(super) fn set_remaining_outcomes(&mut self, outcome: &RecipientOutcome) {
        for result in &mut self.results {
            result.get_or_insert_with(|| outcome.clone());
        }
        self.accepted_recipients.clear();
    }

    /// Ends the transaction because the session failed. Without a reply after the final dot,
    /// delivery is ambiguous.
    pub(super) fn abort(mut self, failure: &SessionFailure) -> TransactionOutcome {
        self.set_remaining_outcomes(
            &failure.to_recipient_outcome(self.final_dot_sent && failure.reply.is_none()),
        );
        self.into_outcome()
    }

    pub(super) fn into_outcome(self) -> TransactionOutcome {
        // A recipient without an outcome was never attempted, so defer it.
        let undecided = || {
            SessionFailure::from_reply(Reply::try_again(), Stage::Data, NextHopKind::default())
                .to_recipient_outcome(false)
        };
        TransactionOutcome {
            recipients: self
                .results
                .into_iter()
                .map(|r| r.unwrap_or_else(undecided))
                .collect(),
        }
    }
}

impl Session {
    /// Starts a transaction, or fails it at once if the next hop cannot accept the message.
    pub(super) fn begin_transaction(&mut self, transaction: Transaction) {
        let ahead = self.ahead.take();
        self.began_ahead = ahead.is_some();
        if ahead.is_some_and(|ahead| ahead != transaction) {
            self.current = Some(ActiveTransaction::new(transaction));
            return self.fail_without_reply(
                report::BAD_CONNECTION,
                "the connection was closed because it had begun another transaction".into(),
            );
        }
        let refused = self.check_preconditions(&transaction);
        let mut current = ActiveTransaction::new(transaction);
        if let Some(failure) = refused {
            self.pending
                .push_back(Output::Done(current.abort(&failure)));
            return self.enter_idle_state();
        }
        if std::mem::take(&mut self.needs_reset) {
            self.commands.push_back(CommandStep::Reset);
        }
        self.uses_bdat = self.may_use_bdat(&current.transaction);
        self.is_used = true;
        let steps = self.envelope_steps(&current.transaction, self.uses_bdat);
        current.chunks = self.uses_bdat.then(ChunkBuffer::default);
        current.accepted_recipients.reserve(current.results.len());
        self.current = Some(current);
        self.state = ClientSessionState::AwaitingReply;
        if self.began_ahead {
            debug_assert!(self.commands.is_empty() && self.expected.is_empty());
            self.expected.extend(steps);
            self.start_reply_timeout();
        } else {
            self.commands.extend(steps);
            self.send_commands();
        }
    }

    /// Returns the commands that precede a transaction's content.
    pub(super) fn envelope_steps(
        &self,
        transaction: &Transaction,
        uses_bdat: bool,
    ) -> impl Iterator<Item = CommandStep> + use<> {
        let recipients = (0..transaction.envelope.recipients.len()).map(CommandStep::Rcpt);
        let data = (!uses_bdat).then_some(CommandStep::Data);
        std::iter::once(CommandStep::Mail)
            .chain(recipients)
            .chain(data)
    }

    /// Checks the message against the extensions that the next hop advertised. A failure is
    /// permanent, because a retry would find the same extensions.
    pub(super) fn check_preconditions(&self, transaction: &Transaction) -> Option<SessionFailure> {
        let fail = |enhanced: EnhancedCode, text: &str| {
            let text = text.to_owned();
            Some(SessionFailure {
                stage: Stage::Mail,
                verdict: DeliveryVerdict::Failed,
                scope: FailureScope::Message,
                reply: None,
                enhanced,
                text,
            })
        };
        if has_utf8_address(transaction) && !self.extensions.smtputf8 {
            // RFC 6531 3.2: never send without SMTPUTF8. Such an address has no ASCII form.
            return fail(
                report::SMTPUTF8_NOT_OFFERED,
                "SMTPUTF8 is required for a non-ASCII sender or recipient address, but the next \
                 hop does not offer it",
            );
        }
        // 8-bit content is sent even without 8BITMIME or SMTPUTF8. The caller has already converted
        // what it can (RFC 6152 section 3), and hosts accept the rest in practice.
        match self.extensions.size_max {
            Some(max) if transaction.size > max => {
                let text = format!(
                    "message size of {} bytes exceeds the next hop's limit of {max} bytes",
                    transaction.size
                );
                fail(report::MESSAGE_TOO_LARGE, &text)
            }
            _ => None,
        }
    }

    pub(super) fn command_for_step(
        &self,
        step: CommandStep,
        transaction: Option<&Transaction>,
    ) -> Command {
        match (step, transaction) {
            (CommandStep::Ehlo, _) if self.config.lmtp => {
                Command::Lhlo(self.config.host.to_string())
            }
            (CommandStep::Ehlo, _) => Command::Ehlo(self.config.host.to_string()),
            (CommandStep::Helo, _) => Command::Helo(self.config.host.to_string()),
            (CommandStep::StartTls, _) => Command::StartTls,
            (CommandStep::Reset, _) => Command::Rset,
            (CommandStep::Mail, Some(transaction)) => Command::Mail(
                transaction.envelope.return_path.clone(),
                self.mail_parameters(transaction),
            ),
            (CommandStep::Rcpt(number), Some(Transaction { envelope, .. })) => {
                let dsn = envelope.recipient_dsn.get(&number);
                let dsn = dsn.filter(|_| self.extensions.dsn).cloned();
                Command::Rcpt(envelope.recipients[number].clone(), dsn.unwrap_or_default())
            }
            (CommandStep::Data, _) => Command::Data,
            (CommandStep::Quit, _) => Command::Quit,
            // These steps only expect replies and are never queued as commands.
            (
                CommandStep::Greeting
                | CommandStep::Auth
                | CommandStep::Chunk
                | CommandStep::FinalDot
                | CommandStep::FinalDotFor(_)
                | CommandStep::LoneDot,
                _,
            ) => Command::Noop,
            (CommandStep::Mail | CommandStep::Rcpt(_), None) => Command::Rset,
        }
    }

    fn mail_parameters(&self, transaction: &Transaction) -> MailParameters {
        MailParameters {
            size: self.extensions.size.then_some(transaction.size),
            eight_bit: self.extensions.eight_bit && transaction.envelope.eight_bit,
            smtputf8: self.extensions.smtputf8
                && (transaction.envelope.smtputf8 || has_utf8_address(transaction)),
            dsn: if self.extensions.dsn {
                transaction.envelope.dsn.clone()
            } else {
                MessageDsnParams::default()
            },
            // Priority applies only to this relay's queue and is not forwarded.
            priority: None,
        }
    }

    /// Asks the caller for the next piece of message content.
    pub(super) fn request_content(&mut self) {
        self.state = ClientSessionState::Content;
        self.deadline = self.now + self.config.timeouts.block;
        self.pending.push_back(Output::Ask(Question::Body));
    }

    /// Sends the content from an `Answer::Body`, dot-stuffed for DATA or as chunks for BDAT.
    pub(super) fn send_content(&mut self, bytes: Bytes, last: bool) {
        let Some(current) = &mut self.current else {
            return;
        };
        self.deadline = self.now + self.config.timeouts.block;
        current.has_content = true;
        if current.chunks.is_some() {
            return self.buffer_bdat_content(bytes, last);
        }
        if bytes.len() > limits::COALESCED_CONTENT_BYTES_MAX
            && current.encoder.needs_no_stuffing(&bytes)
        {
            current.encoder.track_unchanged_chunk(&bytes);
            if !self.output.is_empty() {
                self.pending
                    .push_back(Output::Write(Bytes::from(std::mem::take(&mut self.output))));
            }
            self.pending.push_back(Output::Write(bytes));
        } else {
            current.encoder.write(&bytes, &mut self.output);
        }
        if last {
            current.encoder.terminate_last_line(&mut self.output);
            self.state = ClientSessionState::AwaitingDotConfirmation;
            return self
                .pending
                .push_back(Output::Ask(Question::ConfirmFinalDot));
        }
        if self.output.len() > limits::COALESCED_CONTENT_BYTES_MAX {
            self.flush();
        }
        self.pending.push_back(Output::Ask(Question::Body));
    }

    /// Sends the final dot after `Answer::Proceed`. From here on the next hop may have accepted the
    /// message.
    pub(super) fn send_final_dot(&mut self) {
        let Some(current) = &mut self.current else {
            return;
        };
        current.final_dot_sent = true;
        if self.config.lmtp {
            self.expected.extend(
                current
                    .accepted_recipients
                    .iter()
                    .map(|number| CommandStep::FinalDotFor(*number)),
            )
        } else {
            self.expected.push_back(CommandStep::FinalDot)
        }
        match &mut current.chunks {
            Some(held) => held.write_last_chunk(&mut self.output),
            None => self.output.extend_from_slice(b".\r\n"),
        }
        self.state = ClientSessionState::AwaitingReply;
        self.start_reply_timeout();
    }

    /// Reports the outcome once all replies have arrived.
    pub(super) fn finish_transaction(&mut self) {
        if let Some(current) = self.current.take() {
            self.pending.push_back(Output::Done(current.into_outcome()));
        }
        self.enter_idle_state();
    }

    pub(super) fn enter_idle_state(&mut self) {
        self.flush();
        self.state = ClientSessionState::Idle;
        self.pending.push_back(Output::Ask(Question::Next));
    }
}

fn has_utf8_address(transaction: &Transaction) -> bool {
    let envelope = &transaction.envelope;
    !envelope.return_path.is_ascii() || envelope.recipients.iter().any(|r| !r.is_ascii())
}
