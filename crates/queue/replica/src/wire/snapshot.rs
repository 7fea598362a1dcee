//! Snapshot manifests. Raft carries only the manifest; rows and bodies are sent out of band.

use prost::Message as _;
use proto::v1;
use raft::eraftpb::{ConfState, Snapshot};

use super::log::WireError;
use super::members;
use crate::membership::Membership;

/// The snapshot record format that this release writes and reads. Receivers reject any other
/// format.
pub const FORMAT: u32 = 1;

/// Metadata of a snapshot created by the driver.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotMeta {
    /// Snapshot ID, shared by sender and receiver.
    pub id: u64,
    /// Index of the last included entry, which the sender has durably applied.
    pub index: u64,
    /// Term of the last included entry.
    pub term: u64,
    /// The members as of that entry.
    pub members: Membership,
    /// Approximate total bytes of live bodies.
    pub body_bytes: u64,
}

/// The manifest of a snapshot that was made.
pub fn manifest(made: &SnapshotMeta) -> v1::SnapshotManifest {
    v1::SnapshotManifest {
        format: FORMAT,
        id: made.id,
        index: made.index,
        term: made.term,
        members: Some(members::to_row(&made.members)),
        body_bytes: made.body_bytes,
    }
}

/// Wraps a manifest in a raft-rs snapshot.
pub fn to_raft(manifest: &v1::SnapshotManifest) -> Snapshot {
    let mut snapshot = Snapshot::default();
    let of = members::from_row(manifest.members.clone().unwrap_or_default());
    let metadata = snapshot.mut_metadata();
    metadata.index = manifest.index;
    metadata.term = manifest.term;
    metadata.set_conf_state(ConfState::from(&of));
    snapshot.data = manifest.encode_to_vec().into();
    snapshot
}

/// Extracts the metadata from a raft-rs snapshot.
///
/// # Errors
/// Fails if its data is not a valid manifest or has an unknown format.
pub fn from_raft(snapshot: &Snapshot) -> Result<SnapshotMeta, WireError> {
    from_manifest(v1::SnapshotManifest::decode(snapshot.get_data())?)
}

/// Extracts the metadata from a manifest.
///
/// # Errors
/// Fails if the format is unknown.
pub fn from_manifest(manifest: v1::SnapshotManifest) -> Result<SnapshotMeta, WireError> {
    if manifest.format != FORMAT {
        return Err(WireError::Field {
            field: "snapshot.format",
            problem: format!(
                "{} is not known, this program knows {FORMAT}: run the version of postroad that the other replicas run",
                manifest.format
            ),
        });
    }
    Ok(SnapshotMeta {
        id: manifest.id,
        index: manifest.index,
        term: manifest.term,
        members: members::from_row(manifest.members.unwrap_or_default()),
        body_bytes: manifest.body_bytes,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manifest_survives_raft_and_the_wire() {
        let made = SnapshotMeta {
            id: 7,
            index: 41,
            term: 3,
            members: Membership {
                voters: vec![1, 2],
                learners: vec![3],
                ..Membership::default()
            },
            body_bytes: 1 << 40,
        };
        let raft = to_raft(&manifest(&made));
        assert_eq!(raft.get_metadata().get_conf_state().get_learners(), [3]);
        assert_eq!(from_raft(&raft).expect("it is one"), made);
        let other = v1::SnapshotManifest {
            format: 99,
            ..manifest(&made)
        };
        assert!(from_manifest(other).is_err());
    }
}
