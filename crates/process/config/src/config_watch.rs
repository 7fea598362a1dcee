//! Watches a node's config, from a directory (`-f`) or from the queue. Documents from the queue are
//! compiled into the node's catalog, and each revision is acknowledged once it is in effect.

mod credentials;
mod directory;
mod edge_owners;
mod keys;
mod sinks;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use proto::v1::RejectedDocument;
use resource::document::is_queue_internal;
use resource::{Catalog, ConfigDocumentStore, DocumentKey};
use rpc::QueueClient;
use rpc::client::{ConfigStream, ConfigUpdate};
use terminal::Failure;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::blocking;
use crate::resource_dir::WatchedDir as Files;
use crate::resource_dir::socket;
use crate::secret_files::SECRETS_DIR_NAME;
use credentials::CredentialDecryptor;
use keys::DkimKeyDecryptor;
use sinks::WebhookSecretDecryptor;

pub use directory::report_local_config_to_queue as report_files;
pub use keys::read_sealing_keys;

/// Receiver for the current catalog. `None` until the first config arrives.
pub type CatalogReceiver = watch::Receiver<Option<Arc<Catalog>>>;

/// Receiver for the current DKIM keys.
pub type SigningKeysReceiver = watch::Receiver<Arc<delivery::SigningKeys>>;

/// Receiver for the current smart host credentials.
pub type CredentialsReceiver = watch::Receiver<Arc<delivery::CredentialsBySecretName>>;

/// Interval between attempts to decrypt (unseal) secrets, because a sealing key may arrive after
/// the data that it encrypted.
const UNSEAL_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Receivers for a node's config, DKIM keys and credentials.
#[derive(Clone)]
pub struct ConfigReceivers {
    /// The current catalog: the compiled config.
    pub catalog: CatalogReceiver,
    /// The DKIM keys with which delivery nodes sign.
    pub keys: SigningKeysReceiver,
    /// The credentials with which delivery nodes log in to smart hosts.
    pub credentials: CredentialsReceiver,
}

/// Watches the config in the directory `files`, or else in the queue. `pool` is a directory with
/// the settings of the node's own pool. `seal` is the directory of the keys with which a delivery
/// node decrypts secrets. `data` is the node's data directory, if it has one.
///
/// # Errors
/// A directory is unusable.
pub async fn watch_config(
    files: Option<&Path>,
    pool: Option<&Path>,
    queue: &QueueClient,
    seal: Option<PathBuf>,
    data: Option<&Path>,
    role: rpc::Role,
    stop: &CancellationToken,
) -> Result<ConfigReceivers, Failure> {
    let Some(dir) = files else {
        let pool = match pool {
            Some(dir) => Some(watch_files(dir, None, stop).await?),
            None => None,
        };
        return Ok(watch_queue_config(queue, pool, seal, role, stop));
    };
    let files = match role {
        rpc::Role::Edge => edge_owners::watch_files_of_edge(dir, queue, stop).await?,
        _ => watch_files(dir, data, stop).await?,
    };
    data.inspect(|data| files.keep_secret_owners_in(data));
    Ok(watch_directory_config(dir, files, queue, role, stop).await)
}

/// Watches the config in a directory, and on a delivery node also its DKIM keys. Reports to the
/// queue that this node reads a directory, so that `postroad apply` can warn that the node ignores
/// applied config.
pub async fn watch_directory_config(
    dir: &Path,
    files: Files,
    queue: &QueueClient,
    role: rpc::Role,
    stop: &CancellationToken,
) -> ConfigReceivers {
    let report = report_files(files.clone(), queue.clone(), role);
    tokio::spawn(stop.clone().run_until_cancelled_owned(report));
    // Edge nodes serve a local status socket, so that `postroad account` can wait until a login
    // change is in effect.
    if role == rpc::Role::Edge {
        let server = socket::StatusSocketServer::bind(files.clone()).await;
        tokio::spawn(stop.clone().run_until_cancelled_owned(server.run()));
    }
    let (declared, credentials) = (files.catalog, files.credentials);
    let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.into());
    let keys = match role {
        rpc::Role::Delivery => {
            delivery::watch_keys(dir.join(SECRETS_DIR_NAME), declared.clone(), stop.clone()).await
        }
        _ => watch::channel(Arc::default()).1,
    };
    ConfigReceivers {
        catalog: declared,
        keys,
        credentials,
    }
}

/// Watches the resources in a directory. `data` is where [`Files::keep_secret_owners_in`] may have
/// recorded the owners of its Secrets.
pub async fn watch_files(
    dir: &Path,
    data: Option<&Path>,
    stop: &CancellationToken,
) -> Result<Files, Failure> {
    let owners = data.and_then(crate::resource_dir::owners_file::load);
    crate::resource_dir::watch_dir(dir.into(), owners, stop.clone())
        .await
        .map_err(Failure::failed)
}

/// Watches the config in the queue. `pool` supplies the node's own pool settings.
pub fn watch_queue_config(
    queue: &QueueClient,
    pool: Option<Files>,
    seal: Option<PathBuf>,
    role: rpc::Role,
    stop: &CancellationToken,
) -> ConfigReceivers {
    let (catalog_tx, declared) = watch::channel(None);
    let (keys_tx, keys) = watch::channel(Arc::default());
    let (credentials_tx, credentials) = watch::channel(Arc::default());
    let unseals_secrets = role == rpc::Role::Delivery;
    let watcher = ConfigWatcher {
        queue: queue.clone(),
        stream: queue.config_client().watch(),
        role,
        received: ReceivedConfig::default(),
        pool,
        keys: unseals_secrets.then(|| DkimKeyDecryptor::new(seal.clone())),
        sinks: unseals_secrets.then(|| WebhookSecretDecryptor::new(seal.clone())),
        credentials: unseals_secrets.then(|| CredentialDecryptor::new(seal)),
        catalog_tx,
        keys_tx,
        credentials_tx,
    };
    tokio::spawn(stop.clone().run_until_cancelled_owned(watcher.run()));
    ConfigReceivers {
        catalog: declared,
        keys,
        credentials,
    }
}

struct ConfigWatcher {
    queue: QueueClient,
    stream: ConfigStream,
    role: rpc::Role,
    received: ReceivedConfig,
    pool: Option<Files>,
    keys: Option<DkimKeyDecryptor>,
    sinks: Option<WebhookSecretDecryptor>,
    credentials: Option<CredentialDecryptor>,
    catalog_tx: watch::Sender<Option<Arc<Catalog>>>,
    keys_tx: watch::Sender<Arc<delivery::SigningKeys>>,
    credentials_tx: watch::Sender<Arc<delivery::CredentialsBySecretName>>,
}

impl ConfigWatcher {
    async fn run(mut self) {
        loop {
            let needs_retry = self
                .keys
                .as_ref()
                .is_some_and(DkimKeyDecryptor::needs_retry)
                || self
                    .sinks
                    .as_ref()
                    .is_some_and(WebhookSecretDecryptor::needs_retry)
                || (self.credentials.as_ref()).is_some_and(CredentialDecryptor::needs_retry);
            tokio::select! {
                news = self.stream.next() => {
                    let has_declared_changes = changes_declared_config(&news);
                    if has_declared_changes {
                        blocking::run_blocking(|| self.received.apply_update(news));
                    } else {
                        self.received.apply_update(news);
                        let rejections = self.received.logged_rejections.clone();
                        self.acknowledge_revision(rejections).await;
                        continue;
                    }
                }
                () = wait_for_pool_change(&mut self.pool), if self.received.is_complete => {}
                () = tokio::time::sleep(UNSEAL_RETRY_INTERVAL), if needs_retry => {}
            }
            let rejected = blocking::run_blocking(|| self.publish_config());
            self.log_status_and_set_metrics(&rejected);
            self.acknowledge_revision(rejected).await;
        }
    }

    /// Builds and publishes the catalog and unseals the secrets. Returns the unusable documents
    /// with the reasons.
    fn publish_config(&mut self) -> BTreeMap<String, String> {
        let base = self.pool.as_mut().and_then(|pool| {
            pool.status.mark_unchanged();
            pool.catalog.borrow().clone()
        });
        let mut catalog = self
            .received
            .documents
            .build_catalog(&base.unwrap_or_default());
        crate::log_detail::declare_log_detail(&catalog);
        let mut rejected = self.received.errors_by_document();
        if self.role == rpc::Role::Edge {
            for key in self.received.documents.domains_lacking_table_parts() {
                let text = "a part of its aliases or sender map is missing from the queue, so its \
                     mail is deferred; apply the configuration again";
                rejected.entry(key.to_string()).or_insert(text.into());
            }
        }
        if let Some(sinks) = &mut self.sinks {
            let view = self.queue.current_topology();
            rejected.extend(sinks.unseal(
                &self.received.documents,
                view.cluster_id(),
                &mut catalog,
            ));
        }
        let catalog = Arc::new(catalog);
        if let Some(keys) = &mut self.keys {
            let view = self.queue.current_topology();
            let (signing, faults) =
                keys.unseal(&self.received.documents, &catalog, view.cluster_id());
            rejected.extend(faults);
            // Publish the keys before the catalog, so that a new domain's mail is never briefly
            // unsigned.
            self.keys_tx.send_replace(Arc::new(signing));
        }
        if let Some(sealed) = &mut self.credentials {
            let view = self.queue.current_topology();
            // Include the passwords stored in the directory of the node's own pool.
            let own = self
                .pool
                .as_ref()
                .map(|pool| pool.credentials.borrow().clone());
            let own = own.as_deref().cloned().unwrap_or_default();
            let documents = &self.received.documents;
            let (credentials, faults) = sealed.unseal(documents, view.cluster_id(), own);
            rejected.extend(faults);
            // Publish the credentials before the catalog, because a smart host would reject a
            // client that does not log in.
            self.credentials_tx.send_replace(Arc::new(credentials));
        }
        self.catalog_tx.send_replace(Some(catalog));
        rejected
    }

    async fn acknowledge_revision(&mut self, rejected: BTreeMap<String, String>) {
        let rejected = rejected
            .into_iter()
            .map(|(key, text)| RejectedDocument { key, text });
        let of_pool = self
            .pool
            .iter()
            .flat_map(|pool| directory::local_config_errors(pool, self.role));
        let rejected = of_pool.chain(rejected).collect();
        self.stream
            .acknowledge(self.received.revision, rejected)
            .await;
    }

    fn log_status_and_set_metrics(&mut self, rejected: &BTreeMap<String, String>) {
        let role = self.role.as_str();
        let revision = self.received.revision;
        metrics::gauge!("postroad_config_revision", "role" => role).set(revision as f64);
        metrics::gauge!("postroad_config_rejected", "role" => role).set(rejected.len() as f64);
        for (key, text) in rejected {
            if self.received.logged_rejections.get(key) != Some(text) {
                tracing::error!(
                    role,
                    document = key,
                    fault = text,
                    "rejected a configuration resource; keeping its previous version, if any"
                );
            }
        }
        self.received.logged_rejections.clone_from(rejected);
        tracing::debug!(role, revision, "configuration applied");
    }
}

/// Returns whether the update changes declared config. The queue nodes' internal documents change
/// often and do not count.
fn changes_declared_config(news: &ConfigUpdate) -> bool {
    let upserts = news.upserts.iter().map(|document| &document.key);
    let mut all = upserts.chain(&news.deletes);
    news.is_snapshot || all.any(|key| !is_queue_internal(key))
}

/// Waits until the resource files of this node's pool change. Never completes if there is no pool
/// directory or its watcher has stopped.
async fn wait_for_pool_change(pool: &mut Option<Files>) {
    if let Some(pool) = pool
        && pool.status.changed().await.is_ok()
    {
        return;
    }
    std::future::pending().await
}

/// The received config documents. Unusable ones are kept, because another document's change may
/// make them valid.
#[derive(Default)]
struct ReceivedConfig {
    documents: ConfigDocumentStore,
    /// The bodies and errors of rejected documents.
    refused: BTreeMap<DocumentKey, (Bytes, String)>,
    /// Errors for documents of kinds unknown to this version.
    unknown: BTreeMap<String, String>,
    /// Whether a complete revision has been received.
    is_complete: bool,
    revision: u64,
    /// The rejections that have already been logged.
    logged_rejections: BTreeMap<String, String>,
}

impl ReceivedConfig {
    fn apply_update(&mut self, news: ConfigUpdate) {
        (self.is_complete, self.revision) = (true, news.revision);
        let mut upserts: BTreeMap<DocumentKey, Bytes> = BTreeMap::new();
        let mut deletes: BTreeSet<DocumentKey> = BTreeSet::new();
        if news.is_snapshot {
            self.unknown.clear();
            self.refused.clear();
        }
        let declared = news.upserts.into_iter();
        for document in declared.filter(|document| !is_queue_internal(&document.key)) {
            match document.key.parse::<DocumentKey>() {
                // Copy the body, because a slice would keep the whole received network buffer
                // alive.
                Ok(key) => drop(upserts.insert(key, Bytes::copy_from_slice(&document.body))),
                Err(fault) => drop(self.unknown.insert(document.key, fault.to_string())),
            }
        }
        for key in news.deletes {
            self.unknown.remove(&key);
            deletes.extend(key.parse::<DocumentKey>());
        }
        if news.is_snapshot {
            let gone = self
                .documents
                .document_keys()
                .filter(|key| !upserts.contains_key(key));
            deletes.extend(gone.cloned());
        }
        for (key, (body, _)) in std::mem::take(&mut self.refused) {
            if !deletes.contains(&key) {
                upserts.entry(key).or_insert(body);
            }
        }
        let bodies = upserts.clone();
        for (key, fault) in self.documents.apply_changes(upserts, deletes) {
            if let Some(body) = bodies.get(&key) {
                self.refused.insert(key, (body.clone(), fault));
            }
        }
    }

    fn errors_by_document(&self) -> BTreeMap<String, String> {
        let refused = self.refused.iter();
        let refused = refused.map(|(key, (_, fault))| (key.to_string(), fault.clone()));
        refused.chain(self.unknown.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::ConfigDocument;

    /// Returns the document of one RelayDomain.
    fn domain(name: &str, relay_domain_document: &str) -> ConfigDocument {
        let text = format!(
            "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: {name}}}\nspec: {{domain: {relay_domain_document}, inbound: {{}}}}\n"
        );
        let compiled = resource::compile_dir(vec![("a.yaml".into(), text)]).unwrap();
        let document = &compiled.documents[0];
        ConfigDocument {
            key: document.key.to_string(),
            body: document.body.clone(),
            ..Default::default()
        }
    }

    fn config_update(
        revision: u64,
        is_snapshot: bool,
        upserts: Vec<ConfigDocument>,
        deletes: &[&str],
    ) -> ConfigUpdate {
        ConfigUpdate {
            is_snapshot,
            upserts,
            deletes: deletes.iter().map(|key| (*key).to_owned()).collect(),
            revision,
        }
    }

    fn inbound_domains_present(received: &ReceivedConfig) -> Vec<bool> {
        let catalog = received.documents.build_catalog(&Catalog::default());
        let domains = ["one.example", "two.example"];
        domains
            .iter()
            .map(|relay_domain_document| {
                catalog
                    .inbound_settings_for(relay_domain_document)
                    .is_some()
            })
            .collect()
    }

    #[test]
    fn full_update_removes_missing_documents() {
        let mut received = ReceivedConfig::default();
        received.apply_update(config_update(
            1,
            true,
            vec![domain("a", "one.example"), domain("b", "two.example")],
            &[],
        ));
        assert_eq!(inbound_domains_present(&received), [true, true]);
        received.apply_update(config_update(
            2,
            true,
            vec![domain("b", "two.example")],
            &[],
        ));
        assert_eq!(inbound_domains_present(&received), [false, true]);
        received.apply_update(config_update(
            3,
            false,
            vec![domain("a", "one.example")],
            &["RelayDomain/default/b"],
        ));
        assert_eq!(inbound_domains_present(&received), [true, false]);
        assert!(received.errors_by_document().is_empty());
    }

    #[test]
    fn invalid_document_is_reported_and_previous_version_kept() {
        let mut received = ReceivedConfig::default();
        received.apply_update(config_update(
            1,
            true,
            vec![domain("a", "one.example")],
            &[],
        ));
        let mut bad = domain("a", "one.example");
        bad.body = Bytes::from_static(b"\xff");
        let unknown = ConfigDocument {
            key: "Wonder/default/x".into(),
            ..Default::default()
        };
        received.apply_update(config_update(2, false, vec![bad, unknown], &[]));
        assert_eq!(inbound_domains_present(&received), [true, false]);
        let rejected = received.errors_by_document();
        let keys: Vec<&String> = rejected.keys().collect();
        assert_eq!(keys, ["RelayDomain/default/a", "Wonder/default/x"]);
        received.apply_update(config_update(
            3,
            false,
            vec![domain("a", "one.example")],
            &["Wonder/default/x"],
        ));
        assert!(received.errors_by_document().is_empty());
    }

    #[test]
    fn rejected_document_applies_once_conflict_is_removed() {
        let mut received = ReceivedConfig::default();
        received.apply_update(config_update(
            1,
            true,
            vec![domain("a", "one.example")],
            &[],
        ));
        received.apply_update(config_update(
            2,
            false,
            vec![domain("b", "one.example")],
            &[],
        ));
        assert!(
            received
                .errors_by_document()
                .contains_key("RelayDomain/default/b")
        );
        received.apply_update(config_update(3, false, vec![], &["RelayDomain/default/a"]));
        assert_eq!(
            (
                inbound_domains_present(&received),
                received.errors_by_document().len()
            ),
            (vec![true, false], 0)
        );
    }
}
