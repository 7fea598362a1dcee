//! Certificates that are trusted for a next hop, from the Secret that a `caSecretName` names.
//!
//! They are public, so they travel unsealed. A bundle is called `namespace/secret`, and the
//! namespace is always that of the resource that names it: no tenant can name another's bundle.

use std::sync::Arc;

use prost::Message;

use crate::document::{
    Audience, BODY_BYTES_MAX, CaBundleBody, Document, DocumentKey, DocumentKind,
};
use crate::encode::ResourceId;

/// Certificates in DER: CAs, or a server's own.
pub type CaBundle = Arc<[Vec<u8>]>;

/// The key of the Secret, or the file, that holds a bundle.
pub const CA_FILE: &str = "ca.crt";

/// Why a Secret does not yield a CA bundle. The message is worded to follow the Secret's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CaBundleError {
    /// The Secret has no `ca.crt`.
    #[error("has no `ca.crt`; put the CA's or the server's certificate there, in PEM")]
    Missing,
    /// `ca.crt` does not hold valid certificates.
    #[error("has a `ca.crt` that {0}")]
    Content(keys::KeyError),
    /// The queue would refuse the document, and with it the changes of all other tenants.
    #[error(
        "has a `ca.crt` with more than {max} KiB of certificates; remove the well-known CAs, \
         which are trusted anyway",
        max = BODY_BYTES_MAX >> 10
    )]
    TooLarge,
}

/// Reads a Secret's [`CA_FILE`]. Private keys in it are ignored, and so never published.
///
/// # Errors
/// It is missing, holds no certificate or a damaged one, or does not fit in a document.
pub fn read_ca_bundle(file: Option<&[u8]>) -> Result<CaBundle, CaBundleError> {
    let file = file.ok_or(CaBundleError::Missing)?;
    let certificates = keys::certificates(file).map_err(CaBundleError::Content)?;
    let largest = CaBundleBody {
        certificates: certificates.into_iter().map(|one| one.der).collect(),
        of_pool: true,
    };
    if largest.encoded_len() > BODY_BYTES_MAX {
        return Err(CaBundleError::TooLarge);
    }
    Ok(largest.certificates.into())
}

/// A bundle as a document; `of` names its Secret. For `of_pool` see [`CaBundleBody::of_pool`].
pub fn ca_bundle(of: ResourceId<'_>, bundle: &CaBundle, of_pool: bool) -> Document {
    let body = CaBundleBody {
        certificates: bundle.to_vec(),
        of_pool,
    };
    let key = DocumentKey::new(DocumentKind::CaBundle, of.namespace, of.name);
    Document::encode(key, of.generation, Audience::All, &body)
}
