//! What the document of a resource needs of the nodes, and how it gets its added fields.

use prost::Message;
use serde::Serialize;
use serde_json::{Value, json};

use crate::document::{
    AdditionsBody, Document, DocumentAudience, DocumentKey, DocumentKind, FeatureLevelRequirement,
};
use crate::encode::ResourceId;
use crate::kind::{DeliveryPoolSpec, EdgePoolSpec};
use crate::release::{Release, additions_in_spec, newest_field_in};

impl FeatureLevelRequirement {
    fn new(field: &str, release: Release) -> FeatureLevelRequirement {
        FeatureLevelRequirement {
            field: field.replace('=', ": "),
            feature_level: release.feature_level(),
        }
    }

    /// Returns the feature level that a document needs, or `None` if any release works.
    pub fn for_document(document: &Document) -> Option<FeatureLevelRequirement> {
        match document.key.kind {
            DocumentKind::AddressTable => Some(Self::new("aliases", Release::Three)),
            DocumentKind::CaBundle => Some(Self::new("caSecretName", Release::Three)),
            _ => document.requirement.clone(),
        }
    }

    /// Returns the feature level that a delivery pool needs, or `None` if any release works.
    pub fn for_pool(spec: &DeliveryPoolSpec) -> Option<FeatureLevelRequirement> {
        Self::for_spec(DocumentKind::DeliveryPool, spec)
    }

    /// Returns the feature level that an edge pool needs, or `None` if any release works.
    pub fn for_edge_pool(spec: &EdgePoolSpec) -> Option<FeatureLevelRequirement> {
        Self::for_spec(DocumentKind::EdgePool, spec)
    }

    pub(crate) fn for_spec(kind: DocumentKind, spec: &impl Serialize) -> Option<Self> {
        Self::for_json(kind, &json!(spec))
    }

    fn for_json(kind: DocumentKind, spec: &Value) -> Option<FeatureLevelRequirement> {
        newest_field_in(kind, spec).map(|(field, release)| Self::new(field, release))
    }
}

impl Document {
    /// Builds the document of a resource from its protobuf body and the added fields of its spec.
    pub(crate) fn for_resource(
        kind: DocumentKind,
        id: ResourceId<'_>,
        audience: DocumentAudience,
        spec: &impl Serialize,
        body: &impl Message,
    ) -> Document {
        let spec = json!(spec);
        let added = additions_in_spec(kind, &spec);
        let additions = added.map(|added| added.to_string()).unwrap_or_default();
        // Concatenated protobuf messages decode as their merge.
        let parts = [
            body.encode_to_vec(),
            AdditionsBody { additions }.encode_to_vec(),
        ];
        Document {
            key: DocumentKey::new(kind, id.namespace, id.name),
            generation: id.generation,
            audience,
            body: parts.concat().into(),
            requirement: FeatureLevelRequirement::for_json(kind, &spec),
        }
    }

    /// Raises the document's requirement for a setting that is not a field of its spec.
    pub(crate) fn require(&mut self, setting: &str, release: Release) {
        let level = self.requirement.as_ref().map_or(0, |it| it.feature_level);
        if level < release.feature_level() {
            self.requirement = Some(FeatureLevelRequirement::new(setting, release));
        }
    }
}
