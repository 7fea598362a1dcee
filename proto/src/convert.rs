//! Converts body digests and DSN parameters between `mail` types and wire types, and derives
//! values from wire types.

use bytes::Bytes;
use message::{
    BodyDigest, Digest, DsnNotifyFlags, MessageDsnParams, PrependedHeaderDigest,
    RecipientDsnParams, ReturnContent,
};

use crate::v1;

/// Returns the expected digest of a leased message's body, or `None` if a digest is not 16 bytes
/// long.
pub fn body_digest(message: &v1::HandoutMessage) -> Option<BodyDigest> {
    let head = match &message.head {
        Some(head) => Some(PrependedHeaderDigest {
            size: head.size,
            digest: Digest::from_slice(&head.digest)?,
        }),
        None => None,
    };
    let content = Digest::from_slice(&message.digest)?;
    Some(BodyDigest { head, content })
}

impl v1::HandoutMessage {
    /// Returns the Unix time in ms from which the message's delay counts: its arrival or, if it was
    /// scheduled, its send time.
    pub fn waiting_since_ms(&self) -> u64 {
        self.arrived_ms.max(self.send_at_ms)
    }
}

impl v1::ItemSummary {
    /// Like [`v1::HandoutMessage::waiting_since_ms`]. It lies in the future for scheduled mail.
    pub fn waiting_since_ms(&self) -> u64 {
        self.arrived_ms.max(self.send_at_ms)
    }
}

impl From<&PrependedHeaderDigest> for v1::HeadDigest {
    fn from(head: &PrependedHeaderDigest) -> v1::HeadDigest {
        v1::HeadDigest {
            size: head.size,
            digest: Bytes::copy_from_slice(&head.digest.0),
        }
    }
}

impl From<&MessageDsnParams> for v1::MessageDsn {
    fn from(dsn: &MessageDsnParams) -> v1::MessageDsn {
        let returned = match dsn.returned {
            None => v1::Returned::Unspecified,
            Some(ReturnContent::Whole) => v1::Returned::Whole,
            Some(ReturnContent::Header) => v1::Returned::Header,
        };
        v1::MessageDsn {
            returned: returned.into(),
            envid: dsn.envid.clone(),
        }
    }
}

impl From<&v1::MessageDsn> for MessageDsnParams {
    fn from(dsn: &v1::MessageDsn) -> MessageDsnParams {
        let returned = match dsn.returned() {
            v1::Returned::Unspecified => None,
            v1::Returned::Whole => Some(ReturnContent::Whole),
            v1::Returned::Header => Some(ReturnContent::Header),
        };
        let envid = dsn.envid.clone();
        MessageDsnParams { returned, envid }
    }
}

impl From<&RecipientDsnParams> for v1::RecipientDsn {
    fn from(dsn: &RecipientDsnParams) -> v1::RecipientDsn {
        let notify = dsn.notify.unwrap_or_default();
        v1::RecipientDsn {
            notify: dsn.notify.is_some(),
            success: notify.success,
            failure: notify.failure,
            delay: notify.delay,
            original: dsn.original.clone(),
        }
    }
}

impl From<&v1::RecipientDsn> for RecipientDsnParams {
    fn from(dsn: &v1::RecipientDsn) -> RecipientDsnParams {
        let notify = DsnNotifyFlags::from([dsn.success, dsn.failure, dsn.delay]);
        RecipientDsnParams {
            notify: dsn.notify.then_some(notify),
            original: dsn.original.clone(),
        }
    }
}
