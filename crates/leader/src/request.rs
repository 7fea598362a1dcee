//! What a leader is asked and what it gives, between it and its driver.

use bytes::Bytes;
use proto::v1;
use proto::v1::append_request::What;
use queue::MessageFacts;
use queue::control::Placement;
use replica::node::ProposalRejection;
use replica::wire::log::{chunk_from_append, facts_from_append};

/// A ticket names a proposal until its fate is known. Unique within a process.
pub type Ticket = u64;

/// Names a request to a shard's leader until it is answered. Unique within a process.
pub type RequestId = u64;

/// Names a Lease stream within a process.
pub type StreamId = u64;

/// Why a proposal did not become an entry that this node knows of.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProposalFailure {
    /// This node does not lead the group; nothing was written.
    NotLeader,
    /// No room for more at the moment; nothing was written.
    Busy,
    /// Leadership was lost on the way: it may have been written.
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
    pub fn append_outcome(self) -> v1::AppendOutcome {
        match self {
            ProposalFailure::NotLeader => v1::AppendOutcome::NotLeader,
            ProposalFailure::Busy => v1::AppendOutcome::Busy,
            ProposalFailure::Unknown => v1::AppendOutcome::Unknown,
        }
    }
}

/// The kinds of Append requests.
#[derive(Clone, Debug)]
pub enum AppendKind {
    /// A message; its body is here or came in chunks.
    Message {
        /// Checked facts.
        facts: Box<MessageFacts>,
        /// Empty when it came in chunks.
        body: Bytes,
    },
    /// A part of a big body.
    Chunk {
        /// Of which message.
        message: mail::Ulid,
        /// Position.
        seq: u32,
        /// Octets.
        data: Bytes,
    },
    /// What came of this message is not wanted any more.
    Abandon(mail::Ulid),
}

impl AppendKind {
    /// Checks what an edge sent.
    ///
    /// # Errors
    /// The request breaks the protocol; the text says how.
    pub fn from_wire(what: Option<What>) -> Result<AppendKind, String> {
        match what {
            Some(What::Append(append)) => {
                let (facts, body) = facts_from_append(append).map_err(|e| e.to_string())?;
                let facts = Box::new(facts);
                Ok(AppendKind::Message { facts, body })
            }
            Some(What::Chunk(chunk)) => {
                let message = chunk_from_append(&chunk).map_err(|e| e.to_string())?;
                let (seq, data) = (chunk.seq, chunk.data);
                Ok(AppendKind::Chunk { message, seq, data })
            }
            Some(What::Abandon(abandon)) => {
                let message = replica::wire::log::message_id(&abandon.message);
                Ok(AppendKind::Abandon(message.map_err(|e| e.to_string())?))
            }
            None => Err("the request holds neither a message nor a chunk".to_owned()),
        }
    }
}

/// Which of an item's handouts: a lease session is handed the same grant again on another stream, and by the next leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HandoutId {
    /// The Lease stream that it goes out on.
    pub stream: StreamId,
    /// The leader's.
    pub term: u64,
    /// How often a lease session of the shard was bound to the stream before it.
    pub attachment: u64,
    /// Why it is handed out.
    pub occasion: HandoutReason,
    /// Its body could not be read a moment ago, and was looked up again.
    pub is_retry: bool,
    /// Octets of credit that it takes of the stream.
    pub bytes: u64,
}

/// Why an item is handed out.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HandoutReason {
    /// Its grant was applied.
    Granted,
    /// Its node reattached and did not list it: a handout may have been on its way.
    Unlisted,
}

/// What goes out on a Lease stream.
#[derive(Clone, Debug)]
pub enum Outgoing {
    /// As it stands.
    Event(Box<v1::LeaseEvent>),
    /// A handout whose body is to be read from the log first.
    Read {
        /// The handout, its body empty.
        event: Box<v1::LeaseEvent>,
        /// Where the body lies.
        pieces: Vec<BodyPiece>,
        /// Which handout.
        id: HandoutId,
    },
}

/// A handout that never went out: its body could not be read, or was not the body that the edge sent.
#[derive(Debug)]
pub struct UnreadableBody {
    /// Which shard.
    pub shard: u32,
    /// Which item.
    pub item: queue::ItemId,
    /// The grant that it was handed out by.
    pub token: queue::LeaseToken,
    /// Its lease session.
    pub session: queue::LeaseSessionId,
    /// Which handout.
    pub id: HandoutId,
    /// For people.
    pub reason: String,
}

/// A part of a body: a piece of an entry's data.
#[derive(Clone, Copy, Debug)]
pub struct BodyPiece {
    /// Raft index of the entry.
    pub index: u64,
    /// Where the log has it.
    pub location: wal::Location,
    /// Octets into the entry's data.
    pub offset: u64,
    /// Octets.
    pub length: u64,
}

/// Where one group shall be, as the control group's leader says it to every node.
#[derive(Clone, PartialEq, Debug)]
pub struct GroupOrder {
    /// Which group.
    pub group: u32,
    /// Where.
    pub placement: Placement,
    /// The group's members are exactly these.
    pub settled: bool,
    /// The peers that its log began with.
    pub first: Vec<u64>,
}

/// What is declared of how the queue speaks to people.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ReportSettings {
    /// The domains that delivery reports come from.
    pub reports: resource::DsnSenderDomains,
    /// How much of people's addresses the log shows.
    pub log_addresses: mail::AddressDetail,
}
