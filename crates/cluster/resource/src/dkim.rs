//! Builds DKIM DNS records and compares them with published ones (RFC 6376 section 3.6.1,
//! RFC 8463).

use std::collections::BTreeMap;

use aws_lc_rs::encoding::{AsDer, Pkcs8V1Der, PublicKeyX509Der};
use aws_lc_rs::rsa;
use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
use keys::{KeyAlgorithm, KeyError, PrivateKey, base64};

use crate::kind::DkimAlgorithm;

/// Maximum length of a character string in a TXT record (RFC 1035 section 3.3.14).
const TXT_STRING_BYTES_MAX: usize = 255;
/// The DNS label under which a domain's keys are published.
const DOMAINKEY_LABEL: &str = "_domainkey";

/// A DKIM public key, as published in DNS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublicKey {
    /// The signature algorithm.
    pub algorithm: DkimAlgorithm,
    /// The `p=` value: the SubjectPublicKeyInfo for RSA, or the 32 raw bytes for Ed25519.
    pub bytes: Vec<u8>,
}

/// The result of comparing a published record with a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordComparison {
    /// The record matches the key.
    Same,
    /// The record is invalid or holds another key.
    Other,
    /// The key is revoked: `p=` is empty (RFC 6376 section 3.6.1).
    Revoked,
}

impl PublicKey {
    /// Derives the public key from a private key.
    ///
    /// # Errors
    /// Fails if the key cannot be used for DKIM.
    pub fn from_private(key: &PrivateKey) -> Result<PublicKey, KeyError> {
        key.check_for_dkim()?;
        if key.algorithm() == KeyAlgorithm::Ed25519 {
            let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(key.pkcs8());
            return Ok(PublicKey {
                algorithm: DkimAlgorithm::Ed25519,
                bytes: pair
                    .map_err(|_| KeyError::Inconsistent)?
                    .public_key()
                    .as_ref()
                    .to_vec(),
            });
        }
        let pair = rsa::KeyPair::from_pkcs8(key.pkcs8()).map_err(|_| KeyError::Inconsistent)?;
        let info: PublicKeyX509Der<'_> = pair
            .public_key()
            .as_der()
            .map_err(|_| KeyError::Inconsistent)?;
        Ok(PublicKey {
            algorithm: DkimAlgorithm::RSA2048,
            bytes: info.as_ref().to_vec(),
        })
    }

    /// Parses a record. Returns `None` if it is invalid or revoked.
    pub fn from_txt_record(text: &str) -> Option<PublicKey> {
        let tags = parse_record_tags(text)?;
        let algorithm = match tags.get("k").map_or("rsa", String::as_str) {
            "rsa" => DkimAlgorithm::RSA2048,
            "ed25519" => DkimAlgorithm::Ed25519,
            _ => return None,
        };
        let bytes = base64::decode(tags.get("p")?)?;
        (!bytes.is_empty()).then_some(PublicKey { algorithm, bytes })
    }

    /// Formats the key as the text of its DNS TXT record.
    pub fn to_txt_record(&self) -> String {
        let kind = match self.algorithm {
            DkimAlgorithm::RSA2048 => "rsa",
            DkimAlgorithm::Ed25519 => "ed25519",
        };
        format!("v=DKIM1; k={kind}; p={}", base64::encode(&self.bytes))
    }

    /// Compares this key with the text of a TXT record found in DNS.
    pub fn compare_with_record(&self, found: &str) -> RecordComparison {
        let Some(tags) = parse_record_tags(found) else {
            return RecordComparison::Other;
        };
        // RFC 6376 section 3.6.1: `v` may be absent.
        let version = tags.get("v").map_or("DKIM1", String::as_str);
        match tags.get("p") {
            Some(bytes) if bytes.is_empty() && version == "DKIM1" => RecordComparison::Revoked,
            Some(_)
                if version == "DKIM1"
                    && PublicKey::from_txt_record(found).as_ref() == Some(self) =>
            {
                RecordComparison::Same
            }
            _ => RecordComparison::Other,
        }
    }
}

/// The system's random source is broken.
#[derive(Debug, thiserror::Error)]
#[error("failed to generate a DKIM key: the system's random number generator failed")]
pub struct KeyGenerationError;

/// Generates a private key.
///
/// # Errors
/// See [`KeyGenerationError`].
pub fn generate_private_key(algorithm: DkimAlgorithm) -> Result<PrivateKey, KeyGenerationError> {
    let der: Vec<u8> = match algorithm {
        DkimAlgorithm::RSA2048 => {
            let pair =
                rsa::KeyPair::generate(rsa::KeySize::Rsa2048).map_err(|_| KeyGenerationError)?;
            let der: Pkcs8V1Der<'_> = pair.as_der().map_err(|_| KeyGenerationError)?;
            der.as_ref().into()
        }
        DkimAlgorithm::Ed25519 => {
            let pair = Ed25519KeyPair::generate().map_err(|_| KeyGenerationError)?;
            // Encode as PKCS#8 version 1, the only version that OpenSSL reads.
            let der = pair.to_pkcs8v1().map_err(|_| KeyGenerationError)?;
            der.as_ref().into()
        }
    };
    keys::parse_private_key(&der).map_err(|_| KeyGenerationError)
}

/// The record of a revoked key.
pub const REVOKED_KEY_TXT_RECORD: &str = "v=DKIM1; p=";

/// Returns the DNS name of a key's record. A wildcard's keys are published at its parent domain.
pub fn dns_record_name(unused_selector: &str, domain: &str) -> String {
    format!(
        "{unused_selector}.{DOMAINKEY_LABEL}.{}",
        crate::strip_wildcard_prefix(domain)
    )
}

/// Parses a record's tags (RFC 6376 section 3.2), removing whitespace from values. Returns `None`
/// for bad syntax, a duplicate tag, or a `v` tag that is not first, which verifiers reject (section
/// 3.6.1).
fn parse_record_tags(record: &str) -> Option<BTreeMap<String, String>> {
    let mut tags = BTreeMap::new();
    for part in record.split(';') {
        if part.trim().is_empty() {
            continue;
        }
        let (name, value) = part.split_once('=')?;
        if name.trim() == "v" && !tags.is_empty() {
            return None;
        }
        let value = value.chars().filter(|c| !c.is_ascii_whitespace()).collect();
        if tags.insert(name.trim().to_owned(), value).is_some() {
            return None;
        }
    }
    Some(tags)
}

/// Formats TXT data for a zone file, as quoted strings of at most 255 bytes.
pub fn format_zone_txt(text: &str) -> String {
    let mut parts = Vec::new();
    let mut rest = text;
    while !rest.is_empty() {
        // Key records are ASCII. Other text is split at a character boundary.
        let mut end = rest.len().min(TXT_STRING_BYTES_MAX);
        while !rest.is_char_boundary(end) {
            end -= 1;
        }
        let (part, after) = rest.split_at(end);
        let escaped = part.replace('\\', "\\\\").replace('"', "\\\"");
        parts.push(format!("\"{escaped}\""));
        rest = after;
    }
    if parts.is_empty() {
        "\"\"".into()
    } else {
        parts.join(" ")
    }
}

/// Returns the selector for a key created on `day` (`yyyymmdd`): `<prefix><day><a|e>`, with `-2`
/// and so on appended if it is taken.
pub fn selector(
    prefix: &str,
    day: &str,
    algorithm: DkimAlgorithm,
    taken: impl Fn(&str) -> bool,
) -> String {
    let letter = match algorithm {
        DkimAlgorithm::RSA2048 => 'a',
        DkimAlgorithm::Ed25519 => 'e',
    };
    let first = format!("{prefix}{day}{letter}");
    let others = (2u32..).map(|number| format!("{first}-{number}"));
    std::iter::once(first.clone())
        .chain(others)
        .find(|unused_selector| !taken(unused_selector))
        .unwrap_or(first)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key(algorithm: DkimAlgorithm, bytes: &[u8]) -> PublicKey {
        PublicKey {
            algorithm,
            bytes: bytes.to_vec(),
        }
    }

    #[test]
    fn rfc_8463_example_key_matches_its_record() {
        // From RFC 8463 appendices A.1 and A.2: the Ed25519 seed (wrapped in PKCS#8) and its DNS
        // record.
        let private = "-----BEGIN PRIVATE KEY-----\nMC4CAQAwBQYDK2VwBCIEIJ1hsZ3v/VpguoRK9JLsLMREScVpezJpGXA7rAMcrn9g\n-----END PRIVATE KEY-----\n";
        let private = keys::parse_private_key(private.as_bytes()).expect("a key");
        let made = PublicKey::from_private(&private).expect("its public half");
        let record = "v=DKIM1; k=ed25519; p=11qYAYKxCrfVS/7TyWQHOg7hcvPapiMlrwIaaPcHURo=";
        assert_eq!(made.to_txt_record(), record);
        assert_eq!(made.compare_with_record(record), RecordComparison::Same);
        assert_eq!(
            made.compare_with_record(
                "v=DKIM1;\n p=11qYAYKxCrfVS/7TyWQHOg7h\n cvPapiMlrwIaaPcHURo= ; k=ed25519;"
            ),
            RecordComparison::Same
        );
    }

    #[test]
    fn other_and_revoked_records_are_detected() {
        let rsa = key(DkimAlgorithm::RSA2048, b"abc");
        assert_eq!(rsa.compare_with_record("p=YWJj"), RecordComparison::Same);
        for other in [
            "v=DKIM1; k=ed25519; p=YWJj",
            "k=rsa; v=DKIM1; p=YWJj",
            "v=DKIM2; k=rsa; p=YWJj",
            "k=rsa; p=YWJk",
            "k=rsa; p=YWJj; p=YWJj",
            "k=rsa",
            "v=spf1 -all",
            "",
        ] {
            assert_eq!(
                rsa.compare_with_record(other),
                RecordComparison::Other,
                "{other}"
            );
        }
        assert_eq!(
            rsa.compare_with_record(REVOKED_KEY_TXT_RECORD),
            RecordComparison::Revoked
        );
        assert_eq!(
            rsa.compare_with_record("v=DKIM1; k=rsa; p= "),
            RecordComparison::Revoked
        );
    }

    #[test]
    fn a_taken_selector_gets_a_number() {
        let taken = ["pr20260101a", "pr20260101a-2"];
        let made = selector("pr", "20260101", DkimAlgorithm::RSA2048, |name| {
            taken.contains(&name)
        });
        assert_eq!(made, "pr20260101a-3");
        let made = selector("pr", "20260101", DkimAlgorithm::Ed25519, |name| {
            taken.contains(&name)
        });
        assert_eq!(made, "pr20260101e");
    }

    proptest! {
        #[test]
        fn key_matches_only_its_own_record(a: Vec<u8>, b: Vec<u8>) {
            prop_assume!(!a.is_empty() && !b.is_empty());
            for algorithm in [DkimAlgorithm::RSA2048, DkimAlgorithm::Ed25519] {
                let (a, b) = (key(algorithm, &a), key(algorithm, &b));
                prop_assert_eq!(
                    a.compare_with_record(&a.to_txt_record()),
                    RecordComparison::Same
                );
                prop_assert_eq!(
                    PublicKey::from_txt_record(&a.to_txt_record()),
                    Some(a.clone())
                );
                prop_assert_eq!(
                    a.compare_with_record(&b.to_txt_record()) == RecordComparison::Same,
                    a == b
                );
            }
        }

        #[test]
        fn txt_splitting_is_lossless_and_within_length_limit(text in "[ -~é]{0,700}") {
            let parts = format_zone_txt(&text);
            prop_assert!(parts.starts_with('"') && parts.ends_with('"'));
            let mut strings = vec![Vec::new()];
            let (mut inside, mut escaped) = (false, false);
            for byte in parts.bytes() {
                match byte {
                    _ if escaped => {
                        escaped = false;
                        strings.last_mut().expect("one").push(byte);
                    }
                    b'\\' => escaped = true,
                    b'"' => {
                        if inside {
                            strings.push(Vec::new());
                        }
                        inside = !inside;
                    }
                    _ if inside => strings.last_mut().expect("one").push(byte),
                    _ => prop_assert_eq!(byte, b' '),
                }
            }
            prop_assert!(
                strings
                    .iter()
                    .all(|string| string.len() <= TXT_STRING_BYTES_MAX)
            );
            prop_assert_eq!(strings.concat(), text.into_bytes());
        }
    }
}
