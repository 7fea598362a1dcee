//! The mail event history as part of a queue node: it records events, answers queries, and keeps
//! each replica's copy complete.
//!
//! * `handle`: the API for the node's threads; `start`: where each shard's history begins.
//! * `service`: the History gRPC service.
//! * `budget`: retention, the disk space limit, and metrics; `clock`: the time by which events
//!   expire.
//! * `backfill`: copies missing events from other nodes; `handover`: keeps a removed replica's
//!   history until the other replicas have it.
//!
//! Mail never waits for the history, and no failure here stops the node.

mod backfill;
mod budget;
mod clock;
mod handle;
mod handover;
mod maintenance;
mod peers;
mod service;
mod start;

pub use budget::DiskSpace;
pub use handle::{History, HistoryChannels, HistoryRetentionSettings};
