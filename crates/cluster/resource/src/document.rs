//! Documents: compiled resources as distributed to nodes. Each is a byte string under a key, opaque
//! to the queue.
//!
//! The operator or `postroad apply` writes them, and edge and delivery nodes of possibly different
//! versions read them. The protobuf bodies are frozen: a new field goes into their
//! [`crate::Additions`], and only a secret or a large table still gets a tag.

use std::fmt;
use std::str::FromStr;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;

mod bodies;
mod pacing;
mod reputation;
mod rewriting;

pub use bodies::*;
pub use pacing::*;
pub use reputation::*;
pub use rewriting::*;

/// Maximum length in bytes of a `Kind/namespace/name` key: three Kubernetes names of 63 bytes, or
/// 128 for a DkimKey's name.
pub const KEY_BYTES_MAX: usize = 256;
/// Maximum size of a document body in bytes, since queue nodes keep all documents in memory. Larger
/// resources are rejected when declared, such as a RelayDomain with very long lists of names.
pub const BODY_BYTES_MAX: usize = 32 << 10;

/// Which nodes get a document.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum DocumentAudience {
    /// Every role.
    All,
    /// Edge nodes.
    Edge,
    /// Delivery nodes. Documents with encrypted secrets always have this audience.
    Delivery,
    /// Queue nodes.
    Queue,
}

/// The kind of a document, which is the first part of its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum DocumentKind {
    /// The body is a part of the text of an [`AddressTableBody`]. This kind sorts first, so that a
    /// table's parts are written before the domain that lists them.
    AddressTable,
    /// The body is a [`ClusterBody`].
    RelayCluster,
    /// The body is a [`DomainBody`].
    RelayDomain,
    /// The body is a [`DkimKeyBody`].
    DkimKey,
    /// The body is an [`AccountBody`].
    SubmissionAccount,
    /// The body is a [`CredentialBody`].
    Credential,
    /// The body is a [`TokenIssuerBody`].
    TokenIssuer,
    /// The body is the pool's spec as JSON, for edge nodes without their own pool.
    EdgePool,
    /// The body is the pool's spec as JSON, for delivery nodes without their own pool.
    DeliveryPool,
    /// The body is a [`EventSinkBody`].
    EventSink,
    /// A [`CredentialBody`] with the [`crate::WebhookSecrets`] of the EventSink of the same name.
    SinkSecret,
    /// The body is a [`CaBundleBody`].
    CaBundle,
}

impl DocumentKind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            DocumentKind::RelayCluster => "RelayCluster",
            DocumentKind::RelayDomain => "RelayDomain",
            DocumentKind::DkimKey => "DkimKey",
            DocumentKind::SubmissionAccount => "SubmissionAccount",
            DocumentKind::Credential => "Credential",
            DocumentKind::TokenIssuer => "TokenIssuer",
            DocumentKind::EdgePool => "EdgePool",
            DocumentKind::DeliveryPool => "DeliveryPool",
            DocumentKind::EventSink => "EventSink",
            DocumentKind::SinkSecret => "SinkSecret",
            DocumentKind::CaBundle => "CaBundle",
            DocumentKind::AddressTable => "AddressTable",
        }
    }
}

impl fmt::Display for DocumentKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The unique key of a config document, formatted as `Kind/namespace/name`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct DocumentKey {
    /// The document's kind.
    pub kind: DocumentKind,
    /// The resource's namespace.
    pub namespace: String,
    /// The resource's name.
    pub name: String,
}

impl DocumentKey {
    /// Creates a key from already validated parts.
    pub fn new(kind: DocumentKind, namespace: &str, name: &str) -> DocumentKey {
        DocumentKey {
            kind,
            namespace: namespace.into(),
            name: name.into(),
        }
    }
}

impl fmt::Display for DocumentKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.kind, self.namespace, self.name)
    }
}

/// An invalid [`DocumentKey`]. Each variant holds the input.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DocumentKeyError {
    /// The kind is unknown, perhaps because a newer version wrote it.
    #[error("unknown resource kind in `{0}`")]
    UnknownKind(String),
    /// The namespace or name is missing.
    #[error("invalid resource key `{0}`: expected Kind/namespace/name")]
    Malformed(String),
}

impl FromStr for DocumentKey {
    type Err = DocumentKeyError;

    fn from_str(text: &str) -> Result<DocumentKey, DocumentKeyError> {
        let mut parts = text.splitn(3, '/');
        let kind = match parts.next() {
            Some("RelayCluster") => DocumentKind::RelayCluster,
            Some("RelayDomain") => DocumentKind::RelayDomain,
            Some("DkimKey") => DocumentKind::DkimKey,
            Some("SubmissionAccount") => DocumentKind::SubmissionAccount,
            Some("Credential") => DocumentKind::Credential,
            Some("TokenIssuer") => DocumentKind::TokenIssuer,
            Some("EdgePool") => DocumentKind::EdgePool,
            Some("DeliveryPool") => DocumentKind::DeliveryPool,
            Some("EventSink") => DocumentKind::EventSink,
            Some("SinkSecret") => DocumentKind::SinkSecret,
            Some("CaBundle") => DocumentKind::CaBundle,
            Some("AddressTable") => DocumentKind::AddressTable,
            _ => return Err(DocumentKeyError::UnknownKind(text.into())),
        };
        match (parts.next(), parts.next()) {
            (Some(namespace), Some(name)) if !namespace.is_empty() && !name.is_empty() => {
                Ok(DocumentKey::new(kind, namespace, name))
            }
            _ => Err(DocumentKeyError::Malformed(text.into())),
        }
    }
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

/// A compiled resource, as distributed to nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Document {
    /// The document's unique key.
    pub key: DocumentKey,
    /// `metadata.generation` of the resource that the document was compiled from, or 0 if it came
    /// from a file.
    pub generation: u64,
    /// Which nodes receive the document.
    pub audience: DocumentAudience,
    /// The encoded body, whose format depends on the key's kind.
    pub body: Bytes,
    /// What the resource needs of the nodes ([`FeatureLevelRequirement::for_document`]). It is not
    /// stored.
    pub requirement: Option<FeatureLevelRequirement>,
}

impl Document {
    pub(crate) fn encode(
        key: DocumentKey,
        generation: u64,
        audience: DocumentAudience,
        body: &impl prost::Message,
    ) -> Document {
        Document {
            key,
            generation,
            audience,
            body: body.encode_to_vec().into(),
            requirement: None,
        }
    }

    /// SHA-256 of the body.
    pub fn body_sha256(&self) -> [u8; 32] {
        sha256(&self.body)
    }
}

/// Key of the config document that holds the administrator's setting for upgrades of the queue's
/// stored format. Only the control group's leader reads it.
pub const FORMAT_UPGRADE_DOCUMENT_KEY: &str = "Upgrade/postroad/state-machine";

/// Key of the config document that holds the manual delivery pauses. Only the control group's
/// leader reads it.
pub const MANUAL_PAUSES_DOCUMENT_KEY: &str = "Pauses/postroad/manual";

/// Key prefix of the queue's counters for smart hosts with a daily limit.
pub const RESERVED_RECIPIENTS_PREFIX: &str = "ReservedRecipients/";

/// Returns true for a document that is internal to queue nodes. Config watchers ignore these.
pub fn is_queue_internal(key: &str) -> bool {
    key == FORMAT_UPGRADE_DOCUMENT_KEY
        || key == MANUAL_PAUSES_DOCUMENT_KEY
        || key.starts_with(RESERVED_RECIPIENTS_PREFIX)
}

/// Returns the SHA-256 digest of the input.
pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut out = [0; 32];
    out.copy_from_slice(digest(&SHA256, bytes).as_ref());
    out
}
