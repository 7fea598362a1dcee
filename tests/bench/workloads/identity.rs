//! One RSA-2048 key, which serves as the DKIM key and as the key of every TLS server.

use std::sync::Arc;

use anyhow::Result;
use rcgen::{Certificate, CertificateParams, KeyPair, PKCS_RSA_SHA256};
use rustls::crypto::aws_lc_rs::{Ticketer, default_provider};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::{ClientConfig, RootCertStore, ServerConfig};

/// The name in the certificate.
pub const SERVER_NAME: &str = "postroad.test";

/// A key and its self-signed certificate.
pub struct Identity {
    pub key: KeyPair,
    pub certificate: Certificate,
}

impl Identity {
    pub fn generate() -> Result<Identity> {
        let key = KeyPair::generate_for(&PKCS_RSA_SHA256)?;
        let certificate = CertificateParams::new([SERVER_NAME.to_owned()])?.self_signed(&key)?;
        Ok(Identity { key, certificate })
    }

    /// Returns the settings of a client that trusts the certificate.
    pub fn client_config(&self) -> Result<ClientConfig> {
        let mut roots = RootCertStore::empty();
        roots.add(self.certificate.der().clone())?;
        Ok(
            ClientConfig::builder_with_provider(Arc::new(default_provider()))
                .with_safe_default_protocol_versions()?
                .with_root_certificates(roots)
                .with_no_client_auth(),
        )
    }

    /// Returns the settings of a server that issues session tickets, as large providers do.
    pub fn server_config(&self) -> Result<Arc<ServerConfig>> {
        let key = PrivatePkcs8KeyDer::from(self.key.serialize_der());
        let mut config = ServerConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(vec![self.certificate.der().clone()], key.into())?;
        config.ticketer = Ticketer::new()?;
        Ok(Arc::new(config))
    }
}
