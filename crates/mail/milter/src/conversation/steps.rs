//! The steps of a conversation: their order, and the packets of each.

use memchr::memchr;
use message::header::field_name;

use crate::conversation::{Conversation, VERSION_MAX};
use crate::limits::{BODY_PACKET_BYTES_MAX, FIELD_BYTES_MAX};
use crate::macros::{self, Stage};
use crate::packet::{self, action, option, string};

/// The first protocol version with the DATA step.
const VERSION_WITH_DATA: u32 = 4;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Step {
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

impl Step {
    /// Returns the step's command letter, the option that skips it, the option that skips its
    /// reply, and its macro stage.
    fn wire_info(self) -> (u8, u32, u32, Option<Stage>) {
        use option::*;
        match self {
            Step::Negotiate => (b'O', 0, 0, None),
            Step::Connect => (b'C', NO_CONNECT, NO_REPLY_TO_CONNECT, Some(Stage::Connect)),
            Step::Helo => (b'H', NO_HELO, NO_REPLY_TO_HELO, Some(Stage::Helo)),
            Step::Mail => (b'M', NO_MAIL, NO_REPLY_TO_MAIL, Some(Stage::Mail)),
            Step::Rcpt(_) => (b'R', NO_RCPT, NO_REPLY_TO_RCPT, Some(Stage::Rcpt)),
            Step::Data => (b'T', NO_DATA, NO_REPLY_TO_DATA, Some(Stage::Data)),
            Step::Field(_) => (b'L', NO_HEADERS, NO_REPLY_TO_HEADERS, None),
            Step::EndOfHeader => {
                let stage = Some(Stage::EndOfHeader);
                (b'N', NO_END_OF_HEADER, NO_REPLY_TO_END_OF_HEADER, stage)
            }
            Step::Body(_) => (b'B', NO_BODY, NO_REPLY_TO_BODY, None),
            Step::End => (b'E', 0, 0, Some(Stage::End)),
        }
    }
}

impl Conversation<'_> {
    /// Returns the next step.
    pub(super) fn next_step(&self) -> Step {
        let next = match self.step {
            Step::Rcpt(number) => Step::Rcpt(number + 1),
            Step::Field(at) => Step::Field(at + self.message.field_at(at).map_or(0, |f| f.len())),
            Step::Body(at) => Step::Body(at + BODY_PACKET_BYTES_MAX),
            _ => return self.next_step_kind(),
        };
        if self.exists(next) {
            next
        } else {
            self.next_step_kind()
        }
    }

    /// Returns the next step of a different kind, skipping any remaining steps of the current kind.
    pub(super) fn next_step_kind(&self) -> Step {
        let (next, otherwise) = match self.step {
            Step::Negotiate => return Step::Connect,
            Step::Connect => return Step::Helo,
            Step::Helo => return Step::Mail,
            Step::Mail => (Step::Rcpt(0), Step::Data),
            Step::Rcpt(_) => return Step::Data,
            Step::Data => (Step::Field(0), Step::EndOfHeader),
            Step::Field(_) => return Step::EndOfHeader,
            Step::EndOfHeader => (Step::Body(0), Step::End),
            Step::Body(_) | Step::End => return Step::End,
        };
        if self.exists(next) { next } else { otherwise }
    }

    fn exists(&self, step: Step) -> bool {
        match step {
            Step::Rcpt(number) => number < self.session.envelope.recipients.len(),
            Step::Field(at) => self.message.field_at(at).is_some(),
            Step::Body(at) => at < self.message.body().len(),
            _ => true,
        }
    }

    /// Returns whether the current step is a header field that the milter wants but that exceeds
    /// the packet limit.
    pub(super) fn is_field_too_large(&self) -> bool {
        let Step::Field(at) = self.step else {
            return false;
        };
        let size = self.message.field_at(at).map_or(0, |field| field.len());
        size > FIELD_BYTES_MAX && self.options & option::NO_HEADERS == 0
    }

    /// Writes the current step, unless the milter opted out of it. Returns whether a reply is
    /// expected.
    pub(super) fn write_step(&self, out: &mut Vec<u8>) -> bool {
        let (letter, unwanted, unanswered, stage) = self.step.wire_info();
        if self.step == Step::Data && self.version < VERSION_WITH_DATA {
            return false;
        }
        // Send macros even for a skipped step, because filters read them in later steps.
        if let Some(stage) = stage {
            self.write_macros(out, letter, stage);
        }
        if self.options & unwanted != 0 {
            return false;
        }
        packet::write(out, letter, |out| self.write_data(out));
        self.options & unanswered == 0
    }

    fn write_macros(&self, out: &mut Vec<u8>, letter: u8, stage: Stage) {
        // Older protocol versions have no macros for these stages.
        let is_late = matches!(stage, Stage::Data | Stage::EndOfHeader | Stage::End);
        if is_late && self.version < VERSION_MAX {
            return;
        }
        let own = self.macros.iter().find(|(of, _)| *of == stage as u32);
        let own = own.and_then(|(_, names)| str::from_utf8(names).ok());
        let recipient = match self.step {
            Step::Rcpt(number) => self.session.envelope.recipients.get(number),
            _ => None,
        };
        let names = own.unwrap_or(stage.default_macros());
        macros::write(out, letter, names, self.session, recipient);
    }

    fn write_data(&self, out: &mut Vec<u8>) {
        let (session, envelope) = (self.session, self.session.envelope);
        match self.step {
            Step::Negotiate => {
                let numbers = [VERSION_MAX, action::OFFERED, option::OFFERED];
                out.extend(numbers.into_iter().flat_map(u32::to_be_bytes));
            }
            Step::Connect => {
                let address = session.client.ip();
                match session.client_name {
                    Some(name) => string(out, name),
                    None => string(out, format!("[{address}]")),
                }
                out.push(if address.is_ipv4() { b'4' } else { b'6' });
                out.extend(session.client.port().to_be_bytes());
                string(out, address.to_string());
            }
            Step::Helo => string(out, session.helo),
            Step::Mail => {
                string(out, format!("<{}>", envelope.return_path));
                if envelope.eight_bit {
                    string(out, "BODY=8BITMIME");
                }
                if envelope.smtputf8 {
                    string(out, "SMTPUTF8");
                }
            }
            Step::Rcpt(number) => string(out, format!("<{}>", envelope.recipients[number])),
            Step::Field(at) => {
                let field = self.message.field_at(at).unwrap_or_default();
                self.write_field(out, &field);
            }
            Step::Body(at) => {
                let rest = &self.message.body()[at..];
                out.extend_from_slice(&rest[..rest.len().min(BODY_PACKET_BYTES_MAX)]);
            }
            Step::Data | Step::EndOfHeader | Step::End => {}
        }
    }

    /// Writes a header field's name and value. Filters expect a bare LF at folds.
    fn write_field(&self, out: &mut Vec<u8>, field: &[u8]) {
        string(out, field_name(field).unwrap_or_default());
        let mut value = &field[memchr(b':', field).map_or(0, |colon| colon + 1)..];
        if self.options & option::LEADING_SPACE == 0 {
            value = value.strip_prefix(b" ").unwrap_or(value);
        }
        let value = value.strip_suffix(b"\n").unwrap_or(value);
        let value: Vec<u8> = value.iter().copied().filter(|b| *b != b'\r').collect();
        string(out, value);
    }
}
