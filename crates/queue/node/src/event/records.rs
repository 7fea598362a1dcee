//! Requests from the Records service to the state thread.

use std::sync::Arc;

use bytes::Bytes;
use leader::ClockOffset;
use proto::v1;
use queue::{Record, RecordBatch, RecordChanges, Timestamp};
use replica::state::RecordScan;
use replica::wire::log::record_to_wire;
use tokio::sync::{broadcast, oneshot};

/// The keys that the entry with this index added and removed.
pub type RecordsChanged = (u64, Arc<RecordChanges>);

/// A leader's clock at the time of a read.
#[derive(Clone, Copy)]
pub struct RecordClock {
    /// Cluster time.
    pub time: Timestamp,
    /// Its offset from wall time.
    pub offset: ClockOffset,
}

impl RecordClock {
    /// A record as clients get it, with its expiry in wall time; `None` if it has expired.
    pub fn present(self, key: Bytes, record: &Record) -> Option<v1::Record> {
        record.is_live(self.time).then(|| v1::Record {
            expires_ms: record.expires.map_or(0, |at| self.offset.to_wall(at)),
            ..record_to_wire(key, record)
        })
    }
}

/// A call to a shard's leader. A node that does not lead the shard drops it unanswered.
pub enum RecordsCall {
    /// Propose a validated batch. The number is the byte quota for one tenant's suppression list in
    /// the shard.
    Write(RecordBatch, u64, oneshot::Sender<v1::WriteRecordsResponse>),
    /// Look up keys.
    Get(Vec<Bytes>, oneshot::Sender<Vec<v1::Record>>),
    /// Prepare a page. It comes with the index of the last applied entry and the cluster time.
    Scan(
        v1::ListRecordsRequest,
        oneshot::Sender<(RecordScan, u64, RecordClock)>,
    ),
    /// Send all further changes, for as long as this node leads.
    Subscribe(oneshot::Sender<broadcast::Receiver<RecordsChanged>>),
}
