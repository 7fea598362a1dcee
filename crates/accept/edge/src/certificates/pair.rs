//! Loads and validates one certificate chain and its private key.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use keys::{Certificate, FileError, PrivateKey, order_chain, read_certificates, read_private_key};
use rustls::crypto::aws_lc_rs;
use rustls::sign::CertifiedKey;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use util::clock::format_seconds;

use super::files::{CERTIFICATE_FILE, KEY_FILE, ROOT_CA_FILE};
use crate::session_tickets::TicketSecret;

/// A certificate and its matching private key.
#[derive(Debug)]
pub(super) struct CertificatePair {
    pub(super) key: Arc<CertifiedKey>,
    /// A second self-signed certificate for the same names, for clients that cannot use `key`.
    pub(super) alternative: Option<Arc<CertifiedKey>>,
    pub(super) tickets: TicketSecret,
    /// DNS names of the certificate, lower case; a wildcard as `*.example.org`.
    pub(super) names: Vec<String>,
    /// Start of the validity period, in Unix seconds.
    pub(super) not_before: i64,
    /// End of the validity period, in Unix seconds.
    pub(super) not_after: i64,
    /// The issuer whose certificate is missing from the chain.
    missing_issuer: Option<String>,
}

/// Why clients may refuse a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum CertificateProblem {
    /// The certificate expired this many seconds ago.
    Expired(i64),
    /// The certificate becomes valid in this many seconds.
    NotYetValid(i64),
    /// The chain ends before a CA that clients know.
    Incomplete(String),
}

impl fmt::Display for CertificateProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CertificateProblem::Expired(seconds) => write!(
                f,
                "the certificate expired {} ago; replace it with a renewed one",
                format_seconds(seconds.unsigned_abs())
            ),
            CertificateProblem::NotYetValid(seconds) => {
                write!(
                    f,
                    "the certificate is not valid for another {}; check the system clock",
                    format_seconds(seconds.unsigned_abs())
                )
            }
            CertificateProblem::Incomplete(maker) => write!(
                f,
                "incomplete certificate chain: append the certificate of the issuer {maker} to \
                 {CERTIFICATE_FILE} (ACME clients include it in fullchain.pem). If {maker} is a \
                 private root CA that your clients trust, save its certificate as {ROOT_CA_FILE} \
                 in the same directory"
            ),
        }
    }
}

/// Why a directory's certificate and key cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum PairLoadError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error("{} {error}", path.display())]
    Key { path: PathBuf, error: UnusableKey },
}

impl PairLoadError {
    /// Returns whether a file could not be read, which may be temporary.
    pub(super) fn is_io_error(&self) -> bool {
        matches!(self, PairLoadError::File(FileError::Read { .. }))
    }
}

/// Why a private key cannot be used with a certificate chain. The error text is displayed after the
/// key's file name.
#[derive(Debug, thiserror::Error)]
pub(super) enum UnusableKey {
    #[error(
        "contains a key that is not supported for TLS; use RSA (2048 to 8192 bits), P-256, P-384, \
         P-521 or Ed25519"
    )]
    Unsupported,
    #[error(
        "contains a private key whose public key cannot be determined, so it cannot be \
     checked against the certificate; use a different key and certificate"
    )]
    NoPublicKey,
    #[error(
        "does not match the certificate in {CERTIFICATE_FILE}; provide a matching certificate and \
         private key"
    )]
    Mismatch,
}

impl CertificatePair {
    /// Reads the certificate chain and private key from `dir`.
    pub(super) fn read(dir: &Path) -> Result<CertificatePair, PairLoadError> {
        let (chain_path, key_path) = (dir.join(CERTIFICATE_FILE), dir.join(KEY_FILE));
        let chain = read_certificates(&chain_path)?;
        let key = read_private_key(&key_path)?;
        if let [first, second] = &chain[..]
            && first.is_self_signed()
            && second.is_self_signed()
            && first.names == second.names
            && let [_, second_key] =
                &keys::parse_private_keys(&keys::read_with_size_limit(&key_path)?)[..]
            && let Ok(pair) = CertificatePair::from_chain(vec![first.clone()], &key, dir)
            && let Ok(other) = CertificatePair::from_chain(vec![second.clone()], second_key, dir)
        {
            // Two independent certificates, not a chain: each is sent alone.
            let alternative = Some(other.key);
            return Ok(CertificatePair {
                alternative,
                ..pair
            });
        }
        CertificatePair::from_chain(chain, &key, dir).map_err(|error| PairLoadError::Key {
            path: key_path,
            error,
        })
    }

    /// Builds a pair from a chain and its key. `dir` may contain the issuing root CA.
    pub(super) fn from_chain(
        chain: Vec<Certificate>,
        key: &PrivateKey,
        dir: &Path,
    ) -> Result<CertificatePair, UnusableKey> {
        let pkcs8 = key.pkcs8();
        let der = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(pkcs8.to_vec()));
        // Do not expose the library's error, since it concerns a private key.
        let key = aws_lc_rs::default_provider()
            .key_provider
            .load_private_key(der)
            .map_err(|_| UnusableKey::Unsupported)?;
        let public = key.public_key().map(|public| public.to_vec());
        let public = public.ok_or(UnusableKey::NoPublicKey)?;
        let chain = order_chain(&public, chain).ok_or(UnusableKey::Mismatch)?;
        let own = &chain[0];
        Ok(CertificatePair {
            alternative: None,
            tickets: TicketSecret::new(&own.der, pkcs8),
            names: own.names.clone(),
            not_before: own.not_before,
            not_after: own.not_after,
            missing_issuer: find_missing_issuer(&chain, dir),
            key: Arc::new(CertifiedKey::new(
                chain
                    .iter()
                    .map(|one| CertificateDer::from(one.der.clone()))
                    .collect(),
                key,
            )),
        })
    }

    pub(super) fn has_dns_name(&self, name: &str) -> bool {
        self.names.iter().any(|own| own == name)
    }

    /// Returns true if both pairs have the same certificate chain.
    pub(super) fn has_same_chain(&self, other: &CertificatePair) -> bool {
        self.key.cert == other.key.cert
    }

    /// Returns true if the certificate is valid at `now`, in Unix seconds.
    pub(super) fn is_valid(&self, now: i64) -> bool {
        (self.not_before..=self.not_after).contains(&now)
    }

    /// Returns the reason clients may reject the certificate, if any.
    pub(super) fn find_problem(&self, now: i64) -> Option<CertificateProblem> {
        match now {
            _ if now > self.not_after => Some(CertificateProblem::Expired(now - self.not_after)),
            _ if now < self.not_before => {
                Some(CertificateProblem::NotYetValid(self.not_before - now))
            }
            _ => self
                .missing_issuer
                .clone()
                .map(CertificateProblem::Incomplete),
        }
    }
}

/// Returns the issuer missing between the chain and a trusted root. The root itself need not be
/// sent. A private root is read from `dir`, where cert-manager also puts it.
fn find_missing_issuer(chain: &[Certificate], dir: &Path) -> Option<String> {
    let linked = chain
        .windows(2)
        .take_while(|two| two[1].is_issuer_of(&two[0]))
        .count();
    let last = &chain[linked];
    let issuer = last.issuer_der();
    /// Maximum bytes of the DER tag and length, which a trust anchor's subject omits.
    const DER_HEADER_BYTES_MAX: usize = 4;
    let is_known = || {
        let is_it = |root: &[u8]| {
            issuer
                .strip_suffix(root)
                .is_some_and(|header| header.len() <= DER_HEADER_BYTES_MAX)
        };
        webpki_roots::TLS_SERVER_ROOTS
            .iter()
            .any(|root| is_it(&root.subject))
    };
    let is_beside = || {
        let beside = read_certificates(&dir.join(ROOT_CA_FILE)).unwrap_or_default();
        beside
            .iter()
            .any(|one| one.is_self_signed() && one.is_issuer_of(last))
    };
    let complete = last.is_self_signed() || is_known() || is_beside();
    (!complete).then(|| last.issuer.clone())
}
