//! EdgePools and DeliveryPools written by `postroad apply`. They apply to every node that has no
//! pool of its own.

use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::catalog::Catalog;
use crate::decode::DecodeError;
use crate::delivery_settings::DeliverySettings;
use crate::document::{Audience, Document, DocumentKey, DocumentKind};
use crate::edge_settings::EdgeSettings;
use crate::encode::{self, FieldErrors, ResourceId};
use crate::hostname::parse_hostname;
use crate::kind::{DeliveryPoolSpec, EdgePoolSpec};
use crate::route::SmartHost;

/// Encodes a pool's spec as a document. It only references Secrets, so administrators may read it
/// back.
pub(crate) fn encode_pool_document(
    kind: DocumentKind,
    resource_id: ResourceId<'_>,
    spec: &impl Serialize,
) -> Document {
    Document {
        key: DocumentKey::new(kind, resource_id.namespace, resource_id.name),
        generation: resource_id.generation,
        audience: Audience::All,
        body: serde_json::json!(spec).to_string().into(),
    }
}

/// A decoded pool, with the hostname of its nodes.
#[derive(Clone, Debug)]
pub(crate) enum AppliedPool {
    Edge(Box<EdgeSettings>, Option<Arc<str>>),
    Delivery(Box<DeliverySettings>, Option<Arc<str>>, Arc<[SmartHost]>),
}

impl AppliedPool {
    /// Decodes a pool document.
    ///
    /// # Errors
    /// Returns the reason the document is unusable.
    pub(crate) fn read(key: &DocumentKey, body: &[u8]) -> Result<AppliedPool, DecodeError> {
        if key.kind == DocumentKind::EdgePool {
            let spec: EdgePoolSpec = parse(body)?;
            let settings = encode::edge_pool(&spec).map_err(FieldErrors)?;
            return Ok(AppliedPool::Edge(settings.into(), hostname(spec.hostname)));
        }
        let spec: DeliveryPoolSpec = parse(body)?;
        let (settings, hosts) =
            encode::delivery_pool(&key.namespace, &spec).map_err(FieldErrors)?;
        Ok(AppliedPool::Delivery(
            settings.with_pool_name(&key.name).into(),
            hostname(spec.egress.hostname),
            hosts.into(),
        ))
    }

    /// Applies the pool to `catalog`, unless it already has a pool of this kind.
    pub fn apply_to(&self, catalog: &mut Catalog) {
        match self.clone() {
            AppliedPool::Edge(settings, name) if catalog.edge.is_none() => {
                (catalog.edge, catalog.edge_hostname) = (Some(*settings), name);
            }
            AppliedPool::Delivery(settings, name, hosts) if catalog.delivery.is_none() => {
                (catalog.delivery, catalog.delivery_hostname) = (Some(*settings), name);
                catalog.smart_hosts = hosts;
            }
            AppliedPool::Edge(..) | AppliedPool::Delivery(..) => {}
        }
    }
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, DecodeError> {
    serde_json::from_slice(body).map_err(DecodeError::Pool)
}

fn hostname(written: Option<String>) -> Option<Arc<str>> {
    parse_hostname(&written?).ok().flatten().map(Into::into)
}
