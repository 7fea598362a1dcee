//! Fetches message bodies that are too large to be sent to a delivery node along with the lease.

use bytes::Bytes;
use ulid::Ulid;

use super::{CallError, QueueClient};
use crate::grpc::queue_client::QueueClient as Stub;
use crate::tls::MESSAGE_BYTES_MAX;
use proto::ulid_bytes;
use proto::v1::FetchRequest;

impl QueueClient {
    /// Fetches a byte range of a body from the shard's leader, at most 1 MiB per call and shorter
    /// at the end of the body. Returns [`CallError::Gone`] if the message has left the queue.
    pub async fn fetch_body_range(
        &self,
        shard: u32,
        message: Ulid,
        offset: u64,
        length: u32,
    ) -> Result<Bytes, CallError> {
        let message = ulid_bytes(message);
        let call = |channel| {
            let request = FetchRequest {
                shard,
                message: message.clone(),
                offset,
                length,
            };
            async move {
                let mut stub = Stub::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
                stub.fetch(request).await
            }
        };
        let found = self
            .call_shard_leader(shard, self.inner.retry_timeout, call, |r| {
                r.not_leader.as_ref()
            })
            .await?;
        if found.data.is_empty() && length > 0 {
            return Err(CallError::Gone);
        }
        Ok(found.data)
    }
}
