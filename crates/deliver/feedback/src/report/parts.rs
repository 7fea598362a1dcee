//! Splits a bounce or complaint into its MIME parts.
//!
//! `mail-parser` parses header fields and decodes bodies. Multiparts are split here because
//! `mail-parser` recurses into attached messages without a depth limit, and the input is untrusted.

use mail_parser::decoders::base64::base64_decode;
use mail_parser::decoders::quoted_printable::quoted_printable_decode;
use mail_parser::{HeaderName, MessageParser, MimeHeaders};

/// Maximum multipart nesting depth. A bounce or complaint has one level, and gateways add another.
const MULTIPART_DEPTH_MAX: usize = 3;
/// Maximum parts read per multipart. A standard bounce or complaint has three.
const PARTS_PER_MULTIPART_MAX: usize = 8;

/// A block of header fields.
#[derive(Default)]
pub(super) struct HeaderFields {
    /// Names and raw values. Only Subject is decoded.
    pub(super) all: Vec<(String, String)>,
    media_type: String,
    boundary: Option<String>,
}

impl HeaderFields {
    /// Parses the header fields in `text`, up to the first empty line.
    pub(super) fn parse(text: &str) -> HeaderFields {
        let block = format!("{}\n\n", split_header_and_body(text).0);
        let parser = MessageParser::new()
            .with_mime_headers()
            .header_text(HeaderName::Subject)
            .default_header_raw();
        let mut fields = HeaderFields::default();
        let Some(message) = parser.parse_headers(block.as_bytes()) else {
            return fields;
        };
        for header in message.headers() {
            let value = header.value.as_text().unwrap_or_default();
            fields
                .all
                .push((header.name().to_owned(), value.to_owned()));
        }
        if let Some(found) = message.content_type() {
            let subtype = found.subtype().unwrap_or_default();
            fields.media_type = format!("{}/{subtype}", found.ctype()).to_ascii_lowercase();
            fields.boundary = found.attribute("boundary").map(str::to_owned);
        }
        fields
    }

    /// The values of all fields of this name.
    pub(super) fn get_all(&self, name: &'static str) -> impl Iterator<Item = &str> {
        let named = self
            .all
            .iter()
            .filter(move |field| field.0.eq_ignore_ascii_case(name));
        named.map(|field| field.1.as_str())
    }

    /// Returns the value of the first field with this name, or an empty string.
    pub(super) fn get(&self, name: &'static str) -> &str {
        self.get_all(name).next().unwrap_or_default()
    }
}

/// A leaf (non-multipart) MIME part.
pub(super) struct MimePart {
    /// The part's media type in lower case, such as `text/plain`.
    pub(super) media_type: String,
    /// The part's decoded body, with LF line endings.
    pub(super) text: String,
}

/// Returns the header and leaf parts of a possibly truncated message. An attached message is one
/// part.
pub(super) fn split_into_mime_parts(message: &[u8]) -> (HeaderFields, Vec<MimePart>) {
    let (text, mut found) = (to_text_with_lf_endings(message), Vec::new());
    collect_leaf_parts(&text, 0, &mut found);
    (HeaderFields::parse(&text), found)
}

fn collect_leaf_parts(entity: &str, depth: usize, found: &mut Vec<MimePart>) {
    let (header, body) = split_header_and_body(entity);
    let fields = HeaderFields::parse(header);
    let mut media_type = fields.media_type.clone();
    if media_type.starts_with("multipart/") && depth < MULTIPART_DEPTH_MAX {
        let boundary = fields.boundary.as_deref();
        let parts = boundary.map_or_else(Vec::new, |boundary| split_multipart(body, boundary));
        for part in parts.iter().take(PARTS_PER_MULTIPART_MAX) {
            collect_leaf_parts(part, depth + 1, found);
        }
        if !parts.is_empty() {
            return;
        }
        // The boundary is missing or wrong, but the text may still be readable.
        media_type.clear();
    }
    if media_type.is_empty() {
        media_type = "text/plain".into();
    }
    let decoded = match fields
        .get("Content-Transfer-Encoding")
        .to_ascii_lowercase()
        .as_str()
    {
        "base64" => base64_decode(body.as_bytes()),
        "quoted-printable" => quoted_printable_decode(body.as_bytes()),
        _ => None,
    };
    let text = to_text_with_lf_endings(decoded.as_deref().unwrap_or(body.as_bytes()));
    found.push(MimePart { media_type, text });
}

/// Splits a multipart body at `boundary` (RFC 2046 section 5.1.1).
fn split_multipart<'a>(body: &'a str, boundary: &str) -> Vec<&'a str> {
    let mut parts = Vec::new();
    let mut start: Option<usize> = None;
    let mut at = 0;
    for line in body.split_inclusive('\n') {
        let rest = line
            .strip_prefix("--")
            .and_then(|rest| rest.strip_prefix(boundary));
        if let Some(end @ ("" | "--")) = rest.map(str::trim_end) {
            parts.extend(start.map(|start| &body[start..at]));
            if end == "--" {
                return parts;
            }
            start = Some(at + line.len());
        }
        at += line.len();
    }
    parts.extend(start.map(|start| &body[start..]));
    parts
}

fn split_header_and_body(text: &str) -> (&str, &str) {
    match text.strip_prefix('\n') {
        Some(body) => ("", body),
        None => text.split_once("\n\n").unwrap_or((text, "")),
    }
}

fn to_text_with_lf_endings(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).replace("\r\n", "\n")
}
