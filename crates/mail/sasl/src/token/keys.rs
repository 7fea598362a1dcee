//! An issuer's JSON Web Key Set (JWKS).

use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_FIXED, RSA_PKCS1_2048_8192_SHA256, RsaPublicKeyComponents, UnparsedPublicKey,
};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use serde::Deserialize;

use crate::token::TokenError;

/// Error from parsing a JSON Web Key Set.
#[derive(Debug, thiserror::Error)]
#[error("it is no JSON Web Key Set (RFC 7517): {0}")]
pub struct KeysError(#[from] serde_json::Error);

/// An issuer's public signing keys. Unsupported key types are ignored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Keys(Vec<Key>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Key {
    id: Option<String>,
    public: PublicKey,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum PublicKey {
    /// Modulus and exponent.
    Rsa(Vec<u8>, Vec<u8>),
    /// A point of P-256, uncompressed.
    P256(Vec<u8>),
}

#[derive(Deserialize)]
struct Set {
    keys: Vec<Written>,
}

/// A JSON Web Key as published (RFC 7518 section 6).
#[derive(Deserialize)]
struct Written {
    kty: String,
    kid: Option<String>,
    #[serde(rename = "use")]
    used_for: Option<String>,
    crv: Option<String>,
    x: Option<String>,
    y: Option<String>,
    n: Option<String>,
    e: Option<String>,
}

impl Written {
    fn public(&self) -> Option<PublicKey> {
        let decode = |text: &Option<String>| BASE64_URL_SAFE_NO_PAD.decode(text.as_ref()?).ok();
        match (self.kty.as_str(), self.crv.as_deref()) {
            _ if self.used_for.as_ref().is_some_and(|used| used != "sig") => None,
            ("RSA", _) => Some(PublicKey::Rsa(decode(&self.n)?, decode(&self.e)?)),
            ("EC", Some("P-256")) => {
                // SEC 1 section 2.3.3: 4 stands for an uncompressed point.
                let point = [vec![4], decode(&self.x)?, decode(&self.y)?].concat();
                Some(PublicKey::P256(point))
            }
            _ => None,
        }
    }
}

impl Keys {
    /// Parses the document at an issuer's `jwks_uri`.
    ///
    /// # Errors
    /// Fails if it is not a JSON Web Key Set.
    pub fn parse(text: &str) -> Result<Keys, KeysError> {
        let set: Set = serde_json::from_str(text)?;
        let keys = set.keys.into_iter().filter_map(|written| {
            let public = written.public()?;
            Some(Key {
                id: written.kid,
                public,
            })
        });
        Ok(Keys(keys.collect()))
    }

    /// Returns whether the set has no usable key.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Verifies a signature with the key named by `id`, or with any key if the token names none.
    pub(crate) fn verify(
        &self,
        algorithm: &str,
        id: Option<&str>,
        signed: &[u8],
        signature: &[u8],
    ) -> Result<(), TokenError> {
        let named = |key: &&Key| id.is_none() || key.id.as_deref() == id;
        let mut keys = self.0.iter().filter(named).peekable();
        keys.peek().ok_or(TokenError::UnknownKey)?;
        // The key type determines the algorithm; the token cannot choose another.
        let good = |key: &Key| match (&key.public, algorithm) {
            (PublicKey::Rsa(n, e), "RS256") => {
                let key = RsaPublicKeyComponents { n, e };
                key.verify(&RSA_PKCS1_2048_8192_SHA256, signed, signature)
                    .is_ok()
            }
            (PublicKey::P256(point), "ES256") => {
                let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, point);
                key.verify(signed, signature).is_ok()
            }
            _ => false,
        };
        match keys.any(good) {
            true => Ok(()),
            false => Err(TokenError::Signature),
        }
    }
}
