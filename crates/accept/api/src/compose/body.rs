//! The MIME structure of a message. A multipart that is not needed is left out.
//!
//! ```text
//! multipart/mixed
//! ├─ multipart/alternative
//! │  ├─ text/plain
//! │  ├─ other alternatives, such as AMP
//! │  ├─ multipart/related
//! │  │  ├─ text/html
//! │  │  └─ inline images
//! │  └─ text/calendar
//! └─ attachments
//! ```

use bytes::Bytes;

use super::attachment::Attachment;
use super::content_type::ContentType;
use super::transfer::Output;
use crate::context::Context;
use crate::error::ApiError;
use crate::limits::{ALTERNATIVES_MAX, ATTACHMENTS_MAX};

/// Maximum bytes of a calendar's method. The longest standard one has 14.
const CALENDAR_METHOD_BYTES_MAX: usize = 64;

/// The content of a message.
#[derive(Clone, Debug, Default)]
pub struct Body<'a> {
    /// The plain text.
    pub text: Option<&'a str>,
    /// The HTML.
    pub html: Option<&'a str>,
    /// Other forms of the same content.
    pub alternatives: Vec<Alternative<'a>>,
    /// Attachments and inline images.
    pub attachments: Vec<Attachment<'a>>,
    /// The field of the request to name if there is no content.
    pub field: String,
}

/// A form of the content other than plain text and HTML.
#[derive(Clone, Debug)]
pub struct Alternative<'a> {
    /// A `text/` media type with any parameters.
    pub content_type: &'a str,
    /// The content.
    pub text: &'a str,
    /// The field of the request that it came from.
    pub field: String,
}

/// A body with its MIME header fields. Clones share the content.
#[derive(Clone, Debug)]
pub struct EncodedBody {
    pub(super) pieces: Vec<Bytes>,
}

enum Part<'a> {
    /// The complete Content-Type field, and the text.
    Text(Vec<u8>, &'a str),
    File(&'a Attachment<'a>),
    /// The subtype, which occurs once in a message, and the parts.
    Multipart(&'static str, Vec<Part<'a>>),
}

impl Body<'_> {
    /// Validates and encodes the body.
    ///
    /// # Errors
    /// Fails if there is no content, or if a part is invalid.
    pub fn encode(&self, context: &Context) -> Result<EncodedBody, ApiError> {
        let mut output = Output::default();
        output.put(b"MIME-Version: 1.0\r\n");
        self.structure()?.write(context.random, &mut output)?;
        Ok(EncodedBody {
            pieces: output.finish(),
        })
    }

    fn structure(&self) -> Result<Part<'_>, ApiError> {
        let too_many = |max: usize, what: &str, field: &str| {
            ApiError::invalid(format!("a message can have at most {max} {what}")).at(field)
        };
        if let Some(extra) = self.attachments.get(ATTACHMENTS_MAX) {
            return Err(too_many(ATTACHMENTS_MAX, "attachments", &extra.field));
        }
        if let Some(extra) = self.alternatives.get(ALTERNATIVES_MAX) {
            return Err(too_many(ALTERNATIVES_MAX, "alternatives", &extra.field));
        }
        // Libraries send an empty string for a missing form, and mail clients would show it.
        let (text, html) = match (self.text, self.html) {
            (Some(text), Some("")) => (Some(text), None),
            (Some(""), Some(html)) => (None, Some(html)),
            both => both,
        };
        let (embedded, attached): (Vec<_>, Vec<_>) = (self.attachments.iter())
            .partition(|attachment| html.is_some() && attachment.is_embedded());

        // Mail clients show the last form that they understand.
        let (mut forms, mut calendars) = (Vec::new(), Vec::new());
        if let Some(text) = text {
            let field = b"Content-Type: text/plain; charset=utf-8\r\n";
            forms.push(Part::Text(field.into(), text));
        }
        for alternative in &self.alternatives {
            let content_type = alternative.parse_content_type();
            let content_type = content_type.map_err(|error| error.at(&alternative.field))?;
            let mut field = Vec::new();
            content_type.write(&mut field);
            if content_type.essence == "text/calendar" {
                calendars.push(Part::Text(field, alternative.text));
            } else {
                forms.push(Part::Text(field, alternative.text));
            }
        }
        if let Some(html) = html {
            let field = b"Content-Type: text/html; charset=utf-8\r\n";
            let mut related = vec![Part::Text(field.into(), html)];
            related.extend(embedded.into_iter().map(Part::File));
            forms.extend(Part::group("related", related));
        }
        forms.append(&mut calendars);

        let readable = Part::group("alternative", forms);
        if attached.is_empty() {
            let message = "the message has no content; add text, HTML or an attachment";
            return readable.ok_or_else(|| ApiError::invalid(message).at(&self.field));
        }
        let files = attached.into_iter().map(Part::File);
        let parts = readable.into_iter().chain(files).collect();
        Ok(Part::Multipart("mixed", parts))
    }
}

impl Alternative<'_> {
    fn parse_content_type(&self) -> Result<ContentType, ApiError> {
        let mut content_type = ContentType::parse(self.content_type)?;
        if !content_type.essence.starts_with("text/") {
            return Err(ApiError::invalid(
                "an alternative must have a text/ content type; send other types as attachments",
            ));
        }
        content_type.set("charset", "utf-8");
        // Mail clients treat a calendar as an invitation only if its type repeats the method.
        if content_type.essence == "text/calendar" && !content_type.has("method") {
            let method = self.text.lines().find_map(|it| it.strip_prefix("METHOD:"));
            if let Some(method) = method
                && (1..=CALENDAR_METHOD_BYTES_MAX).contains(&method.len())
                && super::field::is_token(method)
            {
                content_type.set("method", method);
            }
        }
        Ok(content_type)
    }
}

impl<'a> Part<'a> {
    /// Returns a multipart if there are several parts, or else the only one.
    fn group(subtype: &'static str, mut parts: Vec<Part<'a>>) -> Option<Part<'a>> {
        if parts.len() > 1 {
            Some(Part::Multipart(subtype, parts))
        } else {
            parts.pop()
        }
    }

    fn write(&self, random: u128, output: &mut Output) -> Result<(), ApiError> {
        match self {
            Part::Text(content_type, text) => {
                output.put(content_type);
                output.write_text(text);
            }
            Part::File(file) => file.write(output).map_err(|error| error.at(&file.field))?,
            Part::Multipart(subtype, parts) => {
                // `=_` occurs in neither base64 nor quoted-printable.
                let boundary = format!("=_{subtype}_{random:032x}");
                let root = match *subtype {
                    "related" => " type=\"text/html\";",
                    _ => "",
                };
                let field = format!(
                    "Content-Type: multipart/{subtype};{root}\r\n boundary=\"{boundary}\"\r\n"
                );
                output.put(field.as_bytes());
                // The first delimiter's leading line ending is also the header's blank line.
                let delimiter = format!("\r\n--{boundary}");
                for part in parts {
                    output.put(delimiter.as_bytes());
                    output.put(b"\r\n");
                    part.write(random, output)?;
                }
                output.put(delimiter.as_bytes());
                output.put(b"--");
            }
        }
        Ok(())
    }
}
