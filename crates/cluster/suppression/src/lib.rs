//! The suppression list: addresses and domains to which a tenant's mail is not sent. Entries are records in the queue's shards.
//!
//! ```text
//! entry.rs    an entry, its key and its stored form
//! rule.rs     which bounces and complaints make an entry (pure)
//! table.rs    reads and writes entries in the queue
//! checker.rs  what a delivery node asks for each recipient; key_cache.rs is its copy of a shard's keys (pure)
//! file/       import of CSV and JSON, export of CSV (pure)
//! ```

mod checker;
mod entry;
pub mod file;
mod key_cache;
mod rule;
mod table;

pub use checker::{Checker, PendingLookup, ScreenedKeys, Status};
pub use entry::{
    Cause, DAY_MS, Entry, EntryError, RULE_ACTOR, TEXT_BYTES_MAX, automatic_address, clean_text,
    format_time, normalize_address, normalize_tenant,
};
pub use rule::may_auto_suppress;
pub use table::{SuppressionTable, record_feedback};
