//! A queue node: append, lease and settle, durably. raft-rs, a log on disk, metadata, gRPC.
//!
//! **The instant of responsibility**: an Append is answered when its entry is committed, which means fsynced on a
//! majority of the shard's replicas. From then on no single machine's death loses the mail.
//!
//! ```text
//!           serve/ (gRPC)            peer (replicas)
//!              │    ▲                   │    ▲
//!              ▼    │                   ▼    │
//!  state thread: leader ──proposals─► Raft thread: replica ──tasks─► log thread: wal
//!                apply  ◄─committed──                 ◄─persisted──
//!                  │
//!                rows (fjall, flushed every 2 s; the log is their write-ahead log)
//! ```
//!
//! * `leader`: what a leader decides before the log; `queue::apply` is what comes after it.
//! * `replica`: one Raft group's replica, its rows and snapshots, and their octets; `wal`: the log on disk.
//! * `run`: start and end; `runtime`: the threads; `serve`: the services; `peer`: the streams to other replicas.
//! * `config_broadcaster`: documents as applied here, for the nodes that watch them.
//! * [`identity`]: whose disk this is, and first start. [`salvage`]: what can be read of a node that does not start.

mod allocation;
pub mod config;
mod config_broadcaster;
mod describe;
mod digests;
mod directory;
pub mod event;
mod history_service;
pub mod identity;
mod listeners;
mod mailbox;
mod peer;
mod recipient_quota;
mod run;
mod runtime;
pub mod salvage;
mod serve;

pub use crate::history_service::{HistoryConfig, HistorySettings};
pub use config::{Config, Error, InitialState, Retention, UPGRADE_AFTER};
pub use describe::{COUNTERS, describe_metrics};
pub use leader::ReportSettings;
pub use resource::DsnSenderDomains;
pub use run::run;
