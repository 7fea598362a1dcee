//! Sets of trusted certificates.

use std::sync::LazyLock;

use keys::Certificate;
use rustls::RootCertStore;
use rustls_pki_types::CertificateDer;

/// Mozilla's roots, for images that have no trust store.
pub(super) static BUILT_IN: LazyLock<Store> = LazyLock::new(|| Store {
    roots: RootCertStore {
        roots: webpki_roots::TLS_SERVER_ROOTS.to_vec(),
    },
    pinned: Vec::new(),
});

/// The system's trust store, or what `SSL_CERT_FILE` and `SSL_CERT_DIR` name. Reading it blocks, so
/// that happens once, at the first certificate that no other store accepts.
pub(super) static SYSTEM: LazyLock<Store> = LazyLock::new(|| {
    let found = rustls_native_certs::load_native_certs();
    for error in &found.errors {
        tracing::warn!(%error, "cannot read part of the system's trust store");
    }
    Store::new(
        found
            .certs
            .iter()
            .filter_map(|der| Certificate::from_der(der)),
    )
});

#[derive(Debug)]
pub(super) struct Store {
    /// The CAs among the certificates.
    pub(super) roots: RootCertStore,
    /// Every certificate, in DER. A server may present one of them as its own.
    pinned: Vec<Vec<u8>>,
}

impl Store {
    pub(super) fn new(certificates: impl IntoIterator<Item = Certificate>) -> Store {
        let (mut roots, mut pinned) = (RootCertStore::empty(), Vec::new());
        for certificate in certificates {
            if certificate.is_ca {
                // A certificate that is unusable as a trust anchor is still pinned.
                let _ = roots.add(CertificateDer::from(&certificate.der[..]));
            }
            pinned.push(certificate.der);
        }
        Store { roots, pinned }
    }

    pub(super) fn pins(&self, der: &[u8]) -> bool {
        self.pinned.iter().any(|pinned| pinned == der)
    }
}
