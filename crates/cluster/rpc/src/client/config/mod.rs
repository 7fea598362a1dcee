//! The Config service client: writes config documents, watches them and reports which nodes have
//! applied them.
//!
//! [`ConfigClient::put`] writes a change of any size, split into as many atomic Put requests as
//! needed.

mod put;
mod watch;

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{CallError, QueueClient};
use crate::client::route::Channel;
use crate::grpc::config_client::ConfigClient as Stub;
use crate::tls::MESSAGE_BYTES_MAX;
use proto::v1::{
    ConfigListed, ConfigNode, ConfigStatusRequest, ConfigWriter, TenantResourcesRequest,
};

pub use put::{ConfigChangeSet, PUT_DOCUMENTS_MAX, PUT_OCTETS_MAX, PutError};
pub use watch::{ConfigStream, ConfigUpdate};

/// The feature level of release 3, whose delivery nodes can suppress mail to whole domains.
pub const DOMAIN_SUPPRESSION_SINCE: u32 = 6;
/// The feature level that this build's nodes report to the queue, so that admin commands and the
/// operator can detect older nodes. Each release has one.
pub const CONFIG_FEATURE_LEVEL: u32 = 7;
/// Maximum number of config documents requested per page.
const CONFIG_DOCUMENTS_PER_PAGE: u32 = 1_000;

/// A client for the Config service, which runs on the leader of the control Raft group.
#[derive(Clone)]
pub struct ConfigClient {
    client: QueueClient,
}

/// The stored config documents, without bodies, and the nodes that watch them.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ConfigView {
    /// Revision of the whole config.
    pub revision: u64,
    /// The named sources of config (writers) that have stored documents.
    pub writers: Vec<ConfigWriter>,
    /// The documents, sorted by key.
    pub documents: Vec<ConfigListed>,
    /// Nodes that are currently watching the config.
    pub nodes: Vec<ConfigNode>,
    /// The tenants that have a RelayDomain, sorted. An older leader reports none.
    pub tenants: Vec<String>,
}

impl ConfigView {
    /// Returns the config revision of the last Put request by the config source named `writer`, or
    /// 0 if it has written nothing.
    pub fn writer_revision(&self, writer: &str) -> u64 {
        let found = self.writers.iter().find(|one| one.name == writer);
        found.map_or(0, |one| one.revision)
    }

    /// Checks that every node that uses the documents supports `field`, introduced at feature level
    /// `since`.
    ///
    /// # Errors
    /// Names the first node that would ignore the field.
    pub fn check_nodes_support_field(
        &self,
        field: &str,
        since: u32,
    ) -> Result<(), OutdatedNodeError> {
        let outdated = self.nodes.iter().find(|node| {
            // Skip nodes that have not yet reported their feature level: a node is listed as soon
            // as it starts watching the config, a moment before it reports.
            let has_reported = node.acknowledged > 0 || !node.ca_hash.is_empty();
            has_reported && node.files.is_empty() && node.feature_level < since
        });
        outdated.map_or(Ok(()), |node| {
            Err(OutdatedNodeError {
                role: node.role.clone(),
                name: node.name.clone(),
                field: field.into(),
            })
        })
    }
}

/// Error returned when a node is too old for a config setting and would silently ignore it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{role} node {name} may be too old to support {field} and would then ignore it; upgrade all nodes first, or remove the field"
)]
pub struct OutdatedNodeError {
    role: String,
    name: String,
    field: String,
}

fn config_grpc_client(channel: Channel) -> Stub<Channel> {
    Stub::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

impl ConfigClient {
    pub(super) fn new(client: QueueClient) -> ConfigClient {
        ConfigClient { client }
    }

    /// Returns the config's sources (writers) and the nodes that watch it, without the document
    /// list.
    pub async fn writers_and_nodes(&self) -> Result<ConfigView, CallError> {
        Ok(self.fetch_status_page(String::new(), 0).await?.0)
    }

    /// Returns the full config status. Documents may change between pages of 1,000; the revision is
    /// that of the last page.
    pub async fn status(&self) -> Result<ConfigView, CallError> {
        let (mut view, mut more) = self
            .fetch_status_page(String::new(), CONFIG_DOCUMENTS_PER_PAGE)
            .await?;
        while more {
            let after = view.documents.last().map(|one| one.key.clone());
            let (page, has_more) = self
                .fetch_status_page(after.unwrap_or_default(), CONFIG_DOCUMENTS_PER_PAGE)
                .await?;
            more = has_more && !page.documents.is_empty();
            view.documents.extend(page.documents);
            (view.revision, view.writers, view.nodes) = (page.revision, page.writers, page.nodes);
        }
        Ok(view)
    }

    async fn fetch_status_page(
        &self,
        after: String,
        limit: u32,
    ) -> Result<(ConfigView, bool), CallError> {
        let call = |channel| {
            let after = after.clone();
            async move {
                config_grpc_client(channel)
                    .config_status(ConfigStatusRequest { after, limit })
                    .await
            }
        };
        let page = self
            .client
            .call_control_leader(call, |answer| answer.not_leader.as_ref())
            .await?;
        let view = ConfigView {
            revision: page.revision,
            writers: page.writers,
            documents: page.documents,
            nodes: page.nodes,
            tenants: page.tenants,
        };
        Ok((view, page.more))
    }

    /// Returns the resource bodies of this client's tenant by key, without secrets.
    pub async fn tenant_resources(&self) -> Result<BTreeMap<String, Bytes>, CallError> {
        let mut found = BTreeMap::<String, Bytes>::new();
        loop {
            let after = found.keys().next_back().cloned().unwrap_or_default();
            let call = |channel| {
                let request = TenantResourcesRequest {
                    after: after.clone(),
                };
                async move { config_grpc_client(channel).tenant_resources(request).await }
            };
            let page = self
                .client
                .call_control_leader(call, |answer| answer.not_leader.as_ref())
                .await?;
            found.extend(page.resources.into_iter().map(|one| (one.key, one.body)));
            if !page.more {
                return Ok(found);
            }
        }
    }

    /// Watches the documents for this client's role from the beginning, under the client's name. No
    /// request is sent until [`ConfigStream::next`] is called.
    pub fn watch(&self) -> ConfigStream {
        ConfigStream::new(self.client.clone())
    }

    /// Returns the SHA-256 of the CA bundle that this client trusts, which is reported in config
    /// acknowledgements.
    pub fn ca_bundle_sha256(&self) -> Bytes {
        let ca = self.client.inner.nodes.config.route.ca_pem();
        let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &ca);
        Bytes::copy_from_slice(hash.as_ref())
    }
}
