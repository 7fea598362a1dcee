//! Loads resources from a directory and reloads them when it changes.
//!
//! Resources that disappear are usually an accident (a lost mount, a full disk, a failed template),
//! and mail rejected as a result is not sent again. An implausible change therefore keeps the
//! previous config in use and is reported.

mod files;
pub(crate) mod owners_file;
pub mod socket;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use delivery::{CredentialsBySecretName, SmartHostCredential};
use parking_lot::Mutex;
use resource::{Catalog, CompiledResources, DocumentKind, InvalidResourcesError};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use util::clock::unix_ms;

use crate::secret_files::{self, AliasFileStamps, SecretOwners, SecretReader};
use files::{FileStamps, fingerprint, read_files};

/// Interval between polls of the resource directory. Polling works on every kind of volume, and
/// changes apply within seconds.
const DIR_POLL_INTERVAL: Duration = Duration::from_millis(if cfg!(test) { 50 } else { 1000 });
/// A change is read only after the directory has been stable this long, to avoid partially written
/// files.
const CHANGE_DEBOUNCE_DELAY: Duration = Duration::from_millis(if cfg!(test) { 20 } else { 300 });
/// A network file system that does not respond within this time counts as unavailable.
const FILE_SYSTEM_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a resource directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DirError {
    /// The directory or a file in it cannot be read.
    #[error(
        "cannot read {path}: {source}; -f must be a directory of *.yaml or *.yml files that the current user can read"
    )]
    Io {
        /// The path that was being read.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// A file is not text, or is too large.
    #[error("cannot read {path}: {fault}")]
    Text {
        /// The file.
        path: PathBuf,
        /// The problem and its remedy.
        fault: String,
    },
    /// The resources are invalid.
    #[error("invalid resources in {path}:\n{source}")]
    Invalid {
        /// The directory.
        path: PathBuf,
        /// All validation errors.
        source: InvalidResourcesError,
    },
    /// Previously declared resources are missing.
    #[error("{path}: {text}")]
    Missing {
        /// The directory.
        path: PathBuf,
        /// A description of the missing resources, and the remedy.
        text: String,
    },
}

impl DirError {
    fn io(path: &Path, source: io::Error) -> DirError {
        DirError::Io {
            path: path.into(),
            source,
        }
    }
}

/// Identifies the state of a directory without reading its files.
#[derive(PartialEq, Eq)]
struct DirFingerprint {
    resources: FileStamps,
    secrets: FileStamps,
    aliases: AliasFileStamps,
}

/// `alias_files` are those of the config in use. They may be outside the directory.
fn dir_fingerprint(path: &Path, alias_files: Vec<PathBuf>) -> Result<DirFingerprint, DirError> {
    Ok(DirFingerprint {
        resources: fingerprint(path)?,
        secrets: secret_files::file_stamps(path),
        aliases: secret_files::alias_file_stamps(alias_files.into_iter()),
    })
}

/// The result of reading a directory once.
struct DirSnapshot {
    fingerprint: DirFingerprint,
    compiled: CompiledResources,
    secrets: secret_files::LoadedSecrets,
    secret_owners: Option<SecretOwners>,
    /// Names of the files that declare at least one resource.
    declaring: BTreeSet<String>,
    empty: BTreeSet<String>,
    notes: Vec<String>,
}

impl DirSnapshot {
    fn read(
        path: &Path,
        secrets: &Mutex<SecretReader>,
        alias_files: Vec<PathBuf>,
    ) -> Result<DirSnapshot, DirError> {
        // Take the fingerprint before reading, so that the next poll detects concurrent changes.
        let current_fingerprint = dir_fingerprint(path, alias_files)?;
        let files = read_files(path)?;
        let (mut declaring, mut empty) = (BTreeSet::new(), BTreeSet::from_iter(files.others));
        for (name, text) in &files.texts {
            if resource::declares_nothing(text) {
                empty.insert(name.clone())
            } else {
                declaring.insert(name.clone())
            };
        }
        let mut compiled = compile_texts(path, files.texts)?;
        // The shared reader remembers the last good value of each Secret across reads.
        let mut reader = secrets.lock();
        let mut secrets = reader.read(&mut compiled);
        // A directory that declares only a node pool belongs to a Kubernetes pod, which receives
        // its Secrets through the queue. Missing Secret files are then not errors.
        if compiled.documents.is_empty()
            && !path.join(crate::secret_files::SECRETS_DIR_NAME).exists()
        {
            secrets.faults.clear();
        }
        Ok(DirSnapshot {
            fingerprint: current_fingerprint,
            compiled,
            secrets,
            secret_owners: reader.owners.clone(),
            declaring,
            empty,
            notes: files.notes,
        })
    }

    fn credentials(&self) -> CredentialsBySecretName {
        let mut credentials = CredentialsBySecretName::default();
        for ((namespace, name), login) in &self.secrets.credentials {
            let credential = SmartHostCredential {
                username: login.username.clone().unwrap_or_default(),
                password: login.password.clone(),
                client_secret: login.client_secret.clone(),
                refresh_token: login.refresh_token.clone(),
                certificate: login.certificate.clone(),
            };
            credentials.insert(format!("{namespace}/{name}"), credential);
        }
        credentials
    }

    fn status(&self) -> DirStatus {
        let keys = self.compiled.documents.iter().map(|one| &one.key);
        let domains = keys.filter(|key| key.kind == DocumentKind::RelayDomain);
        let (faults, of_edge) = (self.secrets.faults.iter(), self.secrets.edge_faults);
        DirStatus {
            rejected: None,
            secret_owners: self.secret_owners.clone(),
            alias_faults: self.secrets.alias_faults.clone(),
            edge_faults: faults.clone().take(of_edge).cloned().collect(),
            delivery_faults: faults.skip(of_edge).cloned().collect(),
            tenants: domains.map(|key| key.namespace.to_string()).collect(),
        }
    }

    /// Returns why the change from `before` looks like accidental loss of resources, or `None` if
    /// it is plausible.
    fn detect_accidental_loss(&self, before: &DirSnapshot) -> Option<String> {
        if let Some(name) = self.empty.intersection(&before.declaring).next() {
            return Some(format!(
                "{name} is now empty or contains no resources; restore its contents, or delete the file to remove the resources that it defined"
            ));
        }
        if self.compiled.is_empty() && !before.compiled.is_empty() {
            return Some(
                "the directory no longer contains any resources; restore them, or stop the node \
                 if you want it to stop handling mail"
                    .into(),
            );
        }
        if self.compiled.domain_count() == 0 && before.compiled.domain_count() > 0 {
            let text = "the directory no longer contains a RelayDomain; add one, or stop the node \
             if you want it to stop handling mail";
            return Some(text.into());
        }
        None
    }
}

/// The outcome of the latest read of a resource directory, as reported to admin commands.
#[derive(Clone, Default)]
pub struct DirStatus {
    /// The reason why the latest version was rejected and the previous config is still in use, if
    /// so.
    pub rejected: Option<String>,
    /// Why Secrets of accounts, and alias files, cannot be used.
    pub edge_faults: Vec<String>,
    /// The entries of `edge_faults` that concern alias files.
    pub alias_faults: Vec<String>,
    /// Why Secrets of next hops and webhooks cannot be used.
    pub delivery_faults: Vec<String>,
    /// The namespaces of the RelayDomains in use.
    pub tenants: BTreeSet<String>,
    pub(crate) secret_owners: Option<SecretOwners>,
}

/// A request to reread the directory now. Completed once the result is published.
type RefreshRequest = oneshot::Sender<()>;

/// Receivers for the current contents of a watched resource directory.
#[derive(Clone)]
pub struct WatchedDir {
    /// The directory's absolute path.
    pub path: PathBuf,
    /// The outcome of the latest read. Updated after each change of the catalog or credentials, and
    /// after each rejection.
    pub status: watch::Receiver<DirStatus>,
    refresh: mpsc::Sender<RefreshRequest>,
    /// The catalog, or `None` while there are no resources yet.
    pub catalog: watch::Receiver<Option<Arc<Catalog>>>,
    /// The smart host credentials.
    pub credentials: watch::Receiver<Arc<CredentialsBySecretName>>,
}

impl WatchedDir {
    /// Returns the status after applying all changes made before this call, or `None` if the node
    /// is stopping.
    async fn refresh_and_get_status(&self) -> Option<DirStatus> {
        let (request, done) = oneshot::channel();
        self.refresh.send(request).await.ok()?;
        done.await.ok()?;
        Some(self.status.borrow().clone())
    }
}

/// Reads the directory and watches it until `stop` is cancelled. The first version must be valid. A
/// later version that is invalid or has lost resources leaves the previous one in use, as reported
/// by [`Catalog::outdated_reason`]. `owners` are those of the Secrets when the node last ran.
///
/// # Errors
/// The first version is unusable.
pub async fn watch_dir(
    path: PathBuf,
    owners: Option<SecretOwners>,
    stop: CancellationToken,
) -> Result<WatchedDir, DirError> {
    let salt: [u8; 32] = rand::random();
    let mut secrets = SecretReader::new(&path, &salt);
    secrets.owners = owners;
    let secrets = Arc::new(Mutex::new(secrets));
    let first = {
        let (path, secrets) = (path.clone(), secrets.clone());
        let work =
            tokio::task::spawn_blocking(move || DirSnapshot::read(&path, &secrets, Vec::new()));
        work.await
    };
    let first = first.unwrap_or_else(|error| Err(DirError::io(&path, io::Error::other(error))))?;
    let (catalog_tx, declared) = watch::channel(None);
    let (credentials_tx, credentials) = watch::channel(Arc::default());
    let (status_tx, status) = watch::channel(DirStatus::default());
    let (refresh, requests) = mpsc::channel(1);
    let absolute = std::path::absolute(&path).unwrap_or_else(|_| path.clone());
    let mut watcher = DirWatcher {
        path,
        secrets,
        catalog_tx,
        credentials_tx,
        status_tx,
        current: None,
        rejected_fingerprint: None,
    };
    watcher.publish_snapshot(first);
    tokio::spawn(async move { stop.run_until_cancelled(watcher.run(requests)).await });
    Ok(WatchedDir {
        path: absolute,
        status,
        refresh,
        catalog: declared,
        credentials,
    })
}

struct DirWatcher {
    path: PathBuf,
    /// The reader of Secret files. Only one directory read uses it at a time.
    secrets: Arc<Mutex<SecretReader>>,
    catalog_tx: watch::Sender<Option<Arc<Catalog>>>,
    credentials_tx: watch::Sender<Arc<CredentialsBySecretName>>,
    status_tx: watch::Sender<DirStatus>,
    /// The snapshot of the directory that is currently in effect.
    current: Option<DirSnapshot>,
    /// The fingerprint of the last rejected version. The inner `None` means that the directory was
    /// unreadable.
    rejected_fingerprint: Option<Option<DirFingerprint>>,
}

impl DirWatcher {
    async fn run(&mut self, mut requests: mpsc::Receiver<RefreshRequest>) {
        loop {
            let request = tokio::select! {
                () = tokio::time::sleep(DIR_POLL_INTERVAL) => None,
                Some(request) = requests.recv() => Some(request),
            };
            while !self.reload_if_changed().await {}
            if let Some(request) = request {
                // Ignore send errors: the requesting command may have timed out.
                let _ = request.send(());
            }
        }
    }

    /// Reads the directory if it changed. Returns false if it is still changing.
    async fn reload_if_changed(&mut self) -> bool {
        let current_fingerprint = self.fingerprint().await;
        let same =
            self.current.as_ref().map(|used| &used.fingerprint) == current_fingerprint.as_ref();
        let retry_secrets =
            same && (self.current.as_ref()).is_some_and(|used| used.secrets.should_retry);
        let known = match &self.rejected_fingerprint {
            Some(refused) => *refused == current_fingerprint,
            None => same && !retry_secrets,
        };
        if known {
            return true;
        }
        tokio::time::sleep(CHANGE_DEBOUNCE_DELAY).await;
        if self.fingerprint().await != current_fingerprint {
            return false;
        }
        let (secrets, alias_files) = (self.secrets.clone(), self.alias_files());
        let found = self
            .run_blocking(move |path| DirSnapshot::read(path, &secrets, alias_files))
            .await;
        // The directory changed while it was being read.
        if self.fingerprint().await != current_fingerprint {
            return false;
        }
        match found {
            Ok(found) if current_fingerprint.as_ref() != Some(&found.fingerprint) => return false,
            // Only a retry of unreadable Secrets, which failed again, so there is nothing new to
            // apply.
            Ok(found)
                if retry_secrets
                    && found.secrets.should_retry
                    && self.rejected_fingerprint.is_none() => {}
            Ok(found) => crate::blocking::run_blocking(|| self.publish_snapshot(found)),
            Err(error) => {
                // I/O errors can be transient, so retry even if the files have not changed.
                self.rejected_fingerprint = match error {
                    DirError::Io { .. } => Some(None),
                    _ => Some(current_fingerprint),
                };
                self.keep_previous_config(error.to_string());
            }
        }
        true
    }

    /// Returns the paths of the alias files of the config in use.
    fn alias_files(&self) -> Vec<PathBuf> {
        let used = self.current.iter();
        let stamps = used.flat_map(|used| &used.fingerprint.aliases);
        stamps.map(|(path, _)| path.clone()).collect()
    }

    /// Returns the directory's current fingerprint, or `None` if it is unreadable.
    async fn fingerprint(&mut self) -> Option<DirFingerprint> {
        let alias_files = self.alias_files();
        let work = move |path: &Path| dir_fingerprint(path, alias_files);
        self.run_blocking(work).await.ok()
    }

    /// Runs a blocking file system operation, and reports it if it hangs.
    async fn run_blocking<T: Send + 'static>(
        &mut self,
        operation: impl FnOnce(&Path) -> Result<T, DirError> + Send + 'static,
    ) -> Result<T, DirError> {
        let path = self.path.clone();
        let mut work = tokio::task::spawn_blocking(move || operation(&path));
        let answer = match tokio::time::timeout(FILE_SYSTEM_TIMEOUT, &mut work).await {
            Ok(answer) => answer,
            Err(_) => {
                self.rejected_fingerprint = Some(None);
                self.keep_previous_config(format!(
                    "reading {} has been blocked for {} s; check its file system",
                    self.path.display(),
                    FILE_SYSTEM_TIMEOUT.as_secs()
                ));
                work.await
            }
        };
        answer.unwrap_or_else(|error| Err(DirError::io(&self.path, io::Error::other(error))))
    }

    /// Publishes a new version, unless it looks like accidental loss of resources.
    fn publish_snapshot(&mut self, mut found: DirSnapshot) {
        let missing = self
            .current
            .as_ref()
            .and_then(|used| found.detect_accidental_loss(used));
        if let Some(text) = missing {
            self.rejected_fingerprint = Some(Some(found.fingerprint));
            let path = self.path.clone();
            return self.keep_previous_config(DirError::Missing { path, text }.to_string());
        }
        let catalog = found.compiled.to_catalog();
        // A directory with only a pool leaves the setting to the queue's configuration.
        if !found.compiled.documents.is_empty() {
            crate::log_detail::declare_log_detail(&catalog);
        }
        // From now on, poll the alias files that this version names.
        found.fingerprint.aliases = found.secrets.alias_stamps.clone();
        found.notes.extend_from_slice(&found.secrets.alias_warnings);
        (found.notes).extend_from_slice(&found.secrets.sharing_warnings);
        let path = self.path.display();
        let noted = self.current.as_ref().map(|used| &used.notes);
        if noted != Some(&found.notes) {
            for note in &found.notes {
                tracing::warn!(%path, "{note}");
            }
        }
        let faults = &found.secrets.faults;
        if self.current.as_ref().map(|used| &used.secrets.faults) != Some(faults) {
            for fault in faults {
                if found.secrets.alias_faults.contains(fault) {
                    tracing::error!(%path, fault, "failed to load an alias file; the domain keeps its previous aliases, and without any its mail is deferred");
                } else {
                    tracing::error!(%path, fault, "failed to load a Secret from the configuration directory");
                }
            }
        }
        metrics::gauge!("postroad_secrets_unusable").set(faults.len() as f64);
        let credentials = self.with_previous_credentials(&found);
        // Publish the credentials before the resources that reference them.
        self.credentials_tx.send_replace(Arc::new(credentials));
        let is_first = self.current.is_none();
        self.rejected_fingerprint = None;
        // Waiting for the first resources also counts as unusable config.
        let waits = f64::from(u8::from(found.compiled.is_empty()));
        metrics::gauge!("postroad_config_unusable", "path" => path.to_string()).set(waits);
        if found.compiled.is_empty() {
            if is_first {
                tracing::warn!(%path, "the configuration directory has no resources yet; deferring mail until resources are added");
            }
        } else {
            if !is_first {
                let (inbound, networks) = catalog.domain_and_network_counts();
                tracing::info!(%path, inbound, networks, "configuration reloaded");
            }
            let before = self.catalog_tx.borrow().clone().unwrap_or_default();
            let catalog = catalog.carry_over_from(&before, unix_ms());
            self.catalog_tx.send_replace(Some(Arc::new(catalog)));
        }
        self.status_tx.send_replace(found.status());
        self.current = Some(found);
    }

    /// Adds the previous credentials that the catalog still references, so that queued mail of a
    /// removed domain can still log in to its smart host ([`Catalog::carry_over_from`]).
    fn with_previous_credentials(&self, found: &DirSnapshot) -> CredentialsBySecretName {
        let (mut credentials, refused) = (found.credentials(), &found.secrets.refused_credentials);
        let catalog = self.catalog_tx.borrow().clone().unwrap_or_default();
        let before = self.credentials_tx.borrow().clone();
        for name in catalog.smart_host_credential_names() {
            if credentials.get(name).is_none()
                && !refused.iter().any(|one| one == name)
                && let Some(former) = before.get(name)
            {
                credentials.insert(name.to_owned(), former.clone());
            }
        }
        credentials
    }

    /// Keeps the previous config and reports the error: once in the log, and in metrics and
    /// readiness output for as long as it lasts.
    fn keep_previous_config(&mut self, fault: String) {
        if self.status_tx.borrow().rejected.as_ref() == Some(&fault) {
            return;
        }
        tracing::error!(
            fault,
            "failed to load the configuration directory; keeping the previous configuration"
        );
        let path = self.path.display().to_string();
        metrics::gauge!("postroad_config_unusable", "path" => path).set(1.0);
        self.catalog_tx.send_if_modified(|catalog| {
            let outdated = catalog
                .as_ref()
                .map(|now| now.with_outdated_reason(Some(&fault)));
            *catalog = outdated.map(Arc::new);
            catalog.is_some()
        });
        self.status_tx
            .send_modify(|status| status.rejected = Some(fault));
    }
}

/// Reads and compiles a directory's resources, without its Secrets. Also returns notes about
/// ignored files that seem to hold resources.
///
/// # Errors
/// The resources are unreadable or invalid.
pub fn compile_dir(path: &Path) -> Result<(CompiledResources, Vec<String>), DirError> {
    let files = read_files(path)?;
    Ok((compile_texts(path, files.texts)?, files.notes))
}

/// The name and the text of each file.
pub type FileTexts = Vec<(String, String)>;

/// Returns the name and text of each resource file in a directory, and notes about ignored files
/// that seem to hold resources.
///
/// # Errors
/// A file is unreadable.
pub fn read_resource_texts(path: &Path) -> Result<(FileTexts, Vec<String>), DirError> {
    let files = read_files(path)?;
    Ok((files.texts, files.notes))
}

/// Compiles texts as if they were the files of this directory.
///
/// # Errors
/// The resources are invalid.
pub fn compile_texts(
    path: &Path,
    texts: Vec<(String, String)>,
) -> Result<CompiledResources, DirError> {
    resource::compile_dir(texts).map_err(|source| DirError::Invalid {
        path: path.into(),
        source,
    })
}

#[cfg(test)]
mod tests;
