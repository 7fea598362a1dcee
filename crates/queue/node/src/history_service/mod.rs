//! The history as part of a queue node: it records events, answers queries, and keeps the copies of
//! replicas complete.
//!
//! * `handle`: what the node's threads call; `start`: where each shard's history begins.
//! * `service`: the gRPC service History.
//! * `budget`: retention, the share of the disk, and metrics; `clock`: the time by which events
//!   expire.
//! * `backfill`: fills gaps from other nodes; `handover`: keeps a former replica's history until
//!   the others have it.
//!
//! Mail never waits for any of this, and no failure here stops the node.

mod backfill;
mod budget;
mod clock;
mod handle;
mod handover;
mod peers;
mod service;
mod start;
mod upkeep;

pub use budget::Disk;
pub use handle::{History, HistoryConfig, HistorySettings};
