//! The releases of Postroad, and what a node of each can read.
//!
//! [`table::FIELDS`] says which release introduced each field. The feature level that a resource
//! needs, the pool files of older nodes and the JSON in a document follow from it.

mod additions;
mod path;
mod pools;
mod table;
#[cfg(test)]
mod tests;

use std::sync::LazyLock;

use prost::Message;
use serde::Serialize;
use serde_json::{Value, json};

use crate::document::{AdditionsBody, Document, DocumentAudience, DocumentKey, DocumentKind};
use crate::encode::ResourceId;
use crate::kind::{DeliveryPoolSpec, EdgePoolSpec};
use path::FieldPath;

pub use additions::{Additions, additions_in_document};
pub(crate) use pools::pool_document_json;
pub use pools::{POOL_FILES, delivery_pool_for_release, edge_pool_for_release};

/// A release. Builds between two releases count as the later one, and need not work together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Release {
    /// Git commit f4e3126.
    One,
    /// Git commit dca5622d.
    Two,
    /// Git commit f4aed01e.
    Three,
    /// Not released yet.
    Four,
}

impl Release {
    /// All releases, oldest first.
    pub const ALL: [Release; 4] = [Release::One, Release::Two, Release::Three, Release::Four];
    /// The release that this build belongs to.
    pub const CURRENT: Release = Release::ALL[Release::ALL.len() - 1];

    /// The number that the release's nodes report to the queue.
    pub const fn feature_level(self) -> u32 {
        match self {
            Release::One | Release::Two => 0,
            Release::Three => 6,
            Release::Four => 7,
        }
    }

    /// The last of the [`POOL_FILES`] that the release's nodes know.
    pub const fn pool_file(self) -> &'static str {
        match self {
            Release::One => "pool.yaml",
            Release::Two => ".pool-2",
            Release::Three => ".pool-5",
            Release::Four => ".pool-6",
        }
    }
}

/// Who gets a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Handling {
    /// Nodes read it. It is refused while an older node is connected, and left out of older
    /// releases' pool files.
    Nodes,
    /// Like `Nodes`, but it stays in older releases' pool files, so that their nodes fail to start
    /// rather than ignore it. The operator may pass it by other means.
    AsIs,
    /// Only the operator reads it, so it needs no feature level and reaches no node.
    Operator,
}

/// A row of the table, at one place of one kind.
#[derive(Debug)]
struct Field {
    release: Release,
    handling: Handling,
    kind: &'static str,
    /// The path as text, without the kind.
    name: String,
    path: FieldPath,
}

impl Field {
    /// Returns the places that a row stands for.
    fn of_row(&(release, handling, row): &(Release, Handling, &'static str)) -> Vec<Field> {
        let (kind, path) = row.split_once('.').unwrap_or((row, ""));
        let places = match kind {
            "SmartHost" => vec![
                ("DeliveryPool", "egress.smartHost."),
                ("DeliveryPool", "egress.smartHosts[]."),
                ("RelayDomain", "outbound.smartHosts[]."),
            ],
            kind => vec![(kind, "")],
        };
        let field = |(kind, parent)| Field {
            release,
            handling,
            kind,
            name: format!("{parent}{path}")
                .trim_end_matches(['[', ']', '.', '*'])
                .into(),
            path: FieldPath::parse([parent, path]),
        };
        places.into_iter().map(field).collect()
    }
}

/// All fields, the newest first.
static FIELDS: LazyLock<Vec<Field>> = LazyLock::new(|| {
    let mut fields = Vec::from_iter(table::FIELDS.iter().flat_map(Field::of_row));
    fields.sort_by_key(|field| std::cmp::Reverse(field.release));
    fields
});

fn fields_of(kind: DocumentKind) -> impl Iterator<Item = &'static Field> {
    FIELDS.iter().filter(move |field| field.kind == kind.name())
}

/// A setting that older nodes would ignore or misread, and the feature level that a node needs for
/// it. Writers of documents compare it with the levels that nodes report.
///
/// Only explicit settings count. Older nodes ignore the values of a preset and work as before.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FeatureLevelRequirement {
    /// The field's path in the resource.
    pub field: String,
    /// The first feature level that supports the field.
    pub feature_level: u32,
}

impl FeatureLevelRequirement {
    pub(crate) fn new(field: &str, release: Release) -> FeatureLevelRequirement {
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
        fields_of(kind)
            .filter(|field| field.handling != Handling::Operator)
            .take_while(|field| field.release.feature_level() > 0)
            .find(|field| field.path.is_set_in(spec))
            .map(|field| Self::new(&field.name, field.release))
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
        let added = additions::select(additions::added_fields(kind), &spec);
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
