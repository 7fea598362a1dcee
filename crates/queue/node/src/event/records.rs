//! Requests from the Records service to the state thread.

use std::sync::Arc;

use bytes::Bytes;
use leader::ClockOffset;
use proto::v1;
use queue::{Record, RecordBatch, RecordChanges, Timestamp};
use replica::state::RecordScan;
use replica::wire::log::record_to_wire;
use tokio::sync::{broadcast, oneshot};

/// A Raft log index, and the record keys that the entry at that index added and removed.
pub type IndexedRecordChanges = (u64, Arc<RecordChanges>);

/// The shard leader's clock at the time of a read of key-value records, used to decide expiry.
#[derive(Clone, Copy)]
pub struct RecordReadTime {
    /// Cluster time.
    pub time: Timestamp,
    /// The offset of cluster time from wall time.
    pub offset: ClockOffset,
}

impl RecordReadTime {
    /// Converts a stored record to its wire form, with the expiry in wall time. Returns `None` if
    /// the record has expired.
    pub fn to_wire_if_live(self, key: Bytes, record: &Record) -> Option<v1::Record> {
        record.is_live(self.time).then(|| v1::Record {
            expires_ms: record.expires.map_or(0, |at| self.offset.to_wall_ms(at)),
            ..record_to_wire(key, record)
        })
    }
}

/// A key-value record request to a shard's leader. A node that does not lead the shard drops it
/// unanswered.
pub enum RecordsCall {
    /// Propose a validated batch. The number is the byte quota for one tenant's suppression list in
    /// the shard.
    Write(RecordBatch, u64, oneshot::Sender<v1::WriteRecordsResponse>),
    /// Look up keys.
    Get(Vec<Bytes>, oneshot::Sender<Vec<v1::Record>>),
    /// Prepare a scan for one page of records. The response also holds the index of the last
    /// applied entry and the cluster time.
    Scan(
        v1::ListRecordsRequest,
        oneshot::Sender<(RecordScan, u64, RecordReadTime)>,
    ),
    /// Subscribe to all further record changes, for as long as this node leads the shard.
    Subscribe(oneshot::Sender<broadcast::Receiver<IndexedRecordChanges>>),
}
