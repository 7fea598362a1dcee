//! The releases of Postroad, and what a node of each can read.
//!
//! `table.rs` says which release introduced each field. The feature level that a resource
//! needs, the pool files of older nodes and the JSON in a document follow from it.

mod additions;
mod path;
mod table;
#[cfg(test)]
mod tests;

use std::sync::LazyLock;

use serde_json::Value;

use crate::document::DocumentKind;
use path::FieldPath;

pub(crate) use additions::additions_in_spec;
pub use additions::{Additions, additions_in_document};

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

    /// The last of the [`crate::POOL_FILES`] that the release's nodes know.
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

/// Returns the path and release of the newest field in `spec` that needs a feature level.
pub(crate) fn newest_field_in(kind: DocumentKind, spec: &Value) -> Option<(&'static str, Release)> {
    fields_of(kind)
        .filter(|field| field.handling != Handling::Operator)
        .take_while(|field| field.release.feature_level() > 0)
        .find(|field| field.path.is_set_in(spec))
        .map(|field| (&*field.name, field.release))
}

/// Removes the fields that the nodes of `release` must not get.
pub(crate) fn without_unknown_fields(
    kind: DocumentKind,
    mut spec: Value,
    release: Release,
) -> Value {
    let unknown = fields_of(kind).filter(|field| match field.handling {
        Handling::Nodes => field.release > release,
        Handling::AsIs => false,
        Handling::Operator => true,
    });
    unknown.for_each(|field| field.path.remove_from(&mut spec));
    spec
}
