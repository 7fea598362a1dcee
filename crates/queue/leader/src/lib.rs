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
mod flow_control;
mod grants;
mod leader;
mod notice;
mod output;
pub mod placement;
mod planted;
mod pools;
mod request;
mod router;
mod rows;
pub mod shares;
mod streams;
mod upgrade;
mod waiter;

pub use bodies::BodyCache;
pub use clock::{ClockOffset, WALL_CLOCK_SKEW_TOLERANCE};
pub use context::{LeaderContext, LeaderEnvironment};
pub use dsn::PendingHeaderRead;
pub use flow_control::{FlowControlHint, LeaseRequestRouting};
pub use leader::{
    ADMIN_ACTION_ITEMS_MAX, Leader, LeaderConfig, NON_URGENT_RESULT_DELAY_MAX,
    PROPOSAL_BATCH_WINDOW, RetryAndDsnPolicy, item_id_from_wire, item_id_to_wire,
};
pub use output::{LeaderOutput, LeaderResponse};
#[cfg(feature = "planted-bugs")]
pub use planted::{PlantedBug, plant};
pub use request::{
    AppendOperation, AppendRequestError, BodyExtentLocation, BodyReadFailure, DsnSettings,
    GroupPlacementOrder, ItemSendReason, ItemTransmissionId, LeaseStreamId, OutgoingLeaseMessage,
    ProposalFailure, ProposalId, RequestId,
};
pub use router::{OwnMailRoute, OwnMailRouter};
pub use rows::ShardRows;
pub use streams::{LeaseStream, LeaseStreams};
pub use upgrade::{SupportedVersions, UpgradeMode, UpgradeStatus, VersionActivationGate};
