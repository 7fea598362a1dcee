//! One replica of a Raft group, wrapping raft-rs without threads, clock, randomness or I/O.
//! [`RaftGroup::handle`] takes inputs and [`RaftGroup::drain_actions`] returns actions. The order
//! in which a `Ready` is processed determines whether acknowledged mail can be lost; see `ready`.

mod api;
mod group;
mod planted;
mod reconcile;
mod snapshot;
#[cfg(test)]
mod tests;

pub use crate::membership::Membership;
pub use crate::wire::snapshot::SnapshotMeta;
pub use api::*;
pub use group::RaftGroup;
#[cfg(feature = "planted-bugs")]
pub use planted::PlantedBug;
pub use reconcile::MembershipPlan;
pub use snapshot::{SnapshotAction, SnapshotInput};
