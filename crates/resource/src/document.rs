//! Documents: what is declared in the form that nodes get it. Octets under a key; the queue keeps them unread.
//!
//! The messages are compiled from resources by whoever declares (the operator, `postroad apply`), and read by edge and
//! delivery nodes of perhaps another version: fields are only added, and numbers never used again.

use std::fmt;
use std::str::FromStr;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;

mod bodies;
mod pacing;

pub use bodies::*;
pub use pacing::*;

/// Octets of a document's key, `Kind/namespace/name`: three names of Kubernetes (63 octets; a DkimKey's name 128).
pub const KEY_BYTES_MAX: usize = 256;
/// Octets of a document's body: a RelayDomain with all its targets, networks and recipients has about 28 KiB. What takes more is refused
/// where it is declared; a queue node keeps them all in memory.
pub const BODY_BYTES_MAX: usize = 32 << 10;

/// Which nodes get a document.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Audience {
    /// Every role.
    All,
    /// Edge nodes.
    Edge,
    /// Delivery nodes: sealed bodies have no other audience.
    Delivery,
    /// Queue nodes.
    Queue,
}

/// What a document is of: the first part of its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum DocumentKind {
    /// Of [`ClusterBody`].
    RelayCluster,
    /// Of [`DomainBody`].
    RelayDomain,
    /// Of [`KeyBody`].
    DkimKey,
    /// Of [`AccountBody`].
    SubmissionAccount,
    /// Of [`CredentialBody`].
    Credential,
    /// Of [`TokenIssuerBody`].
    TokenIssuer,
    /// Its spec as JSON, for edge nodes without a pool of their own.
    EdgePool,
    /// The same for delivery nodes.
    DeliveryPool,
    /// Of [`SinkBody`].
    EventSink,
    /// A [`CredentialBody`] with the [`crate::SinkSecrets`] of the EventSink of the same name.
    SinkSecret,
    /// Of [`CaBundleBody`].
    CaBundle,
}

impl fmt::Display for DocumentKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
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
        })
    }
}

/// `Kind/namespace/name`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct DocumentKey {
    /// What it is of.
    pub kind: DocumentKind,
    /// The resource's namespace.
    pub namespace: String,
    /// The resource's name.
    pub name: String,
}

impl DocumentKey {
    /// Of parts that were checked where they came in.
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

impl FromStr for DocumentKey {
    type Err = String;
    fn from_str(text: &str) -> Result<DocumentKey, String> {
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
            _ => {
                return Err(format!(
                    "`{text}`: this program knows no documents of that kind"
                ));
            }
        };
        match (parts.next(), parts.next()) {
            (Some(namespace), Some(name)) if !namespace.is_empty() && !name.is_empty() => {
                Ok(DocumentKey::new(kind, namespace, name))
            }
            _ => Err(format!(
                "`{text}` is no key of a document: write Kind/namespace/name"
            )),
        }
    }
}

/// One declared thing, compiled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Document {
    /// Names it.
    pub key: DocumentKey,
    /// `metadata.generation` of what it was compiled from; 0 for files.
    pub generation: u64,
    /// Who gets it.
    pub audience: Audience,
    /// What the key's kind says.
    pub body: Bytes,
}

impl Document {
    pub(crate) fn encode(
        key: DocumentKey,
        generation: u64,
        audience: Audience,
        body: &impl prost::Message,
    ) -> Document {
        Document {
            key,
            generation,
            audience,
            body: body.encode_to_vec().into(),
        }
    }

    /// SHA-256 of the body.
    pub fn sha256(&self) -> [u8; 32] {
        sha256(&self.body)
    }
}

/// The key of what a person said of new stored formats. It declares nothing: only the control group's leader reads it.
pub const UPGRADE_KEY: &str = "Upgrade/postroad/state-machine";

/// The key of people's pauses of delivery. It declares nothing: only the control group's leader reads it.
pub const PAUSES_KEY: &str = "Pauses/postroad/manual";

/// Keys of what the queue counts for smart hosts with a limit for the day begin so. They declare nothing either.
pub const RESERVED_RECIPIENTS: &str = "ReservedRecipients/";

/// A document that queue nodes write for themselves. Those who follow what is declared pass it by.
pub fn is_queue_internal(key: &str) -> bool {
    key == UPGRADE_KEY || key == PAUSES_KEY || key.starts_with(RESERVED_RECIPIENTS)
}

/// SHA-256 of some octets.
pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut out = [0; 32];
    out.copy_from_slice(digest(&SHA256, bytes).as_ref());
    out
}
