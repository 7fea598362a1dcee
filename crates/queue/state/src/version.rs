//! Versions of the state machine: what makes it safe to run two programs in one group.
//!
//! Replicas compute their rows from the same entries, so two programs that read an entry
//! differently drift apart without anybody noticing (databend#19794). Hence: a program knows all
//! behaviours up to [`NEWEST`], the rows say which one is in force, and an entry
//! ([`Command::SetVersion`]) raises it, at one index for all replicas. The leader proposes that
//! only when the program of every member knows the version; a program that does not know a command,
//! or a version, halts.
//!
//! | version | since then |
//! |---|---|
//! | 1 | the beginning |
//! | 2 | an OpenSession that comes after a later one of the same process, or of a later process of the same kernel, opens nothing; `SetVersion`, `VerifyDigest` |
//! | 3 | the control group keeps documents: `PutConfig`, and `SetVersion`, `VerifyDigest` for that group too; `SetReplicationFactor` |
//! | 4 | items of one message may have owners of their own and begin Held; the head of a body lies apart; what the sender wants to be told is kept, and one `Report` tells of all recipients; nodes have a machine |
//! | 5 | each shard keeps a table of records: `Records` |

use crate::control::{ControlState, NodeRow};
use crate::planted::{Mutation, planted};
use crate::{Command, ItemFacts, MessageFacts, ShardState};

/// The newest state machine version that this program supports.
pub const NEWEST: u32 = 5;

/// From this version, OpenSession requests are ordered. In earlier ones, each supersedes the
/// sessions before it in the log.
pub(crate) const OPENS_IN_ORDER: u32 = 2;

/// From this version, the control group stores config documents.
pub const DOCUMENTS: u32 = 3;

/// From this version, items have owners, DSNs are batched, and a body's head is stored separately.
pub const GATHERED_REPORTS: u32 = 4;

/// From this version, shards store keyed records.
pub const RECORDS: u32 = 5;

/// From this version, an upgrade also needs support from edge and delivery nodes and approval by
/// the control group's leader (`leader/src/upgrade.rs`). In earlier ones, only the group's voters
/// must support it.
pub const ALLOWED_BY_CONTROL: u32 = 4;

impl Command {
    /// Returns the state machine version that introduced this command. Older programs cannot read
    /// the entry.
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
    /// Returns the lowest state machine version that supports all fields in use.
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
    /// Returns the active state machine version.
    pub fn version_in_force(&self) -> u32 {
        self.version.max(1)
    }
}

impl ControlState {
    /// Removes from a node's row what the version in force does not store. The leader calls it
    /// before it proposes the row, because older programs would store a different one.
    pub fn fit_to_version(&self, row: &mut NodeRow) {
        if self.version_in_force() < GATHERED_REPORTS && !planted(Mutation::MachineEarly) {
            row.machine = "".into();
        }
    }
}
