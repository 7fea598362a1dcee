//! Reads a domain's DkimKeys and their Secrets, without a request if the watches show that the
//! previous reconcile's view is still valid.
//!
//! A stale view could generate a second key or miss a revocation. The index is therefore used only
//! once it has this controller's own writes and the event that triggered the reconcile.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use kube::api::{Api, ListParams, ObjectMeta};
use kube::runtime::reflector::ObjectRef;
use kube::{Resource, ResourceExt};
use parking_lot::Mutex;
use resource::dkim::PublicKey;
use resource::{DkimKey, DkimMode, RelayDomain};
use tokio::time::Instant;

use super::provision::{KeyOwningDomain, KeySecretError, public_key_from_secret};
use crate::context::ControllerContext;
use crate::error::Error;
use crate::names;

/// Age after which a domain's objects are listed again. It limits the effect of a stalled watch,
/// and frees the entries of deleted domains.
const CACHE_AGE_MAX: Duration = Duration::from_secs(600);

/// A key's Secret without the private key.
#[derive(Clone)]
pub struct KeySecret {
    /// The Secret, with metadata only.
    pub object: Secret,
    /// The public key, or why the Secret is unusable.
    pub public: Result<PublicKey, KeySecretError>,
}

impl From<Secret> for KeySecret {
    fn from(secret: Secret) -> KeySecret {
        KeySecret {
            public: public_key_from_secret(&secret),
            object: Secret {
                metadata: ObjectMeta {
                    managed_fields: None,
                    ..secret.metadata
                },
                ..Secret::default()
            },
        }
    }
}

/// The Kubernetes objects of a domain's keys, by name.
pub struct KeyObjects {
    /// The DkimKeys that may belong to the domain.
    pub keys: BTreeMap<String, DkimKey>,
    /// The Secrets that are labelled with the domain. Empty unless its keys are managed.
    pub secrets: BTreeMap<String, KeySecret>,
}

impl KeyObjects {
    /// Returns the domain's objects, from the cache if possible.
    pub async fn load(
        context: &ControllerContext,
        key_owner: &KeyOwningDomain<'_>,
    ) -> Result<KeyObjects, Error> {
        let cache = context.cache::<KeyObjectCache>();
        match cache.take_if_current(context, key_owner) {
            Some(objects) => Ok(objects),
            None => KeyObjects::list(context, key_owner).await,
        }
    }

    /// Reads the domain's objects from the API server.
    pub async fn list(
        context: &ControllerContext,
        key_owner: &KeyOwningDomain<'_>,
    ) -> Result<KeyObjects, Error> {
        context.cache::<KeyObjectCache>().reset(key_owner);
        let label = format!("{}={}", names::RELAY_DOMAIN_LABEL, key_owner.name);
        let selected = ListParams::default().labels(&label);
        let api: Api<DkimKey> = Api::namespaced(context.client.clone(), key_owner.namespace);
        let listed = api.list(&selected).await?.into_iter();
        let mut keys: BTreeMap<_, _> = listed.map(|key| (key.name_any(), key)).collect();
        // Users can remove the label. A missed key would be treated as deleted, and its private key
        // would be deleted too.
        context.index.wait_until_synced().await;
        let mut unlabelled = indexed_keys(context, key_owner);
        unlabelled.retain(|name, _| !keys.contains_key(name));
        for name in unlabelled.into_keys() {
            keys.extend(api.get_opt(&name).await?.map(|key| (name, key)));
        }
        let mut found = BTreeMap::new();
        if has_managed_keys(key_owner.domain) {
            let secrets: Api<Secret> = Api::namespaced(context.client.clone(), key_owner.namespace);
            let listed = secrets.list(&selected).await?.into_iter();
            found.extend(listed.map(|secret| (secret.name_any(), KeySecret::from(secret))));
        }
        Ok(KeyObjects {
            keys,
            secrets: found,
        })
    }
}

/// What the last reconcile of each domain left behind.
#[derive(Default)]
pub struct KeyObjectCache(Mutex<HashMap<ObjectRef<RelayDomain>, CacheEntry>>);

struct CacheEntry {
    listed_at: Instant,
    /// The newest version of any of the domain's DkimKeys that was read, written or reported by the
    /// controller's watch. A watch delivers in order, so an index with this version has the others.
    key_version: u64,
    /// `None` during a reconcile, and after one whose result cannot be reused.
    snapshot: Option<ReconcileSnapshot>,
}

struct ReconcileSnapshot {
    uid: Option<String>,
    generation: Option<i64>,
    /// The domain's version after the reconcile wrote its status.
    domain_version: Option<u64>,
    key_names: BTreeSet<String>,
    secrets: BTreeMap<String, KeySecret>,
}

impl KeyObjectCache {
    /// Records an event of the controller's DkimKey watch, and returns the domain to reconcile.
    pub fn record_key_event(&self, key: &DkimKey) -> Option<ObjectRef<RelayDomain>> {
        let domain = ObjectRef::new(&key.spec.domain_ref.name).within(&key.namespace()?);
        if let Some(entry) = self.0.lock().get_mut(&domain) {
            entry.require_version_of(key);
        }
        Some(domain)
    }

    /// Returns whether the domain is older than the status that its last reconcile wrote.
    pub(super) fn is_domain_stale(&self, key_owner: &KeyOwningDomain<'_>) -> bool {
        let entries = self.0.lock();
        let written = entries
            .get(&cache_key(key_owner))
            .filter(|entry| entry.is_recent())
            .and_then(|entry| entry.snapshot.as_ref()?.domain_version);
        written
            .zip(version_of(key_owner.domain))
            .is_some_and(|(written, read)| read < written)
    }

    /// Stores the result of a successful reconcile. `keys` and `domain_version` have the versions
    /// that it wrote.
    pub(super) fn store<'a>(
        &self,
        key_owner: &KeyOwningDomain<'_>,
        keys: impl Iterator<Item = &'a DkimKey>,
        secrets: BTreeMap<String, KeySecret>,
        domain_version: Option<&str>,
    ) {
        let mut entries = self.0.lock();
        let Some(entry) = entries.get_mut(&cache_key(key_owner)) else {
            return;
        };
        let mut key_names = BTreeSet::new();
        for key in keys {
            entry.require_version_of(key);
            key_names.insert(key.name_any());
        }
        entry.snapshot = Some(ReconcileSnapshot {
            uid: key_owner.domain.uid(),
            generation: key_owner.domain.metadata.generation,
            domain_version: domain_version.and_then(|text| text.parse().ok()),
            key_names,
            secrets,
        });
    }

    /// Starts a new entry. Call it before listing, so that events during the list are recorded.
    fn reset(&self, key_owner: &KeyOwningDomain<'_>) {
        let mut entries = self.0.lock();
        entries.retain(|_, entry| entry.is_recent());
        let entry = CacheEntry {
            listed_at: Instant::now(),
            key_version: 0,
            snapshot: None,
        };
        entries.insert(cache_key(key_owner), entry);
    }

    /// Removes the snapshot, so that a reconcile that fails between two writes leaves none.
    fn take_if_current(
        &self,
        context: &ControllerContext,
        key_owner: &KeyOwningDomain<'_>,
    ) -> Option<KeyObjects> {
        let (key_version, snapshot) = {
            let mut entries = self.0.lock();
            let entry = entries.get_mut(&cache_key(key_owner));
            let entry = entry.filter(|entry| entry.is_recent())?;
            (entry.key_version, entry.snapshot.take()?)
        };
        let domain = key_owner.domain;
        let keys = indexed_keys(context, key_owner);
        let newest = keys.values().filter_map(version_of).max().unwrap_or(0);
        let secrets_unchanged = || {
            let watched = &context.index.secrets;
            let watched = watched.versions_of_domain(key_owner.namespace, key_owner.name);
            watched.len() == snapshot.secrets.len()
                && snapshot.secrets.iter().all(|(name, secret)| {
                    watched.get(name) == secret.object.metadata.resource_version.as_ref()
                })
        };
        let is_current = snapshot.uid == domain.metadata.uid
            && snapshot.generation == domain.metadata.generation
            && newest >= key_version
            && keys.keys().eq(&snapshot.key_names)
            && (!has_managed_keys(domain) || secrets_unchanged());
        is_current.then_some(KeyObjects {
            keys,
            secrets: snapshot.secrets,
        })
    }
}

impl CacheEntry {
    fn is_recent(&self) -> bool {
        self.listed_at.elapsed() < CACHE_AGE_MAX
    }

    fn require_version_of(&mut self, key: &DkimKey) {
        self.key_version = self.key_version.max(version_of(key).unwrap_or(u64::MAX));
    }
}

fn cache_key(key_owner: &KeyOwningDomain<'_>) -> ObjectRef<RelayDomain> {
    ObjectRef::new(key_owner.name).within(key_owner.namespace)
}

/// Returns an object's `resourceVersion` as a number. Versions of one kind are ordered (KEP-5504).
fn version_of<K: Resource>(object: &K) -> Option<u64> {
    object.meta().resource_version.as_ref()?.parse().ok()
}

fn has_managed_keys(domain: &RelayDomain) -> bool {
    let outbound = domain.spec.outbound.as_ref();
    outbound.is_some_and(|outbound| outbound.dkim.mode == DkimMode::Managed)
}

/// Returns the domain's DkimKeys in the index, whatever their labels.
fn indexed_keys(
    context: &ControllerContext,
    key_owner: &KeyOwningDomain<'_>,
) -> BTreeMap<String, DkimKey> {
    let found = context.index.keys.state_filter(|key| {
        key.metadata.namespace.as_deref() == Some(key_owner.namespace)
            && key.spec.domain_ref.name == key_owner.name
    });
    let found = found.iter();
    found
        .map(|key| (key.name_any(), DkimKey::clone(key)))
        .collect()
}
