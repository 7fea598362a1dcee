//! The client's state transitions for each reply (RFC 5321 section 4.3.2; with PIPELINING, RFC 2920
//! section 3.1).

use message::Reply;
use message::code::report;

use crate::client::classify::{FailureScope, NextHop};
use crate::client::types::{Failure, Output, RecipientOutcome, Stage, Tls, Verdict};
use crate::client::{ClientState, Session, Step};
use crate::extension::Extensions;

impl Session {
    pub(super) fn reply(&mut self, reply: Reply) {
        let stage = self.stage();
        let Some(step) = self.expected.pop_front() else {
            // An unsolicited reply is an early rejection during content, or else a closing notice.
            // Both end the session.
            self.output.clear();
            return self.end(self.failure_from_reply(reply, stage));
        };
        // RFC 5321 3.8: 421 may answer anything, and the next hop closes after it.
        if reply.closes_connection() && step != Step::Quit {
            return self.end(self.failure_from_reply(reply, stage));
        }
        self.await_reply();
        match step {
            Step::Greeting => self.greeting_reply(reply),
            Step::Ehlo | Step::Helo if self.is_own_relay(&reply) => self.fail_routing_loop(),
            Step::Ehlo => self.ehlo_reply(reply),
            Step::StartTls => self.starttls_reply(reply),
            Step::Auth => self.login_reply(reply),
            // A server without EHLO cannot offer STARTTLS.
            Step::Helo if reply.is_success() && self.required_tls_missing() => {
                self.fail_tls_required()
            }
            Step::Helo if reply.is_success() => self.log_in(),
            Step::Helo => self.end(self.failure_from_reply(reply, stage)),
            // A failed RSET concerns the previous transaction, so retry the new message on another
            // connection.
            Step::Reset if !reply.is_success() => self.end(Failure {
                stage,
                verdict: Verdict::Deferred,
                scope: FailureScope::Session,
                enhanced: report::PROTOCOL,
                text: format!(
                    "RSET was refused: {} {}",
                    reply.code,
                    reply.text.replace('\n', " ")
                ),
                reply: None,
            }),
            Step::Quit => self.close(),
            _ => self.transaction_reply(step, reply, stage),
        }
    }

    fn greeting_reply(&mut self, reply: Reply) {
        // The standard code is 220, but some servers send 200 or 250.
        if !reply.is_success() {
            return self.end(self.failure_from_reply(reply, Stage::Greeting));
        }
        self.commands.push_back(Step::Ehlo);
        self.send_commands();
    }

    fn ehlo_reply(&mut self, reply: Reply) {
        if reply.is_success() {
            self.extensions = Extensions::parse(&reply);
            self.extensions.pipelining &= self.config.pipelining;
            if self.extensions.starttls && !self.tls && self.config.tls != Tls::Off {
                self.commands.push_back(Step::StartTls);
                return self.send_commands();
            }
            if self.required_tls_missing() {
                return self.fail_tls_required();
            }
            return self.log_in();
        }
        // RFC 5321 3.2: fall back to HELO if EHLO is unsupported. A 4xx reply applies to both.
        if reply.is_permanent() && !self.config.lmtp {
            self.commands.push_back(Step::Helo);
            return self.send_commands();
        }
        self.end(self.failure_from_reply(reply, Stage::Hello));
    }

    fn is_own_relay(&self, reply: &Reply) -> bool {
        let own_mark = self.config.own_mark.as_ref();
        own_mark.is_some_and(|mark| mark.matches_reply(reply))
    }

    /// Defers the mail because the route leads back to this relay, which can be corrected.
    fn fail_routing_loop(&mut self) {
        self.end(Failure {
            stage: Stage::Hello,
            verdict: Verdict::Deferred,
            scope: FailureScope::Session,
            reply: None,
            // RFC 3463 X.4.6: routing loop detected.
            enhanced: message::EnhancedCode::new(4, 4, 6),
            text: "the next hop is this relay itself, or a Postroad that is still starting; correct the smart host, target or MX record that leads here".into(),
        });
    }

    fn required_tls_missing(&self) -> bool {
        self.config.tls == Tls::Required && !self.tls
    }

    fn starttls_reply(&mut self, reply: Reply) {
        if reply.is_success() {
            self.flush();
            self.input.clear();
            self.state = ClientState::TlsHandshake;
            return self.pending.push_back(Output::StartTls);
        }
        // RFC 3207 section 4: the client decides whether to continue without TLS.
        if self.required_tls_missing() {
            self.end(Failure {
                verdict: Verdict::Deferred,
                enhanced: report::NO_TLS,
                ..self.failure_from_reply(reply, Stage::StartTls)
            })
        } else {
            self.log_in()
        }
    }

    /// Defers the mail because TLS is required but not offered.
    fn fail_tls_required(&mut self) {
        self.end(Failure {
            stage: Stage::StartTls,
            verdict: Verdict::Deferred,
            // With credentials configured, this is a setup problem, such as a wrong port.
            scope: match self.config.login {
                Some(_) => FailureScope::Setup,
                None => FailureScope::Session,
            },
            reply: None,
            enhanced: report::NO_TLS,
            text: "TLS is required for this next hop, and it does not offer STARTTLS".into(),
        });
    }

    /// Restarts the session with EHLO after the TLS handshake (RFC 3207 section 4.2).
    pub(super) fn tls_established(&mut self) {
        self.tls = true;
        self.extensions = Extensions::default();
        self.state = ClientState::AwaitingReply;
        self.commands.push_back(Step::Ehlo);
        self.send_commands();
    }

    fn transaction_reply(&mut self, step: Step, reply: Reply, stage: Stage) {
        if self.login_expired(step, &reply, stage) {
            return self.end(Failure::with_scope(reply, stage, FailureScope::Setup));
        }
        if self.bdat_is_unknown(step, &reply) {
            return self.end(Failure::with_scope(reply, stage, FailureScope::Session));
        }
        let hop = self.config.next_hop;
        let Some(current) = &mut self.current else {
            return;
        };
        match step {
            Step::Mail if !reply.is_success() => {
                current
                    .set_remaining_outcomes(&Failure::from_reply(reply, stage, hop).outcome(false));
                self.commands.clear();
            }
            Step::Mail => current.mail_accepted = true,
            Step::Rcpt(number) if reply.is_success() => current.accept(number),
            Step::Rcpt(number) => {
                current.set_outcome(
                    number,
                    Failure::from_reply(reply, stage, hop).outcome(false),
                );
            }
            Step::Data => return self.data_reply(reply),
            Step::Chunk => return self.chunk_reply(reply),
            Step::FinalDot => {
                // RFC 3030 section 2: after a failed BDAT only RSET makes the state of the
                // transaction known.
                self.needs_reset = current.chunks.is_some() && !reply.is_success();
                let outcome = final_outcome(&reply, stage, hop);
                current.set_remaining_outcomes(&outcome);
            }
            Step::FinalDotFor(number) => {
                current.set_outcome(number, final_outcome(&reply, stage, hop))
            }
            _ => {}
        }
        self.advance_transaction(step);
    }

    fn data_reply(&mut self, reply: Reply) {
        let hop = self.config.next_hop;
        let Some(current) = &mut self.current else {
            return;
        };
        match (reply.is_intermediate(), current.accepted().is_empty()) {
            (true, false) => return self.ask_content(),
            (true, true) => {
                // RFC 2920 3.1: the server expects content although it accepted no recipient, so
                // send only the final dot.
                self.output.extend_from_slice(b".\r\n");
                self.expected.push_back(Step::LoneDot);
                return self.await_reply();
            }
            _ => current.set_remaining_outcomes(
                &Failure::from_reply(reply, Stage::Data, hop).outcome(false),
            ),
        }
        self.needs_reset = current.mail_accepted;
        self.advance_transaction(Step::Data);
    }

    /// Sends the next command after a reply, or finishes the transaction.
    fn advance_transaction(&mut self, step: Step) {
        if !self.expected.is_empty() {
            return;
        }
        let no_recipients = self
            .current
            .as_ref()
            .is_some_and(|current| current.accepted().is_empty());
        if let (Step::Rcpt(_), Some(current)) = (step, &self.current)
            && current.chunks.is_some()
        {
            // Unlike DATA, BDAT carries content, so send it only once a recipient is accepted.
            if !no_recipients {
                return self.ask_content();
            }
            self.needs_reset = current.mail_accepted;
        }
        if self.commands.front() == Some(&Step::Data) && no_recipients {
            // Without PIPELINING, skip DATA when no recipient was accepted.
            self.commands.clear();
            self.needs_reset = matches!(step, Step::Rcpt(_));
        }
        if self.commands.is_empty() {
            self.finish()
        } else {
            self.send_commands()
        }
    }
}

/// Builds the outcome for the reply to the final dot. RFC 5321 defines no 3xx here, so delivery is
/// then ambiguous.
fn final_outcome(reply: &Reply, stage: Stage, hop: NextHop) -> RecipientOutcome {
    let outcome = RecipientOutcome::from_reply(reply, stage, hop);
    RecipientOutcome {
        ambiguous: reply.is_intermediate(),
        ..outcome
    }
}
