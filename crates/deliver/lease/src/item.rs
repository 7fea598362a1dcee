//! The identifier of a queue item, as used in logs, the journal and RPCs.

use std::fmt;

use bytes::Bytes;
use message::Ulid;
use proto::v1;

/// Identifies a queue item: one message to one destination.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ItemId {
    /// The message ID.
    pub message: Ulid,
    /// The item's index among the message's destinations.
    pub number: u32,
}

impl ItemId {
    /// Converts from protobuf. Returns `None` if the reference is absent or its ID is not 16 bytes.
    pub fn from_wire(item: Option<&v1::ItemRef>) -> Option<ItemId> {
        let item = item?;
        let message = Ulid::from_bytes(item.message.as_ref().try_into().ok()?);
        Some(ItemId {
            message,
            number: item.number,
        })
    }

    /// Converts to protobuf.
    pub fn to_wire(self) -> v1::ItemRef {
        v1::ItemRef {
            message: Bytes::copy_from_slice(&self.message.to_bytes()),
            number: self.number,
        }
    }
}

impl fmt::Display for ItemId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.message, self.number)
    }
}

impl fmt::Debug for ItemId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}
