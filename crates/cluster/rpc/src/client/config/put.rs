//! Writes config documents, splitting a change into as many Put requests as needed.

pub use proto::limits::{PUT_DOCUMENTS_MAX, PUT_OCTETS_MAX};
use std::time::Duration;

use prost::Message as _;
use tokio::time::Instant;

use super::{CallError, ConfigClient, config_grpc_client};
use crate::client::REQUEST_RETRY_DELAY;
use proto::v1::{
    ConfigDocument, PutConfigCommand, PutConfigOutcome, PutConfigRequest, PutConfigResponse,
};

/// How long to retry a config write while the queue responds that it is not ready yet. A starting
/// cluster accepts documents once its nodes have discovered each other.
const NOT_READY_TIMEOUT: Duration = Duration::from_secs(10);

/// A set of changes to the config documents owned by one config source (writer).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ConfigChangeSet {
    /// Documents to add or replace, by key. Upserting an identical document changes nothing.
    pub upserts: Vec<ConfigDocument>,
    /// Keys to delete.
    pub deletes: Vec<String>,
    /// Whether `upserts` is the writer's full set of documents. If so, all its other documents are
    /// deleted.
    pub complete: bool,
}

/// Why a config change was not written, or was written only in part.
#[derive(Clone, Debug, thiserror::Error)]
pub enum PutError {
    /// The expected revision is stale: another client wrote config under the same writer name in
    /// the meantime.
    #[error("{text}")]
    Conflict {
        /// The current revision: that of the last Put request made under this writer name.
        revision: u64,
        /// Human-readable message.
        text: String,
    },
    /// A document key is owned by a different config source (writer).
    #[error("{text}")]
    OwnedByOtherWriter {
        /// The first conflicting key.
        key: String,
        /// Name of the config source (writer) that owns the document key.
        owner: String,
        /// Human-readable message.
        text: String,
    },
    /// The change does not fit, violates the protocol, or cannot be written yet.
    #[error("{text}")]
    Refused {
        /// The reason for the rejection.
        put_response_to_result: PutConfigOutcome,
        /// Human-readable message.
        text: String,
    },
    /// The call failed or was denied.
    #[error(transparent)]
    Call(#[from] CallError),
}

impl ConfigClient {
    /// Writes a change and returns the revision at which it is complete.
    ///
    /// `expected` is the
    /// revision of the writer's last Put as known to the caller (0 for none); `None` uses the
    /// current one. A change larger than [`PUT_OCTETS_MAX`] or [`PUT_DOCUMENTS_MAX`] is split into
    /// several Puts. If one is rejected, the earlier ones stay applied and the same change can be
    /// retried.
    ///
    /// # Errors
    /// Returns the queue's rejection as a [`PutError`].
    pub async fn put(
        &self,
        writer: &str,
        expected: Option<u64>,
        change: ConfigChangeSet,
    ) -> Result<u64, PutError> {
        let mut expected = match expected {
            Some(expected) => expected,
            None => self.writers_and_nodes().await?.writer_revision(writer),
        };
        let complete = change.complete;
        let parts = split_into_batches(change);
        let (mut since, last) = (0, parts.len() - 1);
        for (n, (upserts, deletes)) in parts.into_iter().enumerate() {
            let put = PutConfigCommand {
                writer: writer.into(),
                expected,
                upserts,
                deletes,
                complete: complete && n == last,
                since,
                digest: Default::default(),
            };
            expected = self.put_single_batch(put).await?;
            if n == 0 {
                since = expected;
            }
        }
        Ok(expected)
    }

    /// Sends a single config write (Put request) without splitting it, and returns the new config
    /// revision.
    ///
    /// # Errors
    /// Returns the queue's rejection as a [`PutError`].
    pub async fn put_single_batch(&self, put: PutConfigCommand) -> Result<u64, PutError> {
        let call = |channel| {
            let put = Some(put.clone());
            async move {
                config_grpc_client(channel)
                    .put_config(PutConfigRequest { put })
                    .await
            }
        };
        let until = Instant::now() + NOT_READY_TIMEOUT;
        loop {
            let answer = self
                .client
                .call_control_leader(call, |answer| answer.not_leader.as_ref())
                .await?;
            if answer.outcome() != PutConfigOutcome::NotYet || Instant::now() >= until {
                return outcome(answer);
            }
            tokio::time::sleep(REQUEST_RETRY_DELAY).await;
        }
    }
}

fn outcome(answer: PutConfigResponse) -> Result<u64, PutError> {
    let text = answer.text.clone();
    match answer.outcome() {
        PutConfigOutcome::Accepted => Ok(answer.revision),
        PutConfigOutcome::Conflict => Err(PutError::Conflict {
            revision: answer.revision,
            text,
        }),
        PutConfigOutcome::Owned => Err(PutError::OwnedByOtherWriter {
            key: answer.key,
            owner: answer.owner,
            text,
        }),
        put_response_to_result => Err(PutError::Refused {
            put_response_to_result,
            text,
        }),
    }
}

type UpsertsAndDeletes = (Vec<ConfigDocument>, Vec<String>);

/// Splits a change into one or more parts that each fit in a Put. Deletes come first, so a domain
/// that moves between documents is released before it is claimed.
fn split_into_batches(change: ConfigChangeSet) -> Vec<UpsertsAndDeletes> {
    let mut parts = vec![UpsertsAndDeletes::default()];
    let (mut bytes, mut count) = (0, 0);
    let mut room = |size: usize, parts: &mut Vec<UpsertsAndDeletes>| {
        if count > 0 && (bytes + size > PUT_OCTETS_MAX || count == PUT_DOCUMENTS_MAX) {
            parts.push(UpsertsAndDeletes::default());
            (bytes, count) = (0, 0);
        }
        bytes += size;
        count += 1;
    };
    for key in change.deletes {
        room(key.len() + PROTOBUF_FIELD_OVERHEAD_BYTES, &mut parts);
        parts.last_mut().expect("there is one").1.push(key);
    }
    for document in change.upserts {
        room(
            document.encoded_len() + PROTOBUF_FIELD_OVERHEAD_BYTES,
            &mut parts,
        );
        parts.last_mut().expect("there is one").0.push(document);
    }
    parts
}

/// Bytes of protobuf tag and length per element.
const PROTOBUF_FIELD_OVERHEAD_BYTES: usize = 5;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_change_is_split_within_put_limits() {
        let document = |n: usize| ConfigDocument {
            key: format!("RelayDomain/a/{n}"),
            body: vec![1; 300].into(),
            ..Default::default()
        };
        let change = ConfigChangeSet {
            upserts: (0..5_000).map(document).collect(),
            deletes: (0..1_500).map(|n| format!("RelayDomain/b/{n}")).collect(),
            complete: true,
        };
        let parts = split_into_batches(change.clone());
        assert!(parts.len() > 8, "{}", parts.len());
        let (mut upserts, mut deletes) = (Vec::new(), Vec::new());
        for (some, gone) in parts {
            assert!(some.len() + gone.len() <= PUT_DOCUMENTS_MAX);
            let put = PutConfigCommand {
                upserts: some.clone(),
                deletes: gone.clone(),
                ..Default::default()
            };
            assert!(put.encoded_len() <= PUT_OCTETS_MAX);
            upserts.extend(some);
            deletes.extend(gone);
        }
        assert_eq!((upserts, deletes), (change.upserts, change.deletes));
        assert_eq!(
            split_into_batches(ConfigChangeSet::default()).len(),
            1,
            "an empty change is one Put"
        );
    }
}
