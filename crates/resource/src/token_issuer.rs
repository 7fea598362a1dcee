//! Who issues the tokens of ServiceAccounts, with which pods log in.

use std::sync::Arc;
use std::time::Duration;

use token::Keys;

use crate::catalog::Catalog;
use crate::document::{Audience, Document, DocumentKey, DocumentKind, TokenIssuerBody};
use crate::encode::{FieldError, ResourceId};

/// Kubernetes renews a pod's token after a day at the latest, so no pod needs a longer one.
const TOKEN_LIFETIME_DEFAULT: Duration = Duration::from_secs(86_400);

/// Who issues tokens, and what it signs them with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenIssuer {
    /// As tokens name it.
    pub issuer: Arc<str>,
    /// Its public keys.
    pub keys: Keys,
}

/// The document of an issuer: `jwks` is the list of its public keys as it publishes them (RFC 7517).
///
/// # Errors
/// No token could be checked with it.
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

/// What a node makes of it.
///
/// # Errors
/// It cannot be used, and why.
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
    /// Tokens that were issued for longer are refused.
    pub fn token_lifetime_max(&self) -> Duration {
        self.token_lifetime_max.unwrap_or(TOKEN_LIFETIME_DEFAULT)
    }

    /// Who issues the tokens with which ServiceAccounts log in; `None`: they cannot.
    pub fn token_issuer(&self) -> Option<&TokenIssuer> {
        self.token_issuer.as_ref()
    }
}
