//! Handles RelayDomains that are deleted while mail for them is queued. Without a route, that mail
//! would follow the domain's MX records, which may lead back to the relay. Without a key, it would
//! go unsigned. So their documents are retired first: no new mail is accepted, and queued mail is
//! delivered as before. They are deleted once no older mail remains.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use resource::{
    Document, DocumentKey, DocumentKind, RETIREMENT_GRACE_MS, RetiredDomain, domain_of_key,
    retire_domain_document,
};
use rpc::client::{QueueClient, RemovedDomain};
use tokio::time::{Instant, timeout};
use util::clock::unix_ms;

use super::compile::is_domain_reservation;
use super::push::StoredConfig;
use crate::error::Error;

/// Minimum interval between checks whether queued mail still needs retired (deleted) domains. A
/// check may scan the whole queue.
const RETIRED_DOMAIN_CHECK_INTERVAL: Duration = Duration::from_secs(50);
/// Timeout for fetching all config documents. It expires only if the queue's control Raft group has
/// no leader.
const DOCUMENT_FETCH_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for the queue's scan for mail that still needs a deleted domain. Config changes wait
/// while the scan runs.
const QUEUE_SCAN_TIMEOUT: Duration = Duration::from_secs(20);

/// Retired domains (deleted, but possibly still needed by queued mail), by config document key.
#[derive(Clone, Debug, Default)]
pub struct RetiredDomains {
    domains: BTreeMap<String, RetiredDomain>,
    /// When the queue was last asked whether mail still needs these domains.
    last_check: Option<Instant>,
}

/// The config documents that must stay in the queue although they are no longer declared, because
/// queued mail of deleted domains needs them.
#[derive(Debug, Default)]
pub struct RetainedDocuments {
    /// The config documents of retired domains (deleted, but still needed by queued mail).
    pub documents: Vec<Document>,
    /// Document keys of the retired domains' DKIM keys and smart host credentials, which stay
    /// unchanged.
    pub keys: BTreeSet<String>,
}

/// Retires domains that are no longer declared, and checks whether queued mail still needs those
/// retired earlier.
///
/// # Errors
/// Fails if the queue does not return its config documents.
pub async fn update_retired_domains(
    queue: &QueueClient,
    stored: &mut StoredConfig,
    wanted: &[Document],
) -> Result<RetainedDocuments, Error> {
    let declared: BTreeSet<&DocumentKey> = wanted.iter().map(|one| &one.key).collect();
    let gone = undeclared_domains(stored.documents.keys(), &declared);
    let retired = &mut stored.retired;
    retired.domains.retain(|key, _| gone.contains_key(key));
    let news: Vec<(&String, &DocumentKey)> = gone
        .iter()
        .filter(|(text, _)| !retired.domains.contains_key(*text))
        .collect();
    if !news.is_empty() {
        let bodies = fetch_document_bodies(queue).await?;
        // Use the later of the queue's and the operator's clock, so that no queued message is newer
        // than the retirement time.
        let time = queue
            .admin_client()
            .fetch_cluster_time_ms()
            .await
            .unwrap_or_default();
        let now_ms = time.max(unix_ms());
        for (text, key) in news {
            let Some(body) = bodies.get(text) else {
                continue;
            };
            let generation = stored
                .documents
                .get(text)
                .map_or(0, |stored_keys| stored_keys.generation);
            match retire_domain_document(key.clone(), generation, body, now_ms) {
                Ok(one) => drop(retired.domains.insert(text.clone(), one)),
                Err(error) => {
                    let error = error.to_string();
                    tracing::warn!(
                        error,
                        "failed to keep the configuration of a deleted domain; its queued mail \
                         will be routed by MX records"
                    );
                }
            }
        }
    }
    retired.drop_domains_without_mail(queue).await;
    Ok(retired.documents_to_retain(stored.documents.keys(), &declared))
}

/// Returns the stored domains that are no longer declared.
fn undeclared_domains<'a>(
    stored_keys: impl Iterator<Item = &'a String>,
    declared: &BTreeSet<&DocumentKey>,
) -> BTreeMap<String, DocumentKey> {
    let domain = |text: &'a String| {
        let key: DocumentKey = text.parse().ok()?;
        let gone = key.kind == DocumentKind::RelayDomain && !declared.contains(&key);
        (gone && !is_domain_reservation(&key)).then(|| (text.clone(), key))
    };
    stored_keys.filter_map(domain).collect()
}

/// Fetches the document bodies, which the queue's listing omits.
pub async fn fetch_document_bodies(queue: &QueueClient) -> Result<BTreeMap<String, Bytes>, Error> {
    let mut stream = queue.config_client().watch();
    let news = timeout(DOCUMENT_FETCH_TIMEOUT, stream.next()).await;
    let news = news.map_err(|_| {
        Error::Queue(
            "timed out fetching the stored configuration from the queue \
         nodes"
                .into(),
        )
    })?;
    let bodies = news.upserts.into_iter().map(|one| (one.key, one.body));
    Ok(bodies.collect())
}

impl RetiredDomains {
    /// Returns whether this config document key belongs to a retired domain (deleted, but possibly
    /// still needed by queued mail).
    pub fn contains(&self, key: &str) -> bool {
        self.domains.contains_key(key)
    }

    /// Asks the queue which retired (deleted) domains still have queued mail, and forgets the rest.
    async fn drop_domains_without_mail(&mut self, queue: &QueueClient) {
        let now_ms = unix_ms();
        let recently = self
            .last_check
            .is_some_and(|last_check| last_check.elapsed() < RETIRED_DOMAIN_CHECK_INTERVAL);
        if recently || self.past_grace_period(now_ms).is_empty() {
            return;
        }
        self.last_check = Some(Instant::now());
        let due = self.past_grace_period(now_ms);
        let former: Vec<RemovedDomain<'_>> =
            due.iter().map(|(_, one)| to_removed_domain(one)).collect();
        let admin = queue.admin_client();
        let needed = match timeout(QUEUE_SCAN_TIMEOUT, admin.domains_still_needed(&former)).await {
            Ok(Ok(needed)) => needed,
            // The check failed, so keep all retired domains until the next one.
            Ok(Err(error)) => {
                tracing::info!(%error, "failed to check whether deleted domains still have queued mail; keeping \
                     their configuration");
                return;
            }
            Err(_) => return,
        };
        let free: Vec<String> = due
            .into_iter()
            .zip(needed)
            .filter(|(_, needed)| !needed)
            .map(|((key, _), _)| key.clone())
            .collect();
        for key in free {
            tracing::info!(
                document = key,
                "deleted domain has no queued mail left; removing its configuration"
            );
            self.domains.remove(&key);
        }
    }

    /// Returns the domains retired long enough ago that every edge node knows of their retirement.
    fn past_grace_period(&self, now_ms: u64) -> Vec<(&String, &RetiredDomain)> {
        let has_propagated =
            |one: &RetiredDomain| now_ms >= one.since_ms.saturating_add(RETIREMENT_GRACE_MS);
        self.domains
            .iter()
            .filter(|(_, one)| has_propagated(one))
            .collect()
    }

    /// Returns the retired domains' documents and the keys of the documents they depend on.
    fn documents_to_retain<'a>(
        &self,
        stored_keys: impl Iterator<Item = &'a String>,
        declared: &BTreeSet<&DocumentKey>,
    ) -> RetainedDocuments {
        let all = self.domains.values();
        let documents: Vec<Document> = all.clone().map(|one| one.document.clone()).collect();
        let logins = all.clone().flat_map(|one| &one.credentials);
        let logins: BTreeSet<String> = logins.map(ToString::to_string).collect();
        let signing = all.filter(|one| one.signs).map(|one| &one.document.key);
        let signing: BTreeSet<&DocumentKey> = signing.collect();
        let domains = documents.iter().map(|one| &one.key);
        let domains: BTreeSet<&DocumentKey> = domains.chain(declared.iter().copied()).collect();
        let signs = |text: &str| {
            let key = text.parse::<DocumentKey>().ok();
            let of = key.and_then(|key| {
                // A DKIM key's name starts with its domain's name. Looking up each prefix avoids
                // scanning all domains for each key.
                let candidates = key.name.match_indices('-').filter_map(|(end, _)| {
                    let name = &key.name[..end];
                    let domain = DocumentKey::new(DocumentKind::RelayDomain, &key.namespace, name);
                    domains.get(&domain).copied()
                });
                domain_of_key(&key, candidates)
            });
            of.is_some_and(|domain| signing.contains(domain))
        };
        let theirs =
            |text: &&String| logins.contains(*text) || !signing.is_empty() && signs(text.as_str());
        let keys = stored_keys.filter(theirs).cloned().collect();
        RetainedDocuments { documents, keys }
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

#[cfg(test)]
mod tests {
    use resource::encode::{ResourceId, ResourceSource, encode_relay_domain};

    use super::*;

    fn single_retired_domain(name: &str, since_ms: u64) -> RetiredDomains {
        let of = ResourceId {
            namespace: "a",
            name,
            generation: 1,
        };
        let host = serde_json::json!({"host": "smtp.test", "auth": {"secretName": "provider"}});
        let outbound = serde_json::json!({"smartHosts": [host]});
        let spec = serde_json::json!({"domain": format!("{name}.test"), "outbound": outbound});
        let spec = serde_json::from_value(spec).expect("a spec");
        let document = encode_relay_domain(of, &spec, ResourceSource::Kubernetes).expect("good");
        let retired =
            retire_domain_document(document.key, 1, &document.body, since_ms).expect("it is read");
        RetiredDomains {
            domains: BTreeMap::from([(format!("RelayDomain/a/{name}"), retired)]),
            last_check: None,
        }
    }

    #[test]
    fn retired_domain_retains_only_its_own_documents() {
        let stored_keys = [
            "Credential/a/other",
            "Credential/a/provider",
            "Credential/b/provider",
            "DkimKey/a/gone-pr1a",
            "DkimKey/a/gone-by-pr1a",
            "DkimKey/b/gone-pr1a",
            "RelayCluster/a/postroad",
            "RelayDomain/a/gone",
            "RelayDomain/a/gone-by",
            // This placeholder only reserved the name of a once-rejected domain, so it must not
            // count as a deleted domain.
            "RelayDomain/a/mended~held",
        ]
        .map(str::to_owned);
        let by = DocumentKey::new(DocumentKind::RelayDomain, "a", "gone-by");
        let declared = BTreeSet::from([&by]);
        let gone = undeclared_domains(stored_keys.iter(), &declared);
        assert_eq!(gone.keys().collect::<Vec<_>>(), ["RelayDomain/a/gone"]);
        let stays =
            single_retired_domain("gone", 1).documents_to_retain(stored_keys.iter(), &declared);
        assert_eq!(stays.documents[0].key.to_string(), "RelayDomain/a/gone");
        let kept: Vec<&String> = stays.keys.iter().collect();
        assert_eq!(kept, ["Credential/a/provider", "DkimKey/a/gone-pr1a"]);
    }

    #[test]
    fn retired_domain_is_checked_after_propagation_delay() {
        let one = single_retired_domain("gone", 1_000);
        assert!(
            one.past_grace_period(1_000 + RETIREMENT_GRACE_MS - 1)
                .is_empty()
        );
        assert_eq!(one.past_grace_period(1_000 + RETIREMENT_GRACE_MS).len(), 1);
    }
}
