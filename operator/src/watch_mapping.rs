//! Maps changes of related objects to the objects that must be reconciled. Pools and domains depend
//! on their RelayCluster, and delivery pools on the edges' names. Without a watch, they would
//! notice changes only at their next resync, minutes later.

use std::collections::HashMap;
use std::sync::Arc;

use kube::core::object::HasStatus;
use kube::runtime::reflector::{ObjectRef, Store};
use kube::{Resource, ResourceExt};
use parking_lot::Mutex;
use resource::{ClusterRef, EdgePoolStatus, QueuePoolStatus, RelayClusterStatus};

use crate::conditions::find;

/// Namespace and name of a RelayCluster.
pub type ClusterNamespaceAndName = (String, String);

/// Returns the key of a pool's cluster, which is in the same namespace.
pub fn pool_cluster_key<K: ResourceExt>(pool: &K, cluster: &ClusterRef) -> ClusterNamespaceAndName {
    (pool.namespace().unwrap_or_default(), cluster.name.clone())
}

/// Returns a mapper for a watch on `Other`. It yields the controller's own objects that belong to
/// the same cluster.
pub fn same_cluster_mapper<K, Other>(
    own: Store<K>,
    own_cluster_key: fn(&K) -> ClusterNamespaceAndName,
    home: fn(&Other) -> ClusterNamespaceAndName,
) -> impl Fn(Other) -> Vec<ObjectRef<K>> + Send + Sync + 'static
where
    K: Resource<DynamicType = ()> + Clone + Send + Sync + 'static,
    Other: Resource + HasStatus + 'static,
    Other::Status: Clone + PartialEq + DependedOnStatus + Send + 'static,
{
    same_cluster_mapper_by(
        own,
        own_cluster_key,
        home,
        <Other::Status as DependedOnStatus>::relevant_part,
    )
}

/// Returns the part of a cluster's status that domains depend on: the id in their ownership record,
/// but nothing about the CA.
pub fn relevant_to_domains(status: &RelayClusterStatus) -> Option<String> {
    status.cluster_id.clone()
}

/// Returns a watch mapper that yields the controller's objects in the same cluster as a changed
/// `Other`. A status-only change is ignored unless `relevant_part` of the status changes.
pub fn same_cluster_mapper_by<K, Other>(
    own: Store<K>,
    own_cluster_key: fn(&K) -> ClusterNamespaceAndName,
    home: fn(&Other) -> ClusterNamespaceAndName,
    relevant_part: fn(&Other::Status) -> Option<String>,
) -> impl Fn(Other) -> Vec<ObjectRef<K>> + Send + Sync + 'static
where
    K: Resource<DynamicType = ()> + Clone + Send + Sync + 'static,
    Other: Resource + HasStatus + 'static,
    Other::Status: Clone + PartialEq + Send + 'static,
{
    let changes = ChangeTracker::<Other::Status>::default();
    move |other: Other| {
        if !changes.record_and_check_relevant(&other, relevant_part) {
            return Vec::new();
        }
        let home = home(&other);
        let found: Vec<Arc<K>> = own.state_filter(|object| own_cluster_key(object) == home);
        found
            .iter()
            .map(|object| ObjectRef::from_obj(&**object))
            .collect()
    }
}

/// A resource status, part of which other objects depend on. A change to that part triggers their
/// reconcile.
pub trait DependedOnStatus {
    /// Returns the part that other objects depend on.
    fn relevant_part(&self) -> Option<String>;
}

impl DependedOnStatus for RelayClusterStatus {
    /// Every node needs a certificate from a new CA. That CA may have the same expiry, so the
    /// rotation phase is included.
    fn relevant_part(&self) -> Option<String> {
        let phase = find(&self.conditions, "CertificateAuthorityReady")
            .map_or("", |found| found.reason.as_str());
        Some(format!("{} {phase}", self.ca_not_after.as_ref()?))
    }
}

impl DependedOnStatus for EdgePoolStatus {
    fn relevant_part(&self) -> Option<String> {
        None
    }
}

impl DependedOnStatus for QueuePoolStatus {
    fn relevant_part(&self) -> Option<String> {
        None
    }
}

/// The last seen UID, generation and status of each watched object, for ignoring irrelevant status
/// changes.
struct ChangeTracker<S>(Mutex<HashMap<ClusterNamespaceAndName, ObjectSnapshot<S>>>);

/// The UID, generation and status of a watched object at its last event.
struct ObjectSnapshot<S> {
    uid: Option<String>,
    generation: Option<i64>,
    status: Option<S>,
}

impl<S> Default for ChangeTracker<S> {
    fn default() -> ChangeTracker<S> {
        ChangeTracker(Mutex::default())
    }
}

impl<S: Clone + PartialEq> ChangeTracker<S> {
    /// Records an event and returns whether it may affect other objects. A status-only change does
    /// not, unless `part` changes: the status is written for every new domain and pod, and each
    /// triggered reconcile would write it again. A watch does not distinguish deletions from
    /// changes, but a deleted object arrives with its status unchanged.
    fn record_and_check_relevant<K: Resource + HasStatus<Status = S>>(
        &self,
        object: &K,
        part: fn(&S) -> Option<String>,
    ) -> bool {
        let mut all = self.0.lock();
        let key = (object.namespace().unwrap_or_default(), object.name_any());
        let now = ObjectSnapshot {
            uid: object.uid(),
            generation: object.meta().generation,
            status: object.status().cloned(),
        };
        let status_alone = all.get(&key).is_some_and(|seen| {
            let relevant_part = |seen: &ObjectSnapshot<S>| seen.status.as_ref().and_then(part);
            let same = seen.uid == now.uid && seen.generation == now.generation;
            same && seen.status != now.status && relevant_part(seen) == relevant_part(&now)
        });
        all.insert(key, now);
        !status_alone
    }
}

#[cfg(test)]
mod tests {
    use kube::runtime::reflector;
    use kube::runtime::watcher::Event;
    use resource::{DeliveryPool, RelayCluster, RelayClusterSpec};
    use serde_json::json;

    use super::*;

    fn pool(name: &str, cluster: &str) -> DeliveryPool {
        let spec = serde_json::from_value(json!({"clusterRef": {"name": cluster}}));
        let mut pool = DeliveryPool::new(name, spec.expect("a good spec"));
        pool.metadata.namespace = Some("mail".into());
        pool
    }

    #[test]
    fn ca_rotation_triggers_no_domain_reconcile() {
        let changes = ChangeTracker::<RelayClusterStatus>::default();
        let mut cluster = RelayCluster::new("postroad", RelayClusterSpec::default());
        for (id, expiry, wakes) in [
            ("a", "2030", true),
            ("a", "2031", false),
            ("b", "2031", true),
        ] {
            cluster.status = Some(RelayClusterStatus {
                cluster_id: Some(id.into()),
                ca_not_after: Some(expiry.into()),
                ..RelayClusterStatus::default()
            });
            assert_eq!(
                changes.record_and_check_relevant(&cluster, relevant_to_domains),
                wakes
            );
        }
    }

    #[test]
    fn cluster_spec_and_ca_changes_wake_only_its_pools() {
        let (store, mut writer) = reflector::store::<DeliveryPool>();
        for pool in [pool("out", "postroad"), pool("other", "elsewhere")] {
            writer.apply_watcher_event(&Event::Apply(pool));
        }
        let wakes = same_cluster_mapper(
            store,
            |pool: &DeliveryPool| pool_cluster_key(pool, &pool.spec.cluster_ref),
            |cluster: &RelayCluster| (cluster.namespace().unwrap_or_default(), cluster.name_any()),
        );
        let woken = |cluster: &RelayCluster| {
            let found = wakes(cluster.clone()).into_iter();
            found.map(|pool| pool.name).collect::<Vec<String>>()
        };
        let mut cluster = RelayCluster::new("postroad", RelayClusterSpec::default());
        cluster.metadata.namespace = Some("mail".into());
        cluster.metadata.generation = Some(1);
        assert_eq!(woken(&cluster), ["out"]);
        cluster.status = Some(RelayClusterStatus {
            edge: Some("1/2".into()),
            ..RelayClusterStatus::default()
        });
        assert!(woken(&cluster).is_empty());
        cluster.status = Some(RelayClusterStatus {
            ca_not_after: Some("2030-01-01T00:00:00Z".into()),
            ..RelayClusterStatus::default()
        });
        assert_eq!(woken(&cluster), ["out"], "another CA");
        cluster.metadata.generation = Some(2);
        assert_eq!(woken(&cluster), ["out"]);
        // An event with nothing changed is how a deletion appears, so it must trigger the pools
        // too.
        assert_eq!(woken(&cluster), ["out"]);
        cluster.metadata.namespace = Some("another".into());
        assert!(woken(&cluster).is_empty(), "pools live with their cluster");
    }
}
