//! The envelope (RFC 5321 section 2.3.1).

use std::collections::BTreeMap;

use crate::address::{Mailbox, ReversePath};
use crate::notify::{MessageDsnParams, RecipientDsnParams};

/// The sender and recipients of a message, and the SMTP extensions that it requires.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Envelope {
    /// The address to which bounces are sent.
    pub return_path: ReversePath,
    /// The recipients in the order of their RCPT commands, at most
    /// [`crate::limits::RECIPIENTS_PER_MESSAGE_MAX`].
    pub recipients: Vec<Mailbox>,
    /// When receiving, whether the client declared BODY=8BITMIME (RFC 6152). When delivering,
    /// whether the content has non-ASCII bytes.
    pub eight_bit: bool,
    /// When receiving, whether the client declared SMTPUTF8 (RFC 6531). When delivering, whether
    /// the header block requires SMTPUTF8; addresses are checked separately.
    pub smtputf8: bool,
    /// Message-level DSN parameters.
    pub dsn: MessageDsnParams,
    /// DSN parameters of the recipients that have any, keyed by index into `recipients`.
    pub recipient_dsn: BTreeMap<usize, RecipientDsnParams>,
}

impl Envelope {
    /// Creates an envelope with no recipients.
    pub fn new(return_path: ReversePath) -> Envelope {
        Envelope {
            return_path,
            recipients: Vec::new(),
            eight_bit: false,
            smtputf8: false,
            dsn: MessageDsnParams::default(),
            recipient_dsn: BTreeMap::new(),
        }
    }
}
