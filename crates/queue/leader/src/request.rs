//! The request and output types exchanged between a shard leader and the runtime that calls it.

use bytes::Bytes;
use proto::v1;
use proto::v1::append_request::What;
use queue::MessageEnvelope;
use queue::control::GroupPlacement;
use replica::node::ProposalRejection;
use replica::wire::log::{WireError, chunk_from_append, envelope_from_append};

/// Identifies a Raft log proposal until its outcome is known. Unique within a process.
pub type ProposalId = u64;

/// Identifies a request to a shard's leader until it is answered. Unique within a process.
pub type RequestId = u64;

/// Identifies a Lease stream within a process.
pub type LeaseStreamId = u64;

/// Why a proposal failed or has an unknown outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProposalFailure {
    /// This node does not lead the group; nothing was written.
    NotLeader,
    /// The group cannot take more proposals right now. Nothing was written.
    Busy,
    /// Leadership was lost while the proposal was in flight. The entry may have been written.
    Unknown,
}

impl From<ProposalRejection> for ProposalFailure {
    fn from(refusal: ProposalRejection) -> ProposalFailure {
        match refusal {
            ProposalRejection::NotLeader { .. } => ProposalFailure::NotLeader,
            ProposalRejection::Busy => ProposalFailure::Busy,
        }
    }
}

impl ProposalFailure {
    /// The answer to an append whose proposal failed in this way.
    pub fn to_append_outcome(self) -> v1::AppendOutcome {
        match self {
            ProposalFailure::NotLeader => v1::AppendOutcome::NotLeader,
            ProposalFailure::Busy => v1::AppendOutcome::Busy,
            ProposalFailure::Unknown => v1::AppendOutcome::Unknown,
        }
    }
}

/// The kinds of Append requests.
#[derive(Clone, Debug)]
pub enum AppendOperation {
    /// A message; its body is here or came in chunks.
    Message {
        /// The validated envelope and metadata.
        facts: Box<MessageEnvelope>,
        /// The body, unless it came in chunks.
        body: Bytes,
    },
    /// A chunk of a large body.
    Chunk {
        /// The message ID.
        message: message::Ulid,
        /// The chunk's sequence number within the message body.
        seq: u32,
        /// The chunk's bytes.
        data: Bytes,
    },
    /// Discards the chunks uploaded for this message.
    Abandon(message::Ulid),
}

/// An edge's append request violates the protocol.
#[derive(Debug, thiserror::Error)]
pub enum AppendRequestError {
    /// A field is invalid.
    #[error(transparent)]
    Invalid(#[from] WireError),
    /// The request has no content.
    #[error(
        "internal error: an edge node's request to queue mail contains neither a message nor \
     part of a message body"
    )]
    Empty,
}

impl AppendOperation {
    /// Validates and converts an edge's request.
    ///
    /// # Errors
    /// Describes how the request violates the protocol.
    pub fn from_wire(what: Option<What>) -> Result<AppendOperation, AppendRequestError> {
        match what {
            Some(What::Append(append)) => {
                let (facts, body) = envelope_from_append(append)?;
                let facts = Box::new(facts);
                Ok(AppendOperation::Message { facts, body })
            }
            Some(What::Chunk(chunk)) => {
                let message = chunk_from_append(&chunk)?;
                let (seq, data) = (chunk.seq, chunk.data);
                Ok(AppendOperation::Chunk { message, seq, data })
            }
            Some(What::Abandon(abandon)) => {
                let message = replica::wire::log::parse_message_id(&abandon.message);
                Ok(AppendOperation::Abandon(message?))
            }
            // A reservation is for the node's disk, not for a shard's leader.
            Some(What::Reserve(_)) | None => Err(AppendRequestError::Empty),
        }
    }
}

/// Identifies one handout, a transmission of a leased item to its node. The same lease may be
/// resent on another stream or by the next leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ItemTransmissionId {
    /// The Lease stream on which the item is sent.
    pub stream: LeaseStreamId,
    /// The leader's term.
    pub term: u64,
    /// How many times a lease session of this shard had attached to the stream when the item was
    /// sent. Used to detect a later reattach.
    pub attachment: u64,
    /// Why the item is being sent.
    pub reason: ItemSendReason,
    /// Whether this is a retry after a failed body read.
    pub is_retry: bool,
    /// Bytes charged to the stream's flow-control credit.
    pub bytes: u64,
}

/// Why a leased item is sent to its delivery node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ItemSendReason {
    /// The item's lease grant was applied.
    Granted,
    /// The delivery node reattached its lease session without listing the item among its leases. An
    /// earlier transmission may have been in flight.
    Unlisted,
}

/// A message to send on a Lease stream.
#[derive(Clone, Debug)]
pub enum OutgoingLeaseMessage {
    /// An event that is ready to send.
    Event(Box<v1::LeaseEvent>),
    /// A leased item whose body must be read from the log before it is sent.
    Read {
        /// The event that carries the leased item, with its body still empty.
        event: Box<v1::LeaseEvent>,
        /// The body's location in the log.
        pieces: Vec<BodyExtentLocation>,
        /// Identifies this transmission of the leased item.
        id: ItemTransmissionId,
    },
}

/// A leased item that could not be sent, because its body was unreadable or failed the digest
/// check.
#[derive(Debug)]
pub struct BodyReadFailure {
    /// The number of the shard that stores the item.
    pub shard: u32,
    /// The queue item.
    pub item: queue::ItemId,
    /// The lease token.
    pub token: queue::LeaseToken,
    /// The lease session.
    pub session: queue::LeaseSessionId,
    /// Identifies the transmission of the leased item that failed.
    pub id: ItemTransmissionId,
    /// Human-readable reason.
    pub reason: String,
}

/// The location of part of a body within a log entry's data.
#[derive(Clone, Copy, Debug)]
pub struct BodyExtentLocation {
    /// Raft index of the entry.
    pub index: u64,
    /// The entry's location in the log.
    pub location: wal::RecordLocation,
    /// Byte offset into the entry's data.
    pub offset: u64,
    /// Length in bytes.
    pub length: u64,
}

/// One Raft group's desired replica placement, as sent by the control group's leader to every queue
/// node.
#[derive(Clone, PartialEq, Debug)]
pub struct GroupPlacementOrder {
    /// The group number.
    pub group: u32,
    /// The desired placement.
    pub placement: GroupPlacement,
    /// Whether the group's members exactly match the placement.
    pub settled: bool,
    /// The group's initial peers.
    pub initial_voters: Vec<u64>,
}

/// Config for DSNs, for logging of addresses, for the choice of delivery nodes and for tenants'
/// shares of the disk.
#[derive(Clone, Debug, Default)]
pub struct DsnSettings {
    /// The domains that DSNs are sent from.
    pub reports: resource::DsnSenderDomains,
    /// How much of a mail address the log shows.
    pub log_addresses: message::AddressDetail,
    /// Which DeliveryPool sends which mail.
    pub pools: resource::PoolAssignments,
    /// Whether delivery nodes must keep room for the mail of other tenants.
    pub has_several_tenants: bool,
    /// The tenants whose shares of the disk have a fixed limit.
    pub queue_limits: crate::shares::FixedLimits,
    /// Routes DSNs and notices. Without it, a DSN goes straight to its address and no notice is sent.
    pub router: Option<std::sync::Arc<dyn crate::OwnMailRouter>>,
}
