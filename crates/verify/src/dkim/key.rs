//! The record of a public key (RFC 6376 section 3.6.1).

use aws_lc_rs::digest::Digest;
use aws_lc_rs::signature::{
    ED25519, RSA_PKCS1_1024_8192_SHA256_FOR_LEGACY_USE_ONLY, UnparsedPublicKey,
};

use super::tags::{Tags, base64};
use crate::text::escaped;

/// Bits of an RSA key at least (RFC 8301 section 3.2).
const RSA_BITS_MIN: usize = 1024;
/// Bits of an RSA key at most: twice what that section demands, and the most that the library takes.
const RSA_BITS_MAX: usize = 8192;
/// Octets of an Ed25519 key (RFC 8463 section 4.2).
const ED25519_BYTES: usize = 32;
/// Octets of an unknown key type that are quoted.
const TYPE_BYTES_MAX: usize = 20;
/// Tags of DER.
const INTEGER: u8 = 0x02;
const BIT_STRING: u8 = 0x03;
const SEQUENCE: u8 = 0x30;

/// How a key signs; both hash with SHA-256.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyType {
    /// RFC 6376.
    Rsa,
    /// RFC 8463.
    Ed25519,
}

/// A key that can verify mail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Key {
    /// Its type.
    pub kind: KeyType,
    /// Its size: of the modulus, or 256.
    pub bits: usize,
    /// The domain says that it is only testing DKIM (`t=y`).
    pub testing: bool,
    /// The value of `p=`, decoded.
    pub data: Vec<u8>,
    /// It does not sign for subdomains (`t=s`).
    pub(super) strict: bool,
}

/// Why a record is no key that can verify mail.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyRecordError {
    /// It is no list of tags, or lacks one.
    #[error("the key record is not valid: {0}")]
    Syntax(String),
    /// `p=` is empty.
    #[error("the key is revoked")]
    Revoked,
    /// The value of `k=`.
    #[error("the key is of the unknown type {0}")]
    UnknownType(String),
    /// `s=` names other services.
    #[error("the key is not meant for mail")]
    NotForMail,
    /// `h=` names other hashes.
    #[error("the key does not allow SHA-256")]
    NoSha256,
    /// `p=` is no key of its type.
    #[error("the key cannot be read: it may be truncated, or not of the type that the record says")]
    Unreadable,
    /// Its bits.
    #[error("the key has {0} bits, fewer than {RSA_BITS_MIN}")]
    TooShort(usize),
    /// Its bits.
    #[error("the key has {0} bits, more than {RSA_BITS_MAX}")]
    TooLong(usize),
}

impl Key {
    /// Reads a TXT record.
    ///
    /// # Errors
    /// When no signature can be verified with it.
    pub fn parse(record: &[u8]) -> Result<Key, KeyRecordError> {
        let syntax = |what: &str| KeyRecordError::Syntax(what.to_owned());
        let text = String::from_utf8_lossy(record);
        let tags = Tags::parse(&text).map_err(syntax)?;
        if tags.get("v").is_some_and(|version| version != "DKIM1") {
            return Err(syntax("its version is not DKIM1"));
        }
        let data = match tags.get("p").ok_or_else(|| syntax("it has no tag p"))? {
            "" => return Err(KeyRecordError::Revoked),
            data => base64(data).ok_or(KeyRecordError::Unreadable)?,
        };
        if tags.lists("s", "email") == Some(false) && tags.lists("s", "*") == Some(false) {
            return Err(KeyRecordError::NotForMail);
        }
        if tags.lists("h", "sha256") == Some(false) {
            return Err(KeyRecordError::NoSha256);
        }
        let kind = tags.get("k").unwrap_or("rsa").to_ascii_lowercase();
        let (kind, bits) = match kind.as_str() {
            "rsa" => match modulus_bits(&data).ok_or(KeyRecordError::Unreadable)? {
                bits if bits < RSA_BITS_MIN => return Err(KeyRecordError::TooShort(bits)),
                bits if bits > RSA_BITS_MAX => return Err(KeyRecordError::TooLong(bits)),
                bits => (KeyType::Rsa, bits),
            },
            "ed25519" if data.len() == ED25519_BYTES => (KeyType::Ed25519, 8 * ED25519_BYTES),
            "ed25519" => return Err(KeyRecordError::Unreadable),
            other => {
                let other = escaped(other.as_bytes(), TYPE_BYTES_MAX, &[]);
                return Err(KeyRecordError::UnknownType(other));
            }
        };
        Ok(Key {
            kind,
            bits,
            testing: tags.lists("t", "y") == Some(true),
            strict: tags.lists("t", "s") == Some(true),
            data,
        })
    }

    /// Whether this key made the signature over a header with this hash.
    pub(super) fn verify_signature(&self, hash: &Digest, signature: &[u8]) -> bool {
        let verified = match self.kind {
            KeyType::Rsa => {
                let algorithm = &RSA_PKCS1_1024_8192_SHA256_FOR_LEGACY_USE_ONLY;
                UnparsedPublicKey::new(algorithm, &self.data).verify_digest(hash, signature)
            }
            // RFC 8463 section 3: the hash is the message.
            KeyType::Ed25519 => {
                UnparsedPublicKey::new(&ED25519, &self.data).verify(hash.as_ref(), signature)
            }
        };
        verified.is_ok()
    }
}

/// Of a SubjectPublicKeyInfo, as nearly all publish it, or of the bare RSAPublicKey that the standard's text names.
fn modulus_bits(der: &[u8]) -> Option<usize> {
    let (mut key, _) = element(der, SEQUENCE)?;
    if let Some((_algorithm, rest)) = element(key, SEQUENCE) {
        let (bits, _) = element(rest, BIT_STRING)?;
        (key, _) = element(bits.strip_prefix(&[0])?, SEQUENCE)?;
    }
    let (modulus, _) = element(key, INTEGER)?;
    let first = modulus.iter().position(|byte| *byte != 0)?;
    Some(8 * (modulus.len() - first) - modulus[first].leading_zeros() as usize)
}

/// The content of the first element if it has this tag, and what follows it. A record is too short for longer lengths.
fn element(der: &[u8], tag: u8) -> Option<(&[u8], &[u8])> {
    let (length, rest) = match der.strip_prefix(&[tag])? {
        [length @ 0..=0x7f, rest @ ..] | [0x81, length, rest @ ..] => (u16::from(*length), rest),
        [0x82, high, low, rest @ ..] => (u16::from_be_bytes([*high, *low]), rest),
        _ => return None,
    };
    rest.split_at_checked(length.into())
}
