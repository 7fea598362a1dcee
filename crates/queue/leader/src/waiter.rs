//! The work that waits until a proposal is applied or fails.

use message::Ulid;
use queue::{ItemDeliveryReport, ItemId, LeaseSessionId};

use crate::grants::CreditReservation;
use crate::{LeaseStreamId, RequestId};

/// The work to complete when a proposed entry is applied.
pub(super) enum PendingProposalWork {
    /// An append whose response is sent when its log entry commits. Only bookkeeping remains when
    /// the entry is applied.
    AnsweredAtCommit(Ulid, CreditReservation),
    /// An Append whose outcome only `apply` knows: it has chunks or an idempotency key.
    Append(RequestId, Ulid, CreditReservation),
    Chunk(RequestId),
    Settle(Vec<RequestId>),
    /// An OpenSession, with its stream and request sequence number.
    Open(LeaseStreamId, u64),
    LeaseBatch(Vec<(LeaseSessionId, u64)>, CreditReservation),
    Admin(RequestId),
    Records(RequestId),
    Timer(ItemId),
    Expire(LeaseSessionId),
    /// The revocation of a lease whose body is unreadable.
    RevokeLease(Box<ItemDeliveryReport>),
    /// A `VerifyDigest` command of the replica consistency check.
    Digest,
    Internal,
}
