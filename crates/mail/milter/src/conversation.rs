//! A sans-IO state machine that passes one stage of a transaction to one milter. The packets for
//! each step are in `steps`.

use bytes::{Bytes, BytesMut};
use message::{Mailbox, Reply};

use crate::envelope::EnvelopeChange;
use crate::limits::{
    BODY_PACKET_BYTES_MAX, ENVELOPE_CHANGES_MAX, FIELD_BYTES_MAX, HEADER_CHANGES_BYTES_MAX,
    PACKET_BYTES_MAX,
};
use crate::message::{Message, MessageChange};
use crate::packet::{self, Response, option};
use crate::sanitize;
use crate::types::{Error, SessionInfo, Verdict};

mod steps;

use steps::ProtocolStep;

/// The range of supported protocol versions.
const PROTOCOL_VERSION_MIN: u32 = 2;
const PROTOCOL_VERSION_MAX: u32 = 6;

/// A part of a transaction that a milter sees without a pause. A connection carries `Sender`, any
/// number of `Recipient`, and `Content`, in that order.
#[derive(Clone, Copy, Debug)]
pub enum Stage<'a> {
    /// Option negotiation, the client's address, HELO and MAIL.
    Sender,
    /// One RCPT.
    Recipient(&'a Mailbox),
    /// DATA, the header and the body.
    Content {
        /// The ID of the message. It is not known earlier, because it can depend on the header.
        queue_id: &'a str,
        /// The content.
        message: &'a Message,
        /// Maximum size of a replacement body in bytes.
        body_bytes_max: u64,
    },
}

/// What a connection keeps from one stage to the next.
#[derive(Debug, Default)]
pub struct ConversationState {
    version: u32,
    options: u32,
    /// The macro lists that the milter requested, by stage number.
    macros: Vec<(u32, Bytes)>,
    input: BytesMut,
    quarantine: Option<String>,
}

/// One stage of a conversation with a milter. Call [`MilterConversation::next_action`] until it
/// gives [`NextIoAction::Continue`], [`NextIoAction::Done`] or an error.
#[derive(Debug)]
pub struct MilterConversation<'a> {
    state: &'a mut ConversationState,
    session: &'a SessionInfo,
    stage: Stage<'a>,
    /// The step that is sent next, or whose reply is awaited. `None` after the last of the stage.
    step: Option<ProtocolStep<'a>>,
    awaits_reply: bool,
    changes: Vec<MessageChange>,
    /// Total bytes of the header change packets received.
    changes_bytes: usize,
    envelope_changes: Vec<EnvelopeChange>,
    body: Option<Vec<u8>>,
}

/// The next I/O action that the caller of a `MilterConversation` must perform.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NextIoAction {
    /// Write these bytes to the milter.
    Write(Vec<u8>),
    /// Wait for input, and give it to [`MilterConversation::feed`].
    Read,
    /// The milter reported progress, which restarts its timeout.
    Progress,
    /// The stage is complete, and the milter wants to see the next. Never ends [`Stage::Content`].
    Continue,
    /// The milter has decided. Only after the refusal of a recipient can another stage follow.
    Done(MilterDecision),
}

/// A milter's verdict and its changes, of which there are none if it refuses or discards.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MilterDecision {
    /// The milter's verdict.
    pub verdict: Verdict,
    /// Changes for [`Message::apply_changes`].
    pub changes: Vec<MessageChange>,
    /// Changes to the sender and the recipients.
    pub envelope_changes: Vec<EnvelopeChange>,
}

impl NextIoAction {
    fn done_without_changes(verdict: Verdict) -> NextIoAction {
        NextIoAction::Done(MilterDecision {
            verdict,
            changes: Vec::new(),
            envelope_changes: Vec::new(),
        })
    }
}

impl<'a> MilterConversation<'a> {
    /// Starts a stage on the connection that has this `state`.
    pub fn new(
        state: &'a mut ConversationState,
        session: &'a SessionInfo,
        stage: Stage<'a>,
    ) -> Self {
        MilterConversation {
            state,
            session,
            stage,
            step: Some(ProtocolStep::first_of(stage)),
            awaits_reply: false,
            changes: Vec::new(),
            changes_bytes: 0,
            envelope_changes: Vec::new(),
            body: None,
        }
    }

    /// Feeds bytes received from the milter.
    pub fn feed(&mut self, bytes: &[u8]) {
        self.state.input.extend_from_slice(bytes);
    }

    /// Returns the error to report if the milter closes the connection now.
    pub fn error_for_closed_connection(&self) -> Error {
        match self.step {
            Some(ProtocolStep::Negotiate) => Error::NotNegotiated,
            _ => Error::Closed,
        }
    }

    /// Returns the next I/O action that the caller must perform.
    ///
    /// # Errors
    /// Fails if the milter violates the protocol or a limit, which ends the conversation.
    pub fn next_action(&mut self) -> Result<NextIoAction, Error> {
        let body_bytes_max = self.body_bytes_max();
        while let Some(step) = self.step.filter(|_| self.awaits_reply) {
            let packet = packet::read_packet(&mut self.state.input, body_bytes_max)?;
            let Some((response, size)) = packet else {
                return Ok(NextIoAction::Read);
            };
            if let Some(next) = self.handle_response(step, response, size)? {
                return Ok(next);
            }
        }
        if self.step.is_none() {
            return Ok(NextIoAction::Continue);
        }
        // Batch the steps that need no reply into one write.
        let mut out = Vec::new();
        while let Some(step) = self.step
            && !self.awaits_reply
            && out.len() < BODY_PACKET_BYTES_MAX
        {
            if self.is_field_too_large(step) {
                let text = format!("a message header is longer than {FIELD_BYTES_MAX} bytes");
                let verdict = Verdict::Refuse(Reply::header_too_large().with_detail(text));
                return Ok(NextIoAction::done_without_changes(verdict));
            }
            self.awaits_reply = self.write_step(step, &mut out);
            if !self.awaits_reply {
                self.step = step.next();
            }
        }
        Ok(NextIoAction::Write(out))
    }

    fn body_bytes_max(&self) -> u64 {
        match self.stage {
            Stage::Content { body_bytes_max, .. } => body_bytes_max,
            Stage::Sender | Stage::Recipient(_) => PACKET_BYTES_MAX as u64,
        }
    }

    fn handle_response(
        &mut self,
        step: ProtocolStep<'a>,
        response: Response,
        size: usize,
    ) -> Result<Option<NextIoAction>, Error> {
        let at_end = matches!(step, ProtocolStep::End);
        let is_negotiating = matches!(step, ProtocolStep::Negotiate);
        let verdict = match response {
            Response::Progress => return Ok(Some(NextIoAction::Progress)),
            Response::Negotiated {
                version,
                options,
                macros,
            } if is_negotiating => {
                if !(PROTOCOL_VERSION_MIN..=PROTOCOL_VERSION_MAX).contains(&version) {
                    return Err(Error::Version(version));
                }
                let state = &mut *self.state;
                (state.version, state.options, state.macros) = (version, options, macros);
                return Ok(self.advance_to_step(step.next()));
            }
            _ if is_negotiating => {
                return Err(Error::Protocol(
                    "an unexpected response to option negotiation",
                ));
            }
            Response::Negotiated { .. } => {
                return Err(Error::Protocol("a second option negotiation response"));
            }
            Response::Continue if !at_end => return Ok(self.advance_to_step(step.next())),
            Response::Skip if !at_end => {
                if matches!(step, ProtocolStep::Rcpt(_)) {
                    self.state.options |= option::SKIP_RCPT;
                }
                return Ok(self.advance_to_step(step.next_kind()));
            }
            Response::Quarantine(reason) => {
                self.state.quarantine = Some(sanitize::sanitize_reason(&reason));
                return Ok(None);
            }
            Response::Header(_) | Response::Body(_) | Response::Envelope(_) if !at_end => {
                return Err(Error::Protocol(
                    "a message modification before the end of the message",
                ));
            }
            Response::Header(change) => {
                return self.record_header_change(change, size).map(|()| None);
            }
            Response::Body(part) => return self.append_replacement_body(&part).map(|()| None),
            Response::Envelope(change) => {
                self.envelope_changes.extend(change);
                if self.envelope_changes.len() > ENVELOPE_CHANGES_MAX {
                    return Err(Error::TooManyChanges(ENVELOPE_CHANGES_MAX));
                }
                return Ok(None);
            }
            Response::Continue | Response::Skip | Response::Accept => {
                return Ok(Some(NextIoAction::Done(self.take_accept_decision())));
            }
            Response::Discard => Verdict::Discard,
            Response::Reject => Verdict::Refuse(Reply::filter_rejected()),
            Response::Defer => Verdict::Refuse(Reply::filter_deferred()),
            Response::Reply(text) => Verdict::Refuse(sanitize::parse_rejection_reply(&text)?),
        };
        Ok(Some(NextIoAction::done_without_changes(verdict)))
    }

    fn advance_to_step(&mut self, step: Option<ProtocolStep<'a>>) -> Option<NextIoAction> {
        (self.step, self.awaits_reply) = (step, false);
        None
    }

    fn record_header_change(
        &mut self,
        mut change: MessageChange,
        size: usize,
    ) -> Result<(), Error> {
        self.changes_bytes += size;
        if self.changes_bytes > HEADER_CHANGES_BYTES_MAX {
            let max = HEADER_CHANGES_BYTES_MAX as u64;
            return Err(Error::TooLarge("header changes", max));
        }
        if let MessageChange::Add { value, .. }
        | MessageChange::Insert { value, .. }
        | MessageChange::Replace { value, .. } = &mut change
            && self.state.options & option::KEEP_HEADER_LEADING_SPACE == 0
        {
            *value = [b" ", &value[..]].concat().into();
        }
        self.changes.push(change);
        Ok(())
    }

    fn append_replacement_body(&mut self, part: &[u8]) -> Result<(), Error> {
        let max = self.body_bytes_max();
        let body = self.body.get_or_insert_default();
        if (body.len() + part.len()) as u64 > max {
            return Err(Error::TooLarge("a body", max));
        }
        body.extend_from_slice(part);
        Ok(())
    }

    fn take_accept_decision(&mut self) -> MilterDecision {
        let mut changes = std::mem::take(&mut self.changes);
        changes.extend(
            self.body
                .take()
                .map(|body| MessageChange::Body(body.into())),
        );
        let held = self.state.quarantine.take();
        MilterDecision {
            verdict: held.map_or(Verdict::Accept, Verdict::Hold),
            changes,
            envelope_changes: std::mem::take(&mut self.envelope_changes),
        }
    }
}
