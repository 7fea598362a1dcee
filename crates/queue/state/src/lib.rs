//! The replicated state machine (messages, items, lease sessions and due times) and the retry
//! logic.
//!
//! ```text
//!          append                    lease (grant)
//! (none) ─────────► Waiting{due} ─────────────► Leased{session, token}
//!                     ▲  ▲ │ hold                │   │   │
//!                     │  │ ▼                     │   │   │
//!                     │  Held                    │   │   │
//!                     ├────── session expires ───┘   │   │
//!                     └────── settle: deferred ──────┘   │
//!                                 settle: delivered ─────┴─► (none)
//!                                 settle: failed ─► Settled ─ bounce ─► (none)
//! ```
//!
//! [`apply()`] is total and deterministic. The leader decides everything that depends on time,
//! policy or randomness, and writes the result into the [`Command`]. `apply` uses no clock, random
//! source or I/O. The implementation of [`Rows`] must handle storage errors.

mod annotations;
mod apply;
mod cluster_id;
mod command;
pub mod config;
pub mod control;
mod effect;
mod history;
mod idempotency;
mod planted;
mod record_quota;
mod records;
pub mod retry;
mod row;
mod rows;
pub mod scheduler;
pub mod space;
pub mod version;
pub mod view;

pub use annotations::*;
pub use apply::{
    DEDUPE_WINDOW_MS, DSN_BATCH_DELAY_MS, LOST_ATTEMPTS_MAX, UPLOAD_CHUNKS_MAX, UPLOAD_IDLE_MS,
    apply, apply_with_events,
};
pub use cluster_id::{ClusterId, ParseClusterIdError};
pub use command::*;
pub use effect::*;
pub use idempotency::*;
#[cfg(feature = "planted-bugs")]
pub use planted::{PlantedBug, plant};
pub use record_quota::{SUPPRESSION_LIST_BYTES_MAX, USAGE_COUNTER_KEY_PREFIX};
pub use records::*;
pub use row::*;
pub use rows::{MemoryRows, Rows, Table};
