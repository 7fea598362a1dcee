//! X.509 certificate parsing and chain ordering.

use std::fmt;
use std::net::IpAddr;

use x509_parser::prelude::{FromDer, GeneralName, X509Certificate, X509Name, X509Version};

use crate::KeyError;
use crate::private::{KeyFileEntry, parse_key_file_entries};

/// An X.509 certificate with the fields that are needed outside a TLS handshake.
#[derive(Clone, PartialEq, Eq)]
pub struct Certificate {
    /// The DER encoding.
    pub der: Vec<u8>,
    /// Subject alternative names: lower-case DNS names and IP addresses. Falls back to the common
    /// name if the extension is absent.
    pub names: Vec<String>,
    /// Human-readable subject name.
    pub subject: String,
    /// Human-readable issuer name.
    pub issuer: String,
    /// Start of validity, in seconds since the Unix epoch.
    pub not_before: i64,
    /// End of validity, in seconds since the Unix epoch.
    pub not_after: i64,
    /// Whether the certificate may issue others. Version 1 certificates have no such flag and are
    /// treated as CAs.
    pub is_ca: bool,
    /// The public key, as a DER SubjectPublicKeyInfo.
    pub public_key: Vec<u8>,
    /// DER subject and issuer names, used to build a chain.
    subject_and_issuer: [Vec<u8>; 2],
}

impl Certificate {
    /// Parses a DER certificate. Returns `None` if it is malformed.
    pub fn from_der(der: &[u8]) -> Option<Certificate> {
        let (_, found) = X509Certificate::from_der(der).ok()?;
        let alternative = found.subject_alternative_name().ok()?;
        let common = |name: &X509Name<'_>| {
            let mut names = name.iter_common_name();
            let name = names.next().and_then(|name| name.as_str().ok());
            name.map(replace_control_chars)
        };
        let names = match alternative {
            Some(names) => names
                .value
                .general_names
                .iter()
                .filter_map(format_general_name)
                .collect(),
            None => common(found.subject())
                .map(|name| name.to_ascii_lowercase())
                .into_iter()
                .collect(),
        };
        let title = |name: &X509Name<'_>| {
            common(name).unwrap_or_else(|| replace_control_chars(&name.to_string()))
        };
        Some(Certificate {
            der: der.into(),
            names,
            subject: title(found.subject()),
            issuer: title(found.issuer()),
            not_before: found.validity().not_before.timestamp(),
            not_after: found.validity().not_after.timestamp(),
            is_ca: found.is_ca() || found.version() == X509Version::V1,
            public_key: found.public_key().raw.into(),
            subject_and_issuer: [
                found.subject().as_raw().into(),
                found.issuer().as_raw().into(),
            ],
        })
    }

    /// Returns whether the subject and issuer names are equal.
    pub fn is_self_signed(&self) -> bool {
        self.subject_and_issuer[0] == self.subject_and_issuer[1]
    }

    /// Returns whether this certificate's subject is the issuer name of `other`.
    pub fn is_issuer_of(&self, other: &Certificate) -> bool {
        self.subject_and_issuer[0] == other.subject_and_issuer[1]
    }

    /// Returns the DER issuer name.
    pub fn issuer_der(&self) -> &[u8] {
        &self.subject_and_issuer[1]
    }
}

impl fmt::Debug for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Certificate({} by {})", self.subject, self.issuer)
    }
}

/// Replaces control characters in untrusted text, for logs and terminals.
fn replace_control_chars(text: &str) -> String {
    text.replace(char::is_control, "\u{fffd}")
}

fn format_general_name(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some(replace_control_chars(&name.to_ascii_lowercase())),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            let address = v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from));
            address.ok().map(|address| address.to_string())
        }
        _ => None,
    }
}

/// Parses all certificates in a file's contents, in order. Keys are ignored.
///
/// # Errors
/// Fails if the file has no certificate or a damaged one.
pub fn parse_certificates(bytes: &[u8]) -> Result<Vec<Certificate>, KeyError> {
    let mut found = Vec::new();
    let mut other = None;
    for content in parse_key_file_entries(bytes)? {
        match content {
            KeyFileEntry::Certificate(der) => {
                found.push(Certificate::from_der(&der).ok_or(KeyError::Damaged)?)
            }
            KeyFileEntry::Private(_)
            | KeyFileEntry::Not(KeyError::Encrypted | KeyError::OpenSsh) => {
                other = Some(KeyError::KeyInsteadOfCertificate);
            }
            KeyFileEntry::Not(fault @ (KeyError::Damaged | KeyError::Cut)) => return Err(fault),
            KeyFileEntry::Not(KeyError::PublicKey) => other = other.or(Some(KeyError::Other)),
            KeyFileEntry::Not(fault) => other = other.or(Some(fault)),
        }
    }
    if found.is_empty() {
        Err(other.unwrap_or(KeyError::NoPem))
    } else {
        Ok(found)
    }
}

/// Orders a chain for TLS: the certificate with `public_key` first, then each issuer, then
/// unrelated certificates. Returns `None` if no certificate has the key.
pub fn order_chain(public_key: &[u8], mut all: Vec<Certificate>) -> Option<Vec<Certificate>> {
    let own = all.iter().position(|one| one.public_key == public_key)?;
    let mut chain = vec![all.remove(own)];
    while let Some(last) = chain.last()
        && !last.is_self_signed()
        && let Some(next) = all.iter().position(|one| one.is_issuer_of(last))
    {
        chain.push(all.remove(next));
    }
    chain.append(&mut all);
    Some(chain)
}
