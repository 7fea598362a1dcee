//! Reads a queued message for an administrator or tenant, one range at a time, so any size works.

use bytes::Bytes;
use tonic::{Code, Status};
use ulid::Ulid;

use super::admin::stub;
use super::{CallError, QueueClient, REQUEST_DEADLINE};
use proto::ulid_bytes;
use proto::v1::{ReadContentRequest, ReadContentResponse};

/// The header and body of a queued message. Reading continues after a change of leader.
pub struct ContentReader {
    client: QueueClient,
    /// The request for the first range that [`ContentReader::chunk`] has not yet returned.
    request: ReadContentRequest,
    /// The first range, already fetched when the reader was opened.
    first: Option<Bytes>,
    size: u64,
}

impl QueueClient {
    /// Opens a reader for a queued message. Returns `None` if the caller has no such message. The
    /// queue node logs the access under the name `actor`.
    pub async fn read_content(
        &self,
        message: Ulid,
        actor: String,
    ) -> Result<Option<ContentReader>, CallError> {
        let shard = self.ready(REQUEST_DEADLINE).await?.shard_of(message);
        let request = ReadContentRequest {
            shard,
            message: ulid_bytes(message),
            offset: 0,
            actor,
        };
        let range = self.content_range(&request).await?;
        if range.data.is_empty() {
            return Ok(None);
        }
        Ok(Some(ContentReader {
            client: self.clone(),
            request,
            first: Some(range.data),
            size: range.size,
        }))
    }

    async fn content_range(
        &self,
        request: &ReadContentRequest,
    ) -> Result<ReadContentResponse, CallError> {
        let call = |channel| {
            let request = request.clone();
            async move {
                stub(channel)
                    .read_content(request)
                    .await
                    .map_err(explain_too_old)
            }
        };
        self.call_leader(request.shard, REQUEST_DEADLINE, call, |r| {
            r.not_leader.as_ref()
        })
        .await
    }
}

/// Adds an explanation to `Unimplemented`, which an older node sends without any text.
fn explain_too_old(status: Status) -> Status {
    if status.code() != Code::Unimplemented {
        return status;
    }
    Status::unimplemented(
        "the queue node is too old to show the content of a message; upgrade the queue nodes",
    )
}

impl ContentReader {
    /// The size of the whole message, in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns the next chunk of at most 1 MiB, or `None` at the end. Fails if the message leaves
    /// the queue before it is fully read.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, CallError> {
        let (offset, size) = (self.request.offset, self.size);
        if offset >= size {
            return Ok(None);
        }
        let data = match self.first.take() {
            Some(data) => data,
            None => self.client.content_range(&self.request).await?.data,
        };
        if data.is_empty() {
            let text =
                format!("the message left the queue after {offset} of {size} bytes were read");
            return Err(CallError::Declined { text });
        }
        self.request.offset += data.len() as u64;
        Ok(Some(data))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unimplemented_status_gets_upgrade_hint() {
        let old = explain_too_old(Status::unimplemented(""));
        assert!(crate::client::is_permanent(&old));
        assert!(old.message().contains("upgrade the queue nodes"));
        assert_eq!(
            explain_too_old(Status::unavailable("busy")).message(),
            "busy"
        );
    }
}
