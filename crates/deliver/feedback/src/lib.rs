//! Handles late bounces and complaints that arrive by mail at a signed return path.
//!
//! A delivery node calls [`ReturnPathService::sign`] for the envelope sender of outgoing mail, and
//! passes returned mail to [`ReturnPathService::process_returned_mail`]. `address`, `report`,
//! `redaction` and `original` are pure; the other modules call the queue.

mod address;
#[cfg(test)]
mod corpus_tests;
#[cfg(test)]
mod matching_tests;
mod original;
mod receive;
mod record;
mod redaction;
mod report;
mod return_paths;

pub use receive::{FeedbackDisposition, FeedbackMessage, ReceiveError};
pub use report::REPORT_BYTES_MAX;
pub use return_paths::ReturnPathService;
