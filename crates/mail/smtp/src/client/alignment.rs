//! Checks that replies belong to the commands for which they were read.
//!
//! SMTP matches replies to commands only by their order. One surplus or missing reply shifts all
//! later ones, so the 250 for a RCPT can look like the acceptance of the content. Only 354 and 221
//! cannot be confused with another reply: if one arrives in its place, all before it were aligned.
//!
//! With DATA, the 354 vouches for the envelope, and the next reply is the one to the content. In
//! the other cases, a final result is held back until a [`Probe`] has been answered.
//!
//! Two shifts cannot be detected. A surplus reply that is the first after the final dot is the
//! server's answer as far as SMTP can tell. And if an LMTP server omits one of its replies to the
//! content, nothing says which (RFC 2033 section 5).

use message::Reply;
use message::code::report;

use crate::client::types::{DeliveryVerdict, Output, Stage};
use crate::client::{CommandStep, Session};
use crate::limits;

/// Commands whose replies show whether the results of a transaction were read in the right places.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Probe {
    /// The envelope that was sent ahead, which has this many commands. If the reply to the final
    /// dot is missing, the one to MAIL takes its place, and the one to DATA comes too early.
    NextEnvelope { commands: usize },
    /// RSET, after successes only. If they were shifted, its place has the last reply to the
    /// content, which must then be a success too.
    Reset,
    /// QUIT. Any reply before its 221 is surplus.
    Quit,
}

/// A probe whose replies are outstanding.
#[derive(Debug)]
pub(super) struct AlignmentCheck {
    probe: Probe,
    replies: Vec<Reply>,
    /// The size of `replies`, in bytes.
    size: usize,
}

/// Returns whether `reply` can only be meant for another command than `step`.
pub(super) fn is_misplaced(step: CommandStep, reply: &Reply) -> bool {
    match step {
        CommandStep::Data => reply.is_success(),
        _ => reply.is_intermediate(),
    }
}

impl Session {
    /// Reports the outcome of a transaction that has all its replies, or first sends a probe.
    pub(super) fn check_alignment_and_finish(&mut self) {
        let Some(probe) = self.required_probe() else {
            return self.finish_transaction();
        };
        let step = match probe {
            Probe::NextEnvelope { .. } => None,
            Probe::Reset => Some(CommandStep::Reset),
            Probe::Quit => Some(CommandStep::Quit),
        };
        if let Some(step) = step {
            self.command_for_step(step, None).write_to(&mut self.output);
        }
        self.start_probe_timeout(probe);
        self.check = Some(AlignmentCheck {
            probe,
            replies: Vec::new(),
            size: 0,
        });
    }

    fn required_probe(&self) -> Option<Probe> {
        let current = self.current.as_ref()?;
        let is_delivered = current.has_verdict(DeliveryVerdict::Delivered);
        if let Some(next) = &self.ahead {
            // After a rejection, the caller repeats the transaction anyway.
            let commands = self.envelope_steps(next, false).count();
            return is_delivered.then_some(Probe::NextEnvelope { commands });
        }
        if current.is_envelope_aligned {
            let answered = || current.outcomes().filter(|it| it.stage == Stage::FinalDot);
            if !self.config.lmtp || answered().count() < 2 {
                return None;
            }
            let is_uniform = answered().all(|it| it.verdict == DeliveryVerdict::Delivered);
            return Some(if is_uniform {
                Probe::Reset
            } else {
                Probe::Quit
            });
        }
        if is_delivered {
            return Some(Probe::Reset);
        }
        // If every RCPT and the DATA behind them got 5xx, one shift changes no verdict. That keeps
        // the connection after the commonest rejection, an unknown recipient.
        let is_uniform = self.extensions.pipelining
            && current.chunks.is_none()
            && current.has_only_permanent_replies;
        (current.has_verdict(DeliveryVerdict::Failed) && !is_uniform).then_some(Probe::Quit)
    }

    fn start_probe_timeout(&mut self, probe: Probe) {
        let timeouts = &self.config.timeouts;
        self.deadline = self.now
            + match probe {
                Probe::NextEnvelope { .. } => timeouts.mail.min(limits::AHEAD_REPLY_TIMEOUT),
                // The reply in this place may be the one to the content.
                Probe::Reset => timeouts.final_dot,
                Probe::Quit => timeouts.quit,
            };
    }

    /// Handles a reply that arrives during `check`.
    pub(super) fn handle_probe_reply(&mut self, mut check: AlignmentCheck, reply: Reply) {
        match check.probe {
            Probe::NextEnvelope { commands } => {
                let is_last = check.replies.len() + 1 == commands;
                // A success in the place of DATA means that one reply was surplus. If the second
                // reply is a rejection, that may be the true answer to the content.
                let is_contradicted = is_last
                    && reply.is_success()
                    && check.replies.first().is_some_and(|it| !it.is_success());
                if is_contradicted || reply.is_intermediate() && !is_last {
                    return self.fail_misaligned();
                }
                if is_last || reply.closes_connection() {
                    self.replies_ahead.extend(check.replies);
                    self.replies_ahead.push_back(reply);
                    return self.finish_transaction();
                }
                self.start_probe_timeout(check.probe);
            }
            Probe::Reset if reply.is_success() => return self.finish_transaction(),
            Probe::Reset if reply.closes_connection() => return self.end_unanswered_check(check),
            Probe::Reset => return self.fail_misaligned(),
            Probe::Quit if reply.is_intermediate() => return self.fail_misaligned(),
            Probe::Quit if reply.code == 221 => return self.judge_surplus(&check.replies),
            Probe::Quit => {}
        }
        check.size += size_of::<Reply>() + reply.text.len();
        check.replies.push(reply);
        if check.size > limits::REPLY_INPUT_BYTES_MAX {
            return self.end_unanswered_check(check);
        }
        self.check = Some(check);
    }

    /// Ends the session when the rest of a probe's replies will not come. That alone casts no doubt
    /// on the results, because servers close after a message, or discard what follows it.
    pub(super) fn end_unanswered_check(&mut self, mut check: AlignmentCheck) {
        let is_one_missing = match check.probe {
            Probe::Quit => {
                // Some servers answer QUIT with another code than 221.
                check.replies.pop();
                return self.judge_surplus(&check.replies);
            }
            Probe::Reset => false,
            // The last reply may be the one to DATA, and the server waits for a command.
            Probe::NextEnvelope { commands } => {
                self.mishandles_ahead = true;
                self.now >= self.deadline
                    && check.replies.len() + 1 == commands
                    && check.replies.last().is_some_and(|it| !it.is_success())
            }
        };
        if is_one_missing || self.is_acceptance_about_an_address() {
            self.fail_misaligned()
        } else {
            self.finish_transaction_and_close()
        }
    }

    /// Returns whether the supposed acceptance of the content has the status code of a reply to
    /// MAIL or RCPT (RFC 3463 section 3.2). LMTP servers use those codes for the content too.
    fn is_acceptance_about_an_address(&self) -> bool {
        let mut outcomes = self.current.iter().flat_map(|current| current.outcomes());
        !self.config.lmtp
            && outcomes
                .any(|it| it.verdict == DeliveryVerdict::Delivered && it.enhanced.subject == 1)
    }

    /// Ends the session after the `surplus` replies that preceded the one to QUIT.
    fn judge_surplus(&mut self, surplus: &[Reply]) {
        let is_uniform = surplus.iter().all(Reply::is_permanent)
            && (self.current.as_ref()).is_some_and(|current| current.has_only_permanent_replies);
        if surplus.is_empty() || is_uniform {
            self.finish_transaction_and_close()
        } else {
            self.fail_misaligned()
        }
    }

    fn finish_transaction_and_close(&mut self) {
        if let Some(current) = self.current.take() {
            self.pending.push_back(Output::Done(current.into_outcome()));
        }
        self.close();
    }

    /// Ends the session because its replies are shifted, and defers the recipients whose results
    /// may be wrong.
    pub(super) fn fail_misaligned(&mut self) {
        let involves_ahead = self.began_ahead || self.ahead.is_some();
        self.mishandles_ahead |= involves_ahead;
        self.output.clear();
        let Some(current) = &mut self.current else {
            return self.close();
        };
        current.discard_doubtful_outcomes(self.config.lmtp);
        let stage = if current.final_dot_sent {
            Stage::FinalDot
        } else {
            self.pipelining_failed = self.extensions.pipelining && !involves_ahead;
            Stage::Data
        };
        let mut text = "the server sent more or fewer replies than it got commands".to_owned();
        if stage == Stage::FinalDot {
            text += " (the message may have been delivered)";
        }
        self.fail_at_stage(stage, report::SMTP_PROTOCOL_ERROR, text);
    }
}
