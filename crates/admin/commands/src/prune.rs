//! Computes the changes of `apply --prune`: upserts of all declared documents, and deletions of
//! this writer's documents that are no longer declared.
//!
//! Removed domains are retired first: they accept no new mail, but queued mail keeps its route and
//! signature. Retired domains that no mail needs are deleted once every node has acknowledged the
//! change; the rest by the next `apply --prune`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use proto::v1::ConfigDocument;
use resource::{
    CompiledResources, DocumentKey, DocumentKind, RETIREMENT_GRACE_MS, RetiredDomain,
    domain_of_key, domain_of_table_part, retire_domain_document,
};
use rpc::QueueClient;
use rpc::client::{ConfigChangeSet, PutError, RemovedDomain};
use settings::Apply;
use terminal::Failure;
use util::clock::unix_ms;

use crate::config::{put_error_to_failure, to_wire};

/// Timeout for receiving all config documents. Exceeding it means that the Raft group that stores
/// the config has no leader.
const CONFIG_FETCH_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for all nodes to acknowledge a config change. On timeout, removed domains stay retired
/// (kept only to route queued mail) until the next `apply --prune`.
const CONFIG_ACK_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between polls for the nodes' acknowledgements of a config revision.
const ACK_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the keys of the config documents that `writer` stored and [`put_and_prune`] would
/// remove.
///
/// # Errors
/// Exit code 3 if the queue is unreachable.
pub async fn removed_keys(
    client: &QueueClient,
    writer: &str,
    declared: &[ConfigDocument],
) -> Result<Vec<String>, Failure> {
    let removed = find_removed(client, writer, declared).await?;
    let before: BTreeSet<String> = removed
        .retired
        .iter()
        .filter(|one| !one.was_live)
        .map(|one| one.document.key.to_string())
        .collect();
    let keys = removed.keys.into_iter();
    Ok(keys.filter(|key| !before.contains(key)).collect())
}

/// Writes the `declared` config documents and removes the other documents that `writer` stored.
/// Returns the revision that includes all changes.
///
/// # Errors
/// Exit code 1 if the change is rejected, 3 if the queue is unreachable.
pub async fn put_and_prune(
    client: &QueueClient,
    writer: &str,
    declared: Vec<ConfigDocument>,
) -> Result<u64, Failure> {
    let removed = find_removed(client, writer, &declared).await?;
    let first = removed.to_config_change(declared.clone(), |_| true);
    let config = client.config_client();
    let revision = config.put(writer, None, first.clone()).await;
    let revision = revision.map_err(put_error_to_failure)?;
    if removed.retired.is_empty() || !wait_for_acks(client, revision).await? {
        return Ok(revision);
    }
    let former: Vec<RemovedDomain<'_>> = removed.retired.iter().map(to_removed_domain).collect();
    let needed = client.admin_client().domains_still_needed(&former).await?;
    let needed: BTreeSet<&DocumentKey> = removed
        .retired
        .iter()
        .zip(needed)
        .filter_map(|(one, needed)| needed.then_some(&one.document.key))
        .collect();
    let last = removed.to_config_change(declared, |key| needed.contains(key));
    let deleted: BTreeSet<&String> = first.deletes.iter().collect();
    let deletes: Vec<String> = last
        .deletes
        .into_iter()
        .filter(|key| !deleted.contains(key))
        .collect();
    if deletes.is_empty() {
        return Ok(revision);
    }
    let rest = ConfigChangeSet {
        deletes,
        ..ConfigChangeSet::default()
    };
    config
        .put(writer, None, rest)
        .await
        .map_err(put_error_to_failure)
}

/// Deletes the parts of address tables that the applied domains no longer list, and with `--prune`
/// those of removed domains. `revision` is that of the change itself, which comes first so that a
/// domain never lists a missing part. Returns the revision that includes both.
///
/// # Errors
/// Exit code 1 if the change is rejected, 3 if the queue is unreachable.
pub async fn delete_stale_table_parts(
    client: &QueueClient,
    settings: &Apply,
    compiled: &CompiledResources,
    revision: u64,
) -> Result<u64, Failure> {
    let config = client.config_client();
    let declared: BTreeSet<String> = (compiled.documents.iter())
        .map(|one| one.key.to_string())
        .collect();
    let is_stale = |key: &String| {
        let is_applied = |domain: DocumentKey| declared.contains(&domain.to_string());
        let domain = domain_of_table_part(key).filter(|_| !declared.contains(key));
        domain.is_some_and(|domain| settings.prune.is_some() || is_applied(domain))
    };
    let stored = config.status().await?.documents.into_iter();
    let own = stored.filter(|one| one.writer == settings.writer);
    let change = ConfigChangeSet {
        deletes: own.map(|one| one.key).filter(is_stale).collect(),
        ..ConfigChangeSet::default()
    };
    if change.deletes.is_empty() {
        return Ok(revision);
    }
    match config.put(&settings.writer, Some(revision), change).await {
        // Another `apply` has written since, and the parts may be its own.
        Err(PutError::Conflict { .. }) => Ok(revision),
        put => put.map_err(put_error_to_failure),
    }
}

fn to_removed_domain(one: &RetiredDomain) -> RemovedDomain<'_> {
    RemovedDomain {
        domain: &one.domain,
        tenant: &one.tenant,
        signs: one.signs,
        until_ms: one.since_ms.saturating_add(RETIREMENT_GRACE_MS),
    }
}

async fn wait_for_acks(client: &QueueClient, revision: u64) -> Result<bool, Failure> {
    let until = Instant::now() + CONFIG_ACK_TIMEOUT;
    loop {
        let view = client.config_client().writers_and_nodes().await?;
        if view.nodes.iter().all(|node| node.acknowledged >= revision) {
            return Ok(true);
        }
        if Instant::now() >= until {
            return Ok(false);
        }
        tokio::time::sleep(ACK_POLL_INTERVAL).await;
    }
}

/// The config documents that a writer stored in the queue but no longer declares.
#[derive(Debug, Default)]
struct RemovedDocuments {
    /// The keys of all documents that are no longer declared.
    keys: Vec<String>,
    /// The RelayDomains that are no longer declared, in retired form: they accept no new mail but
    /// still route queued mail.
    retired: Vec<RetiredDomain>,
}

async fn find_removed(
    client: &QueueClient,
    writer: &str,
    declared: &[ConfigDocument],
) -> Result<RemovedDocuments, Failure> {
    let view = client.config_client().status().await?;
    let names: BTreeSet<&str> = declared.iter().map(|one| one.key.as_str()).collect();
    let own = view.documents.iter().filter(|one| one.writer == writer);
    let removed: Vec<_> = own
        .filter(|one| !names.contains(one.key.as_str()))
        .filter(|one| domain_of_table_part(&one.key).is_none())
        .collect();
    let domains: Vec<(DocumentKey, u64)> = removed
        .iter()
        .filter_map(|one| Some((one.key.parse::<DocumentKey>().ok()?, one.generation)))
        .filter(|(key, _)| key.kind == DocumentKind::RelayDomain)
        .collect();
    let mut retired = Vec::new();
    if !domains.is_empty() {
        let bodies = fetch_document_bodies(client).await?;
        let now_ms = client
            .admin_client()
            .fetch_cluster_time_ms()
            .await?
            .max(unix_ms());
        for (key, generation) in domains {
            // Skip a domain whose document cannot be decoded: it has no route to preserve for
            // queued mail.
            let body = bodies.get(&key.to_string());
            retired.extend(
                body.and_then(|body| retire_domain_document(key, generation, body, now_ms).ok()),
            );
        }
    }
    let keys = removed.into_iter().map(|one| one.key.clone()).collect();
    Ok(RemovedDocuments { keys, retired })
}

/// Fetches the document bodies, which the queue's listing omits.
async fn fetch_document_bodies(client: &QueueClient) -> Result<BTreeMap<String, Bytes>, Failure> {
    let mut stream = client.config_client().watch();
    let update = tokio::time::timeout(CONFIG_FETCH_TIMEOUT, stream.next()).await;
    let update = update.map_err(|_| {
        Failure::Unreachable(
            "timed out reading the configuration from the queue; run `postroad status` to check \
             the queue nodes"
                .into(),
        )
    })?;
    let bodies = update.upserts.into_iter().map(|one| (one.key, one.body));
    Ok(bodies.collect())
}

impl RemovedDocuments {
    /// Builds the config change. Retired domains (no longer declared, but kept to route queued
    /// mail) stay if `needed`, along with their signing keys and smart host credentials. All other
    /// removed documents are deleted.
    fn to_config_change(
        &self,
        declared: Vec<ConfigDocument>,
        needed: impl Fn(&DocumentKey) -> bool,
    ) -> ConfigChangeSet {
        let retained: Vec<&RetiredDomain> = self
            .retired
            .iter()
            .filter(|one| needed(&one.document.key))
            .collect();
        let own = retained.iter().map(|one| one.document.key.clone());
        let live = declared.iter().filter_map(|one| one.key.parse().ok());
        let domains: Vec<DocumentKey> = live.chain(own).collect();
        let is_kept = |text: &String| {
            let key = text.parse::<DocumentKey>().ok();
            let owning_domain = key.as_ref().and_then(|key| domain_of_key(key, &domains));
            retained.iter().any(|one| {
                let domain = &one.document.key;
                let belongs_to_domain =
                    |key: &DocumentKey| key == domain || one.credentials.contains(key);
                key.as_ref().is_some_and(belongs_to_domain)
                    || one.signs && owning_domain == Some(domain)
            })
        };
        let deletes = self.keys.iter().filter(|key| !is_kept(key)).cloned();
        let documents = retained.iter().map(|one| to_wire(&one.document));
        ConfigChangeSet {
            deletes: deletes.collect(),
            // Write the domains that are no longer declared first, so that a domain that moves to
            // another resource is released before it is claimed.
            upserts: documents.chain(declared).collect(),
            complete: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn domain_documents(name: &str) -> Vec<ConfigDocument> {
        let host = format!("{{host: smtp.test, auth: {{secretName: {name}}}}}");
        let text = format!(
            "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: {name}}}\n\
             spec: {{domain: {name}.example, outbound: {{smartHosts: [{host}]}}}}\n"
        );
        let compiled = resource::compile_dir(vec![("a.yaml".into(), text)]).expect("good");
        compiled.documents.iter().map(to_wire).collect()
    }

    #[test]
    fn needed_domain_is_retired_with_keys_and_others_are_deleted() {
        let retired = ["old", "shop"].map(|name| {
            let former = domain_documents(name).remove(0);
            let key = former.key.parse().expect("a key");
            retire_domain_document(key, 0, &former.body, 7).expect("it is read")
        });
        let removed = RemovedDocuments {
            keys: [
                "Credential/default/old",
                "Credential/default/shop",
                "DkimKey/default/old-s1",
                "DkimKey/default/shop-s1",
                "RelayCluster/default/postroad",
                "RelayDomain/default/old",
                "RelayDomain/default/shop",
            ]
            .map(Into::into)
            .into(),
            retired: retired.into(),
        };
        let first = removed.to_config_change(domain_documents("next"), |_| true);
        assert_eq!(first.deletes, ["RelayCluster/default/postroad"]);
        let last = removed.to_config_change(domain_documents("next"), |key| key.name == "shop");
        let deletes = [
            "Credential/default/old",
            "DkimKey/default/old-s1",
            "RelayCluster/default/postroad",
            "RelayDomain/default/old",
        ];
        assert_eq!(last.deletes, deletes);
        let upserts: Vec<&str> = last.upserts.iter().map(|one| &*one.key).collect();
        assert_eq!(
            upserts,
            ["RelayDomain/default/shop", "RelayDomain/default/next"]
        );
        assert_ne!(last.upserts[0].body, domain_documents("shop")[0].body);
    }
}
