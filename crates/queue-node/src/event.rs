//! What the threads of a node tell each other.
//!
//! ```text
//!  gRPC tasks ──calls──► state thread ──proposals──► Raft thread ──writes──► log thread
//!       ▲                 │  ▲  ▲                      │  ▲ │  ▲                │
//!       └────answers──────┘  │  └──────committed───────┘  │ │  └───persisted────┘
//!                    flush helper                 peers ──┘ └──► peers
//! ```
//! Waking a thread is expensive, so events travel in batches. If Raft is free, the sender of a proposal, a peer's message
//! or a finished write handles that event in its own thread ([`Mailbox`]).

mod asked;
mod records;
mod reply;

pub use asked::{MembersCall, PutCall, ShardRequest, UpgradeCommand};
pub use records::{RecordClock, RecordsCall, RecordsChanged};
pub use reply::{AppendReply, SettleReply};

use std::sync::mpsc::Sender;

use bytes::Bytes;
use leader::{AppendKind, GroupOrder, Outgoing, ProposalFailure, StreamId, Ticket, UnreadableBody};
use proto::v1;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};

use crate::mailbox::Mailbox;

/// Why a snapshot was not installed. The state is the old one; the replica node opens again with it.
#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    /// The staged file cannot be read, or is not what was staged.
    #[error("the staged snapshot cannot be read: {0}")]
    Staged(#[from] std::io::Error),
    /// The metadata store.
    #[error(transparent)]
    Store(#[from] replica::state::StoreError),
    /// The log.
    #[error("the snapshot's bodies cannot be written: {0}")]
    Log(String),
    /// The node ends.
    #[error("this node ends")]
    Ends,
}

/// A message, or a part of one, that wants to be appended.
pub struct AppendCall {
    /// Which shard.
    pub shard: u32,
    /// What.
    pub kind: AppendKind,
    /// Whom to tell.
    pub reply: AppendReply,
}

/// Results that want to be settled.
pub struct SettleCall {
    /// Which shard.
    pub shard: u32,
    /// As sent, checked.
    pub item: queue::SettleItem,
    /// Whom to tell.
    pub reply: SettleReply,
}

/// What a Lease stream says.
pub enum LeaseCall {
    /// A stream stands; events for it go to `to`.
    Connected {
        /// First request.
        hello: v1::LeaseHello,
        /// The stream's events.
        to: mpsc::UnboundedSender<Outgoing>,
    },
    /// Any request after the hello, and one of the requests that a stream may have waiting.
    Request(v1::LeaseRequest, OwnedSemaphorePermit),
    /// The stream is gone. Its lease sessions live on until they expire.
    Disconnected,
}

/// To the state thread.
pub enum StateEvent {
    /// Entries to apply, in order, and the tickets of those that this node proposed.
    Committed {
        /// Which group.
        group: u32,
        /// Index of each proposal that is committed now.
        tickets: Vec<(u64, Ticket)>,
        /// In order of index.
        entries: Vec<replica::node::Committed>,
    },
    /// A proposal has no known index.
    Failed {
        /// Which group.
        group: u32,
        /// Which.
        ticket: Ticket,
        /// Why.
        reason: ProposalFailure,
    },
    /// This node's part in a group changed.
    Role {
        /// Which group.
        group: u32,
        /// Whether it leads.
        leader: bool,
        /// In which term.
        term: u64,
    },
    /// The members of a group changed with an entry.
    ConfChanged {
        /// Which group.
        group: u32,
        /// Raft index.
        index: u64,
        /// From now on.
        members: replica::node::Membership,
    },
    /// From Append streams.
    Appends(Vec<AppendCall>),
    /// From Settle streams.
    Settles(Vec<SettleCall>),
    /// From a Lease stream.
    Lease(StreamId, LeaseCall),
    /// From Admin and Fetch.
    Ask(ShardRequest),
    /// From the Records service, for a group.
    Records(u32, RecordsCall),
    /// A header block that a report needs was read; the work that waited for it goes on.
    HeaderRead(leader::PendingHeaderRead, Bytes),
    /// From a Lease stream's reader.
    Unreadable(UnreadableBody),
    /// Where the groups shall be.
    Orders(Vec<GroupOrder>),
    /// The Raft thread has let a replica go.
    Destroyed {
        /// Which group.
        group: u32,
        /// Its peer id.
        peer: u64,
    },
    /// The Raft thread keeps a replica that should go, because a leader counts on it; the next order asks again.
    Needed {
        /// Which group.
        group: u32,
    },
    /// What a node said to the control group's leader.
    NodeReport {
        /// Which.
        node: u64,
        /// An error text: it was not reached.
        report: Result<Box<v1::SteerReport>, String>,
    },
    /// A person or the operator asks about nodes, or changes them.
    Members(MembersCall),
    /// The operator or a person declares something.
    Put(PutCall),
    /// The rows of a replica that is gone were removed, or not.
    Swept(Result<usize, replica::state::StoreError>),
    /// Rows that snapshots left behind are removed.
    Cleaned(Result<(), replica::state::StoreError>),
    /// The collector copied bodies, durably: their rows are to be moved, and soon flushed when room is short.
    Moved {
        /// What was copied.
        moves: replica::collect::MoveBatch,
        /// The disk is pressed.
        hurry: bool,
    },
    /// Where the data of an entry lies that something still refers to.
    LocateBody {
        /// Which group.
        group: u32,
        /// Raft index.
        index: u64,
        /// What the log calls this replica, and where; `None`: nothing refers to it here.
        reply: oneshot::Sender<Option<(u32, wal::Location)>>,
    },
    /// A damaged body was written again, durably.
    BodyRepaired {
        /// Of which replica, as the log calls it.
        replica: u32,
        /// Raft index.
        index: u64,
        /// Where the damage is.
        from: wal::Location,
        /// Where it lies whole.
        to: wal::Location,
        /// Who pins the segment of `to`.
        pin: u64,
    },
    /// Of a snapshot.
    Snapshot {
        /// Which group.
        group: u32,
        /// What is to be done, or is done.
        work: SnapshotWork,
    },
    /// A flush of the state ended.
    Flushed(Result<replica::state::CompletedFlush, replica::state::StoreError>),
    /// Flush and end.
    Stop,
}

/// The state thread's part in a snapshot.
pub enum SnapshotWork {
    /// Make one of what is durable.
    Make {
        /// Peer id of who needs it.
        to: u64,
    },
    /// Install what is staged, once everything before is applied.
    Install(replica::node::SnapshotMeta),
    /// That ended.
    Installed(
        replica::node::SnapshotMeta,
        Box<Result<replica::state::CompletedImport, InstallError>>,
    ),
}

/// To the Raft thread.
pub enum RaftEvent {
    /// What became of a snapshot.
    Snapshot {
        /// Which group.
        group: u32,
        /// What.
        input: replica::node::SnapshotInput,
    },
    /// From peers, with their groups.
    Peer(Vec<(u32, raft::eraftpb::Message)>),
    /// From the state thread; replies are for those that are answered at commit.
    Propose {
        /// Which group.
        group: u32,
        /// In order.
        proposals: Vec<replica::node::Proposal>,
        /// By ticket.
        replies: Vec<(Ticket, AppendReply)>,
    },
    /// From the log thread, in order.
    Persisted(Vec<wal::CompletedWrite>),
    /// Entries that the log has and the cache had not.
    Fetched {
        /// Which group.
        group: u32,
        /// The fetch.
        id: u64,
        /// Index, context and data of each.
        entries: Vec<(u64, Bytes, Bytes)>,
    },
    /// The state is durable up to here: the log may be truncated, logically.
    Durable {
        /// Which group.
        group: u32,
        /// Raft index.
        applied: u64,
    },
    /// A node's disk became full, or has room again.
    Full {
        /// Which node.
        node: u64,
        /// Whether.
        full: bool,
    },
    /// A replica that this node has from now on.
    Create(Box<replica::node::Group>),
    /// A replica that this node shall not have any more.
    Destroy {
        /// Which group.
        group: u32,
        /// Its peer id.
        peer: u64,
    },
    /// Who the members of groups shall be.
    Plans(Vec<(u32, replica::node::Plan)>),
    /// What the control group's leader wants to know of the replicas.
    Report(oneshot::Sender<Vec<v1::ReplicaReport>>),
    /// Where a committed entry of a group's log lies.
    Locate {
        /// Which group.
        group: u32,
        /// Raft index.
        index: u64,
        /// `None`: it is not committed, or gone from the log.
        reply: oneshot::Sender<Option<wal::Location>>,
    },
    /// What the groups are doing.
    Status(oneshot::Sender<Vec<v1::GroupStatus>>),
    /// Give all leadership away: this node is about to stop.
    HandOver,
    /// The disk failed; this replica node stops for good.
    Failed(String),
    /// End.
    Stop,
}

/// To the log thread.
pub enum LogEvent {
    /// To be written, in order.
    Write(Vec<wal::WriteTask>),
    /// A group was truncated, logically: what the next segment's STATE batch says.
    Truncated {
        /// Which group.
        group: u32,
        /// Of the last entry that is gone.
        index: u64,
        /// Of the last entry that is gone.
        term: u64,
    },
    /// Entries that a lagging follower needs and the cache has not.
    Fetch {
        /// Which group.
        group: u32,
        /// To give back.
        id: u64,
        /// Where they lie.
        entries: Vec<replica::node::FetchEntry>,
    },
    /// The state as of its last durable flush.
    Durable {
        /// What lives in each segment.
        live: std::collections::BTreeMap<u64, replica::state::SegmentLiveData>,
        /// Index up to which each replica's rows are durable, by what the log calls it.
        applied: std::collections::BTreeMap<u32, u64>,
    },
    /// This node does not have the replica any more; what the log calls it.
    ReplicaRemoved(u32),
    /// A damaged body that came from another replica, to be written again.
    RepairBody {
        /// What the log calls the replica.
        replica: u32,
        /// Raft index.
        index: u64,
        /// Where the damage is.
        from: wal::Location,
        /// The entry's data.
        data: Bytes,
    },
    /// The durable state refers to what these pins kept. Comes after the [`LogEvent::Durable`] that says so.
    Unpin(Vec<u64>),
    /// Bodies of a snapshot, to be written and pinned.
    Bodies {
        /// Whose pins: the snapshot's id.
        pin_owner: u64,
        /// What the log calls the replica.
        replica: u32,
        /// Index of the entry that brought it, and its data.
        bodies: Vec<(u64, Bytes)>,
        /// Where each lies.
        reply: Sender<Result<Vec<wal::Location>, wal::WriteError>>,
    },
    /// Octets that the metadata store uses of the same disk.
    MetadataBytes(u64),
    /// Octets that the history uses of it.
    HistoryBytes(u64),
    /// End.
    Stop,
}

/// The mailboxes of a node.
#[derive(Clone)]
pub struct Mailboxes {
    /// To the state thread.
    pub state: Sender<StateEvent>,
    /// To the Raft thread.
    pub raft: Mailbox<RaftEvent>,
    /// To the Raft thread, without waking it: a group, and the index up to which it is applied.
    pub applied: Sender<(u32, u64)>,
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::Semaphore;

    use super::*;

    #[test]
    fn reply_is_sent_once_even_when_dropped() {
        let door = Arc::new(Semaphore::new(2));
        let (to, mut answers) = mpsc::unbounded_channel();
        let reply = |request| AppendReply {
            request,
            to: to.clone(),
            permit: Some(door.clone().try_acquire_owned().expect("the door is wide")),
        };
        let (told, dropped) = (reply(1), reply(2));
        told.send(v1::AppendOutcome::Created);
        drop(dropped);
        let mut heard = || answers.try_recv().map(|a| (a.request, a.outcome()));
        assert_eq!(heard(), Ok((1, v1::AppendOutcome::Created)));
        assert_eq!(heard(), Ok((2, v1::AppendOutcome::Unknown)));
        assert!(heard().is_err(), "each is answered once");
        assert_eq!(door.available_permits(), 2);
    }
}
