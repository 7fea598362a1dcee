//! The work that waits until a proposal is applied or fails.

use message::Ulid;
use queue::{ItemId, LeaseSessionId, SettleItem};

use crate::grants::CreditReservation;
use crate::{RequestId, StreamId};

/// The work to complete when a proposed entry is applied.
pub(super) enum Waiter {
    /// An Append that is answered at commit. Only its bookkeeping remains.
    AnsweredAtCommit(Ulid, CreditReservation),
    /// An Append of a chunked message.
    Append(RequestId, Ulid, CreditReservation),
    Chunk(RequestId),
    Settle(Vec<RequestId>),
    /// An OpenSession, with its stream and request sequence number.
    Open(StreamId, u64),
    LeaseBatch(Vec<(LeaseSessionId, u64)>, CreditReservation),
    Admin(RequestId),
    Records(RequestId),
    Timer(ItemId),
    Expire(LeaseSessionId),
    /// The revocation of a lease whose body is unreadable.
    RevokeLease(Box<SettleItem>),
    /// A `VerifyDigest` command of the replica consistency check.
    Digest,
    Internal,
}
