//! The second reading: the message as it is sent.

use std::sync::Arc;

use crate::encode::Encoder;
use crate::entity::{BodyKind, Entity};
use crate::header::{self, HeaderChange};
use crate::survey::{Action, ConversionPlan};
use crate::walk::{MimeParser, Visitor};

/// Writes a message anew, by the plan that was made for it. It comes in pieces again, which may be others.
#[derive(Debug)]
pub struct Rewriter {
    walk: MimeParser,
    writer: Writer,
    /// What was given so far ends with a line end.
    ends_with_newline: bool,
}

impl Rewriter {
    /// For a plan that is needed.
    pub fn new(plan: Arc<ConversionPlan>) -> Rewriter {
        Rewriter {
            walk: if plan.is_flat {
                MimeParser::flat()
            } else {
                MimeParser::default()
            },
            ends_with_newline: true,
            writer: Writer {
                plan,
                done: 0,
                events: 0,
                encoder: None,
                out: Vec::new(),
            },
        }
    }

    /// Takes the next piece and gives what can be sent.
    pub fn push(&mut self, piece: &[u8]) -> Vec<u8> {
        // Most messages grow by a little; what grows more is moved once.
        self.writer.out.reserve(piece.len() + piece.len() / 8);
        self.walk.push(piece, &mut self.writer);
        self.take_output()
    }

    /// The message ends here. Gives the rest, with a line end behind a body that has none of its own.
    pub fn finish(mut self) -> Vec<u8> {
        self.walk.finish(&mut self.writer);
        let mut out = self.take_output();
        if !self.ends_with_newline {
            out.extend_from_slice(b"\r\n");
        }
        out
    }

    fn take_output(&mut self) -> Vec<u8> {
        let out = std::mem::take(&mut self.writer.out);
        self.ends_with_newline = out
            .last()
            .map_or(self.ends_with_newline, |last| *last == b'\n');
        out
    }
}

#[derive(Debug)]
struct Writer {
    plan: Arc<ConversionPlan>,
    /// Actions that lie behind.
    done: usize,
    events: u32,
    /// Of the present text; `None`: it is copied.
    encoder: Option<Encoder>,
    out: Vec<u8>,
}

impl Writer {
    /// The next event begins: what the plan says of it.
    fn begin(&mut self) -> Option<Action> {
        self.events += 1;
        let next = self.plan.actions.get(self.done);
        let action = next.filter(|(event, _)| *event == self.events);
        let action = action.map(|(_, action)| *action);
        self.done += usize::from(action.is_some());
        self.encoder = action.map(Action::encoder);
        action
    }
}

impl Visitor for Writer {
    fn entity(&mut self, entity: &Entity, fields: &[u8], blank: Option<&[u8]>) {
        let action = self.begin();
        if entity.is_copied(self.plan.forces_ascii) {
            self.out.extend_from_slice(fields);
            return self.out.extend_from_slice(blank.unwrap_or_default());
        }
        let change = action.map(Action::change).unwrap_or_default();
        let is_tree = matches!(entity.kind, BodyKind::Multipart { .. });
        let change = HeaderChange {
            version: entity.is_message && (change.encoding.is_some() || is_tree),
            is_ascii: self.plan.is_ascii,
            forces_ascii: self.plan.forces_ascii,
            ..change
        };
        header::rewrite(fields, self.plan.support, change, &mut self.out);
        self.out.extend_from_slice(blank.unwrap_or(b"\r\n"));
    }

    fn preamble_or_epilogue(&mut self) {
        self.begin();
    }

    fn text(&mut self, bytes: &[u8]) {
        match &mut self.encoder {
            None => self.out.extend_from_slice(bytes),
            Some(encoder) => encoder.push(bytes, &mut self.out),
        }
    }

    fn end(&mut self, _: bool) {
        if let Some(encoder) = self.encoder.take() {
            encoder.finish(&mut self.out);
        }
    }

    fn delimiter(&mut self, line_end: &[u8], line: &[u8]) {
        self.out.extend_from_slice(line_end);
        self.out.extend_from_slice(line);
    }
}
