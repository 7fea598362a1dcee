//! Inputs and outputs of a [`Group`](super::Group). All are plain values: no threads, clock or I/O.

use std::ops::Range;

use bytes::Bytes;
/// A Raft message, re-exported for `wire` and the simulation.
pub use raft::eraftpb::Message;

use super::{Membership, SnapshotAction, SnapshotInput};
use wal::{EntryKind, Location, WriteTask};

/// Length of one Raft tick in milliseconds. A Raft group measures all times in ticks.
pub const TICK_MS: u64 = 50;
/// Range of the randomized election timeout in ticks: 750 ms to 1.25 s. A lost leader is noticed in
/// about a second, but a slow fsync does not trigger an election.
pub const ELECTION_TICKS: Range<usize> = 15..25;
/// Ticks between Raft heartbeats: 100 ms. A queue node batches them, sending only the latest
/// heartbeat of each group every 200 ms.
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
    /// Maximum number of entries in one proposal to Raft.
    pub proposal_entries: usize,
    /// Maximum bytes in one proposal to Raft (at least one entry is proposed).
    pub proposal_bytes: usize,
    /// Ticks without a message after which a follower no longer blocks log truncation, if the log
    /// is over its disk budget. Defaults to 10 minutes.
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
    /// Range of the election timeout in ticks. See [`ELECTION_TICKS`]. Simulations use a
    /// single-value range to make it deterministic.
    pub election_ticks: Range<usize>,
    /// Ticks between Raft heartbeats. See [`HEARTBEAT_TICKS`].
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
        "group {group}: the log ends at entry {last}, but {what} says {known_index}: acknowledged entries are missing. \
         Do not start this replica again; give its node a new id"
    )]
    LogTooShort {
        /// Raft group number.
        group: u32,
        /// Last entry in the log.
        last: u64,
        /// Describes what recorded the missing index: the Raft hard state or the state store.
        what: &'static str,
        /// Index of an entry that is known to have been written.
        known_index: u64,
    },
    /// The state store's applied index is older than the start of the log, so the entries in
    /// between cannot be replayed.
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

/// The point at which the proposer of an entry gets its response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AckMode {
    /// Respond when the entry is committed, that is, durable on a majority.
    Commit,
    /// Respond when the entry has been applied to the state machine.
    Apply,
}

/// A request to append an entry to the log.
#[derive(Clone, Debug)]
pub struct Proposal {
    /// Caller-chosen ID, returned exactly once in a `CommittedEntry`, `Unknown` or `Refused`
    /// action.
    pub ticket: u64,
    /// The encoded state machine command.
    pub context: Bytes,
    /// The message body carried by the entry, if any.
    pub data: Bytes,
    /// Whether the proposer gets its response on commit or on apply.
    pub ack: AckMode,
    /// Whether the entry may use the disk space reserved for when the disk is full (see
    /// [`WriteTask::urgent`]). True for entries that settle items, grant leases or maintain lease
    /// sessions.
    pub urgent: bool,
}

/// An input event for a Raft group.
#[derive(Debug)]
pub enum Input {
    /// One tick ([`TICK_MS`]) has passed. After a pause, send at most one tick per wake-up instead
    /// of catching up.
    Tick,
    /// A message from another replica. Local-only message types are dropped.
    Step(Message),
    /// Entries to append, in this order.
    Propose(Vec<Proposal>),
    /// The log write with this number and all earlier writes are durable. Must be reported in write
    /// order.
    Persisted {
        /// The [`WriteTask::number`] of the durable write.
        number: u64,
        /// The `(index, location)` of each entry in the write.
        locations: Vec<(u64, Location)>,
    },
    /// The state machine has applied all entries up to this index.
    Applied {
        /// Raft index.
        index: u64,
    },
    /// The entries requested by [`Action::Fetch`]. Empty if they cannot be read, in which case Raft
    /// requests them again.
    Fetched {
        /// ID from the [`Action::Fetch`].
        id: u64,
        /// (index, context, data), in order.
        entries: Vec<(u64, Bytes, Bytes)>,
    },
    /// Log garbage collection moved these entries, given as `(index, old location, new location)`.
    Relocated(Vec<(u64, Location, Location)>),
    /// Transfers leadership.
    TransferLeader {
        /// Target peer ID, or `None` for the most up-to-date follower.
        to: Option<u64>,
    },
    /// Sets the desired membership.
    Plan(super::MembershipPlan),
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
pub struct CommittedEntry {
    /// Raft index.
    pub index: u64,
    /// Raft term.
    pub term: u64,
    /// A command or a change of membership.
    pub kind: EntryKind,
    /// The encoded command. `None` if it is no longer cached and must be read from `location`.
    /// Empty for a new leader's no-op entry.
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
        /// Peer ID of the leader, if known.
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
        "group {group}: the leader says that this replica holds entry {known_index}, but its log ends at {last}: acknowledged \
         entries were lost. Replace this node's id"
    )]
    LostEntries {
        /// Raft group number.
        group: u32,
        /// Index of the last entry in this replica's log.
        last: u64,
        /// Index that the leader says this replica holds.
        known_index: u64,
    },
    /// A disk write has been pending for [`Limits::hung_disk_ticks`].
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

/// An action that a Raft group asks its caller to perform. Actions must be performed in order.
#[derive(Debug)]
pub enum Action {
    /// Send each message to the replica in its `to` field. See [`is_bulk`].
    Send(Vec<Message>),
    /// Write to the log in task number order, then report [`Input::Persisted`].
    Write(WriteTask),
    /// Apply the entries to the state machine in order, then report [`Input::Applied`].
    Apply(Vec<CommittedEntry>),
    /// A proposal is committed. Comes before the [`Action::Apply`] that holds its index.
    CommittedEntry {
        /// The [`Proposal::ticket`] of the committed proposal.
        ticket: u64,
        /// Raft index.
        index: u64,
        /// When to respond to the proposer. For [`AckMode::Apply`], wait until this index is
        /// applied.
        ack: AckMode,
    },
    /// The outcome of a proposal is unknown; it may still be committed.
    Unknown {
        /// The [`Proposal::ticket`] of the proposal whose outcome is unknown.
        ticket: u64,
    },
    /// A proposal was rejected.
    Refused {
        /// The [`Proposal::ticket`] of the rejected proposal.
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
    /// This entry changed the membership. Persist the new membership together with the applied
    /// index.
    ConfChanged {
        /// Raft index.
        index: u64,
        /// The new membership.
        members: Membership,
    },
    /// Log entries before `first` are no longer needed.
    Truncated {
        /// First entry that is kept.
        first: u64,
    },
    /// Create, send, install or discard a snapshot.
    Snapshot(SnapshotAction),
    /// This replica must stop. No further actions follow.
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
    /// The peer's raft-rs replication state: `probe`, `replicate` or `snapshot`.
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
    /// Replication status of each other member. Empty unless this replica is the leader.
    pub peers: Vec<PeerStatus>,
}

/// Returns whether a message uses the bulk connection. Heartbeats, votes and responses never queue
/// behind bulk messages.
pub fn is_bulk(message: &Message) -> bool {
    use raft::eraftpb::MessageType::{MsgAppend, MsgSnapshot};
    matches!(message.get_msg_type(), MsgAppend | MsgSnapshot)
}
