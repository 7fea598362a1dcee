//! Adds settings of the pools to a RelayCluster's document. The operator gives each pool's spec only
//! to that pool's nodes, but queue nodes need some of it.

use prost::Message;

use crate::document::{BODY_BYTES_MAX, ClusterBody, Document};
use crate::encode::FieldError;

impl Document {
    /// Adds an EdgePool's postmaster address to a RelayCluster's document.
    ///
    /// # Errors
    /// The document would be too large.
    pub fn add_postmaster(&mut self, address: &str) -> Result<(), FieldError> {
        self.merge_cluster_body(&ClusterBody {
            postmaster: Some(address.trim().into()),
            ..ClusterBody::default()
        })
    }

    /// Adds what the operator knows from the pools to a RelayCluster's document.
    pub(crate) fn merge_cluster_body(&mut self, more: &ClusterBody) -> Result<(), FieldError> {
        // Concatenated protobuf messages decode as their merge.
        let body = [&self.body[..], &more.encode_to_vec()].concat();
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
