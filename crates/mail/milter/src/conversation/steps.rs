//! The steps of a conversation: their order, and the packets of each.

use memchr::memchr;
use message::header::field_name;

use crate::conversation::{MilterConversation, PROTOCOL_VERSION_MAX};
use crate::limits::{BODY_PACKET_BYTES_MAX, FIELD_BYTES_MAX};
use crate::macros::{self, MacroStage};
use crate::packet::{self, action, option, write_nul_terminated};

/// The first protocol version with the DATA step.
const VERSION_WITH_DATA: u32 = 4;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ProtocolStep {
    Negotiate,
    Connect,
    Helo,
    Mail,
    /// Sends the recipient with this index.
    Rcpt(usize),
    Data,
    /// Sends the header field at this byte offset in the header.
    Field(usize),
    EndOfHeader,
    /// Sends the body chunk at this byte offset in the body.
    Body(usize),
    End,
}

impl ProtocolStep {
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
            ProtocolStep::Data => (b'T', SKIP_DATA, NO_REPLY_TO_DATA, Some(MacroStage::Data)),
            ProtocolStep::Field(_) => (b'L', SKIP_HEADERS, NO_REPLY_TO_HEADERS, None),
            ProtocolStep::EndOfHeader => {
                let stage = Some(MacroStage::EndOfHeader);
                (b'N', SKIP_END_OF_HEADER, NO_REPLY_TO_END_OF_HEADER, stage)
            }
            ProtocolStep::Body(_) => (b'B', SKIP_BODY, NO_REPLY_TO_BODY, None),
            ProtocolStep::End => (b'E', 0, 0, Some(MacroStage::End)),
        }
    }
}

impl MilterConversation<'_> {
    /// Returns the protocol step that follows the current one, such as the next recipient, header
    /// field or body chunk.
    pub(super) fn next_step(&self) -> ProtocolStep {
        let next = match self.step {
            ProtocolStep::Rcpt(number) => ProtocolStep::Rcpt(number + 1),
            ProtocolStep::Field(at) => {
                ProtocolStep::Field(at + self.message.field_at(at).map_or(0, |f| f.len()))
            }
            ProtocolStep::Body(at) => ProtocolStep::Body(at + BODY_PACKET_BYTES_MAX),
            _ => return self.next_step_kind(),
        };
        if self.step_exists(next) {
            next
        } else {
            self.next_step_kind()
        }
    }

    /// Returns the next step of a different kind, skipping any remaining steps of the current kind.
    pub(super) fn next_step_kind(&self) -> ProtocolStep {
        let (next, otherwise) = match self.step {
            ProtocolStep::Negotiate => return ProtocolStep::Connect,
            ProtocolStep::Connect => return ProtocolStep::Helo,
            ProtocolStep::Helo => return ProtocolStep::Mail,
            ProtocolStep::Mail => (ProtocolStep::Rcpt(0), ProtocolStep::Data),
            ProtocolStep::Rcpt(_) => return ProtocolStep::Data,
            ProtocolStep::Data => (ProtocolStep::Field(0), ProtocolStep::EndOfHeader),
            ProtocolStep::Field(_) => return ProtocolStep::EndOfHeader,
            ProtocolStep::EndOfHeader => (ProtocolStep::Body(0), ProtocolStep::End),
            ProtocolStep::Body(_) | ProtocolStep::End => return ProtocolStep::End,
        };
        if self.step_exists(next) {
            next
        } else {
            otherwise
        }
    }

    fn step_exists(&self, step: ProtocolStep) -> bool {
        match step {
            ProtocolStep::Rcpt(number) => number < self.session.envelope.recipients.len(),
            ProtocolStep::Field(at) => self.message.field_at(at).is_some(),
            ProtocolStep::Body(at) => at < self.message.body().len(),
            _ => true,
        }
    }

    /// Returns whether the current step is a header field that the milter wants but that exceeds
    /// the packet limit.
    pub(super) fn is_field_too_large(&self) -> bool {
        let ProtocolStep::Field(at) = self.step else {
            return false;
        };
        let size = self.message.field_at(at).map_or(0, |field| field.len());
        size > FIELD_BYTES_MAX && self.options & option::SKIP_HEADERS == 0
    }

    /// Writes the current step, unless the milter opted out of it. Returns whether a reply is
    /// expected.
    pub(super) fn write_step(&self, out: &mut Vec<u8>) -> bool {
        let (letter, unwanted, unanswered, stage) = self.step.command_flags_and_stage();
        if self.step == ProtocolStep::Data && self.version < VERSION_WITH_DATA {
            return false;
        }
        // Send macros even for a skipped step, because filters read them in later steps.
        if let Some(stage) = stage {
            self.write_macros(out, letter, stage);
        }
        if self.options & unwanted != 0 {
            return false;
        }
        packet::write(out, letter, |out| self.write_step_payload(out));
        self.options & unanswered == 0
    }

    fn write_macros(&self, out: &mut Vec<u8>, letter: u8, stage: MacroStage) {
        // Milter protocol versions before 6 have no macros for the DATA, end-of-header and
        // end-of-message stages.
        let is_late = matches!(
            stage,
            MacroStage::Data | MacroStage::EndOfHeader | MacroStage::End
        );
        if is_late && self.version < PROTOCOL_VERSION_MAX {
            return;
        }
        let own = self.macros.iter().find(|(of, _)| *of == stage as u32);
        let own = own.and_then(|(_, names)| str::from_utf8(names).ok());
        let recipient = match self.step {
            ProtocolStep::Rcpt(number) => self.session.envelope.recipients.get(number),
            _ => None,
        };
        let names = own.unwrap_or(stage.default_macros());
        macros::write(out, letter, names, self.session, recipient);
    }

    fn write_step_payload(&self, out: &mut Vec<u8>) {
        let (session, envelope) = (self.session, self.session.envelope);
        match self.step {
            ProtocolStep::Negotiate => {
                let numbers = [PROTOCOL_VERSION_MAX, action::OFFERED_FLAGS, option::OFFERED];
                out.extend(numbers.into_iter().flat_map(u32::to_be_bytes));
            }
            ProtocolStep::Connect => {
                let address = session.client.ip();
                match session.client_name {
                    Some(name) => write_nul_terminated(out, name),
                    None => write_nul_terminated(out, format!("[{address}]")),
                }
                out.push(if address.is_ipv4() { b'4' } else { b'6' });
                out.extend(session.client.port().to_be_bytes());
                write_nul_terminated(out, address.to_string());
            }
            ProtocolStep::Helo => write_nul_terminated(out, session.helo),
            ProtocolStep::Mail => {
                write_nul_terminated(out, format!("<{}>", envelope.return_path));
                if envelope.eight_bit {
                    write_nul_terminated(out, "BODY=8BITMIME");
                }
                if envelope.smtputf8 {
                    write_nul_terminated(out, "SMTPUTF8");
                }
            }
            ProtocolStep::Rcpt(number) => {
                write_nul_terminated(out, format!("<{}>", envelope.recipients[number]))
            }
            ProtocolStep::Field(at) => {
                let field = self.message.field_at(at).unwrap_or_default();
                self.write_field(out, &field);
            }
            ProtocolStep::Body(at) => {
                let rest = &self.message.body()[at..];
                out.extend_from_slice(&rest[..rest.len().min(BODY_PACKET_BYTES_MAX)]);
            }
            ProtocolStep::Data | ProtocolStep::EndOfHeader | ProtocolStep::End => {}
        }
    }

    /// Writes a header field's name and value. Filters expect a bare LF at folds.
    fn write_field(&self, out: &mut Vec<u8>, field: &[u8]) {
        write_nul_terminated(out, field_name(field).unwrap_or_default());
        let mut value = &field[memchr(b':', field).map_or(0, |colon| colon + 1)..];
        if self.options & option::KEEP_HEADER_LEADING_SPACE == 0 {
            value = value.strip_prefix(b" ").unwrap_or(value);
        }
        let value = value.strip_suffix(b"\n").unwrap_or(value);
        let value: Vec<u8> = value.iter().copied().filter(|b| *b != b'\r').collect();
        write_nul_terminated(out, value);
    }
}
