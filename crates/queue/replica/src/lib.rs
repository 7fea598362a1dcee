//! One replica of a Raft group: its I/O-free logic, metadata rows, snapshots and their encodings.
//!
//! * [`node`]: a Raft group as a state machine without threads, clock or I/O; [`storage`]: the log
//!   as raft-rs reads it.
//! * [`state`]: rows stored in fjall and flushed every two seconds, with the Raft log as their
//!   write-ahead log.
//! * [`snapshot`]: state transfer to a replica that is too far behind.
//! * [`collect`]: garbage collection of mostly dead segments.
//! * [`wire`]: encoding of commands, rows and Raft messages.
//!
//! Only `node`, `membership`, `storage`, `wire::raft`, `wire::snapshot` and the transport use
//! raft-rs types.

pub mod collect;
mod membership;
pub mod node;
pub mod snapshot;
pub mod state;
pub mod storage;
pub mod trace;
pub mod wire;

pub use membership::lacks_quorum_with_disk_space;
