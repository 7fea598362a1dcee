//! EdgePools and DeliveryPools written by `postroad apply`. They apply to every node that has no
//! pool of its own.

use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::catalog::Catalog;
use crate::decode::DecodeError;
use crate::delivery_settings::DeliverySettings;
use crate::document::{Document, DocumentAudience, DocumentKey, DocumentKind};
use crate::edge_settings::EdgeSettings;
use crate::encode::{self, FieldErrors, ResourceId};
use crate::hostname::parse_hostname;
use crate::kind::{DeliveryPoolSpec, EdgePoolSpec};
use crate::route::SmartHost;

/// Encodes a pool's spec as a config document. The spec contains only the names of Secrets, so
/// administrators may read the document back.
pub(crate) fn encode_pool_document(
    kind: DocumentKind,
    resource_id: ResourceId<'_>,
    spec: &impl Serialize,
) -> Document {
    Document {
        key: DocumentKey::new(kind, resource_id.namespace, resource_id.name),
        generation: resource_id.generation,
        audience: DocumentAudience::All,
        body: serde_json::json!(spec).to_string().into(),
    }
}

/// A decoded pool, with the hostname of its nodes.
#[derive(Clone, Debug)]
pub(crate) enum DecodedNodePool {
    Edge(Box<EdgeSettings>, Option<Arc<str>>),
    Delivery(Box<DeliverySettings>, Option<Arc<str>>, Arc<[SmartHost]>),
}

impl DecodedNodePool {
    /// Decodes a pool document.
    ///
    /// # Errors
    /// Returns the reason the document is unusable.
    pub(crate) fn decode(key: &DocumentKey, body: &[u8]) -> Result<DecodedNodePool, DecodeError> {
        if key.kind == DocumentKind::EdgePool {
            let spec: EdgePoolSpec = parse(body)?;
            let settings = encode::validate_edge_pool(&spec).map_err(FieldErrors)?;
            return Ok(DecodedNodePool::Edge(
                settings.into(),
                parse_optional_hostname(spec.hostname),
            ));
        }
        let spec: DeliveryPoolSpec = parse(body)?;
        let (settings, hosts) =
            encode::validate_delivery_pool(&key.namespace, &spec).map_err(FieldErrors)?;
        Ok(DecodedNodePool::Delivery(
            settings.with_pool_name(&key.name).into(),
            parse_optional_hostname(spec.egress.hostname),
            hosts.into(),
        ))
    }

    /// Applies the pool to `catalog`, unless it already has a pool of this kind.
    pub fn apply_to_catalog(&self, catalog: &mut Catalog) {
        match self.clone() {
            DecodedNodePool::Edge(settings, name) if catalog.edge_settings.is_none() => {
                (catalog.edge_settings, catalog.edge_hostname) = (Some(*settings), name);
            }
            DecodedNodePool::Delivery(settings, name, hosts)
                if catalog.delivery_settings.is_none() =>
            {
                (catalog.delivery_settings, catalog.delivery_hostname) = (Some(*settings), name);
                catalog.smart_hosts = hosts;
            }
            DecodedNodePool::Edge(..) | DecodedNodePool::Delivery(..) => {}
        }
    }
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, DecodeError> {
    serde_json::from_slice(body).map_err(DecodeError::Pool)
}

fn parse_optional_hostname(written: Option<String>) -> Option<Arc<str>> {
    parse_hostname(&written?).ok().flatten().map(Into::into)
}
