//! A milter's changes to the sender and the recipients.

use message::{DsnNotifyFlags, Mailbox, RecipientDsnParams, ReversePath};

use crate::sanitize;
use crate::types::Error;

/// One change to the envelope.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum EnvelopeChange {
    /// Replaces the sender.
    Sender(ReversePath),
    /// Adds a recipient.
    AddRecipient(Mailbox, RecipientDsnParams),
    /// Deletes a recipient, if the message has it.
    DeleteRecipient(Mailbox),
}

impl EnvelopeChange {
    pub(crate) fn parse_sender(path: &[u8]) -> Result<EnvelopeChange, Error> {
        let sender = address_of(path).and_then(|text| ReversePath::parse(text, true).ok());
        sender
            .map(EnvelopeChange::Sender)
            .ok_or_else(|| Error::Address("sender", sanitize::sanitize_reason(path)))
    }

    /// Of the ESMTP `parameters`, only a valid NOTIFY or ORCPT counts (RFC 3461 section 4).
    pub(crate) fn parse_addition(path: &[u8], parameters: &[u8]) -> Result<EnvelopeChange, Error> {
        let invalid = || Error::Address("recipient", sanitize::sanitize_reason(path));
        let recipient = parse_mailbox(path).ok_or_else(invalid)?;
        let mut dsn = RecipientDsnParams::default();
        let parameters = str::from_utf8(parameters).unwrap_or_default();
        for parameter in parameters.split_ascii_whitespace() {
            let (keyword, value) = parameter.split_once('=').unwrap_or_default();
            if keyword.eq_ignore_ascii_case("NOTIFY") {
                dsn.notify = DsnNotifyFlags::parse(value);
            } else if keyword.eq_ignore_ascii_case("ORCPT") {
                dsn.original = RecipientDsnParams::parse_orcpt(value).unwrap_or_default();
            }
        }
        Ok(EnvelopeChange::AddRecipient(recipient, dsn))
    }

    /// Returns `None` for an invalid address, which cannot be one of the recipients.
    pub(crate) fn parse_deletion(path: &[u8]) -> Option<EnvelopeChange> {
        parse_mailbox(path).map(EnvelopeChange::DeleteRecipient)
    }
}

fn parse_mailbox(path: &[u8]) -> Option<Mailbox> {
    Mailbox::parse(address_of(path)?, true).ok()
}

/// Removes the angle brackets, which many milters leave out.
fn address_of(path: &[u8]) -> Option<&str> {
    let text = str::from_utf8(path).ok()?.trim_ascii();
    let inner = text.strip_prefix('<').and_then(|it| it.strip_suffix('>'));
    Some(inner.unwrap_or(text))
}
