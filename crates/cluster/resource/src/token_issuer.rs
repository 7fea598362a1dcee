//! The issuer of the ServiceAccount tokens that pods log in with.

use std::sync::Arc;
use std::time::Duration;

use sasl::token::Keys;

use crate::catalog::Catalog;
use crate::document::{Audience, Document, DocumentKey, DocumentKind, TokenIssuerBody};
use crate::encode::{FieldError, ResourceId};

/// Kubernetes renews a pod's token after a day at the latest, so no pod needs a longer one.
const TOKEN_LIFETIME_DEFAULT: Duration = Duration::from_secs(86_400);

/// A token issuer and its signing keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenIssuer {
    /// The issuer's name, as it appears in tokens.
    pub issuer: Arc<str>,
    /// The issuer's public keys.
    pub keys: Keys,
}

/// Builds an issuer's document. `jwks` is its published key set (RFC 7517).
///
/// # Errors
/// Fails if the issuer could not verify any token.
pub fn token_issuer(
    of: ResourceId<'_>,
    issuer: &str,
    jwks: &str,
) -> Result<Document, Vec<FieldError>> {
    let body = TokenIssuerBody {
        issuer: issuer.into(),
        jwks: jwks.into(),
    };
    let fault = |text| {
        let field = "jwks".into();
        vec![FieldError { field, text }]
    };
    from_body(body.clone()).map_err(fault)?;
    let key = DocumentKey::new(DocumentKind::TokenIssuer, of.namespace, of.name);
    Ok(Document::encode(key, of.generation, Audience::Edge, &body))
}

/// Decodes an issuer.
///
/// # Errors
/// Fails if it has no name or no usable key.
pub(crate) fn from_body(body: TokenIssuerBody) -> Result<TokenIssuer, String> {
    let keys = Keys::parse(&body.jwks).map_err(|error| error.to_string())?;
    match keys.is_empty() || body.issuer.is_empty() {
        true => Err(
            "the issuer has no name, or publishes no key of a kind that this program knows".into(),
        ),
        false => Ok(TokenIssuer {
            issuer: body.issuer.into(),
            keys,
        }),
    }
}

impl Catalog {
    /// Returns the maximum lifetime of a token that may log in.
    pub fn token_lifetime_max(&self) -> Duration {
        self.token_lifetime_max.unwrap_or(TOKEN_LIFETIME_DEFAULT)
    }

    /// Returns the issuer of ServiceAccount tokens, or `None` if token logins are unavailable.
    pub fn token_issuer(&self) -> Option<&TokenIssuer> {
        self.token_issuer.as_ref()
    }
}
