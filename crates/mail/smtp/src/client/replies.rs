//! The client's state transitions for each reply (RFC 5321 section 4.3.2; with PIPELINING, RFC 2920
//! section 3.1).

use message::Reply;
use message::code::report;

use crate::client::alignment::is_misplaced;
use crate::client::classify::FailureScope;
use crate::client::types::{
    DeliveryVerdict, Output, RecipientOutcome, SessionFailure, Stage, StartTlsPolicy,
};
use crate::client::{ClientSessionState, CommandStep, Session};
use crate::extension::Extensions;

impl Session {
    pub(super) fn handle_reply(&mut self, reply: Reply) {
        if let Some(check) = self.check.take() {
            return self.handle_probe_reply(check, reply);
        }
        let stage = self.stage();
        let Some(step) = self.expected.pop_front() else {
            // An unsolicited reply is an early rejection during content, a closing notice, or else
            // surplus. All end the session.
            let is_rejection = reply.is_transient() || reply.is_permanent();
            let is_surplus = (self.current.as_ref())
                .is_some_and(|current| !(is_rejection && current.is_streaming_content()));
            if is_surplus && !reply.closes_connection() {
                return self.fail_misaligned();
            }
            self.output.clear();
            return self.end_with_failure(self.failure_from_reply(reply, stage));
        };
        // RFC 5321 3.8: 421 may answer anything, and the next hop closes after it.
        if reply.closes_connection() && step != CommandStep::Quit {
            return self.end_with_failure(self.failure_from_reply(reply, stage));
        }
        self.start_reply_timeout();
        match step {
            CommandStep::Greeting => self.handle_greeting(reply),
            CommandStep::Ehlo | CommandStep::Helo if self.is_own_relay(&reply) => {
                self.fail_routing_loop()
            }
            CommandStep::Ehlo => self.handle_ehlo_reply(reply),
            CommandStep::StartTls => self.handle_starttls_reply(reply),
            CommandStep::Auth => self.handle_auth_reply(reply),
            // A server without EHLO cannot offer STARTTLS.
            CommandStep::Helo if reply.is_success() && self.required_tls_missing() => {
                self.fail_tls_required()
            }
            CommandStep::Helo if reply.is_success() => self.start_login_if_configured(),
            CommandStep::Helo => self.end_with_failure(self.failure_from_reply(reply, stage)),
            // A failed RSET concerns the previous transaction, so retry the new message on another
            // connection.
            CommandStep::Reset if !reply.is_success() => self.end_with_failure(SessionFailure {
                stage,
                verdict: DeliveryVerdict::Deferred,
                scope: FailureScope::Session,
                enhanced: report::SMTP_PROTOCOL_ERROR,
                text: format!(
                    "the server rejected RSET: {} {}",
                    reply.code,
                    reply.text.replace('\n', " ")
                ),
                reply: None,
            }),
            CommandStep::Quit => self.close(),
            _ => self.handle_transaction_reply(step, reply, stage),
        }
    }

    fn handle_greeting(&mut self, reply: Reply) {
        // The standard code is 220, but some servers send 200 or 250.
        if !reply.is_success() {
            return self.end_with_failure(self.failure_from_reply(reply, Stage::Greeting));
        }
        self.commands.push_back(CommandStep::Ehlo);
        self.send_commands();
    }

    fn handle_ehlo_reply(&mut self, reply: Reply) {
        if reply.is_success() {
            self.extensions = Extensions::parse(&reply);
            self.extensions.pipelining &= self.config.pipelining;
            if self.extensions.starttls && !self.tls && self.config.tls != StartTlsPolicy::Off {
                self.commands.push_back(CommandStep::StartTls);
                return self.send_commands();
            }
            if self.required_tls_missing() {
                return self.fail_tls_required();
            }
            return self.start_login_if_configured();
        }
        // RFC 5321 3.2: fall back to HELO if the server rejects EHLO permanently. After a 4xx
        // reply, HELO would fail too.
        if reply.is_permanent() && !self.config.lmtp {
            self.commands.push_back(CommandStep::Helo);
            return self.send_commands();
        }
        self.end_with_failure(self.failure_from_reply(reply, Stage::Hello));
    }

    fn is_own_relay(&self, reply: &Reply) -> bool {
        let own_mark = self.config.own_mark.as_ref();
        own_mark.is_some_and(|mark| mark.matches_reply(reply))
    }

    /// Defers the mail because the route leads back to this relay, which can be corrected.
    fn fail_routing_loop(&mut self) {
        self.end_with_failure(SessionFailure {
            stage: Stage::Hello,
            verdict: DeliveryVerdict::Deferred,
            scope: FailureScope::Session,
            reply: None,
            // RFC 3463 X.4.6: routing loop detected.
            enhanced: message::EnhancedCode::new(4, 4, 6),
            text: "mail loops back to this relay, or the next hop is a Postroad server that is \
                still starting; check the smart host, target or MX record"
                .into(),
        });
    }

    fn required_tls_missing(&self) -> bool {
        self.config.tls == StartTlsPolicy::Required && !self.tls
    }

    fn handle_starttls_reply(&mut self, reply: Reply) {
        if reply.is_success() {
            self.flush();
            self.input.clear();
            self.state = ClientSessionState::TlsHandshake;
            return self.pending.push_back(Output::StartTls);
        }
        // RFC 3207 section 4: the client decides whether to continue without TLS.
        if self.required_tls_missing() {
            self.end_with_failure(SessionFailure {
                verdict: DeliveryVerdict::Deferred,
                enhanced: report::TLS_NOT_OFFERED,
                ..self.failure_from_reply(reply, Stage::StartTls)
            })
        } else {
            self.start_login_if_configured()
        }
    }

    /// Defers the mail because TLS is required but not offered.
    fn fail_tls_required(&mut self) {
        self.end_with_failure(SessionFailure {
            stage: Stage::StartTls,
            verdict: DeliveryVerdict::Deferred,
            // With credentials configured, this is a setup problem, such as a wrong port.
            scope: match self.config.login {
                Some(_) => FailureScope::Setup,
                None => FailureScope::Session,
            },
            reply: None,
            enhanced: report::TLS_NOT_OFFERED,
            text: "TLS is required, but the next hop does not offer STARTTLS".into(),
        });
    }

    /// Restarts the session with EHLO after the TLS handshake (RFC 3207 section 4.2).
    pub(super) fn on_tls_established(&mut self) {
        self.tls = true;
        self.extensions = Extensions::default();
        self.state = ClientSessionState::AwaitingReply;
        self.commands.push_back(CommandStep::Ehlo);
        self.send_commands();
    }

    fn handle_transaction_reply(&mut self, step: CommandStep, reply: Reply, stage: Stage) {
        if is_misplaced(step, &reply) {
            return self.fail_misaligned();
        }
        if self.is_login_expired_reply(step, &reply, stage) {
            return self.end_with_failure(SessionFailure::with_scope(
                reply,
                stage,
                FailureScope::Setup,
            ));
        }
        if self.bdat_is_unknown(step, &reply) {
            return self.end_with_failure(SessionFailure::with_scope(
                reply,
                stage,
                FailureScope::Session,
            ));
        }
        let hop = self.config.next_hop;
        let Some(current) = &mut self.current else {
            return;
        };
        if !matches!(step, CommandStep::Reset | CommandStep::Mail) {
            current.has_only_permanent_replies &= reply.is_permanent();
        }
        match step {
            CommandStep::Mail if !reply.is_success() => {
                current.set_remaining_outcomes(
                    &SessionFailure::from_reply(reply, stage, hop).to_recipient_outcome(false),
                );
                self.commands.clear();
            }
            CommandStep::Mail => current.mail_accepted = true,
            CommandStep::Rcpt(number) if reply.is_success() => {
                current.mark_recipient_accepted(number)
            }
            CommandStep::Rcpt(number) => {
                current.set_outcome(
                    number,
                    SessionFailure::from_reply(reply, stage, hop).to_recipient_outcome(false),
                );
            }
            CommandStep::Data => return self.handle_data_reply(reply),
            CommandStep::Chunk => return self.handle_chunk_reply(reply),
            CommandStep::FinalDot => {
                // RFC 3030 section 2: after a failed BDAT only RSET makes the state of the
                // transaction known.
                self.needs_reset = current.chunks.is_some() && !reply.is_success();
                let outcome = RecipientOutcome::from_reply(&reply, stage, hop);
                current.set_remaining_outcomes(&outcome);
            }
            CommandStep::FinalDotFor(number) => {
                current.set_outcome(number, RecipientOutcome::from_reply(&reply, stage, hop))
            }
            _ => {}
        }
        self.advance_transaction(step);
    }

    fn handle_data_reply(&mut self, reply: Reply) {
        if reply.is_intermediate() && self.has_doubtful_bounce() {
            return self.abandon_envelope_sent_ahead();
        }
        let hop = self.config.next_hop;
        let Some(current) = &mut self.current else {
            return;
        };
        current.is_envelope_aligned = reply.is_intermediate();
        match (
            reply.is_intermediate(),
            current.accepted_recipients().is_empty(),
        ) {
            (true, false) => return self.request_content(),
            (true, true) => {
                // RFC 2920 3.1: the server expects content although it accepted no recipient, so
                // send only the final dot.
                self.output.extend_from_slice(b".\r\n");
                self.expected.push_back(CommandStep::LoneDot);
                return self.start_reply_timeout();
            }
            _ => current.set_remaining_outcomes(
                &SessionFailure::from_reply(reply, Stage::Data, hop).to_recipient_outcome(false),
            ),
        }
        self.needs_reset = current.mail_accepted;
        self.advance_transaction(CommandStep::Data);
    }

    /// Sends the next command after a reply, or finishes the transaction.
    fn advance_transaction(&mut self, step: CommandStep) {
        if !self.expected.is_empty() {
            return;
        }
        let no_recipients = self
            .current
            .as_ref()
            .is_some_and(|current| current.accepted_recipients().is_empty());
        if let (CommandStep::Rcpt(_), Some(current)) = (step, &self.current)
            && current.chunks.is_some()
        {
            // Unlike DATA, BDAT carries content, so send it only once a recipient is accepted.
            if !no_recipients {
                return self.request_content();
            }
            self.needs_reset = current.mail_accepted;
        }
        if self.commands.front() == Some(&CommandStep::Data) && no_recipients {
            // Without PIPELINING, skip DATA when no recipient was accepted.
            self.commands.clear();
            self.needs_reset = matches!(step, CommandStep::Rcpt(_));
        }
        if self.commands.is_empty() {
            self.check_alignment_and_finish()
        } else {
            self.send_commands()
        }
    }
}
