//! A message, decoded into its header fields, bodies and attachments.
//!
//! `mail-parser` parses the fields and decodes. Multiparts are split here, because its own tree
//! has no depth limit and overflows the stack on deeply nested attached messages.

use mail_parser::decoders::base64::base64_decode;
use mail_parser::decoders::charsets::map::charset_decoder;
use mail_parser::decoders::html::html_to_text;
use mail_parser::decoders::quoted_printable::quoted_printable_decode;
use mail_parser::{Address, MessageParser, MimeHeaders};
use serde::{Deserialize, Serialize};

/// Maximum multipart nesting. Each level scans its content once. Real mail has up to five.
const MULTIPART_DEPTH_MAX: usize = 16;
/// Maximum parts decoded. Bounds the memory for a message with many tiny parts.
const PARTS_MAX: usize = 1000;
/// Maximum bytes of a MIME part's header that are parsed. The SMTP listener limits only the
/// top-level header, and `mail-parser` needs quadratic time for continued parameters (RFC 2231).
const PART_HEADER_BYTES_MAX: usize = 16 * 1024;
/// Maximum addresses read per header field. Each takes many times its encoded size in memory.
const ADDRESSES_PER_FIELD_MAX: usize = 1000;

/// A mailbox in a header field. It serializes as in Mailpit's API.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Contact {
    pub(crate) name: String,
    pub(crate) address: String,
}

/// Formats the contacts as in a header field.
pub(crate) fn format_contacts(parse_contacts: &[Contact]) -> String {
    let texts = parse_contacts.iter().map(|Contact { name, address }| {
        if name.is_empty() {
            address.clone()
        } else {
            format!("{name} <{address}>")
        }
    });
    texts.collect::<Vec<_>>().join(", ")
}

/// The address fields of a message.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Contacts {
    pub(crate) from: Vec<Contact>,
    pub(crate) to: Vec<Contact>,
    pub(crate) cc: Vec<Contact>,
    pub(crate) bcc: Vec<Contact>,
    pub(crate) reply_to: Vec<Contact>,
}

/// An attachment or an inline part. An attached message is one part.
pub(crate) struct Part {
    /// The part's position in the MIME tree, such as `1.2`.
    pub(crate) id: String,
    pub(crate) file_name: String,
    /// The media type in lower case, without parameters.
    pub(crate) media_type: String,
    pub(crate) content_id: String,
    pub(crate) is_inline: bool,
    pub(crate) content: Vec<u8>,
}

#[derive(Default)]
pub(crate) struct Message {
    /// Header field names and unfolded values as they were sent, in order.
    pub(crate) fields: Vec<(String, String)>,
    pub(crate) contacts: Contacts,
    pub(crate) subject: String,
    pub(crate) message_id: String,
    pub(crate) date_ms: Option<u64>,
    pub(crate) text: String,
    pub(crate) html: String,
    pub(crate) parts: Vec<Part>,
    /// Whether a limit kept some of the content from being decoded.
    pub(crate) is_incomplete: bool,
    parts_seen: usize,
}

impl Message {
    /// Decodes as much of a raw message as possible. Never fails, because the inbox must show
    /// malformed mail too.
    pub(crate) fn parse(raw: &[u8]) -> Message {
        let mut message = Message::default();
        let (header, _) = split_header(raw);
        if let Some(parsed) = MessageParser::new().parse_headers(header) {
            let text = |start: u32, end: u32| {
                let bytes = header.get(start as usize..end as usize).unwrap_or_default();
                let unfolded = String::from_utf8_lossy(bytes).replace(['\r', '\n'], "");
                unfolded.trim().to_owned()
            };
            for field in parsed.headers() {
                let name = text(field.offset_field(), field.offset_start());
                let value = text(field.offset_start(), field.offset_end());
                message
                    .fields
                    .push((name.trim_end_matches([':', ' ']).to_owned(), value));
            }
            message.contacts = Contacts {
                from: contacts(parsed.from()),
                to: contacts(parsed.to()),
                cc: contacts(parsed.cc()),
                bcc: contacts(parsed.bcc()),
                reply_to: contacts(parsed.reply_to()),
            };
            message.subject = parsed.subject().unwrap_or_default().to_owned();
            message.message_id = parsed.message_id().unwrap_or_default().to_owned();
            let date = parsed.date().filter(|date| date.is_valid());
            message.date_ms = date.and_then(|date| u64::try_from(date.to_timestamp() * 1000).ok());
        }
        message.decode_entity(raw, "", 0);
        message
    }

    /// The value of the first field with this name, or an empty string.
    pub(crate) fn header_value(&self, name: &str) -> &str {
        let found = self
            .fields
            .iter()
            .find(|field| field.0.eq_ignore_ascii_case(name));
        found.map_or("", |field| field.1.as_str())
    }

    /// The `id` clause of the topmost Received field.
    pub(crate) fn queue_id(&self) -> Option<&str> {
        // Search the Received field from its end, because the HELO name at its start is chosen by
        // the client.
        let (_, rest) = self.header_value("Received").rsplit_once(" with ")?;
        let (_, rest) = rest.split_once(" id ")?;
        rest.split([' ', '\t', ';']).next()
    }

    /// The text body, or else the text of the HTML body.
    pub(crate) fn plain_text(&self) -> String {
        if self.text.is_empty() {
            html_to_text(&self.html)
        } else {
            self.text.clone()
        }
    }

    fn decode_entity(&mut self, entity: &[u8], id: &str, depth: usize) {
        self.parts_seen += 1;
        let (mut header, body) = split_header(entity);
        if depth > 0 && header.len() > PART_HEADER_BYTES_MAX {
            header = &header[..PART_HEADER_BYTES_MAX];
            self.is_incomplete = true;
        }
        let parsed = MessageParser::new().parse_headers(header);
        let fields = parsed.as_ref();
        let content_type = fields.and_then(|fields| fields.content_type());
        let parameter = |name: &str| content_type.and_then(|found| found.attribute(name));
        let media_type = content_type.map_or("text/plain".to_owned(), |found| {
            let subtype = found.subtype().unwrap_or_default();
            format!("{}/{subtype}", found.ctype()).to_ascii_lowercase()
        });
        if media_type.starts_with("multipart/")
            && let Some(boundary) = parameter("boundary")
            && self.decode_child_parts(body, boundary, id, depth)
        {
            return;
        }

        let encoding = fields.and_then(|fields| fields.content_transfer_encoding());
        let decoded = match encoding.map(str::to_ascii_lowercase).as_deref() {
            Some("base64") => base64_decode(body),
            Some("quoted-printable") => quoted_printable_decode(body),
            _ => None,
        };
        let content = decoded.unwrap_or_else(|| body.to_vec());
        let file_name = fields.and_then(|fields| fields.attachment_name());
        let content_id = fields.and_then(|fields| fields.content_id());
        let disposition = fields.and_then(|fields| fields.content_disposition());
        let is_attached = disposition.is_some_and(|found| found.is_attachment());
        let is_body = !is_attached && file_name.is_none();
        let text = || match parameter("charset").and_then(|name| charset_decoder(name.as_bytes())) {
            Some(decode) => decode(&content),
            None => String::from_utf8_lossy(&content).into_owned(),
        };
        if is_body && media_type == "text/html" && self.html.is_empty() {
            self.html = text();
        } else if is_body && media_type == "text/plain" {
            if !self.text.is_empty() {
                self.text.push('\n');
            }
            self.text.push_str(&text());
        } else {
            self.parts.push(Part {
                id: if id.is_empty() { "0" } else { id }.to_owned(),
                file_name: file_name.unwrap_or_default().to_owned(),
                media_type,
                content_id: content_id.unwrap_or_default().to_owned(),
                is_inline: !is_attached && content_id.is_some(),
                content,
            });
        }
    }

    /// Decodes the child parts of a multipart. Returns false if the multipart cannot be split, in
    /// which case it counts as one attachment.
    fn decode_child_parts(&mut self, body: &[u8], boundary: &str, id: &str, depth: usize) -> bool {
        if depth == MULTIPART_DEPTH_MAX {
            self.is_incomplete = true;
            return false;
        }
        let children = split_multipart(body, boundary.as_bytes());
        let separator = if id.is_empty() { "" } else { "." };
        for (at, child) in children.iter().enumerate() {
            if self.parts_seen >= PARTS_MAX {
                self.is_incomplete = true;
                break;
            }
            self.decode_entity(child, &format!("{id}{separator}{}", at + 1), depth + 1);
        }
        !children.is_empty()
    }
}

fn contacts(field: Option<&Address<'_>>) -> Vec<Contact> {
    let Some(field) = field else {
        return Vec::new();
    };
    let parse_contacts = field
        .iter()
        .take(ADDRESSES_PER_FIELD_MAX)
        .map(|one| Contact {
            name: one.name().unwrap_or_default().to_owned(),
            address: one.address().unwrap_or_default().to_owned(),
        });
    parse_contacts.collect()
}

/// Splits a MIME entity into header and body after the first empty line.
fn split_header(entity: &[u8]) -> (&[u8], &[u8]) {
    let mut at = 0;
    for line in entity.split_inclusive(|byte| *byte == b'\n') {
        at += line.len();
        if matches!(line, b"\n" | b"\r\n") {
            break;
        }
    }
    entity.split_at(at)
}

/// Splits a multipart body into its parts. The line break before a boundary belongs to the boundary
/// (RFC 2046 section 5.1.1).
fn split_multipart<'a>(body: &'a [u8], boundary: &[u8]) -> Vec<&'a [u8]> {
    let mut parts = Vec::new();
    let mut start: Option<usize> = None;
    let mut at = 0;
    for line in body.split_inclusive(|byte| *byte == b'\n') {
        let rest = line
            .strip_prefix(b"--")
            .and_then(|rest| rest.strip_prefix(boundary));
        if let Some(end @ (b"" | b"--")) = rest.map(<[u8]>::trim_ascii_end) {
            if let Some(start) = start {
                let part = &body[start..at];
                let part = part.strip_suffix(b"\n").unwrap_or(part);
                parts.push(part.strip_suffix(b"\r").unwrap_or(part));
            }
            if !end.is_empty() || parts.len() > PARTS_MAX {
                return parts;
            }
            start = Some(at + line.len());
        }
        at += line.len();
    }
    parts.extend(start.map(|start| &body[start..]));
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nesting_and_part_counts_are_bounded() {
        let attached = "Content-Type: message/rfc822\r\n\r\n".repeat(50_000);
        assert_eq!(Message::parse(attached.as_bytes()).parts.len(), 1);

        let level = |n: usize| format!("Content-Type: multipart/mixed; boundary=b{n}\n\n--b{n}\n");
        let deep: Vec<String> = (0..2000).map(level).collect();
        let message = Message::parse(deep.concat().as_bytes());
        assert!(message.is_incomplete && message.parts.len() == 1);

        let wide = level(0) + "Content-Type: a/b\n\nx\n--b0\n".repeat(2000).as_str();
        let message = Message::parse(wide.as_bytes());
        assert!(message.is_incomplete && message.parts.len() < PARTS_MAX);
    }

    #[test]
    fn part_headers_and_address_lists_are_bounded() {
        let to = "a@example.com,".repeat(2 * ADDRESSES_PER_FIELD_MAX);
        let fields = "X: y\n".repeat(PART_HEADER_BYTES_MAX);
        let raw =
            format!("To: {to}\nContent-Type: multipart/mixed; boundary=b\n\n--b\n{fields}\ntext");
        let message = Message::parse(raw.as_bytes());
        assert_eq!(message.contacts.to.len(), ADDRESSES_PER_FIELD_MAX);
        assert!(message.is_incomplete);
        assert_eq!(message.text, "text");
    }
}
