//! Queries of the mail event history. They run on the caller's thread, on a snapshot of the shards.

mod cancellation;
mod cursor;
mod find;
mod matrix;
mod report;
mod shared_labels;
mod source;
mod tag_report;

pub use cancellation::{CancelOnDrop, Cancellation};
pub use cursor::{cursor_at_time, export_events, read_page};
pub use find::find_newest_events;
pub use report::compute_report;
#[cfg(test)]
pub use shared_labels::SharedLabels;
pub use source::QueryError;
