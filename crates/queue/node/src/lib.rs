//! The queue node: durable append, lease and settle, built on raft-rs, an on-disk log, a row store
//! and gRPC.
//!
//! **Durability:** an append is acknowledged only when its entry is committed, that is, fsynced on
//! a majority of the shard's replicas. From then on, a replicated shard survives the loss of any
//! one machine without losing the message.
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
//! * `leader` (crate): decisions before the log. `queue::apply` runs after it.
//! * `replica` (crate): one replica of a Raft group, with its rows, snapshots and their encodings.
//! * `wal` (crate): the log on disk.
//! * `run`: startup and shutdown. `runtime`: the threads.
//! * `serve`: the gRPC services. `peer`: the streams to other replicas.
//! * `config_broadcaster`: serves the applied config documents to watching nodes.
//! * [`identity`]: the identity of the data directory, and cluster bootstrap.
//! * [`salvage`]: extracts mail from a node that no longer starts.

mod allocation;
mod caller;
mod cluster_view;
pub mod config;
mod config_broadcaster;
mod describe;
mod digests;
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
mod warm_up;

pub use crate::history_service::{HistoryChannels, HistoryRetentionSettings};
pub use config::{BootstrapMode, Config, DEFAULT_UPGRADE_DELAY, Error, LogRetention};
pub use describe::{COUNTERS, describe_metrics};
pub use leader::{DsnSettings, OwnMailRoute, OwnMailRouter};
pub use resource::DsnSenderDomains;
pub use run::run;
