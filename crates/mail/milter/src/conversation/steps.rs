//! The steps of a conversation: their order, and the packets of each.

use std::borrow::Cow;

use memchr::memchr;
use message::Mailbox;
use message::header::field_name;

use crate::conversation::{MilterConversation, PROTOCOL_VERSION_MAX, Stage};
use crate::limits::{BODY_PACKET_BYTES_MAX, FIELD_BYTES_MAX};
use crate::macros::{self, MacroStage};
use crate::message::Message;
use crate::packet::{self, action, option, write_nul_terminated};

/// The first protocol version with the DATA step.
const VERSION_WITH_DATA: u32 = 4;

#[derive(Clone, Copy, Debug)]
pub(super) enum ProtocolStep<'a> {
    Negotiate,
    Connect,
    Helo,
    Mail,
    Rcpt(&'a Mailbox),
    Data(&'a Message),
    /// Sends the header field at this byte offset in the header.
    Field(&'a Message, usize),
    EndOfHeader(&'a Message),
    /// Sends the body chunk at this byte offset in the body.
    Body(&'a Message, usize),
    End,
}

impl<'a> ProtocolStep<'a> {
    pub fn first_of(stage: Stage<'a>) -> Self {
        match stage {
            Stage::Sender => ProtocolStep::Negotiate,
            Stage::Recipient(recipient) => ProtocolStep::Rcpt(recipient),
            Stage::Content { message, .. } => ProtocolStep::Data(message),
        }
    }

    /// Returns the step that follows in this stage, such as the next header field or body chunk.
    pub fn next(self) -> Option<Self> {
        match self {
            ProtocolStep::Field(message, at) => {
                let length = message.field_at(at).map_or(0, |field| field.len());
                Some(ProtocolStep::header_from(message, at + length))
            }
            ProtocolStep::Body(message, at) => {
                Some(ProtocolStep::body_from(message, at + BODY_PACKET_BYTES_MAX))
            }
            _ => self.next_kind(),
        }
    }

    /// Returns the next step of a different kind in this stage.
    pub fn next_kind(self) -> Option<Self> {
        Some(match self {
            ProtocolStep::Negotiate => ProtocolStep::Connect,
            ProtocolStep::Connect => ProtocolStep::Helo,
            ProtocolStep::Helo => ProtocolStep::Mail,
            ProtocolStep::Data(message) => ProtocolStep::header_from(message, 0),
            ProtocolStep::Field(message, _) => ProtocolStep::EndOfHeader(message),
            ProtocolStep::EndOfHeader(message) => ProtocolStep::body_from(message, 0),
            ProtocolStep::Body(..) => ProtocolStep::End,
            ProtocolStep::Mail | ProtocolStep::Rcpt(_) | ProtocolStep::End => return None,
        })
    }

    fn header_from(message: &'a Message, at: usize) -> Self {
        match message.field_at(at) {
            Some(_) => ProtocolStep::Field(message, at),
            None => ProtocolStep::EndOfHeader(message),
        }
    }

    fn body_from(message: &'a Message, at: usize) -> Self {
        if at < message.body().len() {
            ProtocolStep::Body(message, at)
        } else {
            ProtocolStep::End
        }
    }

    /// Returns the step's command letter, the option that skips it, the option that skips its
    /// reply, and its macro stage.
    fn command_flags_and_stage(self) -> (u8, u32, u32, Option<MacroStage>) {
        use option::*;
        match self {
            ProtocolStep::Negotiate => (b'O', 0, 0, None),
            ProtocolStep::Connect => (
                b'C',
                SKIP_CONNECT,
                NO_REPLY_TO_CONNECT,
                Some(MacroStage::Connect),
            ),
            ProtocolStep::Helo => (b'H', SKIP_HELO, NO_REPLY_TO_HELO, Some(MacroStage::Helo)),
            ProtocolStep::Mail => (b'M', SKIP_MAIL, NO_REPLY_TO_MAIL, Some(MacroStage::Mail)),
            ProtocolStep::Rcpt(_) => (b'R', SKIP_RCPT, NO_REPLY_TO_RCPT, Some(MacroStage::Rcpt)),
            ProtocolStep::Data(_) => (b'T', SKIP_DATA, NO_REPLY_TO_DATA, Some(MacroStage::Data)),
            ProtocolStep::Field(..) => (b'L', SKIP_HEADERS, NO_REPLY_TO_HEADERS, None),
            ProtocolStep::EndOfHeader(_) => {
                let stage = Some(MacroStage::EndOfHeader);
                (b'N', SKIP_END_OF_HEADER, NO_REPLY_TO_END_OF_HEADER, stage)
            }
            ProtocolStep::Body(..) => (b'B', SKIP_BODY, NO_REPLY_TO_BODY, None),
            ProtocolStep::End => (b'E', 0, 0, Some(MacroStage::End)),
        }
    }
}

impl MilterConversation<'_> {
    /// Returns whether `step` is a header field that the milter wants but that exceeds the packet
    /// limit.
    pub(super) fn is_field_too_large(&self, step: ProtocolStep<'_>) -> bool {
        let ProtocolStep::Field(message, at) = step else {
            return false;
        };
        let size = message.field_at(at).map_or(0, |field| field.len());
        size > FIELD_BYTES_MAX && self.state.options & option::SKIP_HEADERS == 0
    }

    /// Writes `step`, unless the milter opted out of it. Returns whether a reply is expected.
    pub(super) fn write_step(&self, step: ProtocolStep<'_>, out: &mut Vec<u8>) -> bool {
        let (letter, unwanted, unanswered, stage) = step.command_flags_and_stage();
        if matches!(step, ProtocolStep::Data(_)) && self.state.version < VERSION_WITH_DATA {
            return false;
        }
        // Send macros even for a skipped step, because filters read them in later steps.
        if let Some(stage) = stage.filter(|stage| self.state.version >= stage.first_version()) {
            self.write_macros(out, letter, stage);
        }
        if self.state.options & unwanted != 0 {
            return false;
        }
        packet::write(out, letter, |out| self.write_step_payload(step, out));
        self.state.options & unanswered == 0
    }

    fn write_macros(&self, out: &mut Vec<u8>, letter: u8, stage: MacroStage) {
        let own = self.state.macros.iter().find(|(of, _)| *of == stage as u32);
        let own = own.and_then(|(_, names)| str::from_utf8(names).ok());
        let mut names = Cow::from(own.unwrap_or(stage.default_macros()));
        // A milter may have requested the queue ID only for a stage at which it was not known.
        if stage == MacroStage::End {
            names += " i";
        }
        macros::write(out, letter, &names, self.session, self.stage);
    }

    fn write_step_payload(&self, step: ProtocolStep<'_>, out: &mut Vec<u8>) {
        let session = self.session;
        match step {
            ProtocolStep::Negotiate => {
                let numbers = [PROTOCOL_VERSION_MAX, action::OFFERED_FLAGS, option::OFFERED];
                out.extend(numbers.into_iter().flat_map(u32::to_be_bytes));
            }
            ProtocolStep::Connect => {
                let address = session.client.ip();
                match &session.client_name {
                    Some(name) => write_nul_terminated(out, name),
                    None => write_nul_terminated(out, format!("[{address}]")),
                }
                out.push(if address.is_ipv4() { b'4' } else { b'6' });
                out.extend(session.client.port().to_be_bytes());
                write_nul_terminated(out, address.to_string());
            }
            ProtocolStep::Helo => write_nul_terminated(out, &session.helo),
            ProtocolStep::Mail => {
                write_nul_terminated(out, format!("<{}>", session.sender));
                if session.eight_bit {
                    write_nul_terminated(out, "BODY=8BITMIME");
                }
                if session.smtputf8 {
                    write_nul_terminated(out, "SMTPUTF8");
                }
            }
            ProtocolStep::Rcpt(recipient) => write_nul_terminated(out, format!("<{recipient}>")),
            ProtocolStep::Field(message, at) => {
                let field = message.field_at(at).unwrap_or_default();
                self.write_field(out, &field);
            }
            ProtocolStep::Body(message, at) => {
                let rest = &message.body()[at..];
                out.extend_from_slice(&rest[..rest.len().min(BODY_PACKET_BYTES_MAX)]);
            }
            ProtocolStep::Data(_) | ProtocolStep::EndOfHeader(_) | ProtocolStep::End => {}
        }
    }

    /// Writes a header field's name and value. Filters expect a bare LF at folds.
    fn write_field(&self, out: &mut Vec<u8>, field: &[u8]) {
        write_nul_terminated(out, field_name(field).unwrap_or_default());
        let mut value = &field[memchr(b':', field).map_or(0, |colon| colon + 1)..];
        if self.state.options & option::KEEP_HEADER_LEADING_SPACE == 0 {
            value = value.strip_prefix(b" ").unwrap_or(value);
        }
        let value = value.strip_suffix(b"\n").unwrap_or(value);
        let value: Vec<u8> = value.iter().copied().filter(|b| *b != b'\r').collect();
        write_nul_terminated(out, value);
    }
}
