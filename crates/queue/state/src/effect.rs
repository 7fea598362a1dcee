//! The effects of an applied log entry. The queue node uses them to answer waiting requests, update
//! the leader's scheduler and account for log segments. Effects are the same on every replica, but
//! most are acted on only by the leader.

use std::sync::Arc;

use message::{Destination, Ulid};

use crate::space::Charge;
use crate::{
    BodyExtent, ItemId, KeyReuse, LaneKey, LeaseSessionId, LeaseToken, RecordChanges,
    RecordWriteOutcome, Timestamp,
};

/// One effect of an applied entry.
#[derive(Clone, PartialEq, Debug)]
pub enum Effect {
    /// A message was created.
    Created {
        /// The message ID.
        message: Ulid,
    },
    /// An Append named a message that is already queued or recently finished.
    AlreadyQueued {
        /// The message ID.
        message: Ulid,
    },
    /// An Append reused an ID with a different digest. The first message is kept. Warrants an
    /// alarm.
    Conflict {
        /// The message ID.
        message: Ulid,
    },
    /// An Append had an idempotency key that is in use, and queued nothing.
    KeyReused {
        /// The ID of the message that was not queued.
        message: Ulid,
        /// Whether the Append repeats the first request.
        reuse: KeyReuse,
    },
    /// An Append referred to chunks that are missing.
    UploadGone {
        /// The message ID.
        message: Ulid,
    },
    /// A chunk is stored. Also emitted for a duplicate chunk.
    ChunkStored {
        /// The message ID.
        message: Ulid,
        /// The chunk number.
        seq: u32,
    },
    /// A byte range of a log entry now holds part of a live message body.
    BodyKept(BodyExtent),
    /// A byte range of a log entry no longer holds a live message body.
    BodyDropped(BodyExtent),
    /// A message now takes more of a tenant's share of the disk.
    SpaceTaken {
        /// The message ID.
        message: Ulid,
        /// The share and the amount.
        charge: Charge,
    },
    /// A message now takes less of a tenant's share of the disk.
    SpaceFreed {
        /// The message ID.
        message: Ulid,
        /// The share and the amount.
        charge: Charge,
    },
    /// An idempotency key was stored.
    KeyStored {
        /// The tenant that pays for it.
        tenant: Arc<str>,
    },
    /// A queue item entered the waiting state, so it can be leased once it is due.
    Waiting {
        /// The queue item.
        item: ItemId,
        /// The item's destination, class and tenant.
        lane: LaneKey,
        /// Priority from -9 to 9.
        priority: i8,
        /// When the item may be leased.
        due: Timestamp,
    },
    /// An item stopped waiting because it was held, dropped, expired, settled by a late success or
    /// rescheduled. A lease grant emits only [`Effect::Granted`].
    LeftWaiting {
        /// The queue item.
        item: ItemId,
        /// The item's destination.
        destination: Destination,
    },
    /// An item was leased. The leader sends it to the delivery node.
    Granted {
        /// The queue item.
        item: ItemId,
        /// The lease session that holds the item.
        session: LeaseSessionId,
        /// The fencing token, which is this entry's index.
        token: LeaseToken,
        /// When the leader checks whether the node is still working on the item.
        deadline: Timestamp,
        /// The item's destination, class and tenant.
        lane: LaneKey,
    },
    /// An item's lease ended because its delivery result was applied, its session expired or was
    /// superseded, or the item was dropped. The scheduler decrements its counts.
    LeaseEnded {
        /// The queue item.
        item: ItemId,
        /// The lease session that held the item.
        session: LeaseSessionId,
    },
    /// Another delivery node delivered the item. The current lease holder must abort unless it has
    /// already sent the end of the message data (the SMTP final dot).
    Revoke {
        /// The queue item.
        item: ItemId,
        /// The lease session that holds the item.
        session: LeaseSessionId,
    },
    /// A lease session was opened.
    SessionOpened {
        /// The session ID, which is this entry's index.
        session: LeaseSessionId,
        /// The name of the delivery node that opened the session.
        node: Arc<str>,
        /// Items whose SMTP final dot was already sent, which carry over from the previous session
        /// with new lease tokens.
        kept: Vec<CarriedOverLease>,
    },
    /// An OpenSession was ignored because a later one from the same node had already been applied.
    OpenRefused {
        /// The name of the delivery node that sent the ignored request.
        node: Arc<str>,
    },
    /// The state machine behaves as this version from the next entry on.
    VersionSet {
        /// The new state machine version, at most [`crate::version::NEWEST`].
        version: u32,
    },
    /// Every replica must now hash a range of its rows, to detect divergence. The caller does this,
    /// because only it knows their encoding.
    DigestRequested {
        /// Opaque cursor at which hashing starts.
        from: Arc<[u8]>,
        /// Maximum number of rows to hash.
        rows: u32,
    },
    /// A lease grant was skipped because the item is not waiting or not due, or the session is
    /// gone. If the item is still waiting, [`Effect::Waiting`] follows.
    GrantSkipped {
        /// The queue item.
        item: ItemId,
        /// The intended lease session.
        session: LeaseSessionId,
    },
    /// A delivery node's lease session ended.
    SessionEnded {
        /// The lease session.
        session: LeaseSessionId,
        /// The reason, for logging.
        reason: &'static str,
    },
    /// A keepalive for a delivery node's lease session was applied.
    KeptAlive {
        /// The lease session.
        session: LeaseSessionId,
    },
    /// The outcome of applying a delivery attempt's results to one queue item. Emitted in the order
    /// of the command's items.
    Settled {
        /// The queue item.
        item: ItemId,
        /// The lease token that the delivery results were submitted with.
        token: LeaseToken,
        /// Whether the delivery results were applied.
        outcome: SettleOutcome,
    },
    /// All queue items of a message have ended, and the message has left the queue.
    Finished {
        /// The message ID.
        message: Ulid,
    },
    /// The due time of a message's pending DSN changed.
    ReportDue {
        /// The message ID.
        message: Ulid,
        /// The new due time.
        due: Timestamp,
    },
    /// The outcome of an admin action for one item. Emitted in the order of the command's items.
    Administered {
        /// The queue item.
        item: ItemId,
        /// Whether the admin action took effect.
        outcome: AdminActionOutcome,
    },
    /// The result of a command that writes key-value records.
    Records {
        /// The outcome of the writes.
        outcome: RecordWriteOutcome,
        /// The keys that were added and removed. Includes expired records that were removed, even
        /// if the writes failed.
        changes: RecordChanges,
    },
    /// An item may be delivered twice, for example after a success under a stale lease or an
    /// ambiguous result. Counted and reported.
    PossibleDuplicate {
        /// The queue item.
        item: ItemId,
        /// The cause: `stale success`, `ambiguous` or `lost attempt`.
        cause: &'static str,
    },
}

/// A leased item that a delivery node keeps across its restart.
#[derive(Clone, PartialEq, Debug)]
pub struct CarriedOverLease {
    /// The queue item.
    pub item: ItemId,
    /// The new fencing token.
    pub token: LeaseToken,
    /// When the leader checks whether the node is still working on the item.
    pub deadline: Timestamp,
    /// The item's destination, class and tenant.
    pub lane: LaneKey,
}

/// The outcome of settling a delivery attempt for one item.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SettleOutcome {
    /// The results were applied, in full or in part.
    Applied,
    /// The item or these recipients were already finished.
    AlreadyTerminal,
    /// The results were ignored because their lease token is stale and none of them is a success.
    Fenced,
}

/// The outcome of an admin action on one item.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AdminActionOutcome {
    /// The action took effect immediately.
    Done,
    /// The item is leased, so the action takes effect when the lease ends. A retry records nothing,
    /// since an attempt is in progress.
    Marked,
    /// A retry did not make the item due, because the message's send time has not come.
    Scheduled,
    /// There is no such item, or nothing to change.
    Missing,
}
