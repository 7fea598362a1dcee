//! A shard leader's decision logic, which turns requests into log commands.
//!
//! A [`Leader`] exists for each shard that this node leads, for one term. It answers from applied
//! rows and its own proposals. Anything that depends on time, policy or randomness is decided here
//! and written into the command. It does no I/O; each call leaves its output in [`LeaderOutput`].
//!
//! Until it has applied an entry of its own term, its rows may be incomplete, so it answers
//! `Busy`.

mod availability;
mod bodies;
mod chunks;
mod clock;
mod context;
mod depth;
mod dsn;
mod grants;
mod hints;
mod leader;
mod output;
pub mod placement;
mod planted;
mod request;
mod rows;
mod streams;
mod upgrade;
mod waiter;

pub use bodies::BodyCache;
pub use clock::{ClockOffset, WALL_TOLERANCE};
pub use context::{Environment, LeaderContext};
pub use dsn::PendingHeaderRead;
pub use hints::{FlowControlHint, RouteAction};
pub use leader::{
    ACT_ITEMS_MAX, BATCH_WINDOW, Leader, LeaderConfig, Policy, SETTLE_WAIT, item_id, item_ref,
};
pub use output::{Answer, LeaderOutput};
#[cfg(feature = "planted-bugs")]
pub use planted::{Mutation, plant};
pub use request::{
    AppendKind, AppendRequestError, BodyPiece, GroupOrder, HandoutId, HandoutReason, Outgoing,
    ProposalFailure, ReportSettings, RequestId, StreamId, Ticket, UnreadableBody,
};
pub use rows::ShardRows;
pub use streams::{LeaseStream, LeaseStreams};
pub use upgrade::{KnownVersions, UpgradeChoice, UpgradeGate, UpgradeStatus};
