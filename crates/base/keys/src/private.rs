//! Private key parsing.

use std::fmt;

use crate::der::{
    self, DerError, TAG_CONTEXT_0, TAG_INTEGER, TAG_OCTET_STRING, TAG_OID, TAG_SEQUENCE,
};
use crate::{KeyError, base64, pem, text};

/// The OID `rsaEncryption` (1.2.840.113549.1.1.1).
const OID_RSA: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x01];
/// The OID `id-ecPublicKey` (1.2.840.10045.2.1).
const OID_EC: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01];
/// The OID `id-Ed25519` (1.3.101.112).
const OID_ED25519: &[u8] = &[0x2b, 0x65, 0x70];
/// The DER encoding of `DER_NULL`.
const DER_NULL: &[u8] = &[0x05, 0x00];
/// The DER encoding of `INTEGER 0`.
const DER_INTEGER_ZERO: &[u8] = &[TAG_INTEGER, 1, 0];

/// The algorithm of a private key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyAlgorithm {
    /// RSA, with the modulus size in bits.
    Rsa(usize),
    /// Ed25519.
    Ed25519,
    /// An X9.62 curve, such as P-256.
    Ec,
    /// Another algorithm, such as DSA, X25519 or RSA-PSS.
    Other,
}

/// A private key. `Debug` output omits the key material.
#[derive(Clone, PartialEq, Eq)]
pub struct PrivateKey {
    algorithm: KeyAlgorithm,
    pkcs8: Vec<u8>,
}

impl PrivateKey {
    /// Returns the key's algorithm.
    pub fn algorithm(&self) -> KeyAlgorithm {
        self.algorithm
    }

    /// Returns the key as PKCS#8 DER, regardless of the input format.
    pub fn pkcs8(&self) -> &[u8] {
        &self.pkcs8
    }

    /// Returns the key as PKCS#8 PEM.
    pub fn to_pem(&self) -> String {
        encode_private_key_pem(&self.pkcs8)
    }

    /// Checks that the key can sign DKIM (RFC 8301, RFC 8463).
    ///
    /// # Errors
    /// Fails if the algorithm or key size is unsupported.
    pub fn check_for_dkim(&self) -> Result<(), KeyError> {
        match self.algorithm {
            KeyAlgorithm::Ed25519 | KeyAlgorithm::Rsa(2048..=8192) => Ok(()),
            KeyAlgorithm::Rsa(bits @ ..1024) => Err(KeyError::TooShortToVerify(bits)),
            KeyAlgorithm::Rsa(bits @ ..2048) => Err(KeyError::TooShortToSign(bits)),
            KeyAlgorithm::Rsa(bits) => Err(KeyError::TooManyBits(bits)),
            KeyAlgorithm::Ec => Err(KeyError::EcForDkim),
            KeyAlgorithm::Other => Err(KeyError::UnsupportedDkimAlgorithm),
        }
    }
}

/// Omits the key material.
impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PrivateKey({:?})", self.algorithm)
    }
}

/// Parses the first private key in a file's contents, in PEM or DER.
///
/// # Errors
/// Describes what the file contains instead.
pub fn parse_private_key(bytes: &[u8]) -> Result<PrivateKey, KeyError> {
    let mut fault = None;
    for content in parse_key_file_entries(bytes)? {
        match content {
            KeyFileEntry::Private(key) => return Ok(key),
            // In an EC key file, a block of curve parameters (`KeyError::Other`) precedes the key.
            // Prefer the first error that is more specific.
            other => {
                fault = fault
                    .filter(|fault| *fault != KeyError::Other)
                    .or(Some(other.missing_key_error()))
            }
        }
    }
    Err(fault.unwrap_or(KeyError::NoPem))
}

/// Returns all usable private keys in a file's contents, in order.
pub fn parse_private_keys(bytes: &[u8]) -> Vec<PrivateKey> {
    let blocks = parse_key_file_entries(bytes)
        .unwrap_or_default()
        .into_iter();
    let keys = blocks.filter_map(|content| match content {
        KeyFileEntry::Private(key) => Some(key),
        KeyFileEntry::Certificate(_) | KeyFileEntry::Not(_) => None,
    });
    keys.collect()
}

/// Encodes a PKCS#8 DER private key as PEM.
pub fn encode_private_key_pem(der: &[u8]) -> String {
    /// Characters per line (RFC 7468 section 2).
    const PEM_LINE_CHARS: usize = 64;
    let text = base64::encode(der);
    let mut out = String::from("-----BEGIN PRIVATE KEY-----\n");
    for line in text.as_bytes().chunks(PEM_LINE_CHARS) {
        out.extend(line.iter().copied().map(char::from));
        out.push('\n');
    }
    out + "-----END PRIVATE KEY-----\n"
}

/// The parsed content of one PEM block or DER element.
pub(crate) enum KeyFileEntry {
    Private(PrivateKey),
    Certificate(Vec<u8>),
    /// Neither a usable private key nor a certificate.
    Not(KeyError),
}

impl KeyFileEntry {
    fn missing_key_error(&self) -> KeyError {
        match self {
            KeyFileEntry::Private(_) => KeyError::Other,
            KeyFileEntry::Certificate(_) => KeyError::CertificateInsteadOfKey,
            KeyFileEntry::Not(fault) => *fault,
        }
    }
}

/// Parses all blocks of a file, in order.
pub(crate) fn parse_key_file_entries(bytes: &[u8]) -> Result<Vec<KeyFileEntry>, KeyError> {
    if let Ok((element, _)) = der::parse_first_element(bytes)
        && element.tag == TAG_SEQUENCE
        && !matches!(
            classify_der(element.encoded),
            KeyFileEntry::Not(KeyError::Other)
        )
    {
        return Ok(vec![classify_der(element.encoded)]);
    }
    let text = text::decode(bytes);
    if text
        .trim_matches(|c: char| c.is_whitespace() || c.is_control() || c == '\u{feff}')
        .is_empty()
    {
        return Err(KeyError::Empty);
    }
    let blocks = pem::extract_pem_blocks(&text);
    if blocks.is_empty() {
        // Bare base64 without PEM boundaries, as the DKIM tools of other mail servers store keys.
        return match base64::decode(text.trim_start_matches('\u{feff}'))
            .map(|bytes| classify_der(&bytes))
        {
            Some(KeyFileEntry::Not(KeyError::Other | KeyError::Damaged | KeyError::Cut)) | None => {
                Err(KeyError::NoPem)
            }
            Some(found) => Ok(vec![found]),
        };
    }
    Ok(blocks.iter().map(classify_block).collect())
}

fn classify_block(block: &pem::PemBlock) -> KeyFileEntry {
    match &block.bytes {
        _ if block.label.contains("OPENSSH") => KeyFileEntry::Not(KeyError::OpenSsh),
        _ if block.encrypted => KeyFileEntry::Not(KeyError::Encrypted),
        None => KeyFileEntry::Not(KeyError::Damaged),
        Some(bytes) => match classify_der(bytes) {
            KeyFileEntry::Not(KeyError::Other) if block.label == "PRIVATE KEY" => {
                KeyFileEntry::Not(KeyError::Damaged)
            }
            found => found,
        },
    }
}

/// Identifies a DER element by its structure.
fn classify_der(bytes: &[u8]) -> KeyFileEntry {
    let element = match der::parse_first_element(bytes) {
        Ok((element, _)) if element.tag == TAG_SEQUENCE => element,
        Err(DerError::Whole) if bytes.first().is_none_or(|tag| *tag == TAG_SEQUENCE) => {
            return KeyFileEntry::Not(KeyError::Cut);
        }
        Ok((element, _)) if element.tag == TAG_OID => return KeyFileEntry::Not(KeyError::Other),
        _ => return KeyFileEntry::Not(KeyError::Damaged),
    };
    let parts = der::parse_elements(element.content);
    let tags: Vec<u8> = parts.iter().map(|part| part.tag).collect();
    let made = |kind, pkcs8| {
        KeyFileEntry::Private(PrivateKey {
            algorithm: kind,
            pkcs8,
        })
    };
    match *tags {
        // A PKCS#8 private key: version, algorithm and key.
        [TAG_INTEGER, TAG_SEQUENCE, TAG_OCTET_STRING, ..] => {
            made(kind(&parts[1], &parts[2]), element.encoded.into())
        }
        // PKCS#1: version, modulus, exponents, and so on.
        [
            TAG_INTEGER,
            TAG_INTEGER,
            TAG_INTEGER,
            TAG_INTEGER,
            TAG_INTEGER,
            TAG_INTEGER,
            TAG_INTEGER,
            TAG_INTEGER,
            TAG_INTEGER,
            ..,
        ] => {
            let algorithm = der::encode_element(
                TAG_SEQUENCE,
                &[&der::encode_element(TAG_OID, &[OID_RSA]), DER_NULL],
            );
            made(
                KeyAlgorithm::Rsa(bit_length(parts[1].content)),
                pkcs8(&algorithm, element.encoded),
            )
        }
        // SEC 1. The curve is inside the key; PKCS#8 puts it in the algorithm identifier.
        [TAG_INTEGER, TAG_OCTET_STRING, TAG_CONTEXT_0, ..] => {
            let algorithm = der::encode_element(
                TAG_SEQUENCE,
                &[&der::encode_element(TAG_OID, &[OID_EC]), parts[2].content],
            );
            made(KeyAlgorithm::Ec, pkcs8(&algorithm, element.encoded))
        }
        // A passphrase-protected PKCS#8 key (`EncryptedPrivateKeyInfo`).
        [TAG_SEQUENCE, TAG_OCTET_STRING] => KeyFileEntry::Not(KeyError::Encrypted),
        // SubjectPublicKeyInfo, or a PKCS#1 public key.
        [TAG_SEQUENCE, der::TAG_BIT_STRING] | [TAG_INTEGER, TAG_INTEGER] => {
            KeyFileEntry::Not(KeyError::PublicKey)
        }
        // Unlike a certificate, a signing request's signed part begins with version 0.
        [TAG_SEQUENCE, TAG_SEQUENCE, der::TAG_BIT_STRING] => {
            match der::parse_first_element(parts[0].content) {
                Ok((version, _)) if version.encoded == DER_INTEGER_ZERO => {
                    KeyFileEntry::Not(KeyError::Request)
                }
                _ => KeyFileEntry::Certificate(element.encoded.into()),
            }
        }
        [TAG_INTEGER, TAG_SEQUENCE, TAG_SEQUENCE] | [TAG_INTEGER, TAG_SEQUENCE]
            if parts[0].content == [3] =>
        {
            KeyFileEntry::Not(KeyError::Pkcs12)
        }
        // A PKCS#7 certificate bundle (`ContentInfo` with `signedData`).
        [TAG_OID, TAG_CONTEXT_0] => KeyFileEntry::Not(KeyError::Pkcs7),
        _ => KeyFileEntry::Not(KeyError::Other),
    }
}

fn pkcs8(algorithm: &[u8], key: &[u8]) -> Vec<u8> {
    let key = der::encode_element(TAG_OCTET_STRING, &[key]);
    der::encode_element(TAG_SEQUENCE, &[DER_INTEGER_ZERO, algorithm, &key])
}

/// Determines the key type from the PKCS#8 algorithm identifier.
fn kind(algorithm: &der::Element<'_>, key: &der::Element<'_>) -> KeyAlgorithm {
    let oid = der::parse_elements(algorithm.content)
        .first()
        .map_or(&[][..], |oid| oid.content);
    match oid {
        OID_RSA => {
            let numbers = der::parse_first_element(key.content)
                .map(|(key, _)| der::parse_elements(key.content));
            let modulus = numbers.ok().and_then(|numbers| numbers.get(1).copied());
            KeyAlgorithm::Rsa(modulus.map_or(0, |modulus| bit_length(modulus.content)))
        }
        OID_ED25519 => KeyAlgorithm::Ed25519,
        OID_EC => KeyAlgorithm::Ec,
        _ => KeyAlgorithm::Other,
    }
}

/// Returns the bit length of a positive integer.
fn bit_length(number: &[u8]) -> usize {
    let zeros = number.iter().take_while(|byte| **byte == 0).count();
    let number = &number[zeros..];
    number.len() * 8
        - number
            .first()
            .map_or(0, |first| first.leading_zeros() as usize)
}
