//! Certificates, and the order of a chain.

use std::fmt;
use std::net::IpAddr;

use x509_parser::prelude::{FromDer, GeneralName, X509Certificate, X509Name, X509Version};

use crate::KeyError;
use crate::private::{Content, contents};

/// A certificate, and what is asked of it outside of a handshake.
#[derive(Clone, PartialEq, Eq)]
pub struct Certificate {
    /// The certificate itself.
    pub der: Vec<u8>,
    /// DNS names in lower case and IP addresses that it is for. One without a list of them has its common name here.
    pub names: Vec<String>,
    /// Whose it is, for people.
    pub subject: String,
    /// Who made it, for people.
    pub issuer: String,
    /// When it begins, seconds since the Unix epoch.
    pub not_before: i64,
    /// When it ends, seconds since the Unix epoch.
    pub not_after: i64,
    /// It may make others. One of version 1 cannot say so, and all of that time are taken for such.
    pub is_ca: bool,
    /// Its public key, a SubjectPublicKeyInfo in DER.
    pub public_key: Vec<u8>,
    /// The subject's and the issuer's name in DER, by which a chain is found.
    subject_and_issuer: [Vec<u8>; 2],
}

impl Certificate {
    /// `None`: it cannot be read.
    pub fn from_der(der: &[u8]) -> Option<Certificate> {
        let (_, found) = X509Certificate::from_der(der).ok()?;
        let alternative = found.subject_alternative_name().ok()?;
        let common = |name: &X509Name<'_>| {
            let mut names = name.iter_common_name();
            let name = names.next().and_then(|name| name.as_str().ok());
            name.map(printable)
        };
        let names = match alternative {
            Some(names) => names.value.general_names.iter().filter_map(name).collect(),
            None => common(found.subject())
                .map(|name| name.to_ascii_lowercase())
                .into_iter()
                .collect(),
        };
        let title =
            |name: &X509Name<'_>| common(name).unwrap_or_else(|| printable(&name.to_string()));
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

    /// It names itself as its maker: a root, or one that somebody made alone.
    pub fn is_self_signed(&self) -> bool {
        self.subject_and_issuer[0] == self.subject_and_issuer[1]
    }

    /// `other` names this one as its maker.
    pub fn is_issuer_of(&self, other: &Certificate) -> bool {
        self.subject_and_issuer[0] == other.subject_and_issuer[1]
    }

    /// The name of its maker in DER.
    pub fn issuer_der(&self) -> &[u8] {
        &self.subject_and_issuer[1]
    }
}

impl fmt::Debug for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Certificate({} by {})", self.subject, self.issuer)
    }
}

/// A stranger's text, for logs and terminals.
fn printable(text: &str) -> String {
    text.replace(char::is_control, "\u{fffd}")
}

fn name(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some(printable(&name.to_ascii_lowercase())),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            let address = v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from));
            address.ok().map(|address| address.to_string())
        }
        _ => None,
    }
}

/// All certificates of a file's octets, in their order. Keys beside them are passed over.
///
/// # Errors
/// What the file holds instead, or that one of them is damaged.
pub fn certificates(bytes: &[u8]) -> Result<Vec<Certificate>, KeyError> {
    let mut found = Vec::new();
    let mut other = None;
    for content in contents(bytes)? {
        match content {
            Content::Certificate(der) => {
                found.push(Certificate::from_der(&der).ok_or(KeyError::Damaged)?)
            }
            Content::Private(_) | Content::Not(KeyError::Encrypted | KeyError::OpenSsh) => {
                other = Some(KeyError::KeyForCertificate);
            }
            Content::Not(fault @ (KeyError::Damaged | KeyError::Cut)) => return Err(fault),
            Content::Not(KeyError::PublicKey) => other = other.or(Some(KeyError::Other)),
            Content::Not(fault) => other = other.or(Some(fault)),
        }
    }
    match found.is_empty() {
        true => Err(other.unwrap_or(KeyError::NoPem)),
        false => Ok(found),
    }
}

/// The chain of the certificate that has this public key, each followed by its maker's, as TLS wants it.
/// Those that are not of it come behind; `None`: no certificate has the key.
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
