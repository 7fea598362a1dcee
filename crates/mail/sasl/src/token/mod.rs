//! Tokens in the place of passwords: whether an issuer signed one (RFC 7519), by the keys that it publishes (RFC 7517), and whose it is.
//! Kubernetes gives each pod such a token of its ServiceAccount.
//!
//! A core: time comes in, and nobody is asked.
//!
//! ```text
//! keys.rs     the issuer's keys
//! service.rs  whose a token is on Kubernetes
//! ```
//!
//! **Invariant:** no octet of a token stands in an error.

mod keys;
mod service;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use serde::Deserialize;
use serde::de::DeserializeOwned;

pub use keys::{Keys, KeysError};
pub use service::ServiceAccount;

/// Maximum token size in bytes. Kubernetes tokens have about 1,200, and an SMTP client can send
/// 12,288 in base64.
const TOKEN_BYTES_MAX: usize = 9216;
/// Allowed clock skew between issuer and node, in seconds.
const CLOCK_SKEW_SECONDS: u64 = 60;

/// Why a token is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The text is not a signed JWT; it may be a password.
    #[error("it is no signed token")]
    Malformed,
    /// It is signed with a key that the issuer does not publish.
    #[error("the issuer does not publish the key that it is signed with")]
    UnknownKey,
    /// The signature is invalid.
    #[error("its signature is wrong")]
    Signature,
    /// The token has a different issuer.
    #[error("it comes from another issuer")]
    Issuer,
    /// The token is for a different audience.
    #[error("it is for another audience")]
    Audience,
    /// The token has expired.
    #[error("it has expired")]
    Expired,
    /// The token is not valid yet.
    #[error("it is not valid yet")]
    NotYetValid,
    /// The token's lifetime exceeds [`Requirements::lifetime_max`], given here in seconds.
    #[error(
        "it is valid for more than {0} seconds; lower its expirationSeconds, or raise access.maxTokenLifetimeSeconds of the RelayCluster"
    )]
    TooLongLived(u64),
}

/// The requirements that a token must meet.
#[derive(Clone, Copy, Debug)]
pub struct Requirements<'a> {
    /// The expected `iss` claim.
    pub issuer: &'a str,
    /// The audience that the `aud` claim must include.
    pub audience: &'a str,
    /// The current time, in seconds since the Unix epoch.
    pub now: u64,
    /// Maximum seconds from issue to expiry. Needed because a token stays valid here after its pod
    /// is deleted.
    pub lifetime_max: u64,
}

#[derive(Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
}

#[derive(Deserialize)]
struct Claims {
    iss: String,
    sub: String,
    aud: Audience,
    exp: u64,
    #[serde(default)]
    nbf: u64,
    iat: Option<u64>,
}

/// RFC 7519 section 4.1.3: a list, or one alone.
#[derive(Deserialize)]
#[serde(untagged)]
enum Audience {
    One(String),
    Several(Vec<String>),
}

impl Audience {
    fn has(&self, required: &str) -> bool {
        match self {
            Audience::One(one) => one == required,
            Audience::Several(all) => all.iter().any(|one| one == required),
        }
    }
}

/// Verifies a token and returns its subject.
///
/// # Errors
/// See [`TokenError`].
pub fn verify(token: &str, keys: &Keys, required: Requirements<'_>) -> Result<String, TokenError> {
    if token.len() > TOKEN_BYTES_MAX {
        return Err(TokenError::Malformed);
    }
    let (signed, signature) = token.rsplit_once('.').ok_or(TokenError::Malformed)?;
    let (header, claims) = signed.split_once('.').ok_or(TokenError::Malformed)?;
    let header: Header = part(header)?;
    let signature = decode(signature)?;
    // Verify the signature before trusting any claim.
    keys.verify(
        &header.alg,
        header.kid.as_deref(),
        signed.as_bytes(),
        &signature,
    )?;
    let claims: Claims = part(claims)?;
    let issued = claims.iat.unwrap_or(required.now).min(required.now);
    let lifetime = claims.exp.saturating_sub(issued);
    match () {
        () if claims.iss != required.issuer => Err(TokenError::Issuer),
        () if !claims.aud.has(required.audience) => Err(TokenError::Audience),
        () if claims.exp.saturating_add(CLOCK_SKEW_SECONDS) <= required.now => {
            Err(TokenError::Expired)
        }
        () if claims.nbf > required.now.saturating_add(CLOCK_SKEW_SECONDS) => {
            Err(TokenError::NotYetValid)
        }
        () if lifetime > required.lifetime_max.saturating_add(CLOCK_SKEW_SECONDS) => {
            Err(TokenError::TooLongLived(required.lifetime_max))
        }
        () => Ok(claims.sub),
    }
}

fn decode(text: &str) -> Result<Vec<u8>, TokenError> {
    let bytes = BASE64_URL_SAFE_NO_PAD.decode(text);
    bytes.map_err(|_| TokenError::Malformed)
}

fn part<T: DeserializeOwned>(text: &str) -> Result<T, TokenError> {
    serde_json::from_slice(&decode(text)?).map_err(|_| TokenError::Malformed)
}

#[cfg(test)]
mod tests;
