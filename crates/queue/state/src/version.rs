//! State machine versions, which make it safe to run different releases in one Raft group.
//!
//! Replicas compute their rows from the same entries, so two releases that interpret an entry
//! differently would diverge silently (databend#19794). Each release therefore supports all
//! behavior up to [`NEWEST`], and the rows record the active version. A [`Command::SetVersion`]
//! entry raises it at the same index on all replicas. The leader proposes that only when every
//! member supports the version. A replica that meets an unknown command or version halts.
//!
//! - Version 1: the initial version.
//! - Version 2: an OpenSession is ignored if it arrives after a later one from the same process, or
//!   from a later process with the same boot ID. Adds `SetVersion` and `VerifyDigest`.
//! - Version 3: the control group stores config documents. Adds `PutConfig` and
//!   `SetReplicationFactor`, and `SetVersion` and `VerifyDigest` for the control group.
//! - Version 4: items of one message may have their own owners and may start out held. The header
//!   fields that the relay prepends are stored separately. DSN parameters are kept, and one DSN
//!   covers all recipients. Nodes record their machine.
//! - Version 5: each shard stores key-value records. Adds `Records`.
//! - Version 6: each shard remembers idempotency keys. A message may have a send time, labels and
//!   its addresses before rewriting, an item its own envelope sender, and a result the address that
//!   it was sent from.
//! - Version 7: an item may start out failed or discarded, and may be an archive copy. Time on hold extends an
//!   item's lifetime. A DSN that fails may queue a notice for the postmaster. A delivery result
//!   may add items to its message.

use crate::control::{ControlState, NodeRow};
use crate::planted::{PlantedBug, planted};
use crate::{Command, ItemEnvelope, MessageEnvelope, SendOptions, ShardState};

/// The newest state machine version that this program supports.
pub const NEWEST: u32 = 7;

/// The first state machine version in which a delayed request to open a lease session is ignored if
/// a later one was applied. In earlier versions, each request supersedes the sessions before it in
/// the log.
pub(crate) const ORDERED_SESSION_OPENS: u32 = 2;

/// The first state machine version in which the control group stores config documents.
pub const CONFIG_DOCUMENTS_VERSION: u32 = 3;

/// The first state machine version in which DSNs are batched, a queue item can override its
/// message's tenant, class and principal, and the header fields that the relay prepends are stored
/// separately from the body.
pub const BATCHED_DSNS_VERSION: u32 = 4;

/// The first state machine version in which shards store key-value records.
pub const KEY_VALUE_RECORDS_VERSION: u32 = 5;

/// The first state machine version that stores [`SendOptions`], an item's own envelope sender,
/// original recipients and source addresses.
pub const SEND_OPTIONS_VERSION: u32 = 6;

/// The first state machine version that accounts for every recipient and for the relay's own mail.
pub const FULL_ACCOUNTING_VERSION: u32 = 7;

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
            Command::Report(report) => {
                let versions = report.reports.iter().map(|it| it.facts.min_version());
                versions.fold(BATCHED_DSNS_VERSION, u32::max)
            }
            Command::Records(batch) => batch.min_version(),
            Command::Append(append) if append.due.is_some() => {
                SEND_OPTIONS_VERSION.max(append.facts.min_version())
            }
            Command::Append(append) => append.facts.min_version(),
            Command::Admin(admin) if admin.wall_time.is_some() => SEND_OPTIONS_VERSION,
            Command::Settle(items) if items.iter().any(|item| item.forward.is_some()) => {
                FULL_ACCOUNTING_VERSION
            }
            Command::Settle(items) => {
                let mut results = items.iter().flat_map(|item| &item.results);
                if results.any(|result| !result.source_address.is_empty()) {
                    SEND_OPTIONS_VERSION
                } else {
                    1
                }
            }
            _ => 1,
        }
    }
}

impl MessageEnvelope {
    /// Returns the lowest state machine version that supports all fields in use.
    pub fn min_version(&self) -> u32 {
        let more = |item: &ItemEnvelope| {
            item.owner.is_some() || item.hold.is_some() || !item.dsn.is_empty()
        };
        let is_rewritten = |item: &ItemEnvelope| {
            item.return_path.is_some() || !item.original_recipients.is_empty()
        };
        if self
            .items
            .iter()
            .any(|item| item.failure.is_some() || item.is_archive)
        {
            FULL_ACCOUNTING_VERSION
        } else if self.options != SendOptions::default() || self.items.iter().any(is_rewritten) {
            SEND_OPTIONS_VERSION
        } else if self.head.is_some() || self.dsn.is_some() || self.items.iter().any(more) {
            BATCHED_DSNS_VERSION
        } else {
            1
        }
    }
}

impl ShardState {
    /// Returns the active state machine version.
    pub fn active_version(&self) -> u32 {
        self.version.max(1)
    }
}

impl ControlState {
    /// Clears the fields of a node's row that the active state machine version does not store. The
    /// leader calls this before proposing the row, because older releases would store a different
    /// one.
    pub fn strip_unsupported_fields(&self, row: &mut NodeRow) {
        if self.active_version() < BATCHED_DSNS_VERSION && !planted(PlantedBug::MachineEarly) {
            row.machine = "".into();
        }
    }
}
