//! The issuer of the ServiceAccount tokens that pods log in with.

use std::sync::Arc;

use sasl::token::IssuerKeySet;

use crate::decode::DecodeError;
use crate::document::{Document, DocumentAudience, DocumentKey, DocumentKind, TokenIssuerBody};
use crate::encode::{FieldError, ResourceId};

/// A token issuer and its signing keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenIssuer {
    /// The issuer's name, as it appears in tokens.
    pub issuer: Arc<str>,
    /// The issuer's public keys.
    pub keys: IssuerKeySet,
}

/// Builds the config document that distributes a token issuer to edge nodes. `jwks` is the issuer's
/// published key set (RFC 7517).
///
/// # Errors
/// Fails if the issuer has no name or no usable key.
pub fn encode_token_issuer_document(
    resource_id: ResourceId<'_>,
    issuer: &str,
    jwks: &str,
) -> Result<Document, Vec<FieldError>> {
    let body = TokenIssuerBody {
        issuer: issuer.into(),
        jwks: jwks.into(),
    };
    let fault = |error: DecodeError| {
        let (field, text) = ("jwks".into(), error.to_string());
        vec![FieldError { field, text }]
    };
    decode_token_issuer(body.clone()).map_err(fault)?;
    let key = DocumentKey::new(
        DocumentKind::TokenIssuer,
        resource_id.namespace,
        resource_id.name,
    );
    Ok(Document::encode(
        key,
        resource_id.generation,
        DocumentAudience::Edge,
        &body,
    ))
}

/// Decodes an issuer.
///
/// # Errors
/// Fails if it has no name or no usable key.
pub(crate) fn decode_token_issuer(body: TokenIssuerBody) -> Result<TokenIssuer, DecodeError> {
    let keys = IssuerKeySet::parse(&body.jwks)?;
    if keys.is_empty() || body.issuer.is_empty() {
        Err(DecodeError::UnusableIssuer)
    } else {
        Ok(TokenIssuer {
            issuer: body.issuer.into(),
            keys,
        })
    }
}
