//! Unseals smart host credentials from config documents, using the sealing keys that only delivery
//! nodes have.

use std::collections::BTreeMap;
use std::path::PathBuf;

use delivery::{CredentialsBySecretName, SmartHostCredential};
use prost::Message;
use resource::seal::{SealContext, SealedSecret, SealingKeys, SmartHostSecretBody};
use resource::{ConfigDocumentStore, DocumentKey};

use super::read_sealing_keys;

/// A cache of decrypted (unsealed) smart host credentials, with the directory of the keys that
/// decrypt them.
pub struct CredentialDecryptor {
    dir: Option<PathBuf>,
    /// The last decrypted credential of each config document, with its ciphertext. It stays in use
    /// while a newer version cannot be decrypted.
    unsealed: BTreeMap<DocumentKey, (SealedSecret, SmartHostCredential)>,
    needs_retry: bool,
}

impl CredentialDecryptor {
    pub fn new(dir: Option<PathBuf>) -> CredentialDecryptor {
        CredentialDecryptor {
            dir,
            unsealed: BTreeMap::new(),
            needs_retry: false,
        }
    }

    /// Returns whether a credential could not be decrypted. The key that decrypts it may still
    /// arrive.
    pub fn needs_retry(&self) -> bool {
        self.needs_retry
    }

    /// Decrypts the credentials in `documents` and merges them with the node's local ones, `own`.
    /// Returns them with the errors by document key.
    pub fn unseal(
        &mut self,
        documents: &ConfigDocumentStore,
        cluster_id: &[u8],
        own: CredentialsBySecretName,
    ) -> (CredentialsBySecretName, BTreeMap<String, String>) {
        let mut faults = BTreeMap::new();
        let mut previous = std::mem::take(&mut self.unsealed);
        let mut sealing = None;
        for (key, sealed) in documents.credentials() {
            let known = previous.remove(key);
            if let Some(known) = known
                .as_ref()
                .filter(|(sealed_source, _)| sealed_source == sealed)
            {
                self.unsealed.insert(key.clone(), known.clone());
                continue;
            }
            let sealing = sealing.get_or_insert_with(|| match &self.dir {
                Some(dir) => read_sealing_keys(dir).map_err(|failure| failure.to_string()),
                None => Ok(SealingKeys::default()),
            });
            let opened = match sealing {
                Ok(sealing) => unseal_credential(sealing, cluster_id, key, sealed),
                Err(fault) => Err(fault.clone()),
            };
            match opened {
                Ok(credential) => {
                    let opened = (sealed.clone(), credential);
                    self.unsealed.insert(key.clone(), opened);
                }
                Err(fault) => {
                    faults.insert(key.to_string(), fault);
                    self.unsealed
                        .extend(known.map(|known| (key.clone(), known)));
                }
            }
        }
        self.needs_retry = !faults.is_empty();
        let mut credentials = own;
        for (key, (_, credential)) in &self.unsealed {
            let name = format!("{}/{}", key.namespace, key.name);
            credentials.insert(name, credential.clone());
        }
        (credentials, faults)
    }
}

fn unseal_credential(
    sealing: &SealingKeys,
    cluster_id: &[u8],
    key: &DocumentKey,
    sealed: &SealedSecret,
) -> Result<SmartHostCredential, String> {
    let cluster_id = <&[u8; 16]>::try_from(cluster_id).map_err(|_| {
        "cannot decrypt the smart host credentials yet: this node has not received \
         the cluster ID from the queue"
            .to_owned()
    })?;
    let context = SealContext::for_smart_host_credential(cluster_id, &key.namespace, &key.name);
    let opened = sealing.open(context, sealed).map_err(|e| e.to_string())?;
    let secret = SmartHostSecretBody::decode(&*opened).map_err(|_| {
        "the decrypted secret is not a smart host credential that this Postroad version can \
             read"
            .to_owned()
    })?;
    Ok(SmartHostCredential {
        username: secret.username,
        password: secret.password.into(),
        client_secret: (!secret.client_secret.is_empty()).then(|| secret.client_secret.into()),
        refresh_token: (!secret.refresh_token.is_empty()).then(|| secret.refresh_token.into()),
        certificate: secret.certificate,
    })
}

#[cfg(test)]
mod tests {
    use resource::encode::{self, ResourceId};
    use resource::seal::SealingKey;

    use super::*;

    const CLUSTER_ID: [u8; 16] = [7; 16];

    /// Returns documents with one credential, sealed with `key`.
    fn documents_with_sealed_credential(password: &str, key: &SealingKey) -> ConfigDocumentStore {
        let secret = SmartHostSecretBody {
            username: "ann".into(),
            password: password.into(),
            client_secret: format!("{password} client"),
            certificate: None,
            refresh_token: format!("{password} refresh"),
        };
        let context = SealContext::for_smart_host_credential(&CLUSTER_ID, "shop", "provider");
        let named = ResourceId {
            namespace: "shop",
            name: "provider",
            generation: 0,
        };
        let document =
            encode::encode_credential_document(named, key.seal(context, &secret.encode_to_vec()));
        let mut documents = ConfigDocumentStore::default();
        assert!(
            documents
                .apply_changes([(document.key, document.body)], [])
                .is_empty()
        );
        documents
    }

    #[test]
    fn previous_credential_is_used_until_new_one_is_unsealed() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("1"), [1; 32]).unwrap();
        let mut credentials = CredentialDecryptor::new(Some(dir.path().into()));
        let password = |opened: &CredentialsBySecretName| {
            let credential = opened.get("shop/provider");
            credential.map(|one| one.password.expose().to_owned())
        };
        let (one, two) = (
            SealingKey::new("1", &[1; 32]),
            SealingKey::new("2", &[2; 32]),
        );
        let none = CredentialsBySecretName::default;
        let (opened, faults) = credentials.unseal(
            &documents_with_sealed_credential("old", &one),
            &CLUSTER_ID,
            none(),
        );
        assert_eq!((password(&opened), faults.len()), (Some("old".into()), 0));
        let client_secret = opened.get("shop/provider").unwrap().client_secret.as_ref();
        assert_eq!(client_secret.unwrap().expose(), "old client");
        let refresh_token = opened.get("shop/provider").unwrap().refresh_token.as_ref();
        assert_eq!(refresh_token.unwrap().expose(), "old refresh");
        let changed = documents_with_sealed_credential("new", &two);
        let (opened, faults) = credentials.unseal(&changed, &CLUSTER_ID, none());
        assert_eq!(password(&opened).as_deref(), Some("old"));
        let fault = &faults["Credential/shop/provider"];
        assert!(fault.contains("encrypted with sealing key `2`"), "{fault}");
        assert!(credentials.needs_retry());
        // Add the missing sealing key. The new credential can now be decrypted.
        std::fs::write(dir.path().join("2"), [2; 32]).unwrap();
        let (opened, _) = credentials.unseal(&changed, &CLUSTER_ID, none());
        assert_eq!(password(&opened).as_deref(), Some("new"));
        assert!(!credentials.needs_retry());
        // A credential that is no longer declared is dropped.
        let (opened, _) = credentials.unseal(&ConfigDocumentStore::default(), &CLUSTER_ID, none());
        assert_eq!(password(&opened), None);
    }
}
