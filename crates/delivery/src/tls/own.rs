//! The certificate by which a next hop knows this relay.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use keys::{Certificate, order_chain};
use resource::seal::CertificateBody;
use rustls::client::{ResolvesClientCert, Resumption};
use rustls::crypto::aws_lc_rs;
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, SignatureScheme};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};

/// For one connection. Nothing of its session is kept for another one, which may be another account's.
#[derive(Clone, Debug)]
pub(crate) struct ClientCertificate {
    resolver: Arc<CertResolver>,
}

#[derive(Debug)]
struct CertResolver {
    certificate: Arc<CertifiedKey>,
    /// The host asked for one.
    requested: AtomicBool,
}

impl ResolvesClientCert for CertResolver {
    /// Whatever CAs the host names: people name those that they know, and leave others out that it takes too.
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.requested.store(true, Ordering::Relaxed);
        Some(self.certificate.clone())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

impl ClientCertificate {
    /// # Errors
    /// The certificate cannot be used, as what follows the name of its Secret.
    pub(super) fn new(body: &CertificateBody) -> Result<ClientCertificate, &'static str> {
        let der = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(body.key.clone()));
        let provider = aws_lc_rs::default_provider();
        let key = provider.key_provider.load_private_key(der);
        let key = key.map_err(|_| "holds a key that TLS cannot use")?;
        let public = key.public_key().map(|public| public.to_vec());
        let chain = body
            .chain
            .iter()
            .filter_map(|der| Certificate::from_der(der));
        let chain = order_chain(&public.unwrap_or_default(), chain.collect());
        let chain = chain.ok_or("holds a certificate and the key of another one")?;
        let chain = chain.into_iter().map(|one| CertificateDer::from(one.der));
        let resolver = Arc::new(CertResolver {
            certificate: Arc::new(CertifiedKey::new(chain.collect(), key)),
            requested: AtomicBool::new(false),
        });
        Ok(ClientCertificate { resolver })
    }

    /// A copy of `known` that shows this certificate.
    pub(super) fn config(&self, known: &ClientConfig) -> Arc<ClientConfig> {
        let mut config = known.clone();
        config.client_auth_cert_resolver = self.resolver.clone();
        config.resumption = Resumption::disabled();
        Arc::new(config)
    }

    /// The host has seen it.
    pub(crate) fn was_presented(&self) -> bool {
        self.resolver.requested.load(Ordering::Relaxed)
    }
}
