//! Verifies peer certificates: chain to the cluster CA, validity period, cluster name and role.

use std::fmt;
use std::sync::Arc;
use std::time::SystemTime;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, OtherError, SignatureScheme,
};
use rustls_pki_types::{CertificateDer, ServerName, TrustAnchor, UnixTime};
use util::clock::format_seconds;
use webpki::{EndEntityCert, KeyUsage};

use crate::identity::{Identity, READ_ACCESS_URI, Role};

/// Why a certificate was rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VerifyError {
    /// The certificate is unreadable or carries no identity.
    NoIdentity(String),
    /// Chain validation failed: unknown CA, expired or wrong key usage.
    Chain(Identity, webpki::Error),
    /// Signed by our CA, but for a different cluster name.
    Cluster {
        /// The identity in the certificate.
        found: Identity,
        /// The name of this node's cluster.
        ours: String,
    },
    /// The role in the peer's certificate is not allowed on this connection.
    Role {
        /// The identity in the certificate.
        found: Identity,
        /// The allowed roles.
        wanted: &'static [Role],
    },
}

impl std::error::Error for VerifyError {}

impl fmt::Display for VerifyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            VerifyError::NoIdentity(reason) => {
                write!(f, "the certificate has no valid node identity: {reason}")
            }
            VerifyError::Chain(who, webpki::Error::CertExpired { time, not_after }) => {
                let ago = time.as_secs().saturating_sub(not_after.as_secs());
                write!(
                    f,
                    "the certificate of {who} expired {} ago",
                    format_seconds(ago)
                )
            }
            VerifyError::Chain(who, webpki::Error::CertNotValidYet { time, not_before }) => {
                let ahead = not_before.as_secs().saturating_sub(time.as_secs());
                write!(
                    f,
                    "the certificate of {who} is not yet valid (becomes valid in {}); check that the nodes' clocks are synchronized",
                    format_seconds(ahead)
                )
            }
            VerifyError::Chain(who, webpki::Error::UnknownIssuer) => write!(
                f,
                "the certificate of {who} was not issued by this cluster's CA (ca.crt); the CA \
                 may have been recreated, or the certificate may belong to another cluster"
            ),
            VerifyError::Chain(who, error) => {
                write!(f, "the certificate of {who} is not valid: {error}")
            }
            VerifyError::Cluster { found, ours } => {
                write!(
                    f,
                    "{found} belongs to cluster {:?}, but this node belongs to cluster {ours:?}",
                    found.cluster
                )
            }
            VerifyError::Role { found, wanted } => {
                let wanted: Vec<&str> = wanted.iter().map(|role| role.as_str()).collect();
                write!(
                    f,
                    "{found} has the role {}, expected {}; check that the address is correct",
                    found.role,
                    wanted.join(" or ")
                )
            }
        }
    }
}

/// Extracts the identity from a certificate without verifying it.
pub(crate) fn certificate_identity(cert: &CertificateDer<'_>) -> Result<Identity, VerifyError> {
    let parsed = EndEntityCert::try_from(cert)
        .map_err(|e| VerifyError::NoIdentity(format!("failed to parse the certificate ({e})")))?;
    let mut uris = parsed
        .valid_uri_names()
        .filter(|uri| uri.starts_with("spiffe://"));
    match (uris.next(), uris.next()) {
        (Some(uri), None) => {
            let mut identity =
                Identity::parse(uri).map_err(|error| VerifyError::NoIdentity(error.to_string()))?;
            identity.read_access = identity.role == Role::Edge
                && parsed.valid_uri_names().any(|uri| uri == READ_ACCESS_URI);
            Ok(identity)
        }
        (None, _) => Err(VerifyError::NoIdentity(
            "missing URI spiffe://<cluster>/<role>/<name>".into(),
        )),
        (Some(_), Some(_)) => Err(VerifyError::NoIdentity(
            "it contains more than one spiffe:// URI, but a node certificate must have exactly one"
                .into(),
        )),
    }
}

/// Verifies peer certificates, for both servers and clients.
pub(crate) struct PeerCertVerifier {
    cluster: String,
    roles: &'static [Role],
    anchors: Vec<TrustAnchor<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl PeerCertVerifier {
    pub(crate) fn new(
        cluster: String,
        roles: &'static [Role],
        anchors: Vec<TrustAnchor<'static>>,
        provider: &CryptoProvider,
    ) -> PeerCertVerifier {
        PeerCertVerifier {
            cluster,
            roles,
            anchors,
            algorithms: provider.signature_verification_algorithms,
        }
    }

    /// Verifies the chain, validity period, cluster and role, and returns the identity.
    pub(crate) fn verify_certificate(
        &self,
        cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        usage: KeyUsage,
    ) -> Result<Identity, VerifyError> {
        let identity = certificate_identity(cert)?;
        let parsed = EndEntityCert::try_from(cert).map_err(|e| {
            VerifyError::NoIdentity(format!("failed to parse the certificate ({e})"))
        })?;
        parsed
            .verify_for_usage(
                self.algorithms.all,
                &self.anchors,
                intermediates,
                now,
                usage,
                None,
                None,
            )
            .map_err(|error| VerifyError::Chain(identity.clone(), error))?;
        if identity.cluster != self.cluster {
            return Err(VerifyError::Cluster {
                found: identity,
                ours: self.cluster.clone(),
            });
        }
        if !self.roles.contains(&identity.role) {
            return Err(VerifyError::Role {
                found: identity,
                wanted: self.roles,
            });
        }
        Ok(identity)
    }
}

/// Why [`verify_leaf`] rejected a certificate.
#[derive(Debug, thiserror::Error)]
pub enum LeafCertificateError {
    /// The bundle or the leaf holds no readable certificate.
    #[error(transparent)]
    Pem(#[from] keys::KeyError),
    /// A CA is unusable, or the chain is invalid.
    #[error("{0}")]
    Chain(webpki::Error),
    /// The leaf's identity is missing or not acceptable.
    #[error(transparent)]
    Identity(Box<VerifyError>),
}

impl From<VerifyError> for LeafCertificateError {
    fn from(error: VerifyError) -> LeafCertificateError {
        match error {
            VerifyError::Chain(_, error) => LeafCertificateError::Chain(error),
            other => LeafCertificateError::Identity(Box::new(other)),
        }
    }
}

/// Verifies a leaf certificate as a node of its cluster would if it trusted `bundle`. Both
/// arguments are PEM.
pub fn verify_leaf(bundle: &str, leaf: &str, now: SystemTime) -> Result<(), LeafCertificateError> {
    let read = |pem: &str| keys::parse_certificates(pem.as_bytes());
    let mut anchors = Vec::new();
    for one in read(bundle)? {
        let der = CertificateDer::from(one.der);
        let anchor = webpki::anchor_from_trusted_cert(&der).map_err(LeafCertificateError::Chain)?;
        anchors.push(anchor.to_owned());
    }
    let leaf = CertificateDer::from(read(leaf)?.swap_remove(0).der);
    let cluster = certificate_identity(&leaf)?.cluster;
    let provider = rustls::crypto::aws_lc_rs::default_provider();
    let now = UnixTime::since_unix_epoch(
        now.duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default(),
    );
    let verifier = PeerCertVerifier::new(cluster, &Role::ALL, anchors, &provider);
    verifier.verify_certificate(&leaf, &[], now, KeyUsage::client_auth())?;
    Ok(())
}

/// Wraps the rejection in a rustls error. The peer only gets an alert, without the text.
fn to_rustls_error(refusal: VerifyError) -> rustls::Error {
    CertificateError::Other(OtherError(Arc::new(refusal))).into()
}

impl fmt::Debug for PeerCertVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Verifier")
            .field("cluster", &self.cluster)
            .field("roles", &self.roles)
            .finish_non_exhaustive()
    }
}

impl ClientCertVerifier for PeerCertVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.verify_certificate(cert, intermediates, now, KeyUsage::client_auth())
            .map_err(to_rustls_error)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, cert, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl ServerCertVerifier for PeerCertVerifier {
    fn verify_server_cert(
        &self,
        cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.verify_certificate(cert, intermediates, now, KeyUsage::server_auth())
            .map_err(to_rustls_error)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, cert, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::crypto::aws_lc_rs;
    use rustls_pki_types::pem::PemObject;
    use std::time::Duration;

    const HOUR: Duration = Duration::from_secs(3_600);

    /// A certificate valid for ten hours from now, and its CA.
    fn issue_test_certificate(
        dir: &std::path::Path,
        now: SystemTime,
    ) -> (CertificateDer<'static>, TrustAnchor<'static>) {
        crate::pki::init_ca("mail", &dir.join("ca")).unwrap();
        let out = dir.join("out");
        crate::pki::issue_with_validity(&dir.join("ca"), Role::Edge, "e", &out, now, HOUR * 10)
            .unwrap();
        let ca = CertificateDer::from_pem_file(dir.join("ca/ca.crt")).unwrap();
        let anchor = webpki::anchor_from_trusted_cert(&ca).unwrap().to_owned();
        (
            CertificateDer::from_pem_file(out.join("tls.crt")).unwrap(),
            anchor,
        )
    }

    fn unix_time(time: SystemTime) -> UnixTime {
        UnixTime::since_unix_epoch(time.duration_since(SystemTime::UNIX_EPOCH).unwrap())
    }

    #[test]
    fn time_cluster_and_role_are_checked_and_named() {
        let (dir, now) = (tempfile::tempdir().unwrap(), SystemTime::now());
        let (cert, anchor) = issue_test_certificate(dir.path(), now);
        let provider = aws_lc_rs::default_provider();
        let check = |cluster: &str, roles, time| {
            PeerCertVerifier::new(cluster.into(), roles, vec![anchor.clone()], &provider)
                .verify_certificate(&cert, &[], unix_time(time), KeyUsage::client_auth())
                .map_err(|refusal| refusal.to_string())
        };
        assert_eq!(
            check("mail", &Role::ALL, now).unwrap().to_string(),
            "spiffe://mail/edge/e"
        );
        let who = "the certificate of spiffe://mail/edge/e";
        assert_eq!(
            check("mail", &Role::ALL, now + HOUR * 13),
            Err(format!("{who} expired 3 h ago"))
        );
        let early = check("mail", &Role::ALL, now - HOUR * 4).unwrap_err();
        assert_eq!(
            early,
            format!(
                "{who} is not yet valid (becomes valid in 3 h); check that the nodes' clocks are \
                 synchronized"
            )
        );
        let other = check("post", &Role::ALL, now).unwrap_err();
        assert_eq!(
            other,
            r#"spiffe://mail/edge/e belongs to cluster "mail", but this node belongs to cluster "post""#
        );
        let role = check("mail", &[Role::Queue], now).unwrap_err();
        assert!(role.contains("has the role edge, expected queue"), "{role}");
    }

    #[test]
    fn an_expired_certificate_is_not_loaded() {
        let dir = tempfile::tempdir().unwrap();
        issue_test_certificate(dir.path(), SystemTime::now() - HOUR * 20);
        let error = crate::NodeTls::load(&dir.path().join("out"))
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("expired 10 h ago") && error.contains("postroad pki issue --role edge"),
            "{error}"
        );
    }
}
