//! Adds settings of the pools to a RelayCluster's document. The operator gives each pool's spec only
//! to that pool's nodes, but queue nodes need some of it.

use std::sync::Arc;

use prost::Message;
use serde_json::{Value, json};

use crate::document::{BODY_BYTES_MAX, ClusterBody, Document};
use crate::encode::FieldError;

/// The key for EdgePool settings in the JSON of a RelayCluster's document.
const EDGE_POOL_KEY: &str = "edgePool";

/// Returns the postmaster address in the JSON of a RelayCluster's document.
pub(crate) fn postmaster_in(additions: &str) -> Option<Arc<str>> {
    let additions: Value = serde_json::from_str(additions).ok()?;
    additions[EDGE_POOL_KEY]["postmaster"]
        .as_str()
        .map(Into::into)
}

impl Document {
    /// Adds an EdgePool's postmaster address to a RelayCluster's document. Older nodes send no
    /// notices to the postmaster, so it needs no feature level.
    ///
    /// # Errors
    /// The document would be too large.
    pub fn add_postmaster(&mut self, address: &str) -> Result<(), FieldError> {
        let mut body = ClusterBody::decode(&*self.body).map_err(|error| FieldError {
            field: "spec".into(),
            text: error.to_string(),
        })?;
        let mut additions: Value = serde_json::from_str(&body.additions).unwrap_or_default();
        additions[EDGE_POOL_KEY] = json!({"postmaster": address.trim()});
        body.additions = additions.to_string();
        self.set_cluster_body(body.encode_to_vec())
    }

    /// Adds what the operator knows from the pools to a RelayCluster's document.
    pub(crate) fn merge_cluster_body(&mut self, more: &ClusterBody) -> Result<(), FieldError> {
        // Concatenated protobuf messages decode as their merge.
        self.set_cluster_body([&self.body[..], &more.encode_to_vec()].concat())
    }

    fn set_cluster_body(&mut self, body: Vec<u8>) -> Result<(), FieldError> {
        if body.len() > BODY_BYTES_MAX {
            return Err(FieldError {
                field: "spec".into(),
                text: format!(
                    "the RelayCluster and the `serves` of its DeliveryPools take {} bytes when \
                     encoded (maximum {BODY_BYTES_MAX}); name fewer tenants",
                    body.len()
                ),
            });
        }
        self.body = body.into();
        Ok(())
    }
}
