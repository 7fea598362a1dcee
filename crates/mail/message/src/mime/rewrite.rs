//! The second pass of MIME conversion, which writes the converted message.

use std::sync::Arc;

use crate::mime::analyze::{BodyConversion, ConversionPlan};
use crate::mime::encode::BodyEncoder;
use crate::mime::entity::{BodyKind, Entity};
use crate::mime::header::{self, HeaderChange};
use crate::mime::parser::{MimeParser, Visitor};

/// Converts a message according to its `ConversionPlan`. The input may be split into different
/// chunks than when the plan was built.
#[derive(Debug)]
pub struct MimeRewriter {
    parser: MimeParser,
    writer: ConvertedOutputWriter,
    /// Whether the output so far ends with a line ending.
    ends_with_newline: bool,
}

impl MimeRewriter {
    /// Creates a rewriter for a plan that requires changes.
    pub fn new(plan: Arc<ConversionPlan>) -> MimeRewriter {
        MimeRewriter {
            parser: if plan.is_flat {
                MimeParser::without_parts()
            } else {
                MimeParser::default()
            },
            ends_with_newline: true,
            writer: ConvertedOutputWriter {
                plan,
                actions_applied: 0,
                events: 0,
                encoder: None,
                out: Vec::new(),
            },
        }
    }

    /// Converts the next chunk and returns the output that is ready.
    pub fn push(&mut self, piece: &[u8]) -> Vec<u8> {
        // Most messages grow only slightly; larger growth costs a reallocation.
        self.writer.out.reserve(piece.len() + piece.len() / 8);
        self.parser.push(piece, &mut self.writer);
        self.take_output()
    }

    /// Ends the message and returns the remaining output, adding a final line ending if it is
    /// missing.
    pub fn finish(mut self) -> Vec<u8> {
        self.parser.finish(&mut self.writer);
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
struct ConvertedOutputWriter {
    plan: Arc<ConversionPlan>,
    /// Number of plan actions already applied.
    actions_applied: usize,
    events: u32,
    /// Encoder for the current body, or `None` to copy it.
    encoder: Option<BodyEncoder>,
    out: Vec<u8>,
}

impl ConvertedOutputWriter {
    /// Advances to the next parser event that starts a body, and returns the conversion planned for
    /// that body.
    fn next_body_conversion(&mut self) -> Option<BodyConversion> {
        self.events += 1;
        let next = self.plan.actions.get(self.actions_applied);
        let action = next.filter(|(event, _)| *event == self.events);
        let action = action.map(|(_, action)| *action);
        self.actions_applied += usize::from(action.is_some());
        self.encoder = action.map(BodyConversion::encoder);
        action
    }
}

impl Visitor for ConvertedOutputWriter {
    fn on_entity_start(&mut self, entity: &Entity, fields: &[u8], blank: Option<&[u8]>) {
        let action = self.next_body_conversion();
        if entity.is_copied_verbatim(self.plan.forces_ascii) {
            self.out.extend_from_slice(fields);
            return self.out.extend_from_slice(blank.unwrap_or_default());
        }
        let change = action
            .map(BodyConversion::header_change)
            .unwrap_or_default();
        let is_tree = matches!(entity.kind, BodyKind::Multipart { .. });
        let change = HeaderChange {
            add_mime_version: entity.is_message && (change.encoding.is_some() || is_tree),
            is_ascii: self.plan.is_ascii,
            forces_ascii: self.plan.forces_ascii,
            ..change
        };
        header::rewrite_header_block(fields, self.plan.support, change, &mut self.out);
        self.out.extend_from_slice(blank.unwrap_or(b"\r\n"));
    }

    fn on_preamble_or_epilogue(&mut self) {
        self.next_body_conversion();
    }

    fn on_body_bytes(&mut self, bytes: &[u8]) {
        match &mut self.encoder {
            None => self.out.extend_from_slice(bytes),
            Some(encoder) => encoder.push(bytes, &mut self.out),
        }
    }

    fn on_body_end(&mut self, _: bool) {
        if let Some(encoder) = self.encoder.take() {
            encoder.finish(&mut self.out);
        }
    }

    fn on_delimiter(&mut self, line_end: &[u8], line: &[u8]) {
        self.out.extend_from_slice(line_end);
        self.out.extend_from_slice(line);
    }
}
