//! The `NODES` file, which caches the last known list of cluster nodes. A node without a control
//! group replica needs it to find its peers after a restart. If it is lost or corrupt, the control
//! group's leader resends the list.

use std::collections::BTreeMap;
use std::path::Path;

use prost::Message as _;
use proto::v1;
use queue::control::NodeRow;
use replica::wire::control::{node_from_wire, node_to_wire};
use wal::Disk;

use super::file::{DataDirError, replace_file_atomically};

const NODES_FILE_NAME: &str = "NODES";
/// Maximum bytes read from the `NODES` file, which is more than the largest cluster needs.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// The known nodes of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterNodeList {
    /// Nodes by ID. An all-zero incarnation (data directory ID) means the node was added but has
    /// not reported yet.
    pub nodes: BTreeMap<u64, NodeRow>,
    /// The highest node ID that was ever used.
    pub highest: u64,
}

impl ClusterNodeList {
    /// Loads the cached list of cluster nodes, or returns an empty list if the file is missing or
    /// corrupt.
    pub fn load(disk: &dyn Disk, dir: &Path) -> ClusterNodeList {
        ClusterNodeList::read(disk, dir).unwrap_or_default()
    }

    fn read(disk: &dyn Disk, dir: &Path) -> Option<ClusterNodeList> {
        let file = disk.open(&dir.join(NODES_FILE_NAME)).ok()?;
        let mut bytes = vec![0; file.size().ok()?.min(MAX_FILE_BYTES) as usize];
        let read = file.read_at(&mut bytes, 0).ok()?;
        let (sum, body) = bytes[..read].split_first_chunk()?;
        if u32::from_le_bytes(*sum) != crc32c::crc32c(body) {
            return None;
        }
        let row = v1::ControlStateRow::decode(body).ok()?;
        let nodes = row.nodes.into_iter().map(node_from_wire);
        Some(ClusterNodeList {
            nodes: nodes.collect::<Result<_, _>>().ok()?,
            highest: row.highest_node,
        })
    }

    /// Writes the list of cluster nodes to its file atomically.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn save(&self, disk: &dyn Disk, dir: &Path) -> Result<(), DataDirError> {
        let nodes = self.nodes.iter().map(|(id, row)| node_to_wire(*id, row));
        let row = v1::ControlStateRow {
            nodes: nodes.collect(),
            highest_node: self.highest,
            ..Default::default()
        };
        let body = row.encode_to_vec();
        let sum = crc32c::crc32c(&body).to_le_bytes();
        replace_file_atomically(disk, dir, NODES_FILE_NAME, &[&sum[..], &body].concat())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use wal::SimDisk;

    #[test]
    fn roster_round_trips_and_ignores_corruption() -> Result<(), DataDirError> {
        let disk = SimDisk::new(1 << 20, 7);
        let dir = Path::new("/data");
        assert_eq!(
            ClusterNodeList::load(&disk, dir),
            ClusterNodeList::default()
        );
        let row = NodeRow {
            incarnation: [9; 16],
            peer_address: "a:7101".into(),
            client_address: "a:7100".into(),
            zone: "z".into(),
            machine: "m".into(),
        };
        let roster = ClusterNodeList {
            nodes: [(3, row)].into(),
            highest: 9,
        };
        roster.save(&disk, dir)?;
        assert_eq!(ClusterNodeList::load(&disk, dir), roster);
        let damaged = disk
            .open(&dir.join(NODES_FILE_NAME))
            .and_then(|file| file.write_at(&[1], 9));
        assert!(damaged.is_ok());
        assert_eq!(
            ClusterNodeList::load(&disk, dir),
            ClusterNodeList::default()
        );
        Ok(())
    }
}
