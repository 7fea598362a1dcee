//! Keeps one namespace from filling the configuration that all tenants share.
//!
//! The queue refuses every change that would exceed its capacity, whoever made it. A namespace
//! over its quota therefore gets no new or changed documents. It keeps those that it has, so its
//! mail goes on, and it can still delete them. An account that changes is deleted, so that a
//! suspension or a new password still locks its clients out.

use std::collections::{BTreeSet, HashMap};

use resource::Document;

/// Maximum config documents per namespace: a quarter of the queue's capacity, or 5,000 domains with
/// two DKIM keys each.
const DOCUMENTS_PER_NAMESPACE_MAX: usize = 16_384;
/// Maximum total bytes of a namespace's documents: a quarter of the queue's capacity.
const BYTES_PER_NAMESPACE_MAX: usize = 16 << 20;

/// The namespaces whose config documents exceed the per-namespace limit on count or total size.
#[derive(Debug, Default)]
pub struct OverQuotaNamespaces(BTreeSet<String>);

impl OverQuotaNamespaces {
    /// Finds the namespaces whose config documents exceed the quota. `cluster_namespace`, the
    /// RelayCluster's own, is exempt.
    pub fn from_documents(documents: &[Document], cluster_namespace: &str) -> OverQuotaNamespaces {
        let mut used: HashMap<&str, (usize, usize)> = HashMap::new();
        for document in documents {
            let (count, bytes) = used.entry(&document.key.namespace).or_default();
            *count += 1;
            *bytes += document.key.to_string().len() + document.body.len();
        }
        used.remove(cluster_namespace);
        used.retain(|_, (count, bytes)| {
            *count > DOCUMENTS_PER_NAMESPACE_MAX || *bytes > BYTES_PER_NAMESPACE_MAX
        });
        OverQuotaNamespaces(used.into_keys().map(str::to_owned).collect())
    }

    /// Returns an error message if the document's namespace is over its quota.
    pub fn quota_error_for_key(&self, key: &str) -> Option<String> {
        let namespace = key.split('/').nth(1)?;
        self.0.contains(namespace).then(|| {
            format!(
                "namespace {namespace} exceeds its quota of {DOCUMENTS_PER_NAMESPACE_MAX} \
                 domains, keys, accounts and Secrets, or {} MiB in total; until it is within the \
                  quota, only deletions take effect, and accounts that were changed cannot log \
                  in. Delete some resources or make them smaller",
                BYTES_PER_NAMESPACE_MAX >> 20
            )
        })
    }
}

#[cfg(test)]
pub mod tests {
    use bytes::Bytes;
    use resource::{DocumentAudience, DocumentKey, DocumentKind};

    use super::*;

    /// Returns `count` documents of a namespace, each with a body of `bytes` bytes.
    pub fn sample_documents(namespace: &str, count: usize, bytes: usize) -> Vec<Document> {
        let body = Bytes::from(vec![0; bytes]);
        let document = |n: usize| Document {
            requirement: None,
            key: DocumentKey::new(DocumentKind::RelayDomain, namespace, &n.to_string()),
            generation: 1,
            audience: DocumentAudience::All,
            body: body.clone(),
        };
        (0..count).map(document).collect()
    }

    #[test]
    fn only_tenants_with_too_many_or_too_large_documents_are_over_quota() {
        let all = [
            sample_documents("mail", 600, 32 << 10),
            sample_documents("large", 600, 32 << 10),
            sample_documents("many", DOCUMENTS_PER_NAMESPACE_MAX + 1, 1),
            sample_documents("full", DOCUMENTS_PER_NAMESPACE_MAX, 900),
        ];
        let over = OverQuotaNamespaces::from_documents(&all.concat(), "mail");
        assert_eq!(Vec::from_iter(&over.0), ["large", "many"]);
    }
}
