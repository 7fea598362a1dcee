//! The parts of a message that is in memory, for callers that inspect it and change nothing.

use crate::header::split_fields;
use crate::mime::entity::{BodyKind, Entity};
use crate::mime::field::parameters;
use crate::mime::parser::{MimeParser, Visitor};

/// A part that is not a multipart. An attached message is one part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeafPart {
    /// The type and subtype in lower case, or their default.
    pub media_type: String,
    /// The `charset` parameter in lower case.
    pub charset: Option<String>,
    /// The Content-Transfer-Encoding in lower case; empty without that field.
    pub transfer_encoding: String,
    /// Whether the part's Content-Disposition is `attachment`.
    pub is_attachment: bool,
    /// The body, still in its transfer encoding.
    pub body: Vec<u8>,
}

/// The parts of a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MessageParts {
    /// The parts that are not multiparts, in message order.
    pub leaves: Vec<LeafPart>,
    /// Whether every multipart has a usable boundary and a closing delimiter.
    pub is_complete: bool,
}

impl MessageParts {
    /// Parses a message into parts. Returns `None` if the structure is ambiguous or exceeds the
    /// limits of this crate.
    pub fn parse(message: &[u8]) -> Option<MessageParts> {
        let (mut walk, mut collector) =
            (MimeParser::for_inspection(), LeafPartCollector::default());
        walk.push(message, &mut collector);
        walk.finish(&mut collector);
        (!walk.is_ambiguous()).then_some(MessageParts {
            leaves: collector.leaves,
            // A complete multipart has one preamble and one epilogue.
            is_complete: collector.preambles_and_epilogues == 2 * collector.multiparts,
        })
    }
}

#[derive(Default)]
struct LeafPartCollector {
    leaves: Vec<LeafPart>,
    current: Option<LeafPart>,
    multiparts: usize,
    preambles_and_epilogues: usize,
}

impl Visitor for LeafPartCollector {
    fn on_entity_start(&mut self, entity: &Entity, header: &[u8], _: Option<&[u8]>) {
        let read = |name: &[u8]| {
            let field = split_fields(header).find(|field| field.has_name(name));
            let parsed = field.and_then(|field| parameters::parse(field.value));
            parsed.unwrap_or_default()
        };
        let (declared, parameters) = read(b"Content-Type");
        if declared.starts_with("multipart/") {
            self.multiparts += 1;
            return;
        }
        let media_type = match declared.as_str() {
            "" if entity.kind == BodyKind::Message => "message/rfc822",
            "" => "text/plain",
            declared => declared,
        };
        let charset = parameters.iter().find(|one| one.name == "charset");
        self.current = Some(LeafPart {
            media_type: media_type.to_owned(),
            charset: charset.map(|one| String::from_utf8_lossy(&one.value).to_ascii_lowercase()),
            transfer_encoding: read(b"Content-Transfer-Encoding").0,
            is_attachment: read(b"Content-Disposition").0 == "attachment",
            body: Vec::new(),
        });
    }

    fn on_preamble_or_epilogue(&mut self) {
        self.preambles_and_epilogues += 1;
    }

    fn on_body_bytes(&mut self, bytes: &[u8]) {
        if let Some(part) = &mut self.current {
            part.body.extend_from_slice(bytes);
        }
    }

    fn on_body_end(&mut self, _: bool) {
        self.leaves.extend(self.current.take());
    }

    fn on_delimiter(&mut self, _: &[u8], _: &[u8]) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIGNED_MULTIPART_MESSAGE: &str = "DKIM-Signature: v=1\r\nContent-Type: multipart/mixed; boundary=b\r\n\r\n\
        preamble\r\n--b\r\nContent-Type: Text/HTML; charset=\"UTF-8\"\r\n\
        Content-Transfer-Encoding: Base64\r\n\r\nYQ==\r\n\
        --b\r\nContent-Type: message/rfc822\r\nContent-Disposition: attachment\r\n\r\n\
        Subject: inner\r\n\r\ntext\r\n--b--\r\n";

    #[test]
    fn splits_signed_messages_but_not_attached_messages() {
        let parts = MessageParts::parse(SIGNED_MULTIPART_MESSAGE.as_bytes()).unwrap();
        let html = LeafPart {
            media_type: "text/html".into(),
            charset: Some("utf-8".into()),
            transfer_encoding: "base64".into(),
            is_attachment: false,
            body: b"YQ==".to_vec(),
        };
        let attached = LeafPart {
            media_type: "message/rfc822".into(),
            charset: None,
            transfer_encoding: String::new(),
            is_attachment: true,
            body: b"Subject: inner\r\n\r\ntext".to_vec(),
        };
        assert_eq!(parts.leaves, [html, attached]);
        assert!(parts.is_complete);
    }

    #[test]
    fn a_multipart_needs_a_boundary_and_its_closing_delimiter() {
        for missing in ["--b--\r\n", "; boundary=b"] {
            let parts =
                MessageParts::parse(SIGNED_MULTIPART_MESSAGE.replace(missing, "").as_bytes())
                    .unwrap();
            assert!(!parts.is_complete, "{missing}");
        }
    }
}
