//! Sends the next transaction's envelope without waiting for the reply to the final dot, so that a
//! message takes one round trip instead of two (RFC 2920 section 3.1).
//!
//! The caller still runs one transaction at a time. The replies to an envelope that was sent ahead
//! are read before the previous message counts as accepted (see `alignment`), but take effect only
//! when the caller starts that transaction with `Answer::Send`.
//!
//! **Invariant:** after an envelope was sent ahead, nothing is written until the caller starts the
//! same transaction. The next hop may already expect content, so it would take any command as
//! content. Every other answer closes the connection, which discards the transaction.

use message::Reason;
use message::code::report;

use crate::client::classify::reason_from_reply;
use crate::client::types::{
    DeliveryVerdict, RecipientOutcome, Stage, Transaction, TransactionOutcome,
};
use crate::client::{ClientSessionState, CommandStep, Session};
use crate::limits;

/// How a transaction may have failed because an envelope was sent ahead.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SendAheadFailure {
    /// The next hop fell silent, closed the connection or shifted its replies.
    Mishandled,
    /// The next hop rejected a command that was sent ahead, or the message before it. Servers word
    /// this in any way, so only a retry without sending ahead can tell the cause.
    Rejected,
}

impl Session {
    /// Returns whether another envelope may follow the current transaction's final dot.
    pub fn can_send_ahead(&self) -> bool {
        // The next transaction may be needed to retry a deferred recipient of the current message.
        let is_last = (self.current.as_ref())
            .is_some_and(|current| !current.has_verdict(DeliveryVerdict::Deferred));
        is_last
            && !self.uses_bdat
            && self.ahead.is_none()
            && self.extensions.pipelining
            && !self.config.lmtp
            && !self.saw_non_reply_line
    }

    /// Sends the envelope of the next transaction, if the reply to the final dot is outstanding and
    /// the next hop can take the message. Returns whether it did. Called directly after
    /// `Answer::Proceed`, the envelope is part of the same write as the dot.
    pub fn send_ahead(&mut self, transaction: &Transaction) -> bool {
        let is_possible = self.expected == [CommandStep::FinalDot]
            && self.can_send_ahead()
            && transaction.envelope.recipients.len() <= limits::AHEAD_RECIPIENTS_MAX
            && self.check_preconditions(transaction).is_none();
        if is_possible {
            for step in self.envelope_steps(transaction, false) {
                let command = self.command_for_step(step, Some(transaction));
                command.write_to(&mut self.output);
            }
            self.ahead = Some(transaction.clone());
        }
        is_possible
    }

    /// Returns whether an envelope was sent ahead and its transaction has not been started.
    pub fn has_envelope_ahead(&self) -> bool {
        self.ahead.is_some()
    }

    /// Returns whether the final dot has been answered, and the session is reading the replies to
    /// the envelope behind it.
    pub fn is_reading_replies_ahead(&self) -> bool {
        self.ahead.is_some() && self.check.is_some()
    }

    /// Returns how sending ahead may have harmed the transaction whose `outcome` was just reported.
    pub fn sending_ahead_failure(&self, outcome: &TransactionOutcome) -> Option<SendAheadFailure> {
        let all = || outcome.recipients.iter();
        if self.mishandles_ahead {
            Some(SendAheadFailure::Mishandled)
        } else if all().any(|one| one.verdict == DeliveryVerdict::Delivered) {
            None
        } else if all().any(|one| self.is_doubtful_rejection(one)) {
            Some(SendAheadFailure::Rejected)
        } else {
            all()
                .any(|one| one.reply.is_none() && self.overlaps_other_transaction(one.stage))
                .then_some(SendAheadFailure::Mishandled)
        }
    }

    /// Returns whether this stage of the latest transaction was sent together with a part of
    /// another transaction.
    fn overlaps_other_transaction(&self, stage: Stage) -> bool {
        match stage {
            Stage::Mail | Stage::Rcpt | Stage::Data => self.began_ahead,
            Stage::FinalDot => self.ahead.is_some(),
            _ => false,
        }
    }

    /// Returns whether `outcome` is a rejection that sending ahead may have caused.
    fn is_doubtful_rejection(&self, outcome: &RecipientOutcome) -> bool {
        let Some(reply) = &outcome.reply else {
            return false;
        };
        let has_other_cause = match outcome.stage {
            // The connection has carried enough messages (421), or its login has expired (530).
            Stage::Mail => matches!(reply.code, 421 | 530),
            // Asking twice for a mailbox that is unknown, disabled (X.2.1) or full (X.2.2) would
            // harm the relay's reputation.
            Stage::Rcpt => {
                let status = (outcome.enhanced.subject, outcome.enhanced.detail);
                let reason = || reason_from_reply(reply, Stage::Rcpt, self.config.next_hop);
                matches!(status, (2, 1 | 2)) || reason() == Reason::UnknownRecipient
            }
            _ => false,
        };
        self.overlaps_other_transaction(outcome.stage) && !has_other_cause
    }

    /// Returns whether a recipient would bounce because of a rejection that sending ahead may have
    /// caused.
    pub(super) fn has_doubtful_bounce(&self) -> bool {
        let mut outcomes = self.current.iter().flat_map(|current| current.outcomes());
        self.began_ahead
            && outcomes
                .any(|it| it.verdict == DeliveryVerdict::Failed && self.is_doubtful_rejection(it))
    }

    /// Ends the session before the content, so that the caller can repeat the whole transaction.
    pub(super) fn abandon_envelope_sent_ahead(&mut self) {
        let text = "the transaction was abandoned because the server rejected a part of an \
                    envelope that was sent ahead";
        self.fail_at_stage(Stage::Data, report::BAD_CONNECTION, text.into());
    }

    /// Returns whether input must stay unread, because it holds the replies for a transaction that
    /// the caller has not started yet.
    pub(super) fn is_input_held(&self) -> bool {
        self.state == ClientSessionState::Idle && self.ahead.is_some()
    }
}
