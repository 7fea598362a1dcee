//! Reads the config documents stored in the queue, and describes those that a node rejected.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use proto::v1::{ConfigNode, RejectedDocument};
use rpc::QueueClient;
use terminal::Failure;
use terminal::table::sanitize_for_terminal;

/// Timeout for receiving all config documents. Exceeding it means that the Raft group that stores
/// the config has no leader.
const CONFIG_READ_TIMEOUT: Duration = Duration::from_secs(15);

/// The bodies of the documents that the caller may read, by key.
pub async fn read_document_bodies(
    client: &QueueClient,
) -> Result<BTreeMap<String, Bytes>, Failure> {
    let mut stream = client.config_client().watch();
    let update = tokio::time::timeout(CONFIG_READ_TIMEOUT, stream.next()).await;
    let update = update.map_err(|_| {
        Failure::Unreachable(
            "timed out reading the configuration from the queue; run `postroad status` to check \
             the queue nodes"
                .into(),
        )
    })?;
    let documents = update.upserts.into_iter();
    Ok(documents.map(|one| (one.key, one.body)).collect())
}

/// Formats one line with the node's name, the config document it rejected, and the reason.
pub fn describe_rejection(node: &ConfigNode, rejected: &RejectedDocument) -> String {
    let (key, text) = (
        sanitize_for_terminal(&rejected.key),
        sanitize_for_terminal(&rejected.text),
    );
    format!("{} rejected {key}: {text}", node_label(node))
}

/// Names a node, like `edge node a`.
pub fn node_label(node: &ConfigNode) -> String {
    format!("{} node {}", node.role, sanitize_for_terminal(&node.name))
}
