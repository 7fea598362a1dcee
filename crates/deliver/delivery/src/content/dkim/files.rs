//! Loads DKIM keys from `DIR/secrets/NAME/private.key`, the layout of a mounted Secret. Reloads
//! when a file or resource changes, and retries after read errors.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use keys::{FileError, FileStamp, PrivateKey, read_private_key};
use resource::{Catalog, DkimSettings};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{MissingKeyPolicy, SigningKey, SigningKeys};

/// File polling interval.
const KEY_FILE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The file of a Secret that holds the key.
const KEY_FILE_NAME: &str = "private.key";

/// The metadata of each key file when it was last read, used to detect changes. `None` if the file
/// did not exist.
type FileMetadataByPath = HashMap<PathBuf, Option<FileStamp>>;
type CatalogReceiver = watch::Receiver<Option<Arc<Catalog>>>;

/// Watches the keys named in the catalog. Each Secret is a subdirectory of `secrets`. An unusable
/// file is logged, and the selector's last good key keeps signing.
pub async fn watch_keys(
    secrets: PathBuf,
    catalog: CatalogReceiver,
    stop: CancellationToken,
) -> watch::Receiver<Arc<SigningKeys>> {
    let mut files = KeyFileLoader::new(secrets);
    let (sender, receiver) = watch::channel(Arc::default());
    files = files.reload(&catalog, &sender).await;
    tokio::spawn(async move {
        let mut catalog = catalog;
        loop {
            let changed = async {
                tokio::select! {
                    Ok(()) = catalog.changed() => {}
                    () = tokio::time::sleep(KEY_FILE_POLL_INTERVAL) => {}
                }
            };
            if stop.run_until_cancelled(changed).await.is_none() {
                return;
            }
            files = files.reload(&catalog, &sender).await;
        }
    });
    receiver
}

/// Reads the keys named in the catalog once. An unusable file is logged and left out.
pub fn read_keys(secrets: PathBuf, catalog: &Catalog) -> SigningKeys {
    let (_, keys) = KeyFileLoader::new(secrets).read(catalog);
    keys.unwrap_or_default()
}

struct KeyFileLoader {
    secrets: PathBuf,
    /// The DKIM config and file states at the last reload.
    last_loaded: Option<(Vec<DkimSettings>, FileMetadataByPath)>,
    /// The last usable key from each file. A key is wiped when its file next has valid content, or
    /// when no resource references it.
    last_good: HashMap<PathBuf, PrivateKey>,
    /// Files that failed with an I/O error. They are retried because the cause may be transient,
    /// with no change to the file.
    unreadable: Vec<PathBuf>,
}

impl KeyFileLoader {
    fn new(secrets: PathBuf) -> KeyFileLoader {
        KeyFileLoader {
            secrets,
            last_loaded: None,
            last_good: HashMap::new(),
            unreadable: Vec::new(),
        }
    }

    async fn reload(
        self,
        catalog: &CatalogReceiver,
        sender: &watch::Sender<Arc<SigningKeys>>,
    ) -> KeyFileLoader {
        let declared = catalog.borrow().clone();
        let work = {
            let secrets = self.secrets.clone();
            tokio::task::spawn_blocking(move || self.read(&declared.unwrap_or_default()))
                .await
                .map_err(|error| (error, secrets))
        };
        match work {
            Ok((files, keys)) => {
                if let Some(keys) = keys {
                    for (tenant, domain, selectors) in keys.selectors_by_domain() {
                        if selectors.is_empty() {
                            tracing::info!(tenant, domain, "no DKIM key is active for the domain")
                        } else {
                            tracing::info!(tenant, domain, ?selectors, "DKIM keys in use")
                        }
                    }
                    sender.send_replace(Arc::new(keys));
                }
                files
            }
            Err((error, secrets)) => {
                tracing::error!(%error, "failed to reload the DKIM keys; keeping the current keys");
                KeyFileLoader::new(secrets)
            }
        }
    }

    /// Reloads and returns the keys if anything changed.
    fn read(mut self, catalog: &Catalog) -> (KeyFileLoader, Option<SigningKeys>) {
        let named = catalog.dkim_settings().iter().flat_map(|dkim| &dkim.keys);
        let stamps: FileMetadataByPath = named
            .map(|(_, secret)| self.key_file_path(secret))
            .map(|path| (path.clone(), FileStamp::from_path(&path)))
            .collect();
        let seen = self.last_loaded.as_ref();
        let same =
            seen.is_some_and(|(dkim, seen)| dkim == catalog.dkim_settings() && *seen == stamps);
        if same && !self.unreadable.iter().any(|path| is_readable(path)) {
            return (self, None);
        }
        self.unreadable.clear();
        let mut keys = SigningKeys::default();
        let mut unusable = 0;
        self.last_good.retain(|path, _| stamps.contains_key(path));
        for dkim in catalog.dkim_settings() {
            let missing = if dkim.defer_without_key {
                MissingKeyPolicy::Defer
            } else {
                MissingKeyPolicy::SendUnsigned
            };
            keys.add_domain(&dkim.tenant, &dkim.domain, missing);
            keys.sign_headers(&dkim.tenant, &dkim.domain, dkim.sign_headers.clone());
            for (selector, secret) in &dkim.keys {
                let path = self.key_file_path(secret);
                match self.read_key(selector, &path) {
                    Ok(key) => drop(keys.add_key(&dkim.tenant, &dkim.domain, key)),
                    Err(fault) => {
                        unusable += 1;
                        if matches!(fault, FileError::Read { .. }) {
                            self.unreadable.push(path.clone());
                        }
                        tracing::error!(domain = %dkim.domain, %selector, %fault, "failed to load a DKIM key; signing continues with the previous key, if there is one");
                        let previous = self.last_good.get(&path);
                        let previous = previous.map(|key| SigningKey::new(&**selector, key));
                        if let Some(Ok(key)) = previous {
                            keys.add_key(&dkim.tenant, &dkim.domain, key);
                        }
                    }
                }
            }
        }
        metrics::gauge!("postroad_signing_keys_unusable").set(f64::from(unusable));
        self.last_loaded = Some((catalog.dkim_settings().to_vec(), stamps));
        (self, Some(keys))
    }

    /// Reads the private key for `selector` from `path` and remembers it as that file's last usable
    /// key.
    fn read_key(&mut self, selector: &str, path: &Path) -> Result<SigningKey, FileError> {
        let private = read_private_key(path)?;
        let unusable = |fault| FileError::Content {
            path: path.into(),
            fault,
        };
        let key = SigningKey::new(selector, &private).map_err(unusable)?;
        self.last_good.insert(path.into(), private);
        Ok(key)
    }

    fn key_file_path(&self, secret: &str) -> PathBuf {
        self.secrets.join(secret).join(KEY_FILE_NAME)
    }
}

fn is_readable(path: &Path) -> bool {
    !matches!(read_private_key(path), Err(FileError::Read { .. }))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHOP_DOMAIN_YAML: &str = "\
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: shop}
spec:
  domain: shop.example
  outbound: {networks: [10.0.0.0/8], dkim: {mode: Imported, keys: [{selector: s, secretName: shop}]}}
";

    /// Temporary file descriptor exhaustion must not leave a domain's mail unsigned until the file
    /// changes.
    #[test]
    fn unreadable_key_is_retried_while_last_good_key_signs() {
        let dir = tempfile::tempdir().unwrap();
        let catalog =
            resource::compile_files_to_catalog(vec![("shop.yaml".into(), SHOP_DOMAIN_YAML.into())])
                .unwrap();
        let files = KeyFileLoader {
            secrets: dir.path().into(),
            last_loaded: None,
            last_good: HashMap::new(),
            unreadable: Vec::new(),
        };
        let path = files.key_file_path("shop");
        std::fs::create_dir(dir.path().join("shop")).unwrap();
        let pem = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        std::fs::write(&path, pem.serialize_pem()).unwrap();
        let signing = |keys: Option<SigningKeys>| {
            keys.map(|keys| {
                keys.selectors_by_domain()
                    .map(|(.., all)| all.len())
                    .sum::<usize>()
            })
        };
        let (files, keys) = files.read(&catalog);
        assert_eq!(signing(keys), Some(1));
        let (files, keys) = files.read(&catalog);
        assert_eq!(signing(keys), None, "nothing changed");

        // Reading a directory as a file always fails.
        std::fs::remove_file(&path).unwrap();
        std::fs::create_dir(&path).unwrap();
        let (files, keys) = files.read(&catalog);
        assert_eq!(signing(keys), Some(1), "the last good one");
        let (mut files, keys) = files.read(&catalog);
        assert_eq!(signing(keys), None, "it cannot be read yet");

        // Make the file readable again without a change in its recorded metadata. It must still be
        // reloaded.
        std::fs::remove_dir(&path).unwrap();
        std::fs::write(&path, pem.serialize_pem()).unwrap();
        let stamps = HashMap::from([(path.clone(), FileStamp::from_path(&path))]);
        files.last_loaded = Some((catalog.dkim_settings().to_vec(), stamps));
        let (files, keys) = files.read(&catalog);
        assert_eq!((signing(keys), files.unreadable.len()), (Some(1), 0));
    }
}
