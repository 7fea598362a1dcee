//! RelayDomains that are declared no more while mail waits. Without a route that mail would follow the domain's MX records, which may
//! lead back to the relay, and without a key it would go unsigned. So their documents are retired first: nothing is accepted on their
//! terms, and what waits goes its way. They are deleted when nothing waits any more that came before.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use jiff::Timestamp;
use proto::client::{QueueClient, RemovedDomain};
use resource::{
    Document, DocumentKey, DocumentKind, RETIREMENT_GRACE_MS, RetiredDomain, domain_of_key, retire,
};
use tokio::time::{Instant, timeout};

use super::compile::is_reservation;
use super::push::StoredConfig;
use crate::error::Error;

/// Between two questions whether mail still needs them: the queue may have to look through all that waits.
const CHECK_INTERVAL: Duration = Duration::from_secs(50);
/// All documents are there within this, or nobody leads the control group.
const FETCH_TIMEOUT: Duration = Duration::from_secs(15);
/// What is declared does not wait for longer than this until the queue has looked through its mail.
const SCAN_TIMEOUT: Duration = Duration::from_secs(20);

/// Domains that are declared no more, by the keys of their documents.
#[derive(Clone, Debug, Default)]
pub struct Retirements {
    all: BTreeMap<String, RetiredDomain>,
    /// When the queue was asked last.
    last_check: Option<Instant>,
}

/// What the queue is to hold beside what is declared.
#[derive(Debug, Default)]
pub struct RetainedDocuments {
    /// Of the domains.
    pub documents: Vec<Document>,
    /// Keys of the documents of their signing keys and of their smart hosts' logins, which stay as they are.
    pub keys: BTreeSet<String>,
}

/// Retires what is declared no more, and asks whether mail still needs what was retired before.
///
/// # Errors
/// The queue does not say what it holds.
pub async fn update_retired(
    queue: &QueueClient,
    known: &mut StoredConfig,
    wanted: &[Document],
) -> Result<RetainedDocuments, Error> {
    let declared: BTreeSet<&DocumentKey> = wanted.iter().map(|one| &one.key).collect();
    let gone = gone(known.documents.keys(), &declared);
    let retired = &mut known.retired;
    retired.all.retain(|key, _| gone.contains_key(key));
    let news: Vec<(&String, &DocumentKey)> = gone
        .iter()
        .filter(|(text, _)| !retired.all.contains_key(*text))
        .collect();
    if !news.is_empty() {
        let bodies = bodies(queue).await?;
        // No message that is in the queue came later by the one clock or the other.
        let time = queue.admin().time_ms().await.unwrap_or_default();
        let now_ms = time.max(now_ms());
        for (text, key) in news {
            let Some(body) = bodies.get(text) else {
                continue;
            };
            let generation = known.documents.get(text).map_or(0, |held| held.generation);
            match retire(key.clone(), generation, body, now_ms) {
                Ok(one) => drop(retired.all.insert(text.clone(), one)),
                Err(error) => {
                    tracing::warn!(error, "mail that waits for it follows its MX records");
                }
            }
        }
    }
    retired.drop_unneeded(queue).await;
    Ok(retired.retained(known.documents.keys(), &declared))
}

fn now_ms() -> u64 {
    u64::try_from(Timestamp::now().as_millisecond()).unwrap_or_default()
}

/// The domains among these documents that are declared no more.
fn gone<'a>(
    held: impl Iterator<Item = &'a String>,
    declared: &BTreeSet<&DocumentKey>,
) -> BTreeMap<String, DocumentKey> {
    let domain = |text: &'a String| {
        let key: DocumentKey = text.parse().ok()?;
        let gone = key.kind == DocumentKind::RelayDomain && !declared.contains(&key);
        (gone && !is_reservation(&key)).then(|| (text.clone(), key))
    };
    held.filter_map(domain).collect()
}

/// The documents themselves: the queue lists them without.
async fn bodies(queue: &QueueClient) -> Result<BTreeMap<String, Bytes>, Error> {
    let mut stream = queue.config().watch();
    let news = timeout(FETCH_TIMEOUT, stream.next()).await;
    let news = news.map_err(|_| Error::Queue("it does not tell its documents".into()))?;
    let bodies = news.upserts.into_iter().map(|one| (one.key, one.body));
    Ok(bodies.collect())
}

impl Retirements {
    /// Whether the document with this key is retired.
    pub fn has(&self, key: &str) -> bool {
        self.all.contains_key(key)
    }

    /// Forgets the domains that no mail needs any more.
    async fn drop_unneeded(&mut self, queue: &QueueClient) {
        let now_ms = now_ms();
        let recently = self
            .last_check
            .is_some_and(|last_check| last_check.elapsed() < CHECK_INTERVAL);
        if recently || self.due(now_ms).is_empty() {
            return;
        }
        self.last_check = Some(Instant::now());
        let due = self.due(now_ms);
        let former: Vec<RemovedDomain<'_>> = due.iter().map(|(_, one)| former(one)).collect();
        let admin = queue.admin();
        let needed = match timeout(SCAN_TIMEOUT, admin.domains_still_needed(&former)).await {
            Ok(Ok(needed)) => needed,
            // They stay as they are.
            Ok(Err(error)) => {
                tracing::info!(%error, "the queue does not say whether mail needs retired domains");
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
            tracing::info!(document = key, "no mail needs it any more");
            self.all.remove(&key);
        }
    }

    /// Those of which every node at the edge has heard that they are gone.
    fn due(&self, now_ms: u64) -> Vec<(&String, &RetiredDomain)> {
        let has_propagated =
            |one: &RetiredDomain| now_ms >= one.since_ms.saturating_add(RETIREMENT_GRACE_MS);
        self.all
            .iter()
            .filter(|(_, one)| has_propagated(one))
            .collect()
    }

    /// Their documents, and the keys that are theirs.
    fn retained<'a>(
        &self,
        held: impl Iterator<Item = &'a String>,
        declared: &BTreeSet<&DocumentKey>,
    ) -> RetainedDocuments {
        let all = self.all.values();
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
                // Looking up the prefixes of its name avoids a scan of all domains for each key.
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
        let keys = held.filter(theirs).cloned().collect();
        RetainedDocuments { documents, keys }
    }
}

fn former(one: &RetiredDomain) -> RemovedDomain<'_> {
    RemovedDomain {
        domain: &one.domain,
        tenant: &one.tenant,
        signs: one.signs,
        until_ms: one.since_ms.saturating_add(RETIREMENT_GRACE_MS),
    }
}

#[cfg(test)]
mod tests {
    use resource::encode::{ResourceId, ResourceSource, relay_domain};

    use super::*;

    fn retired(name: &str, since_ms: u64) -> Retirements {
        let of = ResourceId {
            namespace: "a",
            name,
            generation: 1,
        };
        let host = serde_json::json!({"host": "smtp.test", "auth": {"secretName": "provider"}});
        let outbound = serde_json::json!({"smartHosts": [host]});
        let spec = serde_json::json!({"domain": format!("{name}.test"), "outbound": outbound});
        let spec = serde_json::from_value(spec).expect("a spec");
        let document = relay_domain(of, &spec, ResourceSource::Kubernetes).expect("good");
        let retired = retire(document.key, 1, &document.body, since_ms).expect("it is read");
        Retirements {
            all: BTreeMap::from([(format!("RelayDomain/a/{name}"), retired)]),
            last_check: None,
        }
    }

    #[test]
    fn retired_domain_retains_only_its_own_documents() {
        let held = [
            "Credential/a/other",
            "Credential/a/provider",
            "Credential/b/provider",
            "DkimKey/a/gone-pr1a",
            "DkimKey/a/gone-by-pr1a",
            "DkimKey/b/gone-pr1a",
            "RelayCluster/a/postroad",
            "RelayDomain/a/gone",
            "RelayDomain/a/gone-by",
            // Its domain was refused, and is not any more.
            "RelayDomain/a/mended~held",
        ]
        .map(str::to_owned);
        let by = DocumentKey::new(DocumentKind::RelayDomain, "a", "gone-by");
        let declared = BTreeSet::from([&by]);
        let gone = gone(held.iter(), &declared);
        assert_eq!(gone.keys().collect::<Vec<_>>(), ["RelayDomain/a/gone"]);
        let stays = retired("gone", 1).retained(held.iter(), &declared);
        assert_eq!(stays.documents[0].key.to_string(), "RelayDomain/a/gone");
        let kept: Vec<&String> = stays.keys.iter().collect();
        assert_eq!(kept, ["Credential/a/provider", "DkimKey/a/gone-pr1a"]);
    }

    #[test]
    fn retired_domain_is_checked_after_propagation_delay() {
        let one = retired("gone", 1_000);
        assert!(one.due(1_000 + RETIREMENT_GRACE_MS - 1).is_empty());
        assert_eq!(one.due(1_000 + RETIREMENT_GRACE_MS).len(), 1);
    }
}
