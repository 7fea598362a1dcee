//! Versions of the state machine: what makes it safe to run two programs in one group.
//!
//! Replicas compute their rows from the same entries, so two programs that read an entry differently drift apart without
//! anybody noticing (databend#19794). Hence: a program knows all behaviours up to [`NEWEST`], the rows say which one is
//! in force, and an entry ([`Command::SetVersion`]) raises it, at one index for all replicas. The leader proposes that
//! only when the program of every member knows the version; a program that does not know a command, or a version, halts.
//!
//! | version | since then |
//! |---|---|
//! | 1 | the beginning |
//! | 2 | an OpenSession that comes after a later one of the same process, or of a later process of the same kernel, opens nothing; `SetVersion`, `VerifyDigest` |
//! | 3 | the control group keeps documents: `PutConfig`, and `SetVersion`, `VerifyDigest` for that group too; `SetReplicationFactor` |
//! | 4 | items of one message may have owners of their own and begin Held; the head of a body lies apart; what the sender wants to be told is kept, and one `Report` tells of all recipients; nodes have a machine |
//! | 5 | each shard keeps a table of records: `Records` |

use crate::apply::Shard;
use crate::control::{ControlState, NodeRow};
use crate::planted::{Mutation, planted};
use crate::{Command, Effect, ItemFacts, MessageFacts, ShardState};

/// What this program knows.
pub const NEWEST: u32 = 5;

/// OpenSession requests have an order; before, each one superseded the lease sessions before it in the log.
pub(crate) const OPENS_IN_ORDER: u32 = 2;

/// The control group keeps documents.
pub const DOCUMENTS: u32 = 3;

/// Items have owners, recipients wait to be reported on, heads lie apart.
pub const GATHERED_REPORTS: u32 = 4;

/// Shards keep records.
pub const RECORDS: u32 = 5;

/// From this version on a new one comes into force only when edges and delivery nodes know it too, and the control group's leader
/// allows it (`leader/src/upgrade.rs`); before, the programs of a group's voters decided.
pub const ALLOWED_BY_CONTROL: u32 = 4;

impl Command {
    /// The version of the state machine that brought this command: a program that does not know it cannot read the entry.
    pub fn min_version(&self) -> u32 {
        match self {
            Command::SetVersion { version } => (*version).max(2),
            Command::VerifyDigest { .. } => 2,
            Command::Report(_) => GATHERED_REPORTS,
            Command::Records(_) => RECORDS,
            Command::Append(append) => append.facts.min_version(),
            _ => 1,
        }
    }
}

impl MessageFacts {
    /// The version of the state machine that knows all of these facts.
    pub fn min_version(&self) -> u32 {
        let more =
            |item: &ItemFacts| item.owner.is_some() || item.hold.is_some() || !item.dsn.is_empty();
        match self.head.is_some() || self.dsn.is_some() || self.items.iter().any(more) {
            true => GATHERED_REPORTS,
            false => 1,
        }
    }
}

impl ShardState {
    /// The version in force.
    pub fn version_in_force(&self) -> u32 {
        self.version.max(1)
    }
}

impl ControlState {
    /// Removes from a node's row what the version in force does not store. The leader calls it before it proposes the row, because
    /// older programs would store a different one.
    pub fn fit_to_version(&self, row: &mut NodeRow) {
        if self.version_in_force() < GATHERED_REPORTS && !planted(Mutation::MachineEarly) {
            row.machine = "".into();
        }
    }
}

impl Shard<'_> {
    pub(crate) fn set_version(&mut self, version: u32) {
        // A leader that did not know of a later one may still have proposed it.
        if version > self.state.version_in_force() {
            self.state.version = version;
            self.emit(Effect::VersionSet { version });
        }
    }

    pub(crate) fn supports_version(&self, version: u32) -> bool {
        self.state.version_in_force() >= version
    }
}
