//! Bounce and complaint rates of accounts and sender domains, and holds on their mail.
//!
//! ```text
//! account_events.rs  finds the account that sent the mail of each event
//! counts.rs          one sender's counts, and whether they pass a threshold (pure)
//! tally.rs           decides which events count, and for whom (pure)
//! store.rs           keeps counts, holds and cursors as records
//! monitor.rs         reads the history on one queue node, exports metrics and creates holds
//! ```
//!
//! Edge nodes watch the holds and queue the mail of those senders on hold.
//! `postroad reputation release` ends a hold.

mod account_events;
mod counts;
pub mod monitor;
pub mod store;
mod tally;

pub use account_events::{AccountEventReader, EVENTS_PER_READ_MAX, Principal};
pub use counts::{Counts, SenderCounts};
