//! Reads objects whose names come from a spec.
//!
//! The client puts names into the URL without escaping them. A name like `../../other/secrets/key`
//! or `?watch=true` would make the operator send another request with its own rights.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use kube::api::Api;
use kube::{Client, ResourceExt};
use parking_lot::Mutex;
use resource::RelayCluster;
use tokio::sync::OnceCell;
use tokio::time::Instant;

/// The longest name of a Kubernetes object, in bytes.
const NAME_BYTES_MAX: usize = 253;
/// How long a RelayCluster is cached. A watch that reconnects may not report a deletion.
const CLUSTER_CACHE_TTL: Duration = Duration::from_secs(30);

fn is_valid_name(text: &str) -> bool {
    let letter = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    text.len() <= NAME_BYTES_MAX
        && text.starts_with(letter)
        && text.chars().all(|c| letter(c) || c == '-' || c == '.')
}

/// Returns the object `name`, or `None` if it does not exist or `name` is not a valid object name.
pub async fn get<K>(api: &Api<K>, name: &str) -> kube::Result<Option<K>>
where
    K: Clone + serde::de::DeserializeOwned + std::fmt::Debug,
{
    if is_valid_name(name) {
        api.get_opt(name).await
    } else {
        Ok(None)
    }
}

/// Returns the RelayCluster that a `clusterRef` names, or `None` if it does not exist or the name
/// is invalid.
pub async fn get_relay_cluster(
    client: &Client,
    namespace: &str,
    name: &str,
) -> kube::Result<Option<RelayCluster>> {
    if !is_valid_name(namespace) || !is_valid_name(name) {
        return Ok(None);
    }
    let clusters: Api<RelayCluster> = Api::namespaced(client.clone(), namespace);
    clusters.get_opt(name).await
}

/// Shares one read of a RelayCluster between the reconciles of its domains.
#[derive(Default)]
pub struct RelayClusterCache(Mutex<HashMap<(String, String), CachedCluster>>);

/// The time of a read and its result, for which concurrent readers wait.
type CachedCluster = (Instant, Arc<OnceCell<Option<Arc<RelayCluster>>>>);

impl RelayClusterCache {
    /// Like [`get_relay_cluster`], but reuses a recent result.
    pub async fn read(
        &self,
        client: &Client,
        namespace: &str,
        name: &str,
    ) -> kube::Result<Option<Arc<RelayCluster>>> {
        let cell = {
            let mut entries = self.0.lock();
            entries.retain(|_, (read_at, _)| read_at.elapsed() < CLUSTER_CACHE_TTL);
            let entry = entries.entry((namespace.to_owned(), name.to_owned()));
            let (_, cell) = entry.or_insert_with(|| (Instant::now(), Arc::default()));
            cell.clone()
        };
        let read = || async {
            let found = get_relay_cluster(client, namespace, name).await;
            found.map(|found| found.map(Arc::new))
        };
        cell.get_or_try_init(read).await.cloned()
    }

    /// Drops a cluster that has changed. The watch that triggers the readers calls this first, so
    /// no reconcile sees an older cluster than the one that triggered it.
    pub fn invalidate(&self, cluster: &RelayCluster) {
        let key = (cluster.namespace().unwrap_or_default(), cluster.name_any());
        self.0.lock().remove(&key);
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use k8s_openapi::api::core::v1::Secret;

    use super::*;

    #[tokio::test]
    async fn a_name_cannot_change_the_request() {
        let answers_all: Router =
            Router::new().fallback(|| async { r#"{"metadata": {}, "spec": {}}"# });
        let client = Client::new(answers_all, "shop");
        let secrets = Api::<Secret>::namespaced(client.clone(), "shop");
        for (name, sent) in [
            ("eu-1.key", true),
            ("../../mail/secrets/postroad-ca", false),
            ("a/../b", false),
            ("a%2F..", false),
            ("?watch=true", false),
            ("..", false),
            ("", false),
        ] {
            assert_eq!(get(&secrets, name).await.unwrap().is_some(), sent, "{name}");
            for (namespace, name) in [("mail", name), (name, "postroad")] {
                let found = get_relay_cluster(&client, namespace, name).await.unwrap();
                assert_eq!(found.is_some(), sent, "{namespace} {name}");
            }
        }
    }
}
