//! Unseals the secrets of EventSinks on a delivery node.

use std::collections::BTreeMap;
use std::path::PathBuf;

use resource::seal::{SealedSecret, SealingKeys};
use resource::{Catalog, ConfigDocumentStore, DocumentKey, WebhookSecrets};

use super::read_sealing_keys;

/// A cache of decrypted (unsealed) webhook secrets, with the directory of the keys that decrypt
/// them.
pub struct WebhookSecretDecryptor {
    dir: Option<PathBuf>,
    /// The last decrypted webhook secrets of each config document, with their ciphertext. They stay
    /// in use while a newer version cannot be decrypted.
    unsealed: BTreeMap<DocumentKey, (SealedSecret, WebhookSecrets)>,
    needs_retry: bool,
}

impl WebhookSecretDecryptor {
    pub fn new(dir: Option<PathBuf>) -> WebhookSecretDecryptor {
        WebhookSecretDecryptor {
            dir,
            unsealed: BTreeMap::new(),
            needs_retry: false,
        }
    }

    /// Returns whether a webhook's secrets could not be decrypted. The key that decrypts them may
    /// still arrive.
    pub fn needs_retry(&self) -> bool {
        self.needs_retry
    }

    /// Sets the secrets of the catalog's webhooks. Returns the errors by document.
    pub fn unseal(
        &mut self,
        documents: &ConfigDocumentStore,
        cluster_id: &[u8],
        catalog: &mut Catalog,
    ) -> BTreeMap<String, String> {
        let mut faults = BTreeMap::new();
        let mut before = std::mem::take(&mut self.unsealed);
        for (key, sealed) in documents.sink_secrets() {
            let mut known = before.remove(key);
            if known.as_ref().is_none_or(|(source, _)| source != sealed) {
                match self.unseal_document(cluster_id, key, sealed) {
                    Ok(secrets) => known = Some((sealed.clone(), secrets)),
                    Err(fault) => drop(faults.insert(key.to_string(), fault)),
                }
            }
            self.unsealed
                .extend(known.map(|known| (key.clone(), known)));
        }
        self.needs_retry = !faults.is_empty();
        catalog.set_sink_secrets(|key| self.unsealed.get(key).map(|(_, secrets)| secrets.clone()));
        faults
    }

    fn unseal_document(
        &self,
        cluster_id: &[u8],
        key: &DocumentKey,
        sealed: &SealedSecret,
    ) -> Result<WebhookSecrets, String> {
        let cluster_id = <&[u8; 16]>::try_from(cluster_id).map_err(|_| {
            "cannot decrypt the webhook's secrets \
             yet: this node has not received the cluster ID from the queue"
        })?;
        let sealing = match &self.dir {
            Some(dir) => read_sealing_keys(dir).map_err(|failure| failure.to_string())?,
            None => SealingKeys::default(),
        };
        WebhookSecrets::open(&sealing, cluster_id, key, sealed).map_err(|error| error.to_string())
    }
}
