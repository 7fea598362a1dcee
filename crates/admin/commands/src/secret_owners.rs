//! Keeps the owners of the Secrets that `apply` has read in the queue's records. Any machine can run
//! the next `apply`, and must tell new sharing from existing sharing.

use bytes::Bytes;
use config::SecretOwners;
use proto::v1::RecordWrite;
use rpc::client::{RECORD_VALUE_MAX, RECORD_WRITES_MAX, RecordsClient};
use rpc::{CallError, QueueClient};

/// The owners that one writer has recorded, as JSON that is cut into numbered records.
pub struct StoredOwners {
    records: RecordsClient,
    prefix: String,
    parts: Vec<Bytes>,
}

impl StoredOwners {
    /// Reads a writer's records. There are none while the queue's format is too old for records.
    pub async fn load(client: &QueueClient, writer: &str) -> Result<StoredOwners, CallError> {
        let (records, prefix) = (client.records_client(), format!("secret-owners/{writer}/"));
        let mut parts = Vec::new();
        if records.is_supported() {
            let (shard, limit) = (
                records.known_shard_for(prefix.as_bytes()),
                RECORD_WRITES_MAX as u32,
            );
            let found = records.list_by_prefix(shard, prefix.clone().into(), Bytes::new(), limit);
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
        let shard = self.records.known_shard_for(self.prefix.as_bytes());
        self.records
            .write(shard, writes.collect(), Vec::new())
            .await?;
        Ok(())
    }
}
