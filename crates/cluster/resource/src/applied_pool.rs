//! EdgePools and DeliveryPools written by `postroad apply`. They apply to every node that has no
//! pool of its own.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::catalog::Catalog;
use crate::decode::DecodeError;
use crate::delivery_pools::DeclaredDeliveryPool;
use crate::document::{
    Document, DocumentAudience, DocumentKey, DocumentKind, FeatureLevelRequirement,
};
use crate::edge_settings::EdgeSettings;
use crate::encode::{self, FieldErrors, ResourceId};
use crate::hostname::parse_hostname;
use crate::kind::{DeliveryPoolSpec, EdgePoolSpec};
use crate::pool_files::pool_document_json;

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
        body: pool_document_json(kind, spec).to_string().into(),
        requirement: FeatureLevelRequirement::for_spec(kind, spec),
    }
}

/// A decoded pool, with the hostname of its nodes.
#[derive(Clone, Debug)]
pub(crate) enum DecodedNodePool {
    Edge(Box<EdgeSettings>, Option<Arc<str>>),
    Delivery(Box<DeclaredDeliveryPool>),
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
        let pool = DeclaredDeliveryPool::new(&key.namespace, &key.name, &spec);
        Ok(DecodedNodePool::Delivery(pool.map_err(FieldErrors)?.into()))
    }

    /// Returns whether nodes use this pool if they are started without choosing one.
    fn is_default(&self) -> bool {
        match self {
            DecodedNodePool::Edge(..) => true,
            DecodedNodePool::Delivery(pool) => !pool.assignment.is_restricted,
        }
    }
}

/// Returns an error if both the pool `key` and another one would apply to the nodes that are
/// started without choosing a pool. Every node uses the first by name, regardless of arrival order.
pub(crate) fn find_conflict(
    pools: &BTreeMap<DocumentKey, DecodedNodePool>,
    key: &DocumentKey,
) -> Option<DecodeError> {
    pools.get(key).filter(|pool| pool.is_default())?;
    let same = pools.iter().filter(|(other, _)| other.kind == key.kind);
    let mut same = same.filter(|(_, pool)| pool.is_default());
    Some(DecodeError::SecondPool {
        used: same.next()?.0.clone().into(),
        ignored: same.next()?.0.clone().into(),
    })
}

/// Applies the pools to `catalog`. The node's own pool, if it has one, stays in effect.
pub(crate) fn apply_to_catalog<'a>(
    pools: impl Iterator<Item = &'a DecodedNodePool>,
    catalog: &mut Catalog,
) {
    let mut delivery_pools = Vec::new();
    for pool in pools.cloned() {
        match pool {
            DecodedNodePool::Edge(settings, name) if catalog.edge_settings.is_none() => {
                (catalog.edge_settings, catalog.edge_hostname) = (Some(*settings), name);
            }
            DecodedNodePool::Edge(..) => {}
            DecodedNodePool::Delivery(pool) => delivery_pools.push(*pool),
        }
    }
    catalog.add_delivery_pools(delivery_pools);
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, DecodeError> {
    serde_json::from_slice(body).map_err(DecodeError::Pool)
}

fn parse_optional_hostname(written: Option<String>) -> Option<Arc<str>> {
    parse_hostname(&written?).ok().flatten().map(Into::into)
}
