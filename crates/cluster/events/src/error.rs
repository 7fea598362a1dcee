//! The crate's errors.

use crate::event::Event;

/// Text or bytes that cannot be parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// The text is not an [`EventId`](crate::EventId).
    #[error("invalid event ID {0:?}: expected an ID like 3-1207-0")]
    EventId(String),
    /// The text is not the name of a [`Dimension`](crate::ReportDimension).
    #[error("cannot group a report by {0:?}: expected domain, tenant, class, tag, day or hour")]
    Dimension(String),
    /// The bytes are not an encoded [`Table`](crate::ReportTable).
    #[error(
        "the report data is corrupt or has an unknown format; use the same postroad version as \
         the queue nodes"
    )]
    Table,
    /// The number is not an [`EventKind`](crate::EventKind) that this version knows.
    #[error(
        "unknown event kind {0}: this version of postroad does not know this kind of history \
     event; upgrade postroad"
    )]
    EventKind(u32),
    /// The queue id is not 16 bytes long. Holds the actual length.
    #[error("invalid queue ID: expected 16 bytes, got {0}")]
    QueueIdLength(usize),
}

/// Error from replaying history events: an event refers to a recipient that is not queued according
/// to the [`Ledger`](crate::ReplayedQueueState).
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error("no queued recipient matches {event:?}")]
pub struct RecipientNotQueuedError {
    pub(crate) event: Box<Event>,
}
