//! Mail history events, with filters and aggregate reports over them.
//!
//! `queue::apply_event` derives events from committed log entries, so every replica has the same
//! events with the same ids.

mod error;
mod event;
mod filter;
mod json;
mod ledger;
mod names;
mod provider;
mod redirect;
mod report;
mod schema;
pub mod varint;
mod wire;

pub use error::{ParseError, RecipientNotQueuedError};
pub use event::{
    AcceptanceDetails, BounceOrComplaint, DeliveryAttempt, Event, EventDetail, EventId, EventKind,
    HistoryGap,
};
pub use filter::{EventFilter, trim_angle_brackets};
pub use ledger::ReplayedQueueState;
pub use message::Reason;
pub use redirect::append_redirect_note;
pub use report::{
    CounterId, DomainPartition, EventCounts, LatencyHistogram, ReportDimension, ReportQuery,
    ReportTable,
};
