//! The crate's errors.

use crate::event::Event;

/// Text or bytes that cannot be parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// The text is not an [`EventId`](crate::EventId).
    #[error("{0:?} is not an event id; an id looks like 3-1207-0")]
    EventId(String),
    /// The text is not the name of a [`Dimension`](crate::ReportDimension).
    #[error("a report cannot be grouped by {0:?}; use domain, tenant, class, day or hour")]
    Dimension(String),
    /// The bytes are not an encoded [`Table`](crate::ReportTable).
    #[error(
        "the report is damaged or has an unknown format; use the same version of postroad as the \
         queue nodes"
    )]
    Table,
    /// The number is not an [`EventKind`](crate::EventKind) that this version knows.
    #[error("event kind {0} is unknown to this version; upgrade it")]
    EventKind(u32),
    /// The queue id is not 16 bytes long. Holds the actual length.
    #[error("a queue id has 16 bytes, not {0}")]
    QueueIdLength(usize),
}

/// Error from replaying history events: an event refers to a recipient that is not queued according
/// to the [`Ledger`](crate::ReplayedQueueState).
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error("no queued recipient matches {event:?}")]
pub struct RecipientNotQueuedError {
    pub(crate) event: Box<Event>,
}
