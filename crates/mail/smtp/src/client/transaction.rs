//! A client mail transaction: preconditions, commands, content and results.

use bytes::Bytes;
use message::code::report;
use message::{EnhancedCode, MessageDsn, Reply};

use crate::client::chunks::ChunkBuffer;
use crate::client::classify::{FailureScope, NextHop};
use crate::client::types::{
    Failure, Outcome, Output, Question, RecipientOutcome, Stage, Transaction, Verdict,
};
use crate::client::{ClientState, Session, Step};
use crate::command::{Command, MailParameters};
use crate::dot::Encoder;
use crate::limits;

/// The transaction in progress.
#[derive(Debug)]
pub(super) struct ActiveTransaction {
    transaction: Transaction,
    /// The outcome of each recipient, or `None` while the outcome is still open (including after an
    /// accepted RCPT).
    results: Vec<Option<RecipientOutcome>>,
    accepted: Vec<usize>,
    encoder: Encoder,
    /// Unsent content, if BDAT is used.
    pub(super) chunks: Option<ChunkBuffer>,
    /// Whether MAIL was accepted. The next hop then holds a transaction until it ends or is reset.
    pub(super) mail_accepted: bool,
    /// Whether the final dot was sent, so that the next hop may have accepted the message.
    final_dot_sent: bool,
}

impl ActiveTransaction {
    fn new(transaction: Transaction) -> ActiveTransaction {
        let results = vec![None; transaction.envelope.recipients.len()];
        ActiveTransaction {
            transaction,
            results,
            accepted: Vec::new(),
            encoder: Encoder::default(),
            chunks: None,
            mail_accepted: false,
            final_dot_sent: false,
        }
    }

    /// Returns the indexes of the recipients that RCPT accepted.
    pub(super) fn accepted(&self) -> &[usize] {
        &self.accepted
    }

    pub(super) fn accept(&mut self, recipient: usize) {
        if self.results[recipient].is_none() {
            self.accepted.push(recipient);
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
        self.accepted.clear();
    }

    /// Ends the transaction because the session failed. Without a reply after the final dot,
    /// delivery is ambiguous.
    pub(super) fn abort(mut self, failure: &Failure) -> Outcome {
        self.set_remaining_outcomes(
            &failure.outcome(self.final_dot_sent && failure.reply.is_none()),
        );
        self.into_outcome()
    }

    pub(super) fn into_outcome(self) -> Outcome {
        // A recipient without an outcome was never attempted, so defer it.
        let undecided = || {
            Failure::from_reply(Reply::try_again(), Stage::Data, NextHop::default()).outcome(false)
        };
        Outcome {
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
    pub(super) fn begin(&mut self, transaction: Transaction) {
        let refused = self.check_preconditions(&transaction);
        let mut current = ActiveTransaction::new(transaction);
        if let Some(failure) = refused {
            self.pending
                .push_back(Output::Done(current.abort(&failure)));
            return self.ready();
        }
        if std::mem::take(&mut self.needs_reset) {
            self.commands.push_back(Step::Reset);
        }
        self.commands.push_back(Step::Mail);
        self.commands
            .extend((0..current.results.len()).map(Step::Rcpt));
        if self.uses_chunks() {
            current.chunks = Some(ChunkBuffer::default())
        } else {
            self.commands.push_back(Step::Data)
        }
        current.accepted.reserve(current.results.len());
        self.current = Some(current);
        self.state = ClientState::AwaitingReply;
        self.send_commands();
    }

    /// Checks the message against the extensions that the next hop advertised. A failure is
    /// permanent, because a retry would find the same extensions.
    fn check_preconditions(&self, transaction: &Transaction) -> Option<Failure> {
        let fail = |enhanced: EnhancedCode, text: &str| {
            let text = text.to_owned();
            Some(Failure {
                stage: Stage::Mail,
                verdict: Verdict::Failed,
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
                "the next hop does not offer SMTPUTF8, which an address of the message needs",
            );
        }
        // 8-bit content is sent even without 8BITMIME or SMTPUTF8. The caller has already converted
        // what it can (RFC 6152 section 3), and hosts accept the rest in practice.
        match self.extensions.size_max {
            Some(max) if transaction.size > max => {
                let text = format!(
                    "the message has {} octets, the next hop takes {max}",
                    transaction.size
                );
                fail(report::TOO_LARGE, &text)
            }
            _ => None,
        }
    }

    pub(super) fn command(&self, step: Step) -> Command {
        let envelope = self
            .current
            .as_ref()
            .map(|current| &current.transaction.envelope);
        match (step, envelope) {
            (Step::Ehlo, _) if self.config.lmtp => Command::Lhlo(self.config.host.to_string()),
            (Step::Ehlo, _) => Command::Ehlo(self.config.host.to_string()),
            (Step::Helo, _) => Command::Helo(self.config.host.to_string()),
            (Step::StartTls, _) => Command::StartTls,
            (Step::Reset, _) => Command::Rset,
            (Step::Mail, Some(envelope)) => {
                Command::Mail(envelope.return_path.clone(), self.mail_parameters())
            }
            (Step::Rcpt(number), Some(envelope)) => {
                let dsn = envelope.recipient_dsn.get(&number);
                let dsn = dsn.filter(|_| self.extensions.dsn).cloned();
                Command::Rcpt(envelope.recipients[number].clone(), dsn.unwrap_or_default())
            }
            (Step::Data, _) => Command::Data,
            (Step::Quit, _) => Command::Quit,
            // These steps only expect replies and are never queued as commands.
            (
                Step::Greeting
                | Step::Auth
                | Step::Chunk
                | Step::FinalDot
                | Step::FinalDotFor(_)
                | Step::LoneDot,
                _,
            ) => Command::Noop,
            (Step::Mail | Step::Rcpt(_), None) => Command::Rset,
        }
    }

    fn mail_parameters(&self) -> MailParameters {
        let Some(ActiveTransaction { transaction, .. }) = &self.current else {
            return MailParameters::default();
        };
        MailParameters {
            size: self.extensions.size.then_some(transaction.size),
            eight_bit: self.extensions.eight_bit && transaction.envelope.eight_bit,
            smtputf8: self.extensions.smtputf8
                && (transaction.envelope.smtputf8 || has_utf8_address(transaction)),
            dsn: if self.extensions.dsn {
                transaction.envelope.dsn.clone()
            } else {
                MessageDsn::default()
            },
            // Priority applies only to this relay's queue and is not forwarded.
            priority: None,
        }
    }

    /// Asks the caller for the next piece of message content.
    pub(super) fn ask_content(&mut self) {
        self.state = ClientState::Content;
        self.deadline = self.now + self.config.timeouts.block;
        self.pending.push_back(Output::Ask(Question::Body));
    }

    /// Sends the content from an `Answer::Body`, dot-stuffed for DATA or as chunks for BDAT.
    pub(super) fn content(&mut self, bytes: Bytes, last: bool) {
        let Some(current) = &mut self.current else {
            return;
        };
        self.deadline = self.now + self.config.timeouts.block;
        if current.chunks.is_some() {
            return self.chunk_content(bytes, last);
        }
        if bytes.len() > limits::COALESCED_CONTENT_BYTES_MAX
            && current.encoder.needs_no_stuffing(&bytes)
        {
            current.encoder.advance(&bytes);
            if !self.output.is_empty() {
                self.pending
                    .push_back(Output::Write(Bytes::from(std::mem::take(&mut self.output))));
            }
            self.pending.push_back(Output::Write(bytes));
        } else {
            current.encoder.write(&bytes, &mut self.output);
        }
        if last {
            current.encoder.finish_line(&mut self.output);
            self.state = ClientState::AwaitingDotConfirmation;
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
                    .accepted
                    .iter()
                    .map(|number| Step::FinalDotFor(*number)),
            )
        } else {
            self.expected.push_back(Step::FinalDot)
        }
        match &mut current.chunks {
            Some(held) => held.write_last(&mut self.output),
            None => self.output.extend_from_slice(b".\r\n"),
        }
        self.state = ClientState::AwaitingReply;
        self.await_reply();
    }

    /// Reports the outcome once all replies have arrived.
    pub(super) fn finish(&mut self) {
        if let Some(current) = self.current.take() {
            self.pending.push_back(Output::Done(current.into_outcome()));
        }
        self.ready();
    }

    pub(super) fn ready(&mut self) {
        self.flush();
        self.state = ClientState::Idle;
        self.pending.push_back(Output::Ask(Question::Next));
    }
}

fn has_utf8_address(transaction: &Transaction) -> bool {
    let envelope = &transaction.envelope;
    !envelope.return_path.is_ascii() || envelope.recipients.iter().any(|r| !r.is_ascii())
}
