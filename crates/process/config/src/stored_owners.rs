//! Keeps the owners of Secrets in the queue's records, for `apply` and for edge nodes. Neither has a
//! data directory, and both must tell new sharing from existing sharing.

use bytes::Bytes;
use proto::v1::RecordWrite;
use rpc::client::{
    CLUSTER_KEY_SHARD, EDGE_SECRET_OWNERS_PREFIX, RECORD_VALUE_MAX, RECORD_WRITES_MAX,
    RecordsClient,
};
use rpc::{CallError, QueueClient};

use crate::secret_files::SecretOwners;

/// The owners that one writer or the edge nodes have recorded, as JSON that is cut into numbered records.
pub struct StoredOwners {
    records: RecordsClient,
    prefix: String,
    parts: Vec<Bytes>,
}

impl StoredOwners {
    /// Reads the records of a writer of `apply`. There are none while the queue's format is too old
    /// for records.
    ///
    /// # Errors
    /// The queue does not answer.
    pub async fn of_writer(client: &QueueClient, writer: &str) -> Result<StoredOwners, CallError> {
        StoredOwners::load(client, format!("secret-owners/{writer}/")).await
    }

    /// Like [`StoredOwners::of_writer`], for the records that all edge nodes share.
    pub(crate) async fn of_edges(client: &QueueClient) -> Result<StoredOwners, CallError> {
        StoredOwners::load(client, EDGE_SECRET_OWNERS_PREFIX.to_owned()).await
    }

    async fn load(client: &QueueClient, prefix: String) -> Result<StoredOwners, CallError> {
        let records = client.records_client();
        let mut parts = Vec::new();
        if records.is_supported() {
            let (from, limit) = (prefix.clone().into(), RECORD_WRITES_MAX as u32);
            let found = records.list_by_prefix(CLUSTER_KEY_SHARD, from, Bytes::new(), limit);
            parts.extend(found.await?.into_iter().map(|record| record.value));
        }
        Ok(StoredOwners {
            records,
            prefix,
            parts,
        })
    }

    /// Returns the owners, or `None` if none were ever recorded.
    pub fn owners(&self) -> Option<SecretOwners> {
        serde_json::from_slice(&self.parts.concat()).ok()
    }

    /// Replaces the owners in one atomic write.
    ///
    /// # Errors
    /// The queue does not answer.
    pub async fn save(&self, owners: &SecretOwners) -> Result<(), CallError> {
        let json = serde_json::json!(owners).to_string().into_bytes();
        if !self.records.is_supported() || json == self.parts.concat() {
            return Ok(());
        }
        let parts = Vec::from_iter(json.chunks(RECORD_VALUE_MAX).map(Bytes::copy_from_slice));
        let writes = (0..parts.len().max(self.parts.len())).map(|number| RecordWrite {
            key: format!("{}{number:04}", self.prefix).into(),
            value: parts.get(number).cloned(),
            ..RecordWrite::default()
        });
        self.records
            .write(CLUSTER_KEY_SHARD, writes.collect(), Vec::new())
            .await?;
        Ok(())
    }
}
