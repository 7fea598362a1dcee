//! What a queue needs whose volumes go with it, until its mail is delivered: delivery nodes, and what nodes know each other by. People
//! delete resources in any order, at once or hours apart, and whoever collects garbage waits for no finalizer. So none of this has an
//! owner while there is such a queue, and what nobody needs any more is taken away here.
//!
//! Delivery nodes of a DeliveryPool that was deleted go on as they were declared last while the queue is on its way out, and while no
//! other DeliveryPool is there: the queue may be deleted in the next moment.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::ResourceExt;
use kube::api::{Api, ListParams, ObjectMeta};
use resource::{
    DeliveryPool, QueuePool, RelayCluster, RelayClusterSpec, RelayClusterStatus, Retention,
};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::finalizer::would_lose_mail;
use crate::context::Context;
use crate::deletion::delete_own;
use crate::error::Error;
use crate::names::{self, Component, PoolName};
use crate::pool::build::queue_of;
use crate::pool::renew_leaf;
use crate::{lookup, pki};

/// Between two looks at what is left.
const SCAN_INTERVAL: Duration = Duration::from_secs(10);
/// What nodes know each other by is left for so long before it goes: whoever applies a relay again, or brings it back from a backup,
/// does not do all of it in one moment.
const TRUST_GRACE: Duration = Duration::from_secs(30);
/// The nodes of a deleted DeliveryPool go on for so long beside another one: if that and the queue are deleted too, all of them are
/// needed, each for its classes.
const OVERLAP: Duration = Duration::from_secs(300);
/// Characters of the name of a pool of [`extra_pool`]: pods and labels have it.
const EXTRA_POOL_NAME_MAX: usize = 40;

/// Since when the operator knows of what is left, by namespace and name.
#[derive(Debug, Default)]
pub struct Leftovers(Mutex<HashMap<String, Instant>>);

impl Leftovers {
    /// How long ago it was seen first, and whether that is now.
    fn age(&self, key: &str) -> (Duration, bool) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_new = !all.contains_key(key);
        let since = all.entry(key.to_owned()).or_insert_with(Instant::now);
        (since.elapsed(), is_new)
    }

    /// It is no leftover, or no more.
    fn forget(&self, key: &str) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.remove(key);
    }
}

/// A queue of this cluster takes its volumes with it, so that its mail must be delivered before.
pub async fn must_drain_queue(
    context: &Context,
    namespace: &str,
    cluster: &str,
) -> Result<bool, Error> {
    let pools = queues(context, namespace, cluster).await?;
    Ok(pools.iter().any(would_lose_mail))
}

/// The queue pools of a cluster, those on their way out too, which come last.
pub async fn queues(
    context: &Context,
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

/// Of the queues of a cluster, as [`queues`] gives them: the one that the nodes of a pool have, and those for which a delivery pool has
/// other nodes [`extra_pool`] them. Nobody accepts mail into one that is on its way out. Delivery nodes stay with one that would take mail
/// with it, or that mail would never be delivered, and the next queue has its own meanwhile.
pub fn assign_queues(
    component: Component,
    queues: Vec<QueuePool>,
) -> (Option<QueuePool>, Vec<QueuePool>) {
    let goes = |queue: &QueuePool| queue.metadata.deletion_timestamp.is_some();
    let stays = |queue: &QueuePool| {
        component == Component::Delivery && goes(queue) && would_lose_mail(queue)
    };
    let (full, mut rest): (Vec<_>, Vec<_>) = queues.into_iter().partition(stays);
    rest.retain(|queue| !goes(queue) || component == Component::Delivery && full.is_empty());
    let mut all = full.into_iter().chain(rest.into_iter().next());
    (all.next(), all.collect())
}

/// Delivery nodes that a pool has for another queue than its own. Nobody owns them, and they are taken away like those of a deleted pool
/// when the pool's own nodes have that queue.
pub fn extra_pool(name: &PoolName, queue: &str) -> PoolName {
    PoolName {
        pool: extra_pool_name(&name.pool, queue),
        ..name.clone()
    }
}

/// What the pool of such nodes is called.
pub fn extra_pool_name(pool: &str, queue: &str) -> String {
    let name = format!("{pool}-to-{queue}");
    match name.len() <= EXTRA_POOL_NAME_MAX {
        true => name,
        false => format!("to-{}", names::digest(&name)),
    }
}

/// A cluster as [`last_declared_cluster`] reads it.
pub fn serialize_cluster(cluster: &RelayCluster) -> Result<String, Error> {
    let status = cluster.status.as_ref();
    let last = RelayCluster {
        metadata: ObjectMeta {
            name: cluster.metadata.name.clone(),
            namespace: cluster.metadata.namespace.clone(),
            ..ObjectMeta::default()
        },
        // Nobody could end a pause any more.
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

/// A cluster that was deleted, as it was declared last.
pub async fn last_declared_cluster(
    context: &Context,
    name: &PoolName,
) -> Result<Option<RelayCluster>, Error> {
    let bundles: Api<ConfigMap> = Api::namespaced(context.client.clone(), &name.namespace);
    let bundle = lookup::get(&bundles, &names::ca_bundle(&name.cluster)).await?;
    let Some(text) =
        bundle.and_then(|bundle| bundle.annotations().get(names::LAST_DECLARED).cloned())
    else {
        return Ok(None);
    };
    Ok(serde_json::from_str(&text).ok())
}

/// What is known of the delivery nodes that a queue has.
#[derive(Clone, Copy, Debug)]
struct OrphanFacts {
    /// The queue's volumes go with it.
    loses_mail: bool,
    /// It is on its way out.
    queue_deleting: bool,
    /// Another DeliveryPool is there.
    others: bool,
    /// They have had no DeliveryPool for so long.
    age: Duration,
}

/// Nodes without a DeliveryPool go on.
fn should_keep_nodes(facts: OrphanFacts) -> bool {
    facts.loses_mail && (facts.queue_deleting || !facts.others || facts.age < OVERLAP)
}

/// Looks after what is left until `stop`. `files`: where ConfigMaps are looked for.
pub async fn run(files: Api<ConfigMap>, context: Arc<Context>, stop: CancellationToken) {
    let mut last_error = String::new();
    while stop
        .run_until_cancelled(tokio::time::sleep(SCAN_INTERVAL))
        .await
        .is_some()
    {
        let text = match scan(&files, &context).await {
            Ok(()) => String::new(),
            Err(error) => error.to_string(),
        };
        if !text.is_empty() && text != last_error {
            tracing::warn!(error = text, "cannot look after what deleted pools left");
        }
        last_error = text;
    }
}

/// Each pool has a ConfigMap, and so has each cluster; of those that nobody owns somebody may have been deleted. What cannot be done in
/// one place holds up no other; the last such error is given.
async fn scan(files: &Api<ConfigMap>, context: &Context) -> Result<(), Error> {
    let ours = format!("app.kubernetes.io/managed-by={}", names::MANAGED_BY);
    let ours = ListParams::default().labels(&ours).match_any();
    let mut outcome = Ok(());
    for file in files.list(&ours).await?.items {
        let labels = file.labels();
        let Some(cluster) = labels.get(names::CLUSTER) else {
            continue;
        };
        if !file.owner_references().is_empty() {
            continue;
        }
        let name = PoolName {
            namespace: file.namespace().unwrap_or_default(),
            cluster: cluster.clone(),
            pool: labels.get(names::POOL).cloned().unwrap_or_default(),
            component: Component::Delivery,
        };
        let looked = match file.annotations().contains_key(names::LAST_DECLARED) {
            true => reconcile_orphaned_trust(context, &name).await,
            false if file.name_any() == name.object() => {
                reconcile_orphaned_nodes(context, &name).await
            }
            false => continue,
        };
        outcome = looked.and(outcome);
    }
    outcome
}

/// Delivery nodes that nobody owns: those whose DeliveryPool was deleted go on or go, and their certificates are renewed meanwhile.
async fn reconcile_orphaned_nodes(context: &Context, name: &PoolName) -> Result<(), Error> {
    let key = format!("{}/{}", name.namespace, name.object());
    let pools: Api<DeliveryPool> = Api::namespaced(context.client.clone(), &name.namespace);
    let mut pools = pools.list(&ListParams::default()).await?.items;
    pools.retain(|pool| pool.metadata.deletion_timestamp.is_none());
    let names: BTreeSet<String> = pools.iter().map(ResourceExt::name_any).collect();
    let is_declared = names.contains(&name.pool);
    if is_declared {
        context.cache::<Leftovers>().forget(&key);
    } else {
        let queues = queues(context, &name.namespace, &name.cluster).await?;
        let queue = queues.iter().find(|queue| would_lose_mail(queue));
        let (age, is_new) = context.cache::<Leftovers>().age(&key);
        let facts = OrphanFacts {
            loses_mail: queue.is_some(),
            queue_deleting: queues
                .iter()
                .any(|queue| would_lose_mail(queue) && queue.metadata.deletion_timestamp.is_some()),
            others: pools
                .iter()
                .any(|pool| pool.spec.cluster_ref.name == name.cluster),
            age,
        };
        if !should_keep_nodes(facts) {
            delete_delivery_nodes(context, name).await?;
            context.cache::<Leftovers>().forget(&key);
            return Ok(());
        }
        let is_beside = pools.iter().any(|pool| {
            let mut queues = queues.iter().map(ResourceExt::name_any);
            queues.any(|queue| extra_pool_name(&pool.name_any(), &queue) == name.pool)
        });
        if let Some(queue) = queue.filter(|_| is_new && !is_beside) {
            let text = format!(
                "the DeliveryPool {} was deleted, and its nodes go on: the volumes of this queue would go with mail in them",
                name.pool
            );
            context.info(queue, "DeliveryGoesOn", text).await;
        }
    }
    // While their cluster is there, a declared pool is the business of its own controller.
    let clusters: Api<RelayCluster> = Api::namespaced(context.client.clone(), &name.namespace);
    let cluster = match clusters.get_opt(&name.cluster).await? {
        Some(_) if is_declared => return Ok(()),
        Some(cluster) => Some(cluster),
        None => last_declared_cluster(context, name).await?,
    };
    let ca = pki::find_ca(&context.client, &name.namespace, &name.cluster).await?;
    if let Some((ca, cluster)) = ca.zip(cluster) {
        renew_leaf(context, name, &json!([]), &ca, &cluster.spec).await?;
    }
    Ok(())
}

/// What the nodes of a deleted cluster know each other by goes when no queue needs it any more.
async fn reconcile_orphaned_trust(context: &Context, name: &PoolName) -> Result<(), Error> {
    let (client, namespace, cluster) = (&context.client, &name.namespace, &name.cluster);
    let key = format!("{namespace}/{}", names::ca_bundle(cluster));
    let clusters: Api<RelayCluster> = Api::namespaced(client.clone(), namespace);
    if clusters.get_opt(cluster).await?.is_some()
        || must_drain_queue(context, namespace, cluster).await?
    {
        context.cache::<Leftovers>().forget(&key);
        return Ok(());
    }
    if context.cache::<Leftovers>().age(&key).0 < TRUST_GRACE {
        return Ok(());
    }
    let last = last_declared_cluster(context, name).await?;
    if last.is_some_and(|last| last.spec.deletion_policy == Retention::Delete) {
        let secrets: Api<Secret> = Api::namespaced(client.clone(), namespace);
        delete_own(&secrets, &names::ca_secret(cluster)).await?;
        delete_own(&secrets, &names::seal_secret(cluster)).await?;
    }
    let bundles: Api<ConfigMap> = Api::namespaced(client.clone(), namespace);
    delete_own(&bundles, &names::ca_bundle(cluster)).await?;
    context.cache::<Leftovers>().forget(&key);
    Ok(())
}

/// How many nodes deliver for a queue, as their Deployments declare them.
pub async fn delivery_nodes(context: &Context, name: &PoolName) -> Result<i32, Error> {
    let of = PoolName {
        component: Component::Delivery,
        ..name.clone()
    };
    let selected = ListParams::default().labels(&of.cluster_selector());
    let deployments: Api<Deployment> = Api::namespaced(context.client.clone(), &name.namespace);
    let found = deployments.list(&selected).await?.items;
    let queue = names::queue_service(&name.pool, &name.namespace);
    let specs = found.iter().filter_map(|one| one.spec.as_ref());
    let its =
        specs.filter(|spec| spec.template.spec.as_ref().and_then(queue_of) == Some(queue.as_str()));
    Ok(its.map(|spec| spec.replicas.unwrap_or(1)).sum())
}

/// Takes away the delivery nodes of a pool and all that was made for them; last the ConfigMap by which they are found.
async fn delete_delivery_nodes(context: &Context, name: &PoolName) -> Result<(), Error> {
    let (client, namespace) = (&context.client, &name.namespace);
    let object = name.object();
    let deployments: Api<Deployment> = Api::namespaced(client.clone(), namespace);
    delete_own(&deployments, &object).await?;
    let budgets: Api<PodDisruptionBudget> = Api::namespaced(client.clone(), namespace);
    delete_own(&budgets, &object).await?;
    let policies: Api<NetworkPolicy> = Api::namespaced(client.clone(), namespace);
    delete_own(&policies, &object).await?;
    let secrets: Api<Secret> = Api::namespaced(client.clone(), namespace);
    delete_own(&secrets, &names::leaf_secret(&object)).await?;
    let files: Api<ConfigMap> = Api::namespaced(client.clone(), namespace);
    delete_own(&files, &object).await?;
    tracing::info!(
        pool = name.pool,
        namespace,
        "took away the delivery nodes of a deleted DeliveryPool"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `helm uninstall` deletes the DeliveryPool first and the QueuePool a moment later; nothing delivered then, and the mail expired.
    #[test]
    fn delivery_nodes_outlive_pool_while_mail_could_be_lost() {
        let facts = OrphanFacts {
            loses_mail: true,
            queue_deleting: false,
            others: false,
            age: OVERLAP * 10,
        };
        assert!(should_keep_nodes(facts), "the queue may be deleted next");
        assert!(should_keep_nodes(OrphanFacts {
            queue_deleting: true,
            others: true,
            ..facts
        }));
        let replaced = OrphanFacts {
            others: true,
            ..facts
        };
        assert!(!should_keep_nodes(replaced), "another pool delivers");
        assert!(
            should_keep_nodes(OrphanFacts {
                age: OVERLAP / 2,
                ..replaced
            }),
            "which may go next"
        );
        assert!(
            !should_keep_nodes(OrphanFacts {
                loses_mail: false,
                queue_deleting: true,
                ..facts
            }),
            "the volumes stay"
        );
    }

    /// All delivery nodes went to the next queue, nobody delivered what was left in the first, and it never went.
    #[test]
    fn delivery_nodes_drain_a_queue_being_deleted() {
        let queue = |name: &str, when: &str, goes: bool| {
            let spec = json!({"clusterRef": {"name": "a"}, "storage": {"whenDeleted": when}});
            let mut pool = QueuePool::new(name, serde_json::from_value(spec).expect("good"));
            let now = serde_json::from_value(json!("2026-01-01T00:00:00Z")).expect("a time");
            pool.metadata.deletion_timestamp = goes.then_some(now);
            pool
        };
        let shared = |component, queues: &[&QueuePool]| {
            let queues = queues.iter().map(|queue| (*queue).clone()).collect();
            let (own, others) = assign_queues(component, queues);
            let own = own.map(|queue| queue.name_any()).unwrap_or_default();
            let others = others.iter().map(ResourceExt::name_any);
            (own, others.collect::<Vec<_>>().join(" "))
        };
        let said = |own: &str, others: &str| (own.to_owned(), others.to_owned());
        let (edge, delivery) = (Component::Edge, Component::Delivery);
        // Those on their way out come last.
        let (next, first) = (queue("b", "Retain", false), queue("a", "Delete", true));
        assert_eq!(shared(delivery, &[&next, &first]), said("a", "b"));
        assert_eq!(shared(edge, &[&next, &first]), said("b", ""));
        assert_eq!(shared(delivery, &[&first]), said("a", ""));
        assert_eq!(shared(edge, &[&first]), said("", ""));
        // Its volumes stay.
        let kept = queue("a", "Retain", true);
        assert_eq!(shared(delivery, &[&next, &kept]), said("b", ""));
        assert_eq!(shared(delivery, &[&next]), said("b", ""));

        let own = PoolName {
            namespace: "mail".into(),
            cluster: "a".into(),
            pool: "out".into(),
            component: delivery,
        };
        assert_eq!(extra_pool(&own, "b").object(), "out-to-b-delivery");
        // Labels have at most 63 characters.
        assert!(extra_pool(&own, &"b".repeat(60)).pool.len() < 63);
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
