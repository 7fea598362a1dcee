//! Messages between the threads of a queue node.
//!
//! ```text
//!  gRPC tasks ──calls──► state thread ──proposals──► Raft thread ──writes──► log thread
//!       ▲                 │  ▲  ▲                      │  ▲ │  ▲                │
//!       └────answers──────┘  │  └──────committed───────┘  │ │  └───persisted────┘
//!                    flush helper                 peers ──┘ └──► peers
//! ```
//!
//! Waking a thread is expensive, so events are sent in batches. If Raft is idle, the sender of a
//! proposal, a peer message or a completed write handles that event on its own thread
//! ([`Mailbox`]).

mod records;
mod reply;
mod requests;

pub use records::{IndexedRecordChanges, RecordReadTime, RecordsCall};
pub use reply::{AppendResponder, SettleResponder};
pub use requests::{ConfigWriteCall, MembershipCall, ShardRequest, UpgradeCommand};

use std::sync::mpsc::Sender;

use bytes::Bytes;
use leader::{
    AppendOperation, BodyReadFailure, GroupPlacementOrder, LeaseStreamId, OutgoingLeaseMessage,
    ProposalFailure, ProposalId,
};
use proto::v1;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};

use crate::mailbox::Mailbox;
use crate::peer::PeerError;

/// Error installing a snapshot. The old state is intact, and the replica node reopens with it.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotInstallError {
    /// The downloaded snapshot file cannot be read, or its contents have changed.
    #[error("failed to read the received snapshot file: {0}")]
    Staged(#[from] std::io::Error),
    /// The metadata store failed.
    #[error(transparent)]
    Store(#[from] replica::state::StoreError),
    /// Writing the bodies to the log failed.
    #[error("failed to write the snapshot's message bodies: {0}")]
    Log(String),
    /// The node is shutting down.
    #[error("the queue node is shutting down")]
    ShuttingDown,
}

/// A request to append a message or a body chunk.
pub struct AppendCall {
    /// Target shard.
    pub shard: u32,
    /// What the edge node asks for.
    pub work: AppendWork,
    /// Handle for sending the response.
    pub reply: AppendResponder,
}

/// The content of an [`AppendCall`].
pub enum AppendWork {
    /// An operation for the shard's leader.
    Store(AppendOperation, SpaceHints),
    /// Sets aside disk space under this ID.
    Reserve(message::Ulid, Vec<v1::SpaceClaim>),
}

/// What an edge node says about a message or chunk for the sake of tenants' shares of the disk. See
/// [`v1::AppendChunk`].
#[derive(Default)]
pub struct SpaceHints {
    /// A reservation covered the message.
    pub is_reserved: bool,
    /// The shares that a chunk counts against.
    pub claims: Vec<v1::SpaceClaim>,
    /// The idempotency key of a chunk's message.
    pub key: Option<queue::IdempotencyKey>,
}

/// A request to record the results of a queue item's delivery attempt.
pub struct DeliveryResultCall {
    /// Target shard.
    pub shard: u32,
    /// The validated results.
    pub item: queue::ItemDeliveryReport,
    /// Handle for sending the response.
    pub reply: SettleResponder,
}

/// An event from a Lease stream.
pub enum LeaseStreamEvent {
    /// A stream connected.
    Connected {
        /// The stream's first request, which identifies the delivery node.
        hello: v1::LeaseHello,
        /// Channel for events to send on the stream.
        to: mpsc::UnboundedSender<OutgoingLeaseMessage>,
    },
    /// A request after the initial hello, with a semaphore permit that limits the stream's pending
    /// requests.
    Request(v1::LeaseRequest, OwnedSemaphorePermit),
    /// The stream is gone. Its lease sessions live on until they expire.
    Disconnected,
}

/// An event for the state thread.
pub enum StateThreadEvent {
    /// Committed Raft log entries to apply, in order, and the proposal IDs (tickets) of those that
    /// this node proposed.
    Committed {
        /// Raft group number.
        group: u32,
        /// The log index and proposal ID of each of this node's proposals that is now committed.
        tickets: Vec<(u64, ProposalId)>,
        /// The committed entries, in index order.
        entries: Vec<replica::node::CommittedEntry>,
    },
    /// A proposal was rejected or its outcome is unknown.
    Failed {
        /// Raft group number.
        group: u32,
        /// ID of the proposal.
        ticket: ProposalId,
        /// Reason for the failure.
        reason: ProposalFailure,
    },
    /// This node's role in a group changed.
    Role {
        /// Raft group number.
        group: u32,
        /// Whether this node is the leader.
        leader: bool,
        /// Raft term.
        term: u64,
    },
    /// The members of a group changed with an entry.
    ConfChanged {
        /// Raft group number.
        group: u32,
        /// Raft index.
        index: u64,
        /// The new membership.
        members: replica::node::Membership,
    },
    /// Append requests received on Append streams.
    Appends(Vec<AppendCall>),
    /// Delivery results received on Settle streams.
    Settles(Vec<DeliveryResultCall>),
    /// A connect, request or disconnect on a delivery node's Lease stream.
    Lease(LeaseStreamId, LeaseStreamEvent),
    /// A request from the Admin or Fetch service.
    ShardRequest(ShardRequest),
    /// A Records service request for the given Raft group.
    Records(u32, RecordsCall),
    /// A message header needed for a DSN was read, so the pending work can continue.
    HeaderRead(leader::PendingHeaderRead, Bytes),
    /// A Lease stream could not read a message body.
    Unreadable(BodyReadFailure),
    /// Replica placement orders from the control group.
    Orders(Vec<GroupPlacementOrder>),
    /// The Raft thread has dropped a replica.
    Destroyed {
        /// Raft group number.
        group: u32,
        /// The removed replica's Raft peer ID.
        peer: u64,
    },
    /// The Raft thread kept a replica marked for removal, because a leader still relies on it. The
    /// next placement order retries the removal.
    Needed {
        /// Raft group number.
        group: u32,
    },
    /// A node's status report to the control group's leader.
    NodeReport {
        /// Node ID.
        node: u64,
        /// The report, or an error if the node was unreachable.
        report: Result<Box<v1::SteerReport>, PlacementSyncError>,
    },
    /// A request to list or change cluster members.
    Members(MembershipCall),
    /// A request to write config documents.
    Put(ConfigWriteCall),
    /// Result of deleting a removed replica's rows.
    ReplicaRowsDeleted(Result<usize, replica::state::StoreError>),
    /// Result of deleting stored state left over from snapshots.
    SnapshotRowsDeleted(Result<(), replica::state::StoreError>),
    /// The log's garbage collector has durably copied message bodies, so their stored locations
    /// must be updated.
    Moved {
        /// The bodies that were copied, with their new locations.
        moves: replica::collect::BodyMoveBatch,
        /// Whether to flush the state to disk soon, because disk space is low.
        hurry: bool,
    },
    /// Looks up the location of an entry with live data.
    LocateBody {
        /// Raft group number.
        group: u32,
        /// Raft index.
        index: u64,
        /// Receives the ID under which the replica is stored in the log, and the entry's location.
        /// Receives `None` if nothing refers to the entry.
        reply: oneshot::Sender<Option<(u32, wal::RecordLocation)>>,
    },
    /// A corrupt body was durably rewritten.
    BodyRepaired {
        /// The ID under which the replica's entries are stored in the node's shared log.
        replica: u32,
        /// Raft index.
        index: u64,
        /// Location of the corrupt record.
        from: wal::RecordLocation,
        /// Location of the repaired copy.
        to: wal::RecordLocation,
        /// ID of the pin that keeps the log segment containing `to` from being freed.
        pin: u64,
    },
    /// Snapshot work for the state thread.
    Snapshot {
        /// Raft group number.
        group: u32,
        /// The requested or completed operation.
        work: SnapshotWork,
    },
    /// A flush of the state machine's rows to disk has finished.
    Flushed(Result<replica::state::CompletedFlush, replica::state::StoreError>),
    /// Flush the state to disk and stop the thread.
    Stop,
}

/// The Raft snapshot operations that the state thread performs or is notified of.
pub enum SnapshotWork {
    /// Create a snapshot of the durable state.
    Make {
        /// ID of the peer that needs the snapshot.
        to: u64,
    },
    /// Install the downloaded snapshot, once all earlier entries are applied.
    Install(replica::node::SnapshotMeta),
    /// An installation finished.
    Installed(
        replica::node::SnapshotMeta,
        Box<Result<replica::state::CompletedImport, SnapshotInstallError>>,
    ),
}

/// An event for the Raft thread.
pub enum RaftThreadEvent {
    /// Progress of a snapshot.
    Snapshot {
        /// Raft group number.
        group: u32,
        /// The snapshot event.
        input: replica::node::SnapshotInput,
    },
    /// Raft messages from peers, each with its group number.
    Peer(Vec<(u32, raft::eraftpb::Message)>),
    /// Proposals from the state thread.
    Propose {
        /// Raft group number.
        group: u32,
        /// The proposals, in order.
        proposals: Vec<replica::node::Proposal>,
        /// Response handles, by proposal ID, for the proposals that are answered at commit.
        replies: Vec<(ProposalId, AppendResponder)>,
    },
    /// Writes that the log thread has made durable, in order.
    Persisted(Vec<wal::CompletedWrite>),
    /// Uncached entries that were read from the log.
    Fetched {
        /// Raft group number.
        group: u32,
        /// ID of the fetch request.
        id: u64,
        /// The index, context and data of each entry.
        entries: Vec<(u64, Bytes, Bytes)>,
    },
    /// The state machine is durable up to index `applied`, so the Raft log may be logically
    /// truncated there.
    Durable {
        /// Raft group number.
        group: u32,
        /// Raft index.
        applied: u64,
    },
    /// A node's disk became full, or has room again.
    Full {
        /// Node ID.
        node: u64,
        /// Whether the disk is full.
        full: bool,
    },
    /// Add a replica to this node.
    Create(Box<replica::node::RaftGroup>),
    /// Remove a replica from this node.
    Destroy {
        /// Raft group number.
        group: u32,
        /// The Raft peer ID of the replica to remove.
        peer: u64,
    },
    /// The desired membership of each group.
    Plans(Vec<(u32, replica::node::MembershipPlan)>),
    /// Requests replica status for the control group's leader.
    Report(oneshot::Sender<Vec<v1::ReplicaReport>>),
    /// Looks up the location of a committed log entry.
    Locate {
        /// Raft group number.
        group: u32,
        /// Raft index.
        index: u64,
        /// Receives the entry's location, or `None` if it is not committed or no longer in the log.
        reply: oneshot::Sender<Option<wal::RecordLocation>>,
    },
    /// Requests the status of all groups.
    Status(oneshot::Sender<Vec<v1::GroupStatus>>),
    /// Transfer leadership of all groups to other nodes, because this node is about to stop.
    HandOver,
    /// The disk failed; this replica node stops for good.
    Failed(String),
    /// Stops the thread.
    Stop,
}

/// An event for the log thread.
pub enum LogThreadEvent {
    /// Records to write to the log, in order.
    Write(Vec<wal::WriteTask>),
    /// A Raft group's log was logically truncated. The next STATE record written to the on-disk log
    /// persists the truncation.
    Truncated {
        /// Raft group number.
        group: u32,
        /// Index of the last truncated entry.
        index: u64,
        /// Term of the last truncated entry.
        term: u64,
    },
    /// Read uncached entries for a lagging follower.
    Fetch {
        /// Raft group number.
        group: u32,
        /// ID to return with the result.
        id: u64,
        /// The entries to read.
        entries: Vec<replica::node::EntryToFetch>,
    },
    /// Reports the state machine's live data and applied indexes as of its last durable flush.
    Durable {
        /// The data still in use in each log segment, by segment number.
        live: std::collections::BTreeMap<u64, replica::state::SegmentLiveData>,
        /// Durably applied index of each replica, by log ID.
        applied: std::collections::BTreeMap<u32, u64>,
    },
    /// The replica with this log ID was removed from this node.
    ReplicaRemoved(u32),
    /// Rewrite a corrupt body with data fetched from another replica.
    RepairBody {
        /// The ID under which the replica's entries are stored in the node's shared log.
        replica: u32,
        /// Raft index.
        index: u64,
        /// Location of the corrupt record.
        from: wal::RecordLocation,
        /// The entry's data.
        data: Bytes,
    },
    /// Release these log segment pins, because the durable state now refers to their data. Sent
    /// after the corresponding [`LogThreadEvent::Durable`].
    Unpin(Vec<u64>),
    /// Message bodies from a snapshot, to be written to the log and pinned against garbage
    /// collection.
    Bodies {
        /// The snapshot's ID, which owns the pins that protect the written bodies from garbage
        /// collection.
        pin_owner: u64,
        /// The ID under which the replica's entries are stored in the node's shared log.
        replica: u32,
        /// Each body's data, with the index of the Raft log entry that contained it.
        bodies: Vec<(u64, Bytes)>,
        /// Receives the location of each body.
        reply: Sender<Result<Vec<wal::RecordLocation>, wal::WriteError>>,
    },
    /// Bytes of the disk used by the metadata store.
    MetadataBytes(u64),
    /// Bytes of the disk used by the history.
    HistoryBytes(u64),
    /// Stops the thread.
    Stop,
}

/// The channels to a queue node's threads.
#[derive(Clone)]
pub struct ThreadMailboxes {
    /// Sends events to the state thread.
    pub state: Sender<StateThreadEvent>,
    /// Sends events to the Raft thread.
    pub raft: Mailbox<RaftThreadEvent>,
    /// Reports a group's applied index to the Raft thread, without waking it.
    pub applied: Sender<(u32, u64)>,
}

/// Why the control group's leader could not get a status report from a node.
#[derive(Debug, thiserror::Error)]
pub enum PlacementSyncError {
    /// The connection to the node could not be set up.
    #[error(transparent)]
    Peer(#[from] PeerError),
    /// The gRPC call to the node returned an error status.
    #[error("{}", rpc::client::describe_status(.0))]
    Status(Box<tonic::Status>),
    /// The node did not respond in time.
    #[error("no response within {} s", .0.as_secs())]
    Timeout(std::time::Duration),
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::Semaphore;

    use super::*;

    #[test]
    fn reply_is_sent_once_even_when_dropped() {
        let semaphore = Arc::new(Semaphore::new(2));
        let (to, mut answers) = mpsc::unbounded_channel();
        let reply = |request| AppendResponder {
            request,
            span: otel::Span::default(),
            to: to.clone(),
            permit: Some(
                semaphore
                    .clone()
                    .try_acquire_owned()
                    .expect("the door is wide"),
            ),
        };
        let (answered, dropped) = (reply(1), reply(2));
        answered.send(v1::AppendOutcome::Created);
        drop(dropped);
        let mut next_response = || answers.try_recv().map(|a| (a.request, a.outcome()));
        assert_eq!(next_response(), Ok((1, v1::AppendOutcome::Created)));
        assert_eq!(next_response(), Ok((2, v1::AppendOutcome::Unknown)));
        assert!(next_response().is_err(), "each is answered once");
        assert_eq!(semaphore.available_permits(), 2);
    }
}
