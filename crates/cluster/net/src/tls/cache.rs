//! Caches TLS client configs by the CA bundles that they trust.

use std::collections::HashMap;
use std::sync::Arc;

use keys::Certificate;
use parking_lot::Mutex;

use super::TlsClients;

/// Maximum cached configs. When it is reached the cache is cleared, which costs one full handshake
/// per server.
const ENTRIES_MAX: usize = 1_000;

/// The CA certificates from one Kubernetes Secret, in DER.
type Bundle = Arc<[Vec<u8>]>;

/// The bundle with this name (`namespace/secret`) is declared, but the node does not have it.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the CA Secret {0} is missing or has no usable `ca.crt`; create it, or correct `caSecretName`"
)]
pub struct MissingCa(pub Arc<str>);

/// Caches one TLS client config per set of CA bundles, so that a TLS session is resumed only with
/// the CAs that verified it. The cache is keyed by content, so a changed bundle gets a new config.
pub struct ClientCache {
    base: TlsClients,
    by_bundles: Mutex<HashMap<Vec<Bundle>, TlsClients>>,
}

impl ClientCache {
    /// Creates an empty cache. Every config that it returns also trusts the certificates that
    /// `base` trusts.
    pub fn new(base: TlsClients) -> ClientCache {
        ClientCache {
            base,
            by_bundles: Mutex::default(),
        }
    }

    /// Returns the TLS client configs that trust these CA bundles, creating them if necessary.
    pub fn get(&self, bundles: &[Bundle]) -> TlsClients {
        if bundles.is_empty() {
            return self.base.clone();
        }
        let mut cached = self.by_bundles.lock();
        if let Some(clients) = cached.get(bundles) {
            return clients.clone();
        }
        if cached.len() >= ENTRIES_MAX {
            cached.clear();
        }
        let all = bundles.iter().flat_map(|bundle| bundle.iter());
        let certificates = all.filter_map(|der| Certificate::from_der(der));
        let clients = self.base.extended(certificates.collect());
        cached.insert(bundles.to_vec(), clients.clone());
        clients
    }
}
