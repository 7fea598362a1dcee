//! Unseals DKIM keys from config documents, using the sealing keys that only delivery nodes have.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use delivery::{MissingKeyPolicy, SigningKey};
use resource::seal::{SEALING_KEY_BYTES, SealContext, SealingKey, SealingKeys};
use resource::{Catalog, ConfigDocumentStore, DocumentKey, EncryptedDkimKey};
use terminal::Failure;

/// A cache of decrypted (unsealed) DKIM keys, with the directory of the keys that decrypt them.
pub struct DkimKeyDecryptor {
    dir: Option<PathBuf>,
    /// The last decrypted DKIM key of each config document. That key keeps signing while a newer
    /// version cannot be decrypted.
    unsealed: BTreeMap<DocumentKey, DecryptedDkimKey>,
    faults: BTreeMap<String, String>,
}

struct DecryptedDkimKey {
    document: EncryptedDkimKey,
    pem: Vec<u8>,
}

impl DkimKeyDecryptor {
    pub fn new(dir: Option<PathBuf>) -> DkimKeyDecryptor {
        DkimKeyDecryptor {
            dir,
            unsealed: BTreeMap::new(),
            faults: BTreeMap::new(),
        }
    }

    /// Returns whether any DKIM key is unusable. The key that decrypts it may still arrive.
    pub fn needs_retry(&self) -> bool {
        !self.faults.is_empty()
    }

    /// Returns the usable signing keys, and the errors by document.
    pub fn unseal(
        &mut self,
        documents: &ConfigDocumentStore,
        catalog: &Catalog,
        cluster_id: &[u8],
    ) -> (delivery::SigningKeys, BTreeMap<String, String>) {
        self.unseal_all(documents, cluster_id);
        let mut signing = delivery::SigningKeys::default();
        for dkim in catalog.dkim_settings() {
            let missing = if dkim.defer_without_key {
                MissingKeyPolicy::Defer
            } else {
                MissingKeyPolicy::SendUnsigned
            };
            signing.add_domain(&dkim.tenant, &dkim.domain, missing);
            signing.sign_headers(&dkim.tenant, &dkim.domain, dkim.sign_headers.clone());
        }
        for (name, key) in documents
            .encrypted_dkim_keys()
            .filter(|(_, key)| key.active)
        {
            // A key of another tenant never signs, whatever domain it claims.
            let matches_key = |dkim: &&resource::DkimSettings| {
                *dkim.domain == *key.domain && *dkim.tenant == *name.namespace
            };
            let (Some(dkim), Some(opened)) = (
                catalog.dkim_settings().iter().find(matches_key),
                self.unsealed.get(name),
            ) else {
                continue;
            };
            if (&opened.document.domain, &opened.document.selector) != (&key.domain, &key.selector)
            {
                continue;
            }
            let added = SigningKey::from_pem(&key.selector, &opened.pem)
                .is_ok_and(|one| signing.add_key(&dkim.tenant, &dkim.domain, one));
            if !added {
                let text = format!(
                    "this DKIM key is not used because {} already has the maximum number of DKIM \
                     signing keys",
                    key.domain
                );
                self.faults.insert(name.to_string(), text);
            }
        }
        delivery::report_unusable_keys(self.faults.len());
        (signing, self.faults.clone())
    }

    fn unseal_all(&mut self, documents: &ConfigDocumentStore, cluster_id: &[u8]) {
        self.faults.clear();
        let known: BTreeSet<&DocumentKey> = documents
            .encrypted_dkim_keys()
            .map(|(name, _)| name)
            .collect();
        self.unsealed.retain(|name, _| known.contains(name));
        if known.is_empty() {
            return;
        }
        let sealing = match &self.dir {
            Some(dir) => read_sealing_keys(dir),
            None => Ok(SealingKeys::default()),
        };
        for (name, key) in documents.encrypted_dkim_keys() {
            let former = self.unsealed.get_mut(name);
            if let Some(former) = former.filter(|former| former.document.sealed == key.sealed) {
                former.document = key.clone();
                continue;
            }
            let opened = match &sealing {
                Ok(sealing) => unseal_key(sealing, cluster_id, key),
                Err(failure) => Err(failure.to_string()),
            };
            match opened {
                Ok(pem) => {
                    let of = key.clone();
                    self.unsealed
                        .insert(name.clone(), DecryptedDkimKey { document: of, pem });
                }
                Err(fault) => drop(self.faults.insert(name.to_string(), fault)),
            }
        }
    }
}

fn unseal_key(
    sealing: &SealingKeys,
    cluster_id: &[u8],
    key: &EncryptedDkimKey,
) -> Result<Vec<u8>, String> {
    let cluster_id = <&[u8; 16]>::try_from(cluster_id);
    let cluster_id = cluster_id.map_err(|_| {
        "cannot decrypt the DKIM key yet: this node has not \
     received the cluster ID from the queue"
            .to_owned()
    })?;
    let context = SealContext::for_dkim_key(cluster_id, &key.domain, &key.selector);
    let pem = sealing
        .open(context, &key.sealed)
        .map_err(|e| e.to_string())?;
    SigningKey::from_pem(&key.selector, &pem)
        .map_err(|error| format!("the decrypted DKIM key {error}"))?;
    Ok(pem)
}

/// Reads the sealing keys in a directory. Each file holds one key, as 32 bytes or their text
/// encoding, and is named after the key. Dotfiles are skipped, because Kubernetes keeps volume
/// versions there.
///
/// # Errors
/// The directory is unreadable, or a file is not a key.
pub fn read_sealing_keys(dir: &Path) -> Result<SealingKeys, Failure> {
    let failed = |path: &Path, error: &dyn std::fmt::Display| {
        Failure::Failed(format!(
            "cannot read sealing keys in {}: {error}; --seal must be a directory in which each file contains one {SEALING_KEY_BYTES}-byte key (raw, hexadecimal or base64)",
            ::keys::redacted_path(path)
        ))
    };
    let mut keys = Vec::new();
    for entry in std::fs::read_dir(dir).map_err(|e| failed(dir, &e))? {
        let path = entry.map_err(|e| failed(dir, &e))?.path();
        let name = path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        if name.starts_with('.') || !path.is_file() {
            continue;
        }
        let bytes = ::keys::read_with_size_limit(&path).map_err(|e| failed(dir, &e))?;
        let key = ::keys::parse_sealing_key(&bytes).ok_or_else(|| {
            failed(
                &path,
                &format!("the file is not a valid key ({} bytes)", bytes.len()),
            )
        })?;
        keys.push(SealingKey::new(name, &key));
    }
    Ok(SealingKeys::new(keys))
}
