//! Encodes a Raft group's membership, which is stored together with the applied index.

use bytes::Bytes;
use prost::Message as _;
use proto::v1;

use super::log::WireError;
use crate::membership::Membership;

/// Encodes a group's membership as a row.
pub fn to_bytes(members: &Membership) -> Bytes {
    to_row(members).encode_to_vec().into()
}

/// Converts a group's membership to protobuf.
pub fn to_row(members: &Membership) -> v1::MembersRow {
    v1::MembersRow {
        voters: members.voters.clone(),
        learners: members.learners.clone(),
        voters_outgoing: members.voters_outgoing.clone(),
        learners_next: members.learners_next.clone(),
        auto_leave: members.auto_leave,
    }
}

/// Decodes a group's membership from its stored row.
///
/// # Errors
/// Fails if the row is corrupt.
pub fn from_bytes(bytes: &[u8]) -> Result<Membership, WireError> {
    Ok(from_row(v1::MembersRow::decode(bytes)?))
}

/// The reverse of [`to_row`].
pub fn from_row(row: v1::MembersRow) -> Membership {
    Membership {
        voters: row.voters,
        learners: row.learners,
        voters_outgoing: row.voters_outgoing,
        learners_next: row.learners_next,
        auto_leave: row.auto_leave,
    }
}
