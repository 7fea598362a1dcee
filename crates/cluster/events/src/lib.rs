//! Mail history events, with filters, timelines and aggregate reports over them.
//!
//! `queue::apply_event` derives events from committed log entries, so every replica has the same
//! events with the same ids.

mod error;
mod event;
mod filter;
mod json;
mod labels;
mod lazy_json;
mod ledger;
mod names;
mod provider;
pub mod queued;
mod redirect;
mod report;
mod schema;
pub mod text;
mod timeline;
pub mod varint;
mod wire;

pub use error::{ParseError, RecipientNotQueuedError};
pub use event::{
    AcceptanceDetails, BounceOrComplaint, DeliveryAttempt, Event, EventDetail, EventId, EventKind,
    HistoryGap,
};
pub use filter::{EventFilter, trim_angle_brackets};
pub use labels::EventLabels;
pub use lazy_json::LazyJson;
pub use ledger::ReplayedQueueState;
pub use message::Reason;
pub use names::parse_reported_id;
pub use redirect::append_redirect_note;
pub use report::{
    CounterId, DomainPartition, EventCounts, LatencyHistogram, OTHER_TAGS_KEY, ReportDimension,
    ReportQuery, ReportTable,
};
pub use schema::SendOptionsJson;
pub use timeline::{OTHER_TENANTS_NOTE, RecipientTrace, Timeline};
pub use wire::{decode_events, encode_events};
