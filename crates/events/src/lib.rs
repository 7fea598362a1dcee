//! What happened to mail: events, and the questions that can be asked about them.
//!
//! `queue::apply` derives events from committed entries, so every replica has the same ones under the same ids.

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

pub use event::{Acceptance, Attempt, Detail, Event, EventId, Feedback, Gap, Kind, Reason};
pub use filter::{Filter, trim_angle_brackets};
pub use ledger::Ledger;
pub use redirect::note_redirect;
pub use report::{
    Counter, Counts, Dimension, DomainPartition, LatencyHistogram, ReportQuery, Table,
};
