//! The replicated state machine: messages, items, lease sessions, due times; and the retry decision.
//!
//! ```text
//!          append                    lease (grant)
//! (none) ─────────► Waiting{due} ─────────────► Leased{session, token}
//!                     ▲  ▲ │ hold                │   │   │
//!                     │  │ ▼                     │   │   │
//!                     │  Held   session expires ─┘   │   │
//!                     └────────── settle: deferred ──┘   │
//!                                 settle: delivered ─────┴─► (none)
//!                                 settle: failed ─► Settled ─ report ─► (none)
//! ```
//!
//! [`apply()`] is total and deterministic and knows only facts: whatever depends on time, policy or chance was decided
//! by the leader and stands in the [`Command`]. It has no clock, no random source and no I/O; a storage error is the
//! business of whoever implements [`Rows`].

mod apply;
mod cluster_id;
mod command;
pub mod config;
pub mod control;
mod effect;
mod history;
mod planted;
mod record_quota;
mod records;
pub mod retry;
mod row;
mod rows;
pub mod scheduler;
pub mod version;
pub mod view;

pub use apply::{
    CHUNKS_MAX, DEDUPE_MS, DSN_BATCH_DELAY_MS, LOST_ATTEMPTS_MAX, UPLOAD_IDLE_MS, apply,
    apply_with_events,
};
pub use cluster_id::{ClusterId, ParseClusterIdError};
pub use command::*;
pub use effect::*;
#[cfg(feature = "planted-bugs")]
pub use planted::{Mutation, plant};
pub use record_quota::{SUPPRESSION_LIST_BYTES_MAX, USAGE_PREFIX};
pub use records::*;
pub use row::*;
pub use rows::{MemoryRows, Rows, Table};
