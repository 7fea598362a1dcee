//! Mail history events, with filters and aggregate reports over them.
//!
//! `queue::apply` derives events from committed log entries, so every replica has the same events
//! with the same ids.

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

pub use error::{ParseError, UnmatchedEvent};
pub use event::{Acceptance, Attempt, Detail, Event, EventId, Feedback, Gap, Kind};
pub use filter::{Filter, trim_angle_brackets};
pub use ledger::Ledger;
pub use message::Reason;
pub use redirect::append_redirect_note;
pub use report::{
    Counter, Counts, Dimension, DomainPartition, LatencyHistogram, ReportQuery, Table,
};
