//! Writes changed config documents to the queue under the writer name `operator`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use proto::v1::{ConfigAudience, ConfigDocument, ConfigNode, PutConfigOutcome};
use resource::{
    Document, DocumentAudience, DocumentKind, FeatureLevelRequirement, domain_of_table_part,
};
use rpc::client::{ConfigChangeSet, ConfigView, OutdatedNodeError, PutError, QueueClient};
use tokio::time::Instant;

use super::aliases::{self, StoredAliasTables};
use super::quota::OverQuotaNamespaces;
use super::retire::{self, RetiredDomains};
use crate::error::Error;

// Nodes must report the level that the newest fields need.
const _: () =
    assert!(rpc::client::CONFIG_FEATURE_LEVEL == resource::Release::CURRENT.feature_level());

/// The name under which the operator writes config documents to the queue. It keeps them separate
/// from the documents of `postroad apply`.
const CONFIG_WRITER_NAME: &str = "operator";
/// Pauses between checks whether the nodes have acknowledged a write, in milliseconds. Nodes
/// usually do so within this time, and each resource's status is then written once, not twice.
const ACK_WAIT_PAUSES_MS: [u64; 5] = [10, 20, 40, 80, 100];
/// How long the config must be unchanged before the summary is written. Each write of the cluster's
/// status triggers reconciles that make about a dozen requests, so a burst of changes shares one.
const SUMMARY_QUIET_PERIOD: Duration = Duration::from_secs(1);
/// Maximum delay of the summary while the config keeps changing.
const SUMMARY_DELAY_MAX: Duration = Duration::from_secs(10);

/// Metadata of a config document stored in the queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredDocument {
    sha256: Bytes,
    /// The generation of the resource that the document was compiled from.
    pub generation: u64,
    audience: i32,
    revision: u64,
}

/// The operator's config documents as stored in the queue.
#[derive(Clone, Debug)]
pub struct StoredConfig {
    revision: u64,
    /// The stored documents, by key.
    pub documents: BTreeMap<String, StoredDocument>,
    /// Deleted domains that queued mail may still need.
    pub retired: RetiredDomains,
    /// The tables that stand in for unusable alias files.
    pub alias_tables: StoredAliasTables,
    /// The time of the last write.
    pub changed_at: Instant,
    /// Since when the summary has been delayed.
    summary_delayed_since: Option<Instant>,
}

/// Maps a document key to a node that is too old for that document.
pub type OutdatedNodeByDocument = BTreeMap<String, OutdatedNodeError>;

/// The result of a push: the stored config and the nodes' acknowledgements.
pub struct ConfigPushOutcome {
    /// The documents now stored in the queue.
    pub stored: StoredConfig,
    /// The revision of the whole config.
    pub revision: u64,
    /// The nodes that watch the config.
    pub nodes: Vec<ConfigNode>,
    /// Documents that were not written because they use a setting that an older node would ignore.
    /// Their previous versions stay in the queue.
    pub outdated: OutdatedNodeByDocument,
}

impl StoredConfig {
    /// Returns the revision at which a document's current version was written.
    pub fn document_revision(&self, key: &str) -> Option<u64> {
        self.documents
            .get(key)
            .map(|stored_document| stored_document.revision)
    }

    /// Returns how long to delay the summary, or `None` if it is due. The summary is the pools'
    /// statuses and the cluster's revision and node counts.
    pub fn summary_delay(&mut self) -> Option<Duration> {
        let delay = SUMMARY_QUIET_PERIOD.saturating_sub(self.changed_at.elapsed());
        let since = *self.summary_delayed_since.get_or_insert_with(Instant::now);
        if delay.is_zero() || since.elapsed() >= SUMMARY_DELAY_MAX {
            self.summary_delayed_since = None;
            return None;
        }
        Some(delay)
    }

    fn from_view(view: &ConfigView) -> StoredConfig {
        let own = view
            .documents
            .iter()
            .filter(|one| one.writer == CONFIG_WRITER_NAME);
        let stored_document = |one: &proto::v1::ConfigListed| StoredDocument {
            sha256: one.sha256.clone(),
            generation: one.generation,
            audience: one.audience,
            revision: one.revision,
        };
        StoredConfig {
            revision: view.writer_revision(CONFIG_WRITER_NAME),
            documents: own
                .map(|one| (one.key.clone(), stored_document(one)))
                .collect(),
            retired: RetiredDomains::default(),
            alias_tables: StoredAliasTables::default(),
            changed_at: Instant::now(),
            summary_delayed_since: None,
        }
    }

    /// Computes the change that leaves the queue with exactly the `wanted` and `kept` documents of
    /// the operator.
    fn diff(
        &self,
        wanted: &[Document],
        kept: &BTreeSet<String>,
        over_quota: &OverQuotaNamespaces,
    ) -> ConfigChangeSet {
        let (upserts, refused): (Vec<ConfigDocument>, Vec<ConfigDocument>) = wanted
            .iter()
            .map(to_wire)
            .filter(|one| {
                self.documents
                    .get(&one.key)
                    .is_none_or(|stored_document| !is_unchanged(stored_document, one))
            })
            // A deleted domain is rewritten as a retired document, which only serves its queued
            // mail. Allow that write even if the namespace is over quota.
            .partition(|one| {
                over_quota.quota_error_for_key(&one.key).is_none()
                    || self.retired.contains(&one.key)
            });
        let mut names: BTreeSet<String> = wanted.iter().map(|one| one.key.to_string()).collect();
        // Delete an account whose update exceeds the quota. Otherwise it would stay usable after
        // being suspended.
        let accounts = format!("{}/", DocumentKind::SubmissionAccount);
        for one in refused.iter().filter(|one| one.key.starts_with(&accounts)) {
            names.remove(&one.key);
        }
        // A domain that stays as it is stored still needs the parts of its stored tables.
        let unwritten: BTreeSet<&String> = refused.iter().map(|one| &one.key).chain(kept).collect();
        let is_still_listed = |key: &str| {
            domain_of_table_part(key).is_some_and(|domain| unwritten.contains(&domain.to_string()))
        };
        let gone = self
            .documents
            .keys()
            .filter(|key| !names.contains(*key) && !kept.contains(*key) && !is_still_listed(key));
        ConfigChangeSet {
            deletes: gone.cloned().collect(),
            upserts,
            complete: false,
        }
    }

    /// Returns `wanted` without the changes that some node would ignore, and one such node for each
    /// omitted change.
    fn filter_supported_by_nodes(
        &self,
        wanted: &[Document],
        kept: &mut BTreeSet<String>,
        view: &ConfigView,
    ) -> (Vec<Document>, OutdatedNodeByDocument) {
        let (mut filter_supported, mut outdated) = (Vec::new(), OutdatedNodeByDocument::new());
        for document in wanted {
            if let Some(needs) = FeatureLevelRequirement::for_document(document)
                && let Err(node) = view.check_nodes_support_field(&needs.field, needs.feature_level)
            {
                let key = document.key.to_string();
                outdated.insert(key.clone(), node);
                // Write the first RelayCluster document anyway. Without one, nodes would also miss
                // the restrictions that they do enforce.
                let is_cluster = document.key.kind == DocumentKind::RelayCluster;
                // Never hold back an account: the change may revoke a credential, and a node that
                // ignores its API keys only refuses them.
                let is_account = document.key.kind == DocumentKind::SubmissionAccount;
                if !is_account && (!is_cluster || self.documents.contains_key(&key)) {
                    kept.insert(key);
                    continue;
                }
            }
            filter_supported.push(document.clone());
        }
        (filter_supported, outdated)
    }

    /// Records that `change` was written at `revision`.
    fn record_write(&mut self, change: &ConfigChangeSet, revision: u64) {
        for key in &change.deletes {
            self.documents.remove(key);
        }
        for one in &change.upserts {
            let stored_document = StoredDocument {
                sha256: one.sha256.clone(),
                generation: one.generation,
                audience: one.audience,
                revision,
            };
            self.documents.insert(one.key.clone(), stored_document);
        }
        self.revision = revision;
        self.changed_at = Instant::now();
    }
}

fn is_unchanged(stored_document: &StoredDocument, one: &ConfigDocument) -> bool {
    stored_document.sha256 == one.sha256
        && stored_document.generation == one.generation
        && stored_document.audience == one.audience
}

fn to_wire(document: &Document) -> ConfigDocument {
    let audience = match document.audience {
        DocumentAudience::All => ConfigAudience::All,
        DocumentAudience::Edge => ConfigAudience::Edge,
        DocumentAudience::Delivery => ConfigAudience::Delivery,
        DocumentAudience::Queue => ConfigAudience::Queue,
    };
    ConfigDocument {
        key: document.key.to_string(),
        generation: document.generation,
        audience: audience.into(),
        sha256: Bytes::copy_from_slice(&document.body_sha256()),
        body: document.body.clone(),
    }
}

/// Writes the changed documents and fetches the nodes' acknowledgements. `stored` is the state
/// after the previous push. Without it, the state is read from the queue. Documents in `kept` stay
/// unchanged, as do those of deleted domains that queued mail needs.
///
/// # Errors
/// Returns the queue's error. The cached state is lost in that case.
pub async fn push(
    queue: &QueueClient,
    stored: Option<StoredConfig>,
    wanted: &[Document],
    kept: &BTreeSet<String>,
    over_quota: &OverQuotaNamespaces,
) -> Result<ConfigPushOutcome, Error> {
    let client = queue.config_client();
    let call = |error: rpc::client::CallError| Error::Queue(error.to_string());
    let mut view = client.writers_and_nodes().await.map_err(call)?;
    // Reload the state if another operator has written or the queue was replaced.
    let stored =
        stored.filter(|stored| stored.revision == view.writer_revision(CONFIG_WRITER_NAME));
    let mut stored = match stored {
        Some(stored) => stored,
        None => {
            view = client.status().await.map_err(call)?;
            StoredConfig::from_view(&view)
        }
    };
    // Find the deleted domains before filtering out changes that older nodes do not support. A
    // domain whose change is filtered out is still declared, and must not count as deleted.
    let retained = retire::update_retired_domains(queue, &mut stored, wanted).await?;
    let mut kept = kept.clone();
    let (mut wanted, outdated) = stored.filter_supported_by_nodes(wanted, &mut kept, &view);
    aliases::keep_stored_tables(queue, &mut stored, &mut wanted, &mut kept).await?;
    let (wanted, kept) = (wanted.as_slice(), &kept);
    // Write the documents of deleted domains first, so that a domain name is released before its
    // new owner claims it.
    let all = [retained.documents.as_slice(), wanted].concat();
    let mut change = stored.diff(&all, &(kept | &retained.keys), over_quota);
    if change.upserts.is_empty() && change.deletes.is_empty() {
        return Ok(ConfigPushOutcome {
            stored,
            revision: view.revision,
            nodes: view.nodes,
            outdated,
        });
    }
    let mut put = client
        .put(CONFIG_WRITER_NAME, Some(stored.revision), change.clone())
        .await;
    // If the config is too large, retry without the documents that are kept only for deleted
    // domains' queued mail, because declared documents take priority.
    if is_too_large(&put) && !retained.documents.is_empty() {
        tracing::warn!(
            domains = retained.documents.len(),
            "configuration is too large to keep the routes of deleted domains; their queued mail will be routed by MX records"
        );
        change = stored.diff(wanted, kept, over_quota);
        // The first attempt may have been partly written, so skip the check of the expected config
        // revision.
        put = client.put(CONFIG_WRITER_NAME, None, change.clone()).await;
    }
    let (upserts, deletes) = (change.upserts.len(), change.deletes.len());
    let revision = put.map_err(|error| match error {
        PutError::Call(error) => call(error),
        PutError::OwnedByOtherWriter { .. } | PutError::Refused { .. } => {
            Error::Refused(error.to_string())
        }
        PutError::Conflict { .. } => Error::DependencyPending(error.to_string()),
    })?;
    tracing::info!(
        revision,
        upserts,
        deletes,
        "wrote the configuration to the queue"
    );
    stored.record_write(&change, revision);
    // Do not wait for nodes that were already behind: a stuck one would delay every write.
    let up_to_date = view
        .nodes
        .iter()
        .filter(|node| node.acknowledged >= view.revision);
    let awaited: BTreeSet<&str> = up_to_date.map(|node| node.name.as_str()).collect();
    let mut nodes = Vec::new();
    for pause in ACK_WAIT_PAUSES_MS {
        tokio::time::sleep(Duration::from_millis(pause)).await;
        nodes = client.writers_and_nodes().await.map_err(call)?.nodes;
        let mut behind = nodes.iter().filter(|node| node.acknowledged < revision);
        if !behind.any(|node| awaited.contains(node.name.as_str())) {
            break;
        }
    }
    Ok(ConfigPushOutcome {
        stored,
        revision,
        nodes,
        outdated,
    })
}

fn is_too_large(put: &Result<u64, PutError>) -> bool {
    let too_large = PutConfigOutcome::TooLarge;
    matches!(put, Err(PutError::Refused { put_response_to_result: outcome, .. }) if *outcome == too_large)
}

#[cfg(test)]
mod tests {
    use super::*;
    use resource::DocumentKey;

    #[test]
    fn summary_waits_for_a_pause_in_changes_but_not_forever() {
        let mut stored = StoredConfig::from_view(&ConfigView::default());
        // A time in the future stands for a config that keeps changing.
        stored.changed_at += Duration::from_secs(3600);
        assert_eq!(stored.summary_delay(), Some(SUMMARY_QUIET_PERIOD));
        stored.summary_delayed_since = Some(Instant::now() - SUMMARY_DELAY_MAX);
        assert_eq!(stored.summary_delay(), None);
        assert_eq!(stored.summary_delay(), Some(SUMMARY_QUIET_PERIOD));
        stored.changed_at = Instant::now() - SUMMARY_QUIET_PERIOD;
        assert_eq!(stored.summary_delay(), None);
    }

    fn sample_document(name: &str, generation: u64, body: &'static [u8]) -> Document {
        Document {
            key: DocumentKey::new(DocumentKind::RelayDomain, "a", name),
            generation,
            audience: DocumentAudience::All,
            body: Bytes::from_static(body),
            requirement: None,
        }
    }

    #[test]
    fn diff_writes_changes_and_deletes_undeclared_documents() {
        let mut stored = StoredConfig {
            revision: 0,
            documents: BTreeMap::new(),
            retired: RetiredDomains::default(),
            alias_tables: StoredAliasTables::default(),
            changed_at: Instant::now(),
            summary_delayed_since: None,
        };
        let first = [sample_document("x", 1, b"x"), sample_document("y", 1, b"y")];
        let (none, within) = (BTreeSet::new(), OverQuotaNamespaces::default());
        let change = stored.diff(&first, &none, &within);
        assert_eq!((change.upserts.len(), change.complete), (2, false));
        stored.record_write(&change, 7);
        assert_eq!(
            stored.diff(&first, &none, &within),
            ConfigChangeSet::default()
        );
        let second = [sample_document("x", 2, b"x"), sample_document("z", 1, b"z")];
        let kept = BTreeSet::from(["RelayDomain/a/y".to_owned()]);
        assert!(stored.diff(&second, &kept, &within).deletes.is_empty());
        let change = stored.diff(&second, &none, &within);
        let keys: Vec<&str> = change.upserts.iter().map(|one| one.key.as_str()).collect();
        assert_eq!(keys, ["RelayDomain/a/x", "RelayDomain/a/z"]);
        assert_eq!(change.deletes, ["RelayDomain/a/y"]);
        stored.record_write(&change, 9);
        assert_eq!(stored.document_revision("RelayDomain/a/x"), Some(9));
        assert_eq!(stored.document_revision("RelayDomain/a/y"), None);
        assert_eq!(
            stored.diff(&second, &none, &within),
            ConfigChangeSet::default()
        );
    }

    #[test]
    fn an_access_limit_waits_for_older_nodes_while_other_changes_go_on() {
        let cluster = |access: &str| {
            let text = format!(
                "apiVersion: postroad.dev/v1alpha1\nkind: RelayCluster\nmetadata: {{name: r}}\nspec: {{access: {{{access}}}}}\n"
            );
            let compiled = resource::compile_dir(vec![("r.yaml".into(), text)]).unwrap();
            compiled.documents
        };
        let within = OverQuotaNamespaces::default();
        let mut stored = StoredConfig::from_view(&ConfigView::default());
        stored.record_write(&stored.diff(&cluster(""), &BTreeSet::new(), &within), 1);
        for (access, role, feature_level, waits) in [
            ("nextHopNetworks: []", "delivery", 0, true),
            ("maxTokenLifetimeSeconds: 3600", "edge", 0, true),
            ("nextHopNetworks: []", "delivery", 6, false),
            ("nextHopNetworks: []", "queue", 0, true),
            ("sinkNetworks: [10.0.0.0/8]", "delivery", 0, false),
        ] {
            let node = ConfigNode {
                role: role.into(),
                acknowledged: 1,
                feature_level,
                ..ConfigNode::default()
            };
            let view = ConfigView {
                nodes: vec![node],
                ..ConfigView::default()
            };
            let wanted = [cluster(access), vec![sample_document("x", 1, b"x")]].concat();
            let mut kept = BTreeSet::new();
            let (filter_supported, outdated) =
                stored.filter_supported_by_nodes(&wanted, &mut kept, &view);
            let change = stored.diff(&filter_supported, &kept, &within);
            assert_eq!(!outdated.is_empty(), waits, "{access} {role}");
            assert_eq!(change.upserts.len(), if waits { 1 } else { 2 });
            assert!(change.deletes.is_empty());
        }
    }

    #[test]
    fn a_domain_and_its_ca_wait_for_older_nodes_of_every_role() {
        let domain = |name: &str, more: &str| {
            let text = format!(
                "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: {name}}}\n\
                 spec: {{domain: {name}.test, inbound: {{targets: [{{host: a.test{more}}}]}}}}\n"
            );
            let compiled = resource::compile_dir(vec![("d.yaml".into(), text)]).unwrap();
            compiled.documents[0].clone()
        };
        let within = OverQuotaNamespaces::default();
        let mut stored = StoredConfig::from_view(&ConfigView::default());
        let first = stored.diff(&[domain("changed", "")], &BTreeSet::new(), &within);
        stored.record_write(&first, 1);
        let ca = ", tls: Required, caSecretName: ca";
        let mut bundle = sample_document("ca", 0, b"");
        bundle.key.kind = DocumentKind::CaBundle;
        let wanted = [
            domain("plain", ""),
            domain("changed", ca),
            domain("new", ca),
            bundle,
        ];
        for (role, feature_level, written) in [
            ("edge", 0, 1),
            ("delivery", 0, 1),
            ("queue", 0, 1),
            ("delivery", rpc::client::CONFIG_FEATURE_LEVEL, 4),
        ] {
            let node = ConfigNode {
                role: role.into(),
                acknowledged: 1,
                feature_level,
                ..ConfigNode::default()
            };
            let view = ConfigView {
                nodes: vec![node],
                ..ConfigView::default()
            };
            let mut kept = BTreeSet::new();
            let (filter_supported, outdated) =
                stored.filter_supported_by_nodes(&wanted, &mut kept, &view);
            let change = stored.diff(&filter_supported, &kept, &within);
            assert_eq!(
                (change.upserts.len(), outdated.len()),
                (written, 4 - written),
                "{role}"
            );
            assert!(change.deletes.is_empty());
        }
    }

    #[test]
    fn an_account_with_api_keys_reports_older_nodes_but_does_not_wait() {
        let key = sasl::api_key::ApiKey::generate(
            sasl::api_key::AccountTag::new("a", "web"),
            [1; sasl::api_key::RANDOM_BYTES],
        );
        let spec = serde_json::json!({"secretName": "web", "senders": ["a.test"]});
        let secret = resource::encode::AccountSecret {
            api_keys: vec![key.to_hash()],
            ..Default::default()
        };
        let account = resource::encode::encode_submission_account(
            crate::config::compile::resource_id(Some("a"), Some("web"), None),
            &serde_json::from_value(spec).unwrap(),
            &secret,
        )
        .unwrap();
        let node = ConfigNode {
            role: "edge".into(),
            acknowledged: 1,
            feature_level: 0,
            ..ConfigNode::default()
        };
        let view = ConfigView {
            nodes: vec![node],
            ..ConfigView::default()
        };
        let stored = StoredConfig::from_view(&view);
        let (written, outdated) =
            stored.filter_supported_by_nodes(&[account], &mut BTreeSet::new(), &view);
        assert_eq!((written.len(), outdated.len()), (1, 1));
    }

    #[test]
    fn over_quota_namespace_only_deletes_and_blocks_no_others() {
        use crate::config::quota::tests::sample_documents;

        let mut stored = StoredConfig::from_view(&ConfigView::default());
        let none = BTreeSet::new();
        let first = stored.diff(
            &sample_documents("large", 2, 1),
            &none,
            &OverQuotaNamespaces::default(),
        );
        stored.record_write(&first, 1);
        let mut wanted = sample_documents("large", 600, 32 << 10).split_off(1);
        wanted.extend(sample_documents("shop", 1, 1));
        let change = stored.diff(
            &wanted,
            &none,
            &OverQuotaNamespaces::from_documents(&wanted, "mail"),
        );
        let keys: Vec<&str> = change.upserts.iter().map(|one| one.key.as_str()).collect();
        assert_eq!(keys, ["RelayDomain/shop/0"]);
        assert_eq!(change.deletes, ["RelayDomain/large/0"]);
    }

    #[test]
    fn table_parts_stay_as_long_as_the_stored_domain_lists_them() {
        use crate::config::quota::tests::sample_documents;

        let version = |part: &str, generation| {
            let mut part = sample_document(part, 0, b"");
            part.key.kind = DocumentKind::AddressTable;
            vec![part, sample_document("x", generation, b"x")]
        };
        let (none, within) = (BTreeSet::new(), OverQuotaNamespaces::default());
        let mut stored = StoredConfig::from_view(&ConfigView::default());
        stored.record_write(&stored.diff(&version("x~1", 1), &none, &within), 1);
        let next = version("x~2", 2);
        let change = stored.diff(&next, &none, &within);
        assert_eq!(change.deletes, ["AddressTable/a/x~1"]);

        let held_back = BTreeSet::from(["RelayDomain/a/x".to_owned()]);
        assert!(stored.diff(&[], &held_back, &within).deletes.is_empty());
        let large = sample_documents("a", 600, 32 << 10);
        let over = OverQuotaNamespaces::from_documents(&large, "mail");
        assert_eq!(stored.diff(&next, &none, &over), ConfigChangeSet::default());
    }

    #[test]
    fn a_namespace_over_its_quota_loses_only_the_accounts_that_changed() {
        use crate::config::quota::tests::sample_documents;

        let mut wanted = sample_documents("large", 3, 1);
        for account in &mut wanted[..2] {
            account.key.kind = DocumentKind::SubmissionAccount;
        }
        let mut stored = StoredConfig::from_view(&ConfigView::default());
        let none = BTreeSet::new();
        let first = stored.diff(&wanted, &none, &OverQuotaNamespaces::default());
        stored.record_write(&first, 1);
        for changed in &mut wanted[1..] {
            changed.generation += 1;
        }
        wanted.extend(sample_documents("large", 600, 32 << 10).split_off(3));
        let change = stored.diff(
            &wanted,
            &none,
            &OverQuotaNamespaces::from_documents(&wanted, "mail"),
        );
        assert!(change.upserts.is_empty());
        assert_eq!(change.deletes, ["SubmissionAccount/large/1"]);
    }
}
