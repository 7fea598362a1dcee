//! A sans-IO state machine that passes one message to one milter. The packets for each step are in
//! `steps`.

use bytes::{Bytes, BytesMut};
use message::Reply;

use crate::limits::{BODY_PACKET_BYTES_MAX, FIELD_BYTES_MAX, HEADER_CHANGES_BYTES_MAX};
use crate::message::{Change, Message};
use crate::packet::{self, Response, option};
use crate::refusal;
use crate::types::{Error, SessionInfo, Verdict};

mod steps;

use steps::Step;

/// The range of supported protocol versions.
const VERSION_MIN: u32 = 2;
const VERSION_MAX: u32 = 6;

/// A conversation with a milter. Call [`Conversation::drain`] until it gives [`Next::Done`] or an
/// error.
#[derive(Debug)]
pub struct Conversation<'a> {
    session: &'a SessionInfo<'a>,
    message: &'a Message,
    body_bytes_max: u64,
    /// The step that is sent next, or whose reply is awaited.
    step: Step,
    awaits_reply: bool,
    version: u32,
    options: u32,
    /// The macro lists that the milter requested, by stage number.
    macros: Vec<(u32, Bytes)>,
    input: BytesMut,
    changes: Vec<Change>,
    /// Total bytes of the header change packets received.
    changes_bytes: usize,
    body: Option<Vec<u8>>,
    quarantine: Option<String>,
}

/// The next I/O action that the caller of a `Conversation` must perform.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Next {
    /// Write these bytes to the milter.
    Write(Vec<u8>),
    /// Wait for input, and give it to [`Conversation::feed`].
    Read,
    /// The milter reported progress, which restarts its timeout.
    Progress,
    /// Write [`Conversation::QUIT`] and close.
    Done(Decision),
}

/// A milter's verdict and its changes to the message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Decision {
    /// The milter's verdict.
    pub verdict: Verdict,
    /// Changes for [`Message::apply`]. Empty if the message is rejected or discarded.
    pub changes: Vec<Change>,
}

impl<'a> Conversation<'a> {
    /// The packet that ends a conversation.
    pub const QUIT: &'static [u8] = b"\0\0\0\x01Q";

    /// Starts a conversation. `body_bytes_max` limits the size of a replacement body.
    pub fn new(session: &'a SessionInfo<'a>, message: &'a Message, body_bytes_max: u64) -> Self {
        Conversation {
            session,
            message,
            body_bytes_max,
            step: Step::Negotiate,
            awaits_reply: false,
            version: VERSION_MAX,
            options: 0,
            macros: Vec::new(),
            input: BytesMut::new(),
            changes: Vec::new(),
            changes_bytes: 0,
            body: None,
            quarantine: None,
        }
    }

    /// Feeds bytes received from the milter.
    pub fn feed(&mut self, bytes: &[u8]) {
        self.input.extend_from_slice(bytes);
    }

    /// Returns the error to report if the milter closes the connection now.
    pub fn closed_error(&self) -> Error {
        match self.step {
            Step::Negotiate => Error::NotNegotiated,
            _ => Error::Closed,
        }
    }

    /// Returns the next I/O action that the caller must perform.
    ///
    /// # Errors
    /// Fails if the milter violates the protocol or a limit, which ends the conversation.
    pub fn drain(&mut self) -> Result<Next, Error> {
        while self.awaits_reply {
            let Some((response, size)) = packet::read_packet(&mut self.input, self.body_bytes_max)?
            else {
                return Ok(Next::Read);
            };
            if let Some(next) = self.handle_response(response, size)? {
                return Ok(next);
            }
        }
        // Batch the steps that need no reply into one write.
        let mut out = Vec::new();
        while !self.awaits_reply && out.len() < BODY_PACKET_BYTES_MAX {
            if self.is_field_too_large() {
                let text = format!("a header field has more than {FIELD_BYTES_MAX} octets");
                let verdict = Verdict::Refuse(Reply::header_too_large().with_text(text));
                let changes = Vec::new();
                return Ok(Next::Done(Decision { verdict, changes }));
            }
            self.awaits_reply = self.write_step(&mut out);
            if !self.awaits_reply {
                self.step = self.next_step();
            }
        }
        Ok(Next::Write(out))
    }

    fn handle_response(&mut self, response: Response, size: usize) -> Result<Option<Next>, Error> {
        let at_end = self.step == Step::End;
        let verdict = match response {
            Response::Progress => return Ok(Some(Next::Progress)),
            Response::Negotiated {
                version,
                options,
                macros,
            } if self.step == Step::Negotiate => {
                if !(VERSION_MIN..=VERSION_MAX).contains(&version) {
                    return Err(Error::Version(version));
                }
                (self.version, self.options, self.macros) = (version, options, macros);
                return Ok(self.go_to(Step::Connect));
            }
            _ if self.step == Step::Negotiate => {
                return Err(Error::Protocol("no answer to the negotiation"));
            }
            Response::Negotiated { .. } => return Err(Error::Protocol("a second negotiation")),
            Response::Continue if !at_end => return Ok(self.go_to(self.next_step())),
            Response::Skip if !at_end => return Ok(self.go_to(self.next_step_kind())),
            Response::Quarantine(reason) => {
                self.quarantine = Some(refusal::sanitize_reason(&reason));
                return Ok(None);
            }
            Response::Header(_) | Response::Body(_) if !at_end => {
                return Err(Error::Protocol("a change before the end of the message"));
            }
            Response::Header(change) => return self.change_header(change, size).map(|()| None),
            Response::Body(part) => return self.change_body(&part).map(|()| None),
            Response::Continue | Response::Skip | Response::Accept => {
                return Ok(Some(Next::Done(self.accepting_decision())));
            }
            Response::Discard => Verdict::Discard,
            Response::Reject => self.rejection(Reply::filter_rejected()),
            Response::Defer => self.rejection(Reply::filter_deferred()),
            Response::Reply(text) => self.rejection(refusal::parse_reply(&text)?),
        };
        let changes = Vec::new();
        Ok(Some(Next::Done(Decision { verdict, changes })))
    }

    fn go_to(&mut self, step: Step) -> Option<Next> {
        (self.step, self.awaits_reply) = (step, false);
        None
    }

    fn change_header(&mut self, mut change: Change, size: usize) -> Result<(), Error> {
        self.changes_bytes += size;
        if self.changes_bytes > HEADER_CHANGES_BYTES_MAX {
            let max = HEADER_CHANGES_BYTES_MAX as u64;
            return Err(Error::TooLarge("changes to the header", max));
        }
        if let Change::Add { value, .. }
        | Change::Insert { value, .. }
        | Change::Replace { value, .. } = &mut change
            && self.options & option::LEADING_SPACE == 0
        {
            *value = [b" ", &value[..]].concat().into();
        }
        self.changes.push(change);
        Ok(())
    }

    fn change_body(&mut self, part: &[u8]) -> Result<(), Error> {
        let body = self.body.get_or_insert_default();
        if (body.len() + part.len()) as u64 > self.body_bytes_max {
            return Err(Error::TooLarge("a body", self.body_bytes_max));
        }
        body.extend_from_slice(part);
        Ok(())
    }

    fn accepting_decision(&mut self) -> Decision {
        let mut changes = std::mem::take(&mut self.changes);
        changes.extend(self.body.take().map(|body| Change::Body(body.into())));
        let held = self.quarantine.take();
        Decision {
            verdict: held.map_or(Verdict::Accept, Verdict::Hold),
            changes,
        }
    }

    /// Builds a rejection verdict. The one SMTP reply after the content applies to all recipients
    /// (RFC 5321 section 4.2.5), so the text names the recipient that the milter rejected.
    fn rejection(&self, reply: Reply) -> Verdict {
        let recipients = &self.session.envelope.recipients;
        Verdict::Refuse(match self.step {
            Step::Rcpt(number) if recipients.len() > 1 => {
                let recipient = refusal::printable(recipients[number].to_string().as_bytes());
                let text = format!(
                    "no recipient gets this message, because of <{recipient}>: {}",
                    reply.text
                );
                reply.with_text(text)
            }
            _ => reply,
        })
    }
}
