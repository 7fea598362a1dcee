//! Inputs and outputs of a [`Group`](super::Group). All are plain values: no threads, clock or I/O.

use std::ops::Range;

use bytes::Bytes;
/// A Raft message, re-exported for `wire` and the simulation.
pub use raft::eraftpb::Message;

use super::{Membership, SnapshotAction, SnapshotInput};
use wal::{EntryKind, Location, WriteTask};

/// One tick of every group, milliseconds. All times of a group are counted in ticks.
pub const TICK_MS: u64 = 50;
/// Range of the randomized election timeout in ticks: 750 ms to 1.25 s. A lost leader is noticed in
/// about a second, but a slow fsync does not trigger an election.
pub const ELECTION_TICKS: Range<usize> = 15..25;
/// Ticks between heartbeats: 100 ms. A queue node sends the newest of each group together, every
/// 200 ms.
pub const HEARTBEAT_TICKS: usize = 2;

/// Resource limits for one Raft group. The defaults are for production; the simulation uses smaller
/// ones.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Maximum bytes of entries per message (at least one entry is sent). One megabyte keeps a link
    /// busy and is quick to resend.
    pub message_bytes: u64,
    /// Maximum in-flight append messages per follower: 32 MiB with the default `message_bytes`.
    pub inflight_messages: usize,
    /// Maximum bytes proposed but not yet dispatched for apply; further proposals get
    /// `Busy`. Part of the node's 64 MiB admission limit.
    pub uncommitted_bytes: u64,
    /// Maximum bytes in one apply batch.
    pub committed_bytes_per_ready: u64,
    /// Maximum bytes dispatched but not yet applied. Beyond this a leader responds
    /// `Busy` and a follower drops appends.
    pub unapplied_bytes: u64,
    /// Entries in one proposal to Raft.
    pub proposal_entries: usize,
    /// Maximum bytes in one proposal to Raft (at least one entry is proposed).
    pub proposal_bytes: usize,
    /// Ticks of silence after which a follower no longer holds up truncation, once the log's budget
    /// is used up: 10 min.
    pub silent_ticks: u64,
    /// Ticks after which a stalled follower with a full disk stops blocking truncation on a leader
    /// whose disk is also full. The default of 10 s spans many state flushes.
    pub stuck_ticks: u64,
    /// Maximum lag in entries for a learner to count as caught up: roughly the entries in flight at
    /// a few thousand per second.
    pub caught_up_entries: u64,
    /// Ticks a write may stay pending before the replica aborts, unless the disk is full. Defaults
    /// to 30 s.
    pub hung_disk_ticks: u64,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            message_bytes: 1 << 20,
            inflight_messages: 32,
            uncommitted_bytes: 16 << 20,
            committed_bytes_per_ready: 8 << 20,
            unapplied_bytes: 32 << 20,
            proposal_entries: 64,
            proposal_bytes: 1 << 20,
            silent_ticks: 10 * 60 * 1000 / TICK_MS,
            stuck_ticks: 10 * 1000 / TICK_MS,
            caught_up_entries: 512,
            hung_disk_ticks: 30 * 1000 / TICK_MS,
        }
    }
}

/// Configuration of one replica of a Raft group.
#[derive(Clone, Debug)]
pub struct GroupConfig {
    /// Group number: 0 is the control group, and shard s is s + 1.
    pub group: u32,
    /// ID of this replica's entries in the log ([`WriteTask::group`]). Each successive replica of
    /// the group on a node gets a new one.
    pub log_group: u32,
    /// Raft peer id of this replica.
    pub peer_id: u64,
    /// The members as of the applied index.
    pub members: Membership,
    /// See [`ELECTION_TICKS`]; a range of one pins it for simulation.
    pub election_ticks: Range<usize>,
    /// See [`HEARTBEAT_TICKS`].
    pub heartbeat_ticks: usize,
    /// Resource limits.
    pub limits: Limits,
    /// Returns whether an entry with data carries new mail, given its context. Followers need this
    /// to recognize urgent entries: a settle with a DSN also has data, and must be able to use a
    /// full disk's reserved segments.
    pub carries_mail: fn(&[u8]) -> bool,
}

impl GroupConfig {
    /// Creates a config with production defaults.
    pub fn new(group: u32, peer_id: u64, members: Membership) -> GroupConfig {
        GroupConfig {
            group,
            log_group: group,
            peer_id,
            members,
            election_ticks: ELECTION_TICKS,
            heartbeat_ticks: HEARTBEAT_TICKS,
            limits: Limits::default(),
            carries_mail: |_| true,
        }
    }
}

/// Why a group cannot start from what its disk holds.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The log ends before an entry that is known to have been written.
    #[error(
        "group {group}: the log ends at entry {last}, but {what} says {known}: acknowledged entries are missing. \
         Do not start this replica again; give its node a new id"
    )]
    LogTooShort {
        /// Raft group number.
        group: u32,
        /// Last entry in the log.
        last: u64,
        /// The source of the higher index.
        what: &'static str,
        /// The index recorded by that source.
        known: u64,
    },
    /// The state store is older than what the log still holds.
    #[error(
        "group {group}: the state store ends at entry {applied}, but the log begins at {first}. Do not start this \
         replica again; give its node a new id"
    )]
    StateTooOld {
        /// Raft group number.
        group: u32,
        /// Applied index of the state store.
        applied: u64,
        /// First entry of the log.
        first: u64,
    },
    /// raft-rs refused the configuration.
    #[error("group {group}: {source}")]
    Raft {
        /// Raft group number.
        group: u32,
        /// The underlying error.
        source: raft::Error,
    },
}

/// When a proposal is answered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ack {
    /// When it is committed: it is durable on a majority.
    Commit,
    /// When the driver has applied it.
    Apply,
}

/// A request to append an entry to the log.
#[derive(Clone, Debug)]
pub struct Proposal {
    /// Caller-chosen ID, returned exactly once in a `Committed`, `Unknown` or `Refused` action.
    pub ticket: u64,
    /// The command.
    pub context: Bytes,
    /// The body.
    pub data: Bytes,
    /// When it is answered.
    pub ack: Ack,
    /// Whether the entry settles items, grants leases or maintains lease sessions, and so may use
    /// the log's reserve (see [`WriteTask::urgent`]).
    pub urgent: bool,
}

/// An input event for a Raft group.
#[derive(Debug)]
pub enum Input {
    /// [`TICK_MS`] passed. At most one a wake-up after a pause.
    Tick,
    /// A message from another replica. Local-only message types are dropped.
    Step(Message),
    /// Entries to append, in this order.
    Propose(Vec<Proposal>),
    /// The write of this number, and all before it, are durable. In order.
    Persisted {
        /// [`WriteTask::number`].
        number: u64,
        /// Where its entries lie: (index, location).
        locations: Vec<(u64, Location)>,
    },
    /// The state machine has applied all entries up to this index.
    Applied {
        /// Raft index.
        index: u64,
    },
    /// The answer to [`Action::Fetch`]; empty if it cannot be read (Raft asks again by itself).
    Fetched {
        /// ID from the [`Action::Fetch`].
        id: u64,
        /// (index, context, data), in order.
        entries: Vec<(u64, Bytes, Bytes)>,
    },
    /// The log collector moved entries: (index, old place, new place).
    Relocated(Vec<(u64, Location, Location)>),
    /// Transfers leadership.
    TransferLeader {
        /// Target peer ID, or `None` for the most up-to-date follower.
        to: Option<u64>,
    },
    /// Sets the desired membership.
    Plan(super::Plan),
    /// A replica's disk became full or has space again. A full follower receives no appends while
    /// the others form a majority.
    PeerFull {
        /// Peer ID, possibly this replica's own.
        peer: u64,
        /// Whether the disk is full.
        full: bool,
    },
    /// The log is durably applied up to this index and may be truncated.
    Truncate {
        /// Raft index.
        upto: u64,
        /// Whether the log exceeds its disk budget, so that unresponsive followers no longer block
        /// truncation.
        over_budget: bool,
    },
    /// Progress of an outgoing or incoming snapshot.
    Snapshot(SnapshotInput),
    /// Stops the group. Pending proposals get `Unknown`, and no further actions follow.
    Stop,
}

/// One committed entry to apply.
#[derive(Clone, PartialEq, Debug)]
pub struct Committed {
    /// Raft index.
    pub index: u64,
    /// Raft term.
    pub term: u64,
    /// A command or a change of membership.
    pub kind: EntryKind,
    /// The command; `None`: no longer cached, read it at `location`. Empty: the no-op of a new
    /// leader.
    pub context: Option<Bytes>,
    /// The body, while it is cached.
    pub data: Option<Bytes>,
    /// Length of the body in bytes.
    pub data_len: u32,
    /// Location of the entry in the log.
    pub location: Option<Location>,
}

/// A replica's Raft role.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// Accepts proposals.
    Leader,
    /// Follows the leader, as a voter or a learner.
    Follower,
    /// Campaigning, in the pre-vote or vote phase.
    Candidate,
}

/// Reason a proposal was rejected. Nothing was written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProposalRejection {
    /// Another replica leads.
    NotLeader {
        /// Its peer id, when known.
        leader: Option<u64>,
    },
    /// Too much data is already in flight.
    Busy,
}

/// Reason a replica must stop permanently.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum AbortReason {
    /// The leader has an acknowledgement from this replica for entries missing from its log.
    #[error(
        "group {group}: the leader says that this replica holds entry {known}, but its log ends at {last}: acknowledged \
         entries were lost. Replace this node's id"
    )]
    LostEntries {
        /// Raft group number.
        group: u32,
        /// Our last entry.
        last: u64,
        /// Index that the leader says this replica holds.
        known: u64,
    },
    /// The disk did not answer for [`Limits::hung_disk_ticks`].
    #[error(
        "group {group}: the disk owes this replica write {number} for {ticks} ticks of 50 ms. Check the device"
    )]
    DiskHung {
        /// Raft group number.
        group: u32,
        /// Number of the write.
        number: u64,
        /// How long the write has been pending, in ticks.
        ticks: u64,
    },
    /// A committed change of membership cannot be read or used.
    #[error(
        "group {group}: the change of membership at entry {index} cannot be applied; this is a bug"
    )]
    BadConfChange {
        /// Raft group number.
        group: u32,
        /// Raft index.
        index: u64,
    },
}

/// An entry to read back from the log.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct FetchEntry {
    /// Raft index.
    pub index: u64,
    /// Raft term.
    pub term: u64,
    /// Location of the entry in the log.
    pub location: Location,
}

/// An action for the driver to perform. Actions must be performed in order.
#[derive(Debug)]
pub enum Action {
    /// Send each message to the replica in its `to` field. See [`is_bulk`].
    Send(Vec<Message>),
    /// Write to the log in task number order, then report [`Input::Persisted`].
    Write(WriteTask),
    /// Apply the entries to the state machine in order, then report [`Input::Applied`].
    Apply(Vec<Committed>),
    /// A proposal is committed. Comes before the [`Action::Apply`] that holds its index.
    Committed {
        /// [`Proposal::ticket`].
        ticket: u64,
        /// Raft index.
        index: u64,
        /// [`Ack::Apply`]: answer when this index is applied.
        ack: Ack,
    },
    /// The outcome of a proposal is unknown; it may still be committed.
    Unknown {
        /// [`Proposal::ticket`].
        ticket: u64,
    },
    /// A proposal was rejected.
    Refused {
        /// [`Proposal::ticket`].
        ticket: u64,
        /// Reason for the rejection.
        reason: ProposalRejection,
    },
    /// Role, term or leader changed.
    Role {
        /// The replica's new role.
        role: Role,
        /// Raft term.
        term: u64,
        /// Peer id of the leader, when known.
        leader: Option<u64>,
        /// Index of a leader's first entry. Once it is applied, so is everything acknowledged
        /// earlier.
        noop: Option<u64>,
    },
    /// A lagging follower needs old entries; read them, then [`Input::Fetched`].
    Fetch {
        /// ID to return with the result.
        id: u64,
        /// Consecutive entries to read.
        entries: Vec<FetchEntry>,
    },
    /// The members changed with this entry: to be persisted together with its applied index.
    ConfChanged {
        /// Raft index.
        index: u64,
        /// The new membership.
        members: Membership,
    },
    /// The log before this entry is not needed any more.
    Truncated {
        /// First entry that is kept.
        first: u64,
    },
    /// A snapshot is to be made, sent, installed, or is of no use.
    Snapshot(SnapshotAction),
    /// This replica must stop; nothing comes after it.
    Abort {
        /// Reason for stopping.
        reason: AbortReason,
    },
}

/// Replication status of a peer, for the admin API. Known only to the leader.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PeerStatus {
    /// Peer id.
    pub peer: u64,
    /// Last index persisted by the peer.
    pub matched: u64,
    /// Next index to send to the peer.
    pub next: u64,
    /// `probe`, `replicate`, `snapshot`.
    pub state: &'static str,
    /// Whether the peer is a learner.
    pub learner: bool,
    /// Ticks since the last message from the peer.
    pub silent_ticks: u64,
    /// Whether the peer needs entries that are, or will be, truncated.
    pub needs_snapshot: bool,
    /// ID of the snapshot being sent to the peer.
    pub snapshot: Option<u64>,
    /// Whether the peer's disk is full.
    pub full: bool,
}

/// Status of a Raft group, for the admin API.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GroupStatus {
    /// Raft group number.
    pub group: u32,
    /// Peer ID of this replica.
    pub peer: u64,
    /// This replica's role.
    pub role: Role,
    /// Raft term.
    pub term: u64,
    /// Peer id of the leader, when known.
    pub leader: Option<u64>,
    /// First entry in the log.
    pub first: u64,
    /// Last entry in the log.
    pub last: u64,
    /// Last entry that is durable here.
    pub persisted: u64,
    /// Last entry that is committed.
    pub committed: u64,
    /// Last entry that is applied.
    pub applied: u64,
    /// Bytes dispatched to the state machine but not yet applied.
    pub unapplied_bytes: u64,
    /// Whether a write has been pending for two election timeouts or longer.
    pub disk_stalled: bool,
    /// The members.
    pub members: Membership,
    /// Empty unless this replica leads.
    pub peers: Vec<PeerStatus>,
}

/// Returns whether a message uses the bulk connection. Heartbeats, votes and responses never queue
/// behind bulk messages.
pub fn is_bulk(message: &Message) -> bool {
    use raft::eraftpb::MessageType::{MsgAppend, MsgSnapshot};
    matches!(message.get_msg_type(), MsgAppend | MsgSnapshot)
}
