//! DKIM signing (RFC 6376 section 5) with RSA and Ed25519 (RFC 8463).
//!
//! Select a message's [`SignedFields`], stream its body through a [`BodyHasher`], and pass both to
//! [`SigningKey::sign`] for each key. The body is hashed once, however many keys sign.

use std::fmt;
use std::sync::Arc;

use aws_lc_rs::digest::Digest;
use keys::{KeyAlgorithm, KeyError, PrivateKey};
use mail_auth::common::crypto::{DkimKey, Ed25519Key, RsaKey, Sha256, SigningKey as _};
use mail_auth::common::headers::{Writable, Writer};
use mail_auth::dkim::{Canonicalization, Signature};
use rustls_pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};

use super::body_hash;
use super::header_hash::append_relaxed_field;

/// Fields that are oversigned, that is, listed once more than they occur (RFC 6376 section 8.15).
/// Adding one later breaks the signature, so a reader cannot be shown a different From or Subject.
const OVERSIGNED_FIELDS: [&str; 10] = [
    "From",
    "To",
    "Cc",
    "Subject",
    "Reply-To",
    "In-Reply-To",
    "References",
    "MIME-Version",
    "Content-Type",
    "Content-Transfer-Encoding",
];
/// Header fields that are oversigned (listed once more than they occur) only if present. Relays add
/// them when missing (RFC 6409 section 8; Postfix also does so for relayed mail), which would break
/// a signature over their absence.
const OVERSIGNED_IF_PRESENT: [&str; 2] = ["Date", "Message-ID"];
/// Header fields that are signed only as often as they occur, because mailing lists may add them
/// (RFC 6376 section 5.4.1). RFC 8058 section 4 requires signing the two unsubscribe fields.
/// Feedback loops ignore the last three unless they are signed.
const SIGNED_IF_PRESENT_FIELDS: [&str; 12] = [
    "Sender",
    "List-Id",
    "List-Help",
    "List-Subscribe",
    "List-Owner",
    "List-Archive",
    "List-Post",
    "List-Unsubscribe",
    "List-Unsubscribe-Post",
    "Feedback-ID",
    "CFBL-Address",
    "CFBL-Feedback-ID",
];
/// Maximum number of times that one header field to be DKIM-signed may occur in a message. A
/// message with more is not ordinary mail.
const FIELD_OCCURRENCES_MAX: usize = 32;

/// Error returned when a header field that DKIM would sign occurs too often in the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a header to be signed occurs more than {FIELD_OCCURRENCES_MAX} times")]
pub struct TooManyFieldOccurrences;

/// The cryptographic library could not compute a signature.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct SignError(mail_auth::Error);

/// The header fields that a signature covers.
#[derive(Clone, Debug, Default)]
pub struct SignedFields {
    names: Vec<String>,
    canonical_bytes: Vec<u8>,
}

impl SignedFields {
    /// Selects the fields to sign from `header`, which yields each field's name and raw value from
    /// top to bottom. `extra` names further fields to sign where present. `excluded` names fields
    /// to leave unsigned, such as those that the next hop rewrites.
    ///
    /// # Errors
    /// A selected field occurs more than 32 times.
    pub fn select_from_header<'a>(
        header: impl DoubleEndedIterator<Item = (&'a [u8], &'a [u8])> + Clone,
        extra: &[Arc<str>],
        excluded: &[Arc<str>],
    ) -> Result<SignedFields, TooManyFieldOccurrences> {
        let mut selected = SignedFields::default();
        let mut seen: Vec<&str> = excluded.iter().map(|name| &**name).collect();
        let standard = OVERSIGNED_FIELDS
            .into_iter()
            .chain(OVERSIGNED_IF_PRESENT)
            .chain(SIGNED_IF_PRESENT_FIELDS);
        let standard = standard.map(|name| -> &str { name });
        for name in standard.chain(extra.iter().map(|name| &**name)) {
            // Skip excluded and duplicate names. A verifier would read a repeated name as another
            // instance of the field.
            if seen.iter().any(|one| one.eq_ignore_ascii_case(name)) {
                continue;
            }
            seen.push(name);
            let mut count = 0;
            // RFC 6376 section 5.4.2: instances are signed from the bottom up.
            for (field, value) in header.clone().rev() {
                if field.eq_ignore_ascii_case(name.as_bytes()) {
                    append_relaxed_field(field, value, &mut selected.canonical_bytes);
                    count += 1;
                }
            }
            if count > FIELD_OCCURRENCES_MAX {
                return Err(TooManyFieldOccurrences);
            }
            if OVERSIGNED_FIELDS.contains(&name)
                || count > 0 && OVERSIGNED_IF_PRESENT.contains(&name)
            {
                count += 1;
            }
            selected.names.extend((0..count).map(|_| name.to_owned()));
        }
        Ok(selected)
    }

    /// Returns the names for the `h=` tag.
    pub fn names(&self) -> &[String] {
        &self.names
    }

    /// Returns the fields in relaxed form (RFC 6376 section 3.4.2), in the order of their names.
    pub fn canonical_bytes(&self) -> &[u8] {
        &self.canonical_bytes
    }
}

/// Computes a [`BodyHash`] incrementally.
pub struct BodyHasher(body_hash::BodyHasher);

impl Default for BodyHasher {
    fn default() -> BodyHasher {
        BodyHasher(body_hash::BodyHasher::new(Canonicalization::Relaxed))
    }
}

impl BodyHasher {
    /// Processes the next chunk of the body.
    pub fn update(&mut self, chunk: &[u8]) {
        self.0.push(chunk);
    }

    /// Finishes the body and returns its hash.
    pub fn finish(self) -> BodyHash {
        BodyHash(self.0.finish().hash)
    }
}

/// The SHA-256 hash of a body in relaxed form (RFC 6376 section 3.4.4).
#[derive(Clone, Debug)]
pub struct BodyHash(Digest);

impl AsRef<[u8]> for BodyHash {
    fn as_ref(&self) -> &[u8] {
        self.0.as_ref()
    }
}

/// A DKIM signing algorithm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Algorithm {
    /// rsa-sha256 (RFC 6376, RFC 8301), 2048 to 8192 bits.
    Rsa,
    /// ed25519-sha256 (RFC 8463).
    Ed25519,
}

impl fmt::Display for Algorithm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Algorithm::Rsa => "rsa",
            Algorithm::Ed25519 => "ed25519",
        })
    }
}

/// A DKIM private key and its selector.
pub struct SigningKey {
    /// The DKIM selector. The public key is published at `<selector>._domainkey.<domain>`.
    pub selector: String,
    key: DkimKey,
}

impl SigningKey {
    /// Parses a PEM private key.
    ///
    /// # Errors
    /// The input has no private key, or the key is unsuitable for DKIM.
    pub fn from_pem(selector: impl Into<String>, pem: &[u8]) -> Result<SigningKey, KeyError> {
        SigningKey::new(selector, &keys::parse_private_key(pem)?)
    }

    /// Creates a signing key from a private key.
    ///
    /// # Errors
    /// The key is unsuitable for DKIM.
    pub fn new(selector: impl Into<String>, private: &PrivateKey) -> Result<SigningKey, KeyError> {
        private.check_for_dkim()?;
        let der = private.pkcs8();
        // The library's error details about the key are deliberately dropped.
        let key = match private.algorithm() {
            KeyAlgorithm::Ed25519 => {
                Ed25519Key::from_pkcs8_maybe_unchecked_der(der).map(DkimKey::Ed25519)
            }
            _ => {
                let der = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(der));
                RsaKey::<Sha256>::from_key_der(der).map(DkimKey::Rsa)
            }
        };
        Ok(SigningKey {
            selector: selector.into(),
            key: key.map_err(|_| KeyError::Inconsistent)?,
        })
    }

    /// Returns the key's algorithm.
    pub fn algorithm(&self) -> Algorithm {
        match self.key {
            DkimKey::Rsa(_) => Algorithm::Rsa,
            DkimKey::Ed25519(_) => Algorithm::Ed25519,
        }
    }

    /// Returns a relaxed/relaxed DKIM-Signature field for `domain`, with its final CRLF.
    ///
    /// # Errors
    /// The cryptographic library failed.
    pub fn sign(
        &self,
        domain: &str,
        fields: &SignedFields,
        body: &BodyHash,
        unix_seconds: u64,
    ) -> Result<Vec<u8>, SignError> {
        let mut signature = Signature {
            v: 1,
            a: self.key.algorithm(),
            d: domain.to_owned(),
            s: self.selector.clone(),
            bh: body.as_ref().to_vec(),
            h: fields.names.clone(),
            t: unix_seconds,
            ch: Canonicalization::Relaxed,
            cb: Canonicalization::Relaxed,
            ..Signature::default()
        };
        let input = SigningInput {
            fields: &fields.canonical_bytes,
            signature: &signature,
        };
        signature.b = self.key.sign(input).map_err(SignError)?;
        let mut field = Vec::new();
        signature.write(&mut field, true);
        Ok(field)
    }

    /// Returns the raw signature of canonicalized header fields.
    pub(crate) fn sign_bytes(&self, input: &[u8]) -> Result<Vec<u8>, SignError> {
        self.key.sign(input).map_err(SignError)
    }
}

/// Omits the private key.
impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.selector, self.algorithm())
    }
}

/// The data to sign: the fields in `h=`, then the DKIM-Signature field without its signature
/// (RFC 6376 section 3.7).
struct SigningInput<'a> {
    fields: &'a [u8],
    signature: &'a Signature,
}

impl Writable for SigningInput<'_> {
    fn write(self, writer: &mut impl Writer) {
        writer.write(self.fields);
        self.signature.write(writer, false);
    }
}
