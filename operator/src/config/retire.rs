//! RelayDomains that are declared no more while mail waits. Without a route that mail would follow the domain's MX records, which may
//! lead back to the relay, and without a key it would go unsigned. So their documents are retired first: nothing is accepted on their
//! terms, and what waits goes its way. They are deleted when nothing waits any more that came before.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use jiff::Timestamp;
use proto::client::{FormerDomain, QueueClient};
use resource::{Document, DocumentKey, DocumentKind, HEARD_MS, Retired, domain_of_key, retire};
use tokio::time::{Instant, timeout};

use super::compile::only_holds;
use super::push::Known;
use crate::error::Error;

/// Between two questions whether mail still needs them: the queue may have to look through all that waits.
const PAUSE: Duration = Duration::from_secs(50);
/// All documents are there within this, or nobody leads the control group.
const BODIES: Duration = Duration::from_secs(15);
/// What is declared does not wait for longer than this until the queue has looked through its mail.
const ANSWERS: Duration = Duration::from_secs(20);

/// Domains that are declared no more, by the keys of their documents.
#[derive(Clone, Debug, Default)]
pub struct Retirements {
    all: BTreeMap<String, Retired>,
    /// When the queue was asked last.
    asked: Option<Instant>,
}

/// What the queue is to hold beside what is declared.
#[derive(Debug, Default)]
pub struct Stays {
    /// Of the domains.
    pub documents: Vec<Document>,
    /// Keys of the documents of their signing keys and of their smart hosts' logins, which stay as they are.
    pub keys: BTreeSet<String>,
}

/// Retires what is declared no more, and asks whether mail still needs what was retired before.
///
/// # Errors
/// The queue does not say what it holds.
pub async fn look(
    queue: &QueueClient,
    known: &mut Known,
    wanted: &[Document],
) -> Result<Stays, Error> {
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
    retired.ask(queue).await;
    Ok(retired.stays(known.documents.keys(), &declared))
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
        (gone && !only_holds(&key)).then(|| (text.clone(), key))
    };
    held.filter_map(domain).collect()
}

/// The documents themselves: the queue lists them without.
async fn bodies(queue: &QueueClient) -> Result<BTreeMap<String, Bytes>, Error> {
    let mut stream = queue.config().watch();
    let news = timeout(BODIES, stream.next()).await;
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
    async fn ask(&mut self, queue: &QueueClient) {
        let now_ms = now_ms();
        let recently = self.asked.is_some_and(|asked| asked.elapsed() < PAUSE);
        if recently || self.due(now_ms).is_empty() {
            return;
        }
        self.asked = Some(Instant::now());
        let due = self.due(now_ms);
        let former: Vec<FormerDomain<'_>> = due.iter().map(|(_, one)| former(one)).collect();
        let admin = queue.admin();
        let needed = match timeout(ANSWERS, admin.needed(&former)).await {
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
    fn due(&self, now_ms: u64) -> Vec<(&String, &Retired)> {
        let heard = |one: &Retired| now_ms >= one.since_ms.saturating_add(HEARD_MS);
        self.all.iter().filter(|(_, one)| heard(one)).collect()
    }

    /// Their documents, and the keys that are theirs.
    fn stays<'a>(
        &self,
        held: impl Iterator<Item = &'a String>,
        declared: &BTreeSet<&DocumentKey>,
    ) -> Stays {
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
        Stays { documents, keys }
    }
}

fn former(one: &Retired) -> FormerDomain<'_> {
    FormerDomain {
        domain: &one.domain,
        tenant: &one.tenant,
        signs: one.signs,
        until_ms: one.since_ms.saturating_add(HEARD_MS),
    }
}

#[cfg(test)]
mod tests {
    use resource::encode::{Habitat, Named, relay_domain};

    use super::*;

    fn retired(name: &str, since_ms: u64) -> Retirements {
        let of = Named {
            namespace: "a",
            name,
            generation: 1,
        };
        let host = serde_json::json!({"host": "smtp.test", "auth": {"secretName": "provider"}});
        let outbound = serde_json::json!({"smartHosts": [host]});
        let spec = serde_json::json!({"domain": format!("{name}.test"), "outbound": outbound});
        let spec = serde_json::from_value(spec).expect("a spec");
        let document = relay_domain(of, &spec, Habitat::Kubernetes).expect("good");
        let retired = retire(document.key, 1, &document.body, since_ms).expect("it is read");
        Retirements {
            all: BTreeMap::from([(format!("RelayDomain/a/{name}"), retired)]),
            asked: None,
        }
    }

    #[test]
    fn a_domain_that_is_declared_no_more_keeps_its_document_and_its_keys_and_no_others() {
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
        let stays = retired("gone", 1).stays(held.iter(), &declared);
        assert_eq!(stays.documents[0].key.to_string(), "RelayDomain/a/gone");
        let kept: Vec<&String> = stays.keys.iter().collect();
        assert_eq!(kept, ["Credential/a/provider", "DkimKey/a/gone-pr1a"]);
    }

    #[test]
    fn the_queue_is_asked_when_every_edge_has_heard_that_a_domain_is_gone() {
        let one = retired("gone", 1_000);
        assert!(one.due(1_000 + HEARD_MS - 1).is_empty());
        assert_eq!(one.due(1_000 + HEARD_MS).len(), 1);
    }
}
