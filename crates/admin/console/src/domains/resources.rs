//! Reads the declared resources from the console's directory, or else from the queue.

use std::collections::BTreeMap;
use std::path::Path;

use admin_client::documents::read_document_bodies;
use admin_client::tenant_restriction;
use bytes::Bytes;
use prost::Message;
use resource::document::{AccountBody, DomainBody};
use resource::{
    Catalog, CompiledResources, ConfigDocumentStore, DocumentKey, DocumentKind, domain_of_key,
    strip_wildcard_prefix,
};
use terminal::Failure;

use crate::{ConsoleState, page};

/// The parts of the config that the pages display.
pub struct DeclaredResources {
    pub catalog: Catalog,
    /// The declared domains, sorted by domain name. Excludes retired domains, which remain only for
    /// queued mail.
    pub domains: Vec<(DocumentKey, DomainBody)>,
    /// The submission accounts, sorted by namespace and name.
    pub accounts: Vec<(DocumentKey, AccountBody)>,
    dkim_keys: Vec<DocumentKey>,
    /// The declared webhooks, sorted by namespace and name.
    pub webhooks: Vec<DocumentKey>,
}

/// Returns the resource directory to read. It holds all tenants' resources, so this is `None` for a
/// tenant.
pub fn admin_resource_dir(console: &ConsoleState) -> Option<&Path> {
    let is_admin = tenant_restriction(&console.client).is_none();
    console.files.as_deref().filter(|_| is_admin)
}

/// Runs file I/O or slow work on the blocking pool, off the threads that handle mail.
pub async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    let joined = tokio::task::spawn_blocking(work).await;
    joined.map_err(Failure::failed)?
}

impl DeclaredResources {
    pub async fn read(console: &ConsoleState) -> Result<DeclaredResources, Failure> {
        if let Some(dir) = admin_resource_dir(console).map(Path::to_owned) {
            let work = move || {
                let compiled = config::compile_dir(&dir);
                let (compiled, _) = compiled.map_err(Failure::failed)?;
                Ok(DeclaredResources::from_files(&compiled))
            };
            return run_blocking(work).await;
        }
        if tenant_restriction(&console.client).is_some() {
            let bodies =
                page::with_read_timeout(console.client.config_client().tenant_resources()).await?;
            let keys: Vec<String> = bodies.keys().cloned().collect();
            return run_blocking(move || Ok(DeclaredResources::from_queue(&keys, bodies))).await;
        }
        // Request the config status before watching the config: the status call fails at once if
        // access is denied, whereas the watch would keep retrying.
        let view = page::with_read_timeout(console.client.config_client().status()).await?;
        let bodies = if view.documents.is_empty() {
            BTreeMap::new()
        } else {
            page::with_read_timeout(read_document_bodies(&console.client)).await?
        };
        let keys: Vec<String> = view.documents.into_iter().map(|one| one.key).collect();
        run_blocking(move || Ok(DeclaredResources::from_queue(&keys, bodies))).await
    }

    pub fn from_files(compiled: &CompiledResources) -> DeclaredResources {
        let documents = compiled.documents.iter();
        let bodies = documents.map(|one| (one.key.clone(), one.body.clone()));
        let keys = compiled.keys.iter();
        let keys =
            keys.map(|one| DocumentKey::new(DocumentKind::DkimKey, &one.namespace, &one.name));
        DeclaredResources::new(compiled.to_catalog(), &bodies.collect(), keys.collect())
    }

    /// Builds the resources from the queue's config documents. `keys` also lists encrypted
    /// documents, whose bodies only delivery nodes receive.
    fn from_queue(keys: &[String], bodies: BTreeMap<String, Bytes>) -> DeclaredResources {
        let bodies: BTreeMap<DocumentKey, Bytes> = bodies
            .into_iter()
            .filter_map(|(key, body)| Some((key.parse::<DocumentKey>().ok()?, body)))
            .collect();
        let mut documents = ConfigDocumentStore::default();
        // Ignore invalid documents here. Nodes report them, and `postroad config status` shows
        // them.
        let _ = documents.apply_changes(bodies.clone(), []);
        let keys = keys
            .iter()
            .filter_map(|key| key.parse::<DocumentKey>().ok());
        let keys = keys.filter(|key| key.kind == DocumentKind::DkimKey);
        DeclaredResources::new(
            documents.build_catalog(&Catalog::default()),
            &bodies,
            keys.collect(),
        )
    }

    fn new(
        catalog: Catalog,
        bodies: &BTreeMap<DocumentKey, Bytes>,
        dkim_keys: Vec<DocumentKey>,
    ) -> DeclaredResources {
        let mut domains = decode_documents_of_kind::<DomainBody>(bodies, DocumentKind::RelayDomain);
        domains.retain(|(_, body)| body.retired.is_none());
        domains.sort_by(|a, b| a.1.domain.cmp(&b.1.domain));
        let webhooks = bodies
            .keys()
            .filter(|key| key.kind == DocumentKind::EventSink);
        DeclaredResources {
            catalog,
            webhooks: webhooks.cloned().collect(),
            domains,
            accounts: decode_documents_of_kind(bodies, DocumentKind::SubmissionAccount),
            dkim_keys,
        }
    }

    /// Returns the DKIM selectors of a declared domain. A wildcard domain without keys uses those
    /// of its parent domain.
    pub fn dkim_selectors(&self, declared: &str) -> Vec<String> {
        let Some(key) = self.domain_document_key(declared) else {
            return Vec::new();
        };
        let own = self.own_dkim_selectors(key);
        match self.domain_document_key(strip_wildcard_prefix(declared)) {
            Some(parent) if own.is_empty() && parent.namespace == key.namespace => {
                self.own_dkim_selectors(parent)
            }
            _ => own,
        }
    }

    fn domain_document_key(&self, declared: &str) -> Option<&DocumentKey> {
        let found = self
            .domains
            .iter()
            .find(|(_, body)| body.domain == declared);
        found.map(|(key, _)| key)
    }

    fn own_dkim_selectors(&self, domain: &DocumentKey) -> Vec<String> {
        let prefix = format!("{}-", domain.name);
        let selector = |key: &DocumentKey| {
            let selector = key.name.strip_prefix(prefix.as_str())?;
            let owner = domain_of_key(key, self.domains.iter().map(|(key, _)| key));
            (owner == Some(domain)).then(|| selector.to_owned())
        };
        let keys = self.dkim_keys.iter();
        let keys = keys.filter(|key| key.namespace == domain.namespace);
        keys.filter_map(selector).collect()
    }
}

fn decode_documents_of_kind<T: Message + Default>(
    bodies: &BTreeMap<DocumentKey, Bytes>,
    kind: DocumentKind,
) -> Vec<(DocumentKey, T)> {
    let of_kind = bodies.iter().filter(|(key, _)| key.kind == kind);
    of_kind
        .filter_map(|(key, body)| Some((key.clone(), T::decode(&body[..]).ok()?)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIR: &str = "\
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: shop}
spec:
  domain: shop.example
  outbound: {dkim: {mode: Imported, keys: [{selector: s1, secretName: k}]}}
---
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: below}
spec: {domain: '*.shop.example', outbound: {}}
---
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: hr}
spec: {domain: hr.example, outbound: {}}
";

    #[test]
    fn files_and_the_queue_give_the_same_selectors() {
        let compiled = resource::compile_dir(vec![("a.yaml".into(), DIR.into())]).unwrap();
        let documents = compiled.documents.iter();
        let bodies = documents.map(|one| (one.key.to_string(), one.body.clone()));
        let keys = ["DkimKey/default/shop-s1", "DkimKey/other/hr-s2"].map(String::from);
        for resources in [
            DeclaredResources::from_files(&compiled),
            DeclaredResources::from_queue(&keys, bodies.collect()),
        ] {
            assert_eq!(resources.domains.len(), 3);
            assert_eq!(resources.dkim_selectors("shop.example"), ["s1"]);
            assert_eq!(resources.dkim_selectors("*.shop.example"), ["s1"]);
            assert!(resources.dkim_selectors("hr.example").is_empty());
        }
    }
}
