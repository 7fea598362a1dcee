//! Dispatches and handles SMTP commands (RFC 5321 section 4.1.1), enforcing their order (section
//! 4.1.4).

use std::collections::BTreeMap;
use std::sync::Arc;

use message::{AddressError, Domain, Envelope, Mailbox, RecipientDsnParams, Reply};

use crate::command::{Command, CommandError, UNKNOWN_HELO_NAME};
use crate::extension;
use crate::limits;
use crate::line_ends::LineEndingNormalizer;
use crate::server::chunks;
use crate::server::content::IncomingContent;
use crate::server::rejection::loggable_command;
use crate::server::{
    Answer, ClientHello, MailCommand, Output, PendingCommand, Question, ServerSessionState,
    Session, StartTls,
};

/// Returns whether a command is allowed before STARTTLS when TLS is required (RFC 3207 section 4).
/// Parse errors get their usual reply.
fn allowed_before_tls(command: &Result<Command, CommandError>) -> bool {
    matches!(
        command,
        Err(_) | Ok(Command::Ehlo(_) | Command::Noop | Command::StartTls | Command::Quit)
    )
}

impl Session {
    pub(super) fn handle_command_line(&mut self, line: &[u8]) {
        let refused = self.refused.len();
        self.dispatch_command(line);
        self.attach_rejected_command(refused, || loggable_command(line));
    }

    fn dispatch_command(&mut self, line: &[u8]) {
        if chunks::is_bdat(line) {
            return self.handle_bdat_command(line);
        }
        // A command other than BDAT means that no more chunks of a rejected message are in flight,
        // so drop that message's state.
        if !self.awaits_chunk() {
            self.between_chunks = None;
        }
        let smtputf8 = self.has_declared_smtputf8();
        let command = match self.normalizer {
            _ if self.may_relay() => {
                Command::parse_for_relay_client(line, &self.config.host, smtputf8)
            }
            Some(_) => Command::parse_for_submission_client(line, &self.config.host, smtputf8),
            None => Command::parse(line, &self.config.host, smtputf8),
        };
        if let Err(error) = command
            && self.lacks_only_domain(line, error)
        {
            let pending = PendingCommand::WithoutDomain(line.to_vec(), error);
            return self.request_decision(pending, Question::DefaultDomain);
        }
        self.handle_command(command);
    }

    fn has_declared_smtputf8(&self) -> bool {
        let envelope = self.envelope.as_ref();
        envelope.is_some_and(|envelope| envelope.smtputf8)
    }

    /// Returns whether a default domain would make the command valid. It would not for `<>` or
    /// `<root@>`.
    fn lacks_only_domain(&self, line: &[u8], error: CommandError) -> bool {
        use CommandError::{BadRecipient, BadSender};
        matches!(
            error,
            BadSender(AddressError::NoDomain) | BadRecipient(AddressError::NoDomain)
        ) && self.may_relay()
            && matches!(self.state, ServerSessionState::Command)
            && self.parse_with_domain(line, &Domain::localhost()).is_ok()
    }

    fn parse_with_domain(&self, line: &[u8], domain: &Domain) -> Result<Command, CommandError> {
        let smtputf8 = self.has_declared_smtputf8();
        Command::parse_with_default_domain(line, &self.config.host, smtputf8, domain)
    }

    /// Handles the answer to [`Question::DefaultDomain`] for the command in `line`.
    fn handle_default_domain(&mut self, line: &[u8], error: CommandError, answer: Answer) {
        let refused = self.refused.len();
        match answer {
            Answer::DefaultDomain(Ok(domain)) => {
                self.handle_command(self.parse_with_domain(line, &domain));
            }
            Answer::DefaultDomain(Err(reason)) => {
                let reply = error.reply();
                let text = format!("{}; {reason}", reply.text);
                self.record_and_send_rejection(reply.with_text(text));
            }
            _ => self.record_and_send_rejection(error.reply()),
        }
        self.attach_rejected_command(refused, || loggable_command(line));
    }

    fn handle_command(&mut self, command: Result<Command, CommandError>) {
        if let ServerSessionState::Rejected = self.state {
            return match command {
                Ok(Command::Quit) => self.reply_and_close(Reply::bye()),
                _ => self.record_and_send_rejection(Reply::bad_sequence()),
            };
        }
        if self.config.starttls == StartTls::Required && !self.tls && !allowed_before_tls(&command)
        {
            return self.record_and_send_rejection(Reply::starttls_required());
        }
        match command {
            Ok(Command::Mail(path, parameters)) => self.handle_mail(MailCommand {
                return_path: path,
                size: parameters.size,
                eight_bit: parameters.eight_bit,
                smtputf8: parameters.smtputf8,
                dsn: parameters.dsn,
                priority: parameters.priority,
            }),
            Ok(Command::Rcpt(mailbox, dsn)) => self.handle_rcpt(mailbox, dsn),
            Ok(Command::Data) => self.handle_data(),
            Ok(Command::Ehlo(name)) => self.handle_hello(name, true),
            Ok(Command::Helo(name)) => self.handle_hello(name, false),
            Ok(Command::Rset) => {
                self.abort_transaction();
                self.reply_to_idle_command(Reply::ok());
            }
            Ok(Command::Noop) => self.reply_to_idle_command(Reply::ok()),
            Ok(Command::Vrfy) => self.reply_to_idle_command(Reply::cannot_verify()),
            Ok(Command::Help) => self.reply_to_idle_command(Reply::help()),
            Ok(Command::Quit) => self.reply_and_close(Reply::bye()),
            Ok(Command::StartTls) => self.handle_starttls(),
            Ok(Command::Auth(mechanism, initial)) => {
                self.handle_auth_command(&mechanism, initial.as_ref())
            }
            Ok(Command::Expn | Command::Lhlo(_)) => {
                self.record_and_send_rejection(Reply::not_implemented())
            }
            // An HTTP request suggests a cross-protocol attack, so read no further.
            Err(error @ CommandError::OtherProtocol) => self.refuse_and_close(error.reply()),
            Err(error) => self.record_and_send_rejection(error.reply()),
        }
    }

    /// Handles EHLO or HELO. In the middle of a session, both commands reset the transaction as
    /// RSET does (RFC 5321 4.1.4).
    fn handle_hello(&mut self, name: String, extended: bool) {
        self.abort_transaction();
        let greeted = match &self.config.mark {
            Some(mark) => format!("{name} {}", mark.as_str()),
            None => name.clone(),
        };
        let reply = if extended {
            let starttls = self.config.starttls != StartTls::Off && !self.tls;
            let size = self.config.message_bytes_max;
            let withheld = &self.config.disabled_extensions;
            let mechanisms = self.usable_auth_mechanisms();
            extension::build_ehlo_reply(
                &self.config.host,
                &greeted,
                size,
                starttls,
                mechanisms,
                self.is_trusted(),
                withheld,
            )
        } else {
            Reply::new(250, None, format!("{} greets {greeted}", self.config.host))
        };
        self.hello = Some(ClientHello { name, extended });
        self.reply_to_idle_command(reply);
    }

    fn handle_starttls(&mut self) {
        if self.tls {
            return self.record_and_send_rejection(Reply::bad_sequence());
        }
        if self.config.starttls == StartTls::Off {
            return self.record_and_send_rejection(Reply::not_implemented());
        }
        self.abort_transaction();
        self.queue_reply(&Reply::ready_for_tls());
        self.flush();
        // RFC 3207 section 4: STARTTLS must end a pipelined group. Any plaintext after it is
        // injected or not SMTP.
        self.input.clear();
        self.state = ServerSessionState::TlsHandshake;
        self.pending.push_back(Output::StartTls);
    }

    /// Handles the answer to `Output::StartTls`, closing silently if the handshake failed. The
    /// state has been reset to `Command`.
    pub(super) fn handle_tls_handshake_result(&mut self, answer: Answer) {
        if answer != Answer::Secured {
            return self.close();
        }
        self.tls = true;
        self.hello = None;
        self.authenticated = false;
        // Reset the normalizer, which may hold part of a plaintext line.
        self.normalizer = self.lenient.then(LineEndingNormalizer::default);
    }

    /// Replies to a non-mail command, and counts it toward the limit for such commands.
    pub(super) fn reply_to_idle_command(&mut self, reply: Reply) {
        self.queue_reply(&reply);
        self.counts.idle_commands += 1;
        if self.counts.idle_commands > limits::IDLE_COMMANDS_MAX {
            self.count_error();
        }
    }

    fn handle_mail(&mut self, command: MailCommand) {
        let needs_hello = self.hello.is_none() && !self.may_relay();
        if needs_hello || self.envelope.is_some() {
            return self.record_and_send_rejection(Reply::bad_sequence());
        }
        if let Some(reply) = self.login_required_reply() {
            return self.record_and_send_rejection(reply);
        }
        if !command.dsn.is_empty() && self.is_dsn_disabled() {
            return self.record_and_send_rejection(Reply::unknown_parameter());
        }
        if command.priority.is_some()
            && self
                .config
                .disabled_extensions
                .contains(&extension::MT_PRIORITY_KEYWORD)
        {
            return self.record_and_send_rejection(Reply::unknown_parameter());
        }
        // RFC 1870 6.1: reject before the client sends the content.
        if command
            .size
            .is_some_and(|size| size > self.config.message_bytes_max)
        {
            return self.record_and_send_rejection(Reply::too_large());
        }
        self.counts.transactions += 1;
        if self.counts.transactions > self.config.transactions_max {
            return self.refuse_and_close(Reply::too_many_commands());
        }
        self.counts.repeated_recipients = 0;
        self.hello.get_or_insert_with(|| ClientHello {
            name: UNKNOWN_HELO_NAME.into(),
            extended: false,
        });
        self.request_decision(
            PendingCommand::Mail(command.clone()),
            Question::Mail(command),
        );
    }

    fn is_dsn_disabled(&self) -> bool {
        self.config.disabled_extensions.contains(&"DSN")
    }

    fn handle_rcpt(&mut self, mailbox: Mailbox, dsn: RecipientDsnParams) {
        let Some(envelope) = self.envelope.as_ref().filter(|_| !self.awaits_chunk()) else {
            return self.record_and_send_rejection(Reply::bad_sequence());
        };
        if !dsn.is_empty() && self.is_dsn_disabled() {
            return self.record_and_send_rejection(Reply::unknown_parameter());
        }
        // Check for a repeated recipient before the recipient limit. After a 452 the client would
        // send that recipient a second copy.
        if let Some(first) = envelope.recipients.iter().position(|one| *one == mailbox) {
            return self.handle_repeated_rcpt(first, &dsn);
        }
        // RFC 5321 4.5.3.1.10: reply 452, and keep the recipients already accepted.
        if envelope.recipients.len() >= self.config.recipients_max {
            return self.record_and_send_rejection(Reply::too_many_recipients());
        }
        let question = Question::Rcpt(mailbox.clone(), dsn.clone());
        self.request_decision(PendingCommand::Rcpt(mailbox, dsn), question);
    }

    /// Handles a RCPT that repeats the accepted recipient at index `first`. The DSN parameters are
    /// merged, and the recipient still gets one copy.
    fn handle_repeated_rcpt(&mut self, first: usize, dsn: &RecipientDsnParams) {
        if let Some(envelope) = &mut self.envelope {
            let mut merged = envelope.recipient_dsn.remove(&first).unwrap_or_default();
            merged.merge(dsn);
            if !merged.is_empty() {
                envelope.recipient_dsn.insert(first, merged);
            }
        }
        self.counts.repeated_recipients += 1;
        if self.counts.repeated_recipients > message::limits::RECIPIENTS_PER_MESSAGE_MAX {
            self.reply_to_idle_command(Reply::recipient_ok());
        } else {
            self.queue_reply(&Reply::recipient_ok());
        }
    }

    fn handle_data(&mut self) {
        // RFC 3030 section 2: DATA and BDAT cannot be used in the same transaction.
        let Some(envelope) = self.envelope.as_ref().filter(|_| !self.awaits_chunk()) else {
            return self.record_and_send_rejection(Reply::bad_sequence());
        };
        if envelope.recipients.is_empty() {
            // Every recipient was already rejected individually.
            return self.send_rejection(Reply::no_recipients());
        }
        let question = Question::Data(Arc::new(envelope.clone()));
        self.request_decision(PendingCommand::Data, question);
    }

    pub(super) fn request_decision(&mut self, command: PendingCommand, question: Question) {
        self.state = ServerSessionState::AwaitingDecision(command);
        self.pending.push_back(Output::Ask(question));
    }

    /// Handles the caller's decision on a command. The state has been reset to `Command`.
    pub(super) fn handle_decision(&mut self, pending_command: PendingCommand, answer: Answer) {
        match (pending_command, answer) {
            (PendingCommand::Login(login), answer) => self.handle_login_decision(login, answer),
            (PendingCommand::FirstChunk(chunk), answer) => self.first_chunk_answered(chunk, answer),
            (PendingCommand::WithoutDomain(line, error), answer) => {
                self.handle_default_domain(&line, error, answer);
            }
            (_, Answer::Refuse(reply)) => self.send_rejection(reply),
            (PendingCommand::Mail(command), Answer::Accept) => {
                self.envelope = Some(Envelope {
                    return_path: command.return_path,
                    recipients: Vec::new(),
                    eight_bit: command.eight_bit,
                    smtputf8: command.smtputf8,
                    dsn: command.dsn,
                    recipient_dsn: BTreeMap::new(),
                });
                self.queue_reply(&Reply::sender_ok());
            }
            (PendingCommand::Rcpt(mailbox, dsn), Answer::Accept) => {
                if let Some(envelope) = &mut self.envelope {
                    if !dsn.is_empty() {
                        envelope
                            .recipient_dsn
                            .insert(envelope.recipients.len(), dsn);
                    }
                    envelope.recipients.push(mailbox);
                }
                self.queue_reply(&Reply::recipient_ok());
            }
            (PendingCommand::Data, Answer::Accept) => {
                self.queue_reply(&Reply::start_mail_input());
                self.flush();
                self.state = ServerSessionState::Content(Box::new(IncomingContent::new(
                    self.now,
                    &self.config,
                )));
            }
            // The answer does not match the question, so let the client retry.
            (_, _) => self.record_and_send_rejection(Reply::try_again()),
        }
    }
}
