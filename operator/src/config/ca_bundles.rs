//! Reads the Secrets named by `caSecretName`. Their certificates are sent to the nodes unencrypted.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use futures::{StreamExt, stream};
use k8s_openapi::api::core::v1::Secret;
use resource::{
    CA_BUNDLE_FILE_NAME, CaBundle, DeliveryPool, DocumentKey, DocumentKind, RelayDomain, encode,
    read_ca_bundle,
};

use super::compile::{CompiledConfig, resource_id};
use super::logins::{MAX_CONCURRENT_READS, NamespacedSecretName, SecretReferences};
use super::secrets::{SecretCache, SecretReadRequest, SecretValue, read_cached};
use crate::context::ControllerContext;

/// The result of reading each CA Secret.
pub type CaBundlesBySecret = BTreeMap<NamespacedSecretName, SecretValue<CaBundle>>;

/// CA bundles parsed from Kubernetes Secrets, cached until those Secrets change.
#[derive(Default)]
struct BundleCache(SecretCache<CaBundle>);

/// Returns the CA Secrets that a domain references.
pub fn domain_ca_secrets(domain: &RelayDomain) -> Vec<NamespacedSecretName> {
    let namespace = domain.metadata.namespace.clone().unwrap_or_default();
    let names = domain.spec.ca_secret_names();
    names.map(|name| (namespace.clone(), name.into())).collect()
}

/// Returns the CA Secrets that a DeliveryPool references.
pub fn pool_ca_secrets(pool: &DeliveryPool) -> Vec<NamespacedSecretName> {
    let namespace = pool.metadata.namespace.clone().unwrap_or_default();
    let names = pool.spec.ca_secret_names();
    names.map(|name| (namespace.clone(), name.into())).collect()
}

/// Reads the CA Secrets that the delivery pools and accepted domains reference.
pub async fn read(
    context: &ControllerContext,
    cluster: &str,
    references: &SecretReferences<'_>,
) -> CaBundlesBySecret {
    let mut names = BTreeSet::new();
    names.extend(
        references
            .accepted_domains
            .values()
            .flat_map(|domain| domain_ca_secrets(domain)),
    );
    names.extend(
        references
            .pools
            .iter()
            .flat_map(|pool| pool_ca_secrets(pool)),
    );
    let cache = context.cache::<BundleCache>();
    let mut before = cache.0.take_cluster_entries(cluster);
    let reads = names.into_iter().map(|name: NamespacedSecretName| {
        let cache_key = format!("{}/{}", name.0, name.1);
        let former = before.remove(&cache_key);
        async move {
            let wanted = SecretReadRequest {
                namespace: &name.0,
                secret: &name.1,
                inputs: String::new(),
            };
            let make = |secret: &Secret| {
                let file = secret
                    .data
                    .as_ref()
                    .and_then(|data| data.get(CA_BUNDLE_FILE_NAME));
                read_ca_bundle(file.map(|file| &*file.0)).map_err(|error| error.to_string())
            };
            let made = read_cached(context, former, wanted, make).await;
            (name, cache_key, made)
        }
    });
    let reads: Vec<_> = reads.collect();
    let read: Vec<_> = stream::iter(reads)
        .buffered(MAX_CONCURRENT_READS)
        .collect()
        .await;
    let (mut bundles, mut known) = (CaBundlesBySecret::new(), HashMap::new());
    for (name, cache_key, made) in read {
        bundles.insert(name, made.value.clone());
        known.insert(cache_key, made);
    }
    cache.0.store_cluster_entries(cluster, known);
    bundles
}

/// Adds the bundles' config documents. If a Secret is unreadable, nodes keep their current copy.
pub fn add_config_documents(
    bundles: &CaBundlesBySecret,
    pools: &[&DeliveryPool],
    compiled: &mut CompiledConfig,
) {
    for ((namespace, secret), found) in bundles {
        let of_pool = pools.iter().any(|pool| {
            pool.metadata.namespace.as_ref() == Some(namespace)
                && pool.spec.egress.ca_secret_name.as_ref() == Some(secret)
        });
        if let Some(bundle) = found.current_or_previous() {
            let of = resource_id(Some(namespace), Some(secret), None);
            compiled
                .documents
                .push(encode::encode_ca_bundle_document(of, bundle, of_pool));
        } else if matches!(found, SecretValue::Unreadable(..)) {
            let key = DocumentKey::new(DocumentKind::CaBundle, namespace, secret);
            compiled.kept_keys.insert(key.to_string());
        }
    }
    compiled.documents.sort_by(|a, b| a.key.cmp(&b.key));
}

#[cfg(test)]
#[path = "ca_bundles_tests.rs"]
mod tests;
