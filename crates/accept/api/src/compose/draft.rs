//! The envelope and header of a message that is composed from fields.

use std::slice;

use bytes::Bytes;
use message::header::split_fields;
use message::labels::Labels;
use message::limits::HEADER_BYTES_MAX;

use super::body::EncodedBody;
use super::custom_field::CustomField;
use super::field::{write_addresses, write_text, write_verbatim};
use crate::address::Address;
use crate::error::{ApiError, ErrorKind, check_header_text};
use crate::limits::{HEADERS_MAX, SUBJECT_BYTES_MAX};
use crate::outgoing::{Outgoing, distinct_recipients, to_recipients};

/// Fields that a message may have only once (RFC 5322 section 3.6).
const SINGLE_FIELDS: [&str; 4] = ["date", "message-id", "in-reply-to", "references"];

/// Everything about a message but its body.
#[derive(Clone, Debug)]
pub struct Draft {
    /// The author.
    pub from: Address,
    /// The address for the Sender field.
    pub sender: Option<Address>,
    /// Where replies go.
    pub reply_to: Vec<Address>,
    /// The main recipients.
    pub to: Vec<Address>,
    /// The recipients of copies.
    pub cc: Vec<Address>,
    /// The recipients that appear only in the envelope.
    pub bcc: Vec<Address>,
    /// Where bounces go. Defaults to `sender`, or else to `from`.
    pub return_path: Option<Address>,
    /// Tags and metadata.
    pub labels: Labels,
    /// The time before which the message is not sent, in milliseconds since the Unix epoch.
    pub send_at_ms: Option<u64>,
    /// The field of the request to name if there are no recipients or too many.
    pub recipients_field: String,
    /// The encoded Reply-To field, or nothing. It stands in for `reply_to`.
    inherited_reply_to: Bytes,
    /// The encoded Subject field, or nothing.
    subject: Vec<u8>,
    /// The encoded custom fields.
    custom_fields: Vec<u8>,
    custom_field_count: usize,
}

impl Draft {
    /// Creates a draft that has only an author.
    pub fn new(from: Address) -> Draft {
        Draft {
            from,
            sender: None,
            reply_to: Vec::new(),
            to: Vec::new(),
            cc: Vec::new(),
            bcc: Vec::new(),
            return_path: None,
            labels: Labels::default(),
            send_at_ms: None,
            recipients_field: String::new(),
            inherited_reply_to: Bytes::new(),
            subject: Vec::new(),
            custom_fields: Vec::new(),
            custom_field_count: 0,
        }
    }

    /// Sets the subject that the recipient sees.
    ///
    /// # Errors
    /// Fails if it is too long or has a control character.
    pub fn set_subject(&mut self, text: &str, field: &str) -> Result<(), ApiError> {
        check_header_text("subject", text, SUBJECT_BYTES_MAX).map_err(|error| error.at(field))?;
        self.subject.clear();
        write_text("Subject", text, &mut self.subject);
        Ok(())
    }

    /// Like [`Draft::set_subject`], but the recipient sees encoded words (RFC 2047) decoded.
    ///
    /// # Errors
    /// Also fails if the subject cannot be folded.
    pub fn set_encoded_subject(&mut self, text: &str, field: &str) -> Result<(), ApiError> {
        self.set_subject(text, field)?;
        if text.contains("=?") {
            self.subject.clear();
            write_verbatim("Subject", text, &mut self.subject).map_err(|error| error.at(field))?;
        }
        Ok(())
    }

    /// Encodes the Reply-To field for [`Draft::inherit_reply_to`].
    pub(crate) fn encode_reply_to(addresses: &[Address]) -> Bytes {
        let mut field = Vec::new();
        write_addresses("Reply-To", addresses, &mut field);
        field.into()
    }

    /// Sets a Reply-To field that other messages have too.
    pub(crate) fn inherit_reply_to(&mut self, field: &Bytes) {
        debug_assert!(self.reply_to.is_empty());
        self.inherited_reply_to = field.clone();
    }

    /// Adds a custom header field. An ASCII value is written as it is.
    ///
    /// # Errors
    /// Fails if the name is invalid or reserved, if the value has a control character, or if a
    /// limit is exceeded.
    pub fn add_header(&mut self, name: &str, value: &str, field: &str) -> Result<(), ApiError> {
        let encoded = CustomField::encode(name, value).map_err(|error| error.at(field))?;
        self.add_field(&encoded).map_err(|error| error.at(field))
    }

    /// Adds a custom field that other messages may have too.
    pub(crate) fn add_field(&mut self, field: &CustomField<'_>) -> Result<(), ApiError> {
        if self.custom_field_count == HEADERS_MAX {
            return Err(ApiError::invalid(format!(
                "a message can have at most {HEADERS_MAX} custom headers"
            )));
        }
        let name = field.name();
        if SINGLE_FIELDS.iter().any(|it| it.eq_ignore_ascii_case(name))
            && split_fields(&self.custom_fields).any(|field| field.has_name(name.as_bytes()))
        {
            return Err(ApiError::invalid(format!(
                "a message can have only one {name} header"
            )));
        }
        self.custom_fields.extend_from_slice(field.as_bytes());
        check_header_size(&self.custom_fields)?;
        self.custom_field_count += 1;
        Ok(())
    }

    /// Builds the message. Its first piece of content is its own; `body` shares the others.
    ///
    /// # Errors
    /// Fails if there are no recipients or too many, or if the header is too large.
    pub fn compose(self, body: &EncodedBody) -> Result<Outgoing, ApiError> {
        let mut header = Vec::with_capacity(256 + self.subject.len() + self.custom_fields.len());
        write_addresses("From", slice::from_ref(&self.from), &mut header);
        write_addresses("Sender", self.sender.as_slice(), &mut header);
        write_addresses("Reply-To", &self.reply_to, &mut header);
        header.extend_from_slice(&self.inherited_reply_to);
        write_addresses("To", &self.to, &mut header);
        write_addresses("Cc", &self.cc, &mut header);
        if self.to.is_empty() && self.cc.is_empty() {
            // Spam filters penalize a message that names no recipient.
            header.extend_from_slice(b"To: undisclosed-recipients:;\r\n");
        }
        header.extend_from_slice(&self.subject);
        header.extend_from_slice(&self.custom_fields);
        check_header_size(&header)?;

        let recipients = self.to.into_iter().chain(self.cc).chain(self.bcc);
        let recipients = distinct_recipients(to_recipients(recipients)?)
            .map_err(|error| error.at(self.recipients_field))?;
        let from_field = self.from.field.clone();
        let return_path = self.return_path.or(self.sender).unwrap_or(self.from);
        let body = body.pieces.iter().cloned();
        Ok(Outgoing {
            return_path: return_path.mailbox,
            return_path_field: return_path.field,
            from_field,
            recipients,
            content: std::iter::once(header.into()).chain(body).collect(),
            labels: self.labels,
            send_at_ms: self.send_at_ms,
        })
    }
}

fn check_header_size(header: &[u8]) -> Result<(), ApiError> {
    if header.len() <= HEADER_BYTES_MAX {
        return Ok(());
    }
    let message = format!("the message's header is larger than {HEADER_BYTES_MAX} bytes");
    Err(ApiError::new(ErrorKind::TooLarge, message))
}
