//! Keeps the delivery nodes and the CA that a queue with `whenDeleted: Delete` needs until its mail
//! is delivered. Users delete resources in any order, and the garbage collector does not wait for
//! finalizers. So these objects have no owner while such a queue exists, and this module deletes
//! them once they are unneeded.
//!
//! The nodes of a deleted DeliveryPool keep running with their last spec while the queue is being
//! deleted. They also keep running while no other DeliveryPool exists, because the queue may be
//! deleted next.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::ResourceExt;
use kube::api::{Api, ListParams, ObjectMeta};
use parking_lot::Mutex;
use resource::{
    DeliveryPool, QueuePool, RelayCluster, RelayClusterSpec, RelayClusterStatus, Retention,
};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::finalizer::would_lose_mail;
use crate::context::ControllerContext;
use crate::deletion::delete_own;
use crate::error::Error;
use crate::names::{self, PoolIdentity, PoolRole};
use crate::pool::build::queue_address;
use crate::pool::renew_node_certificate;
use crate::{lookup, pki};

/// Interval between scans for delivery nodes and CA bundles whose DeliveryPool or RelayCluster was
/// deleted.
const ORPHAN_SCAN_INTERVAL: Duration = Duration::from_secs(10);
/// How long an orphaned CA and trust bundle are kept. Reapplying or restoring a relay takes some
/// time.
const ORPHANED_CA_GRACE: Duration = Duration::from_secs(30);
/// How long a deleted DeliveryPool's nodes keep running alongside another pool. If that pool and
/// the queue are deleted too, each pool's nodes are needed for its own mail classes.
const ORPHANED_NODES_GRACE: Duration = Duration::from_secs(300);
/// Maximum length of a pool name from [`extra_delivery_pool`], which appears in pod names and
/// labels.
const EXTRA_POOL_NAME_MAX: usize = 40;

/// When each orphaned object was first seen, by namespace and name.
#[derive(Debug, Default)]
pub struct OrphanTracker(Mutex<HashMap<String, Instant>>);

impl OrphanTracker {
    /// Returns the time since the object was first seen, and whether this is the first time.
    fn track_and_get_age(&self, key: &str) -> (Duration, bool) {
        let mut all = self.0.lock();
        let is_new = !all.contains_key(key);
        let since = all.entry(key.to_owned()).or_insert_with(Instant::now);
        (since.elapsed(), is_new)
    }

    /// Stops tracking an object that is not orphaned, or no longer exists.
    fn forget(&self, key: &str) {
        let mut all = self.0.lock();
        all.remove(key);
    }
}

/// Returns whether the cluster has a queue whose volumes are deleted with it, so that its mail must
/// be delivered first.
pub async fn must_drain_queue(
    context: &ControllerContext,
    namespace: &str,
    cluster: &str,
) -> Result<bool, Error> {
    let pools = list_queue_pools(context, namespace, cluster).await?;
    Ok(pools.iter().any(would_lose_mail))
}

/// Returns a cluster's queue pools, with those being deleted last.
pub async fn list_queue_pools(
    context: &ControllerContext,
    namespace: &str,
    cluster: &str,
) -> Result<Vec<QueuePool>, Error> {
    let pools: Api<QueuePool> = Api::namespaced(context.client.clone(), namespace);
    let mut pools = pools.list(&ListParams::default()).await?.items;
    pools.retain(|pool| pool.spec.cluster_ref.name == cluster);
    pools.sort_by_key(|pool| {
        let meta = &pool.metadata;
        let made = meta.creation_timestamp.as_ref().map(|time| time.0);
        (meta.deletion_timestamp.is_some(), made, meta.name.clone())
    });
    Ok(pools)
}

/// Selects the queues that a pool's nodes connect to, from the cluster's QueuePools in the order of
/// [`list_queue_pools`]. Returns the queue of the pool's own nodes, and the queues for which a
/// delivery pool runs extra nodes ([`extra_delivery_pool`]). Edges never use a queue that is being
/// deleted. Delivery nodes stay with one whose mail would otherwise be lost, and the next queue
/// gets extra nodes meanwhile.
pub fn select_queues_for_role(
    component: PoolRole,
    queues: Vec<QueuePool>,
) -> (Option<QueuePool>, Vec<QueuePool>) {
    let is_deleting = |queue: &QueuePool| queue.metadata.deletion_timestamp.is_some();
    let stays = |queue: &QueuePool| {
        component == PoolRole::Delivery && is_deleting(queue) && would_lose_mail(queue)
    };
    let (full, mut rest): (Vec<_>, Vec<_>) = queues.into_iter().partition(stays);
    rest.retain(|queue| !is_deleting(queue) || component == PoolRole::Delivery && full.is_empty());
    let mut all = full.into_iter().chain(rest.into_iter().next());
    (all.next(), all.collect())
}

/// Returns the name of the extra delivery nodes that a pool runs for another queue. They have no
/// owner, and are removed like those of a deleted pool once the pool's own nodes use that queue.
pub fn extra_delivery_pool(name: &PoolIdentity, queue: &str) -> PoolIdentity {
    PoolIdentity {
        pool: extra_pool_name(&name.pool, queue),
        ..name.clone()
    }
}

/// Returns the pool name of the extra delivery nodes for `queue`.
pub fn extra_pool_name(pool: &str, queue: &str) -> String {
    let name = format!("{pool}-to-{queue}");
    if name.len() <= EXTRA_POOL_NAME_MAX {
        name
    } else {
        format!("to-{}", names::stable_hash_hex(&name))
    }
}

/// Serializes a cluster for [`last_declared_cluster`].
pub fn serialize_cluster(cluster: &RelayCluster) -> Result<String, Error> {
    let status = cluster.status.as_ref();
    let last = RelayCluster {
        metadata: ObjectMeta {
            name: cluster.metadata.name.clone(),
            namespace: cluster.metadata.namespace.clone(),
            ..ObjectMeta::default()
        },
        // Store the cluster as not paused, because nobody could unpause it after its deletion.
        spec: RelayClusterSpec {
            paused: false,
            ..cluster.spec.clone()
        },
        status: Some(RelayClusterStatus {
            image: status.and_then(|status| status.image.clone()),
            ..RelayClusterStatus::default()
        }),
    };
    Ok(serde_json::to_string(&last)?)
}

/// Returns the last declared state of a deleted cluster.
pub async fn last_declared_cluster(
    context: &ControllerContext,
    name: &PoolIdentity,
) -> Result<Option<RelayCluster>, Error> {
    let bundles: Api<ConfigMap> = Api::namespaced(context.client.clone(), &name.namespace);
    let bundle = lookup::get(&bundles, &names::ca_bundle_config_map_name(&name.cluster)).await?;
    let Some(text) = bundle.and_then(|bundle| {
        bundle
            .annotations()
            .get(names::LAST_DECLARED_CLUSTER_ANNOTATION)
            .cloned()
    }) else {
        return Ok(None);
    };
    // Users can write the annotation, so it must not choose the cluster's name or namespace.
    let metadata = ObjectMeta {
        name: Some(name.cluster.clone()),
        namespace: Some(name.namespace.clone()),
        ..ObjectMeta::default()
    };
    let last = serde_json::from_str(&text).ok();
    Ok(last.map(|last| RelayCluster { metadata, ..last }))
}

/// The facts that decide whether orphaned delivery nodes keep running.
#[derive(Clone, Copy, Debug)]
struct OrphanedNodesSituation {
    /// Whether the queue's volumes are deleted with it.
    loses_mail: bool,
    /// Whether the queue is being deleted.
    queue_deleting: bool,
    /// Whether another DeliveryPool exists.
    has_other_pool: bool,
    /// How long the nodes have been without a DeliveryPool.
    age: Duration,
}

/// Returns whether nodes without a DeliveryPool keep running.
fn should_keep_nodes(facts: OrphanedNodesSituation) -> bool {
    facts.loses_mail
        && (facts.queue_deleting || !facts.has_other_pool || facts.age < ORPHANED_NODES_GRACE)
}

/// Periodically handles orphaned objects until `stop` is cancelled. `files` is the API for listing
/// ConfigMaps.
pub async fn run_orphan_cleanup(
    files: Api<ConfigMap>,
    context: Arc<ControllerContext>,
    stop: CancellationToken,
) {
    let mut last_error = String::new();
    while stop
        .run_until_cancelled(tokio::time::sleep(ORPHAN_SCAN_INTERVAL))
        .await
        .is_some()
    {
        let text = match scan_for_orphans(&files, &context).await {
            Ok(()) => String::new(),
            Err(error) => error.to_string(),
        };
        if !text.is_empty() && text != last_error {
            tracing::warn!(
                error = text,
                "failed to clean up objects left by deleted pools"
            );
        }
        last_error = text;
    }
}

/// Finds orphans through their ownerless ConfigMaps, of which each pool and cluster has one. A
/// failure does not stop the scan, and the last error is returned.
async fn scan_for_orphans(
    files: &Api<ConfigMap>,
    context: &ControllerContext,
) -> Result<(), Error> {
    let ours = format!(
        "app.kubernetes.io/managed-by={}",
        names::MANAGED_BY_LABEL_VALUE
    );
    let ours = ListParams::default().labels(&ours).match_any();
    let mut outcome = Ok(());
    for file in files.list(&ours).await?.items {
        let labels = file.labels();
        let Some(cluster) = labels.get(names::CLUSTER_LABEL) else {
            continue;
        };
        if !file.owner_references().is_empty() {
            continue;
        }
        let name = PoolIdentity {
            namespace: file.namespace().unwrap_or_default(),
            cluster: cluster.clone(),
            pool: labels.get(names::POOL_LABEL).cloned().unwrap_or_default(),
            component: PoolRole::Delivery,
        };
        let result = if file
            .annotations()
            .contains_key(names::LAST_DECLARED_CLUSTER_ANNOTATION)
        {
            reconcile_orphaned_trust(context, &name).await
        } else if file.name_any() == name.object_name() {
            reconcile_orphaned_nodes(context, &name).await
        } else {
            continue;
        };
        outcome = result.and(outcome);
    }
    outcome
}

/// Keeps or removes ownerless delivery nodes whose DeliveryPool was deleted, and renews their
/// certificates while they run.
async fn reconcile_orphaned_nodes(
    context: &ControllerContext,
    name: &PoolIdentity,
) -> Result<(), Error> {
    let key = format!("{}/{}", name.namespace, name.object_name());
    let pools: Api<DeliveryPool> = Api::namespaced(context.client.clone(), &name.namespace);
    let mut pools = pools.list(&ListParams::default()).await?.items;
    pools.retain(|pool| pool.metadata.deletion_timestamp.is_none());
    let names: BTreeSet<String> = pools.iter().map(ResourceExt::name_any).collect();
    let is_declared = names.contains(&name.pool);
    if is_declared {
        context.cache::<OrphanTracker>().forget(&key);
    } else {
        let queues = list_queue_pools(context, &name.namespace, &name.cluster).await?;
        let queue = queues.iter().find(|queue| would_lose_mail(queue));
        let (age, is_new) = context.cache::<OrphanTracker>().track_and_get_age(&key);
        let facts = OrphanedNodesSituation {
            loses_mail: queue.is_some(),
            queue_deleting: queues
                .iter()
                .any(|queue| would_lose_mail(queue) && queue.metadata.deletion_timestamp.is_some()),
            has_other_pool: pools
                .iter()
                .any(|pool| pool.spec.cluster_ref.name == name.cluster),
            age,
        };
        if !should_keep_nodes(facts) {
            delete_delivery_nodes(context, name).await?;
            context.cache::<OrphanTracker>().forget(&key);
            return Ok(());
        }
        let is_beside = pools.iter().any(|pool| {
            let mut queues = queues.iter().map(ResourceExt::name_any);
            queues.any(|queue| extra_pool_name(&pool.name_any(), &queue) == name.pool)
        });
        if let Some(queue) = queue.filter(|_| is_new && !is_beside) {
            let text = format!(
                "DeliveryPool {} was deleted, but its nodes keep running to deliver queued mail \
                 that would be lost if this queue's volumes were deleted",
                name.pool
            );
            context
                .publish_normal_event(queue, "DeliveryGoesOn", text)
                .await;
        }
    }
    // While the cluster exists, a declared pool is handled by its own controller.
    let clusters: Api<RelayCluster> = Api::namespaced(context.client.clone(), &name.namespace);
    let cluster = match clusters.get_opt(&name.cluster).await? {
        Some(_) if is_declared => return Ok(()),
        Some(cluster) => Some(cluster),
        None => last_declared_cluster(context, name).await?,
    };
    let ca = pki::find_ca(&context.client, &name.namespace, &name.cluster).await?;
    if let Some((ca, cluster)) = ca.zip(cluster) {
        renew_node_certificate(context, name, &json!([]), &ca, &cluster.spec, None).await?;
    }
    Ok(())
}

/// Deletes the trust bundle of a deleted cluster once no queue needs it, and also its CA and
/// sealing key if the policy says so.
async fn reconcile_orphaned_trust(
    context: &ControllerContext,
    name: &PoolIdentity,
) -> Result<(), Error> {
    let (client, namespace, cluster) = (&context.client, &name.namespace, &name.cluster);
    let key = format!("{namespace}/{}", names::ca_bundle_config_map_name(cluster));
    let clusters: Api<RelayCluster> = Api::namespaced(client.clone(), namespace);
    if clusters.get_opt(cluster).await?.is_some()
        || must_drain_queue(context, namespace, cluster).await?
    {
        context.cache::<OrphanTracker>().forget(&key);
        return Ok(());
    }
    if context.cache::<OrphanTracker>().track_and_get_age(&key).0 < ORPHANED_CA_GRACE {
        return Ok(());
    }
    let last = last_declared_cluster(context, name).await?;
    if last.is_some_and(|last| last.spec.deletion_policy == Retention::Delete) {
        let secrets: Api<Secret> = Api::namespaced(client.clone(), namespace);
        delete_own(&secrets, &names::ca_secret_name(cluster)).await?;
        delete_own(&secrets, &names::sealing_key_secret_name(cluster)).await?;
    }
    let bundles: Api<ConfigMap> = Api::namespaced(client.clone(), namespace);
    delete_own(&bundles, &names::ca_bundle_config_map_name(cluster)).await?;
    context.cache::<OrphanTracker>().forget(&key);
    Ok(())
}

/// Returns the number of delivery nodes for a queue, as declared by their Deployments.
pub async fn count_delivery_nodes(
    context: &ControllerContext,
    name: &PoolIdentity,
) -> Result<i32, Error> {
    let of = PoolIdentity {
        component: PoolRole::Delivery,
        ..name.clone()
    };
    let selected = ListParams::default().labels(&of.role_pods_selector());
    let deployments: Api<Deployment> = Api::namespaced(context.client.clone(), &name.namespace);
    let found = deployments.list(&selected).await?.items;
    let queue = names::queue_service_address(&name.pool, &name.namespace);
    let specs = found.iter().filter_map(|one| one.spec.as_ref());
    let its = specs
        .filter(|spec| spec.template.spec.as_ref().and_then(queue_address) == Some(queue.as_str()));
    Ok(its.map(|spec| spec.replicas.unwrap_or(1)).sum())
}

/// Deletes a pool's delivery nodes and related objects. The ConfigMap goes last, because orphans
/// are found through it.
async fn delete_delivery_nodes(
    context: &ControllerContext,
    name: &PoolIdentity,
) -> Result<(), Error> {
    let (client, namespace) = (&context.client, &name.namespace);
    let object = name.object_name();
    let deployments: Api<Deployment> = Api::namespaced(client.clone(), namespace);
    delete_own(&deployments, &object).await?;
    let budgets: Api<PodDisruptionBudget> = Api::namespaced(client.clone(), namespace);
    delete_own(&budgets, &object).await?;
    let policies: Api<NetworkPolicy> = Api::namespaced(client.clone(), namespace);
    delete_own(&policies, &object).await?;
    let secrets: Api<Secret> = Api::namespaced(client.clone(), namespace);
    delete_own(&secrets, &names::node_cert_secret_name(&object)).await?;
    let files: Api<ConfigMap> = Api::namespaced(client.clone(), namespace);
    delete_own(&files, &object).await?;
    tracing::info!(
        pool = name.pool,
        namespace,
        "removed the delivery nodes of a deleted DeliveryPool"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `helm uninstall` deletes the DeliveryPool just before the QueuePool, and the remaining mail
    /// must still be delivered.
    #[test]
    fn delivery_nodes_outlive_pool_while_mail_could_be_lost() {
        let facts = OrphanedNodesSituation {
            loses_mail: true,
            queue_deleting: false,
            has_other_pool: false,
            age: ORPHANED_NODES_GRACE * 10,
        };
        assert!(should_keep_nodes(facts), "the queue may be deleted next");
        assert!(should_keep_nodes(OrphanedNodesSituation {
            queue_deleting: true,
            has_other_pool: true,
            ..facts
        }));
        let replaced = OrphanedNodesSituation {
            has_other_pool: true,
            ..facts
        };
        assert!(!should_keep_nodes(replaced), "another pool delivers");
        assert!(
            should_keep_nodes(OrphanedNodesSituation {
                age: ORPHANED_NODES_GRACE / 2,
                ..replaced
            }),
            "which may go next"
        );
        assert!(
            !should_keep_nodes(OrphanedNodesSituation {
                loses_mail: false,
                queue_deleting: true,
                ..facts
            }),
            "the volumes stay"
        );
    }

    /// Delivery nodes must stay with a queue that is being deleted. If they all moved to the next
    /// queue, it would never drain and never be deleted.
    #[test]
    fn delivery_nodes_drain_a_queue_being_deleted() {
        let queue = |name: &str, when: &str, is_deleting: bool| {
            let spec = json!({"clusterRef": {"name": "a"}, "storage": {"whenDeleted": when}});
            let mut pool = QueuePool::new(name, serde_json::from_value(spec).expect("good"));
            let now = serde_json::from_value(json!("2026-01-01T00:00:00Z")).expect("a time");
            pool.metadata.deletion_timestamp = is_deleting.then_some(now);
            pool
        };
        let shared = |component, queues: &[&QueuePool]| {
            let queues = queues.iter().map(|queue| (*queue).clone()).collect();
            let (own, others) = select_queues_for_role(component, queues);
            let own = own.map(|queue| queue.name_any()).unwrap_or_default();
            let others = others.iter().map(ResourceExt::name_any);
            (own, others.collect::<Vec<_>>().join(" "))
        };
        let pair = |own: &str, others: &str| (own.to_owned(), others.to_owned());
        let (edge, delivery) = (PoolRole::Edge, PoolRole::Delivery);
        // Pass the queues in their listing order, with those being deleted last.
        let (next, first) = (queue("b", "Retain", false), queue("a", "Delete", true));
        assert_eq!(shared(delivery, &[&next, &first]), pair("a", "b"));
        assert_eq!(shared(edge, &[&next, &first]), pair("b", ""));
        assert_eq!(shared(delivery, &[&first]), pair("a", ""));
        assert_eq!(shared(edge, &[&first]), pair("", ""));
        // A deleted queue whose volumes are retained needs no draining, so delivery nodes move to
        // the next queue.
        let kept = queue("a", "Retain", true);
        assert_eq!(shared(delivery, &[&next, &kept]), pair("b", ""));
        assert_eq!(shared(delivery, &[&next]), pair("b", ""));

        let own = PoolIdentity {
            namespace: "mail".into(),
            cluster: "a".into(),
            pool: "out".into(),
            component: delivery,
        };
        assert_eq!(
            extra_delivery_pool(&own, "b").object_name(),
            "out-to-b-delivery"
        );
        // A long extra pool name must still fit in a label, which has at most 63 characters.
        assert!(extra_delivery_pool(&own, &"b".repeat(60)).pool.len() < 63);
    }

    #[test]
    fn last_declared_cluster_keeps_spec_and_image() {
        let mut cluster = RelayCluster::new("postroad", RelayClusterSpec::default());
        cluster.spec.internal_tls.leaf_days = 9;
        cluster.metadata.uid = Some("1".into());
        cluster.status = Some(RelayClusterStatus {
            image: Some("old".into()),
            edge: Some("1/2".into()),
            ..RelayClusterStatus::default()
        });
        let text = serialize_cluster(&cluster).expect("it is written");
        let last: RelayCluster = serde_json::from_str(&text).expect("it is read");
        assert_eq!((&last.spec, last.metadata.uid), (&cluster.spec, None));
        let status = last.status.expect("it has one");
        assert_eq!((status.image.as_deref(), status.edge), (Some("old"), None));
    }
}
