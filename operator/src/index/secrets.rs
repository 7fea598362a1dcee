//! The versions of the Secrets that resources name and of DKIM keys, as the watch reports them.

use std::collections::{HashMap, HashSet};

use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;
use kube::api::PartialObjectMeta;
use kube::runtime::watcher::Event;
use parking_lot::Mutex;

use crate::names::RELAY_DOMAIN_LABEL;

/// Namespace and name of a Secret.
type NamespacedSecretName = (String, String);

/// The last seen version of each referenced Secret and each Secret of a generated DKIM key.
#[derive(Debug, Default)]
pub struct SecretVersions(Mutex<TrackedSecrets>);

#[derive(Debug, Default)]
struct TrackedSecrets {
    /// The Secrets that resources reference.
    referenced: HashMap<NamespacedSecretName, WatchedSecretVersion>,
    /// The referenced Secrets seen so far in the current relist.
    listed: HashSet<NamespacedSecretName>,
    /// The Secrets that are labelled with a RelayDomain, with its name and their `resourceVersion`.
    of_domains: HashMap<NamespacedSecretName, (String, String)>,
}

/// The last state of a referenced Secret that the watch reported.
#[derive(Clone, Debug, PartialEq, Eq)]
enum WatchedSecretVersion {
    /// No event has arrived since the Secret was first referenced.
    NoEventYet,
    /// The Secret's `resourceVersion`.
    Of(String),
    /// The Secret does not exist.
    Deleted,
}

impl SecretVersions {
    /// Returns whether a Secret is unchanged since it was read. `read` is its version at that time,
    /// or `None` if it did not exist. The first call starts tracking the Secret.
    pub fn is_current(&self, secret_key: NamespacedSecretName, read: Option<&str>) -> bool {
        let mut seen = self.0.lock();
        match seen
            .referenced
            .entry(secret_key)
            .or_insert(WatchedSecretVersion::NoEventYet)
        {
            WatchedSecretVersion::NoEventYet => true,
            WatchedSecretVersion::Of(version) => read == Some(version),
            WatchedSecretVersion::Deleted => read.is_none(),
        }
    }

    /// Returns the name and `resourceVersion` of each Secret that is labelled with the RelayDomain.
    pub fn versions_of_domain(&self, namespace: &str, domain: &str) -> HashMap<String, String> {
        let seen = self.0.lock();
        let all = seen.of_domains.iter();
        all.filter(|((home, _), (label, _))| label == domain && home == namespace)
            .map(|((_, name), (_, version))| (name.clone(), version.clone()))
            .collect()
    }

    /// Records a watch event and returns whether it changed a referenced Secret.
    pub fn record_watch_event(&self, event: &Event<PartialObjectMeta<Secret>>) -> bool {
        let mut seen = self.0.lock();
        let TrackedSecrets {
            referenced: named,
            listed,
            of_domains,
        } = &mut *seen;
        let secret_key = |secret: &PartialObjectMeta<Secret>| {
            (secret.namespace().unwrap_or_default(), secret.name_any())
        };
        let mut set = |secret_key: &NamespacedSecretName, version: WatchedSecretVersion| match named
            .get_mut(secret_key)
        {
            Some(known) if *known != version => {
                *known = version;
                true
            }
            _ => false,
        };
        match event {
            Event::Init => {
                listed.clear();
                of_domains.clear();
                false
            }
            Event::InitApply(secret) | Event::Apply(secret) => {
                let secret_key = secret_key(secret);
                let version = secret.resource_version().unwrap_or_default();
                match secret.labels().get(RELAY_DOMAIN_LABEL) {
                    Some(domain) => {
                        of_domains.insert(secret_key.clone(), (domain.clone(), version.clone()))
                    }
                    None => of_domains.remove(&secret_key),
                };
                let changed = set(&secret_key, WatchedSecretVersion::Of(version));
                if matches!(event, Event::InitApply(_)) && named.contains_key(&secret_key) {
                    listed.insert(secret_key);
                }
                changed
            }
            Event::Delete(secret) => {
                of_domains.remove(&secret_key(secret));
                set(&secret_key(secret), WatchedSecretVersion::Deleted)
            }
            Event::InitDone => {
                let gone = named.iter_mut().filter(|(secret_key, version)| {
                    !listed.contains(*secret_key) && **version != WatchedSecretVersion::Deleted
                });
                let gone: Vec<()> = gone
                    .map(|(_, version)| *version = WatchedSecretVersion::Deleted)
                    .collect();
                !gone.is_empty()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kube::api::{ObjectMeta, PartialObjectMetaExt};

    use super::*;

    fn secret_metadata(name: &str, version: &str) -> PartialObjectMeta<Secret> {
        let meta = ObjectMeta {
            namespace: Some("shop".into()),
            name: Some(name.into()),
            resource_version: Some(version.into()),
            ..ObjectMeta::default()
        };
        meta.into_response_partial()
    }

    fn namespaced_name(name: &str) -> NamespacedSecretName {
        ("shop".into(), name.into())
    }

    #[test]
    fn only_changes_to_referenced_secrets_cause_a_reread() {
        let versions = SecretVersions::default();
        assert!(!versions.record_watch_event(&Event::Apply(secret_metadata("a", "1"))));
        assert!(versions.is_current(namespaced_name("a"), Some("1")));
        // The watch may lag behind the reader, so an event for the version already read must not
        // invalidate it.
        assert!(versions.record_watch_event(&Event::Apply(secret_metadata("a", "1"))));
        assert!(versions.is_current(namespaced_name("a"), Some("1")));
        assert!(versions.record_watch_event(&Event::Apply(secret_metadata("a", "2"))));
        assert!(!versions.is_current(namespaced_name("a"), Some("1")));
        assert!(versions.is_current(namespaced_name("a"), Some("2")));
        assert!(!versions.record_watch_event(&Event::Apply(secret_metadata("b", "9"))));
        assert!(versions.record_watch_event(&Event::Delete(secret_metadata("a", "3"))));
        assert!(!versions.is_current(namespaced_name("a"), Some("2")));
        assert!(versions.is_current(namespaced_name("a"), None));
    }

    #[test]
    fn relist_detects_missed_changes() {
        let versions = SecretVersions::default();
        for name in ["a", "b", "c"] {
            versions.is_current(namespaced_name(name), Some("1"));
            versions.record_watch_event(&Event::Apply(secret_metadata(name, "1")));
        }
        assert!(!versions.record_watch_event(&Event::Init));
        assert!(!versions.record_watch_event(&Event::InitApply(secret_metadata("a", "1"))));
        assert!(versions.record_watch_event(&Event::InitApply(secret_metadata("b", "2"))));
        assert!(versions.record_watch_event(&Event::InitDone));
        assert!(versions.is_current(namespaced_name("a"), Some("1")));
        assert!(!versions.is_current(namespaced_name("b"), Some("1")));
        assert!(!versions.is_current(namespaced_name("c"), Some("1")));
        versions.record_watch_event(&Event::Init);
        versions.record_watch_event(&Event::InitApply(secret_metadata("a", "1")));
        versions.record_watch_event(&Event::InitApply(secret_metadata("b", "2")));
        assert!(
            !versions.record_watch_event(&Event::InitDone),
            "it was gone before"
        );
    }
}
