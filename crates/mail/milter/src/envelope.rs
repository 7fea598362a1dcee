//! A milter's changes to the sender and the recipients.

use message::{DsnNotifyFlags, Mailbox, RecipientDsnParams, ReversePath};

use crate::sanitize;

/// One change to the envelope.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum EnvelopeChange {
    /// Replaces the sender.
    Sender(ReversePath),
    /// Adds a recipient.
    AddRecipient(Mailbox, RecipientDsnParams),
    /// Deletes a recipient, if the message has it.
    DeleteRecipient(Mailbox),
    /// The new sender or recipient is not a complete address. Holds it as printable text. This
    /// does not count as a failure, because `FailurePolicy::Accept` would void the verdict.
    InvalidAddress(String),
}

impl EnvelopeChange {
    pub(crate) fn parse_sender(path: &[u8]) -> EnvelopeChange {
        let sender = address_of(path).and_then(|text| ReversePath::parse(text, true).ok());
        sender.map_or_else(|| invalid_address(path), EnvelopeChange::Sender)
    }

    /// Of the ESMTP `parameters`, only a valid NOTIFY or ORCPT counts (RFC 3461 section 4).
    pub(crate) fn parse_addition(path: &[u8], parameters: &[u8]) -> EnvelopeChange {
        let Some(recipient) = parse_mailbox(path) else {
            return invalid_address(path);
        };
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
        EnvelopeChange::AddRecipient(recipient, dsn)
    }

    /// Returns `None` for an invalid address, which cannot be one of the recipients.
    pub(crate) fn parse_deletion(path: &[u8]) -> Option<EnvelopeChange> {
        parse_mailbox(path).map(EnvelopeChange::DeleteRecipient)
    }
}

fn invalid_address(path: &[u8]) -> EnvelopeChange {
    EnvelopeChange::InvalidAddress(sanitize::sanitize_reason(path))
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
