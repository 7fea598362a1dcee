//! Sets up one controller per kind. Changes to the objects that a controller owns or depends on
//! ([`watch_mapping`]) trigger it.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim, Pod, Secret, Service};
use kube::api::Api;
use kube::runtime::controller::{self, Action, Config, Controller};
use kube::runtime::reflector::ObjectRef;
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Client, Resource, ResourceExt};
use resource::{
    DeliveryPool, DkimKey, EdgePool, EventSink, QueuePool, RelayCluster, RelayDomain,
    SubmissionAccount,
};
use serde::de::DeserializeOwned;
use tokio_util::sync::CancellationToken;

use crate::context::ControllerContext;
use crate::dkim_key::{KeyObjectCache, copy_original_endpoints};
use crate::error::Error;
use crate::index;
use crate::lookup::RelayClusterCache;
use crate::names::PoolRole;
use crate::watch_mapping::{
    self, ClusterNamespaceAndName, relevant_to_domains, same_cluster_mapper, same_cluster_mapper_by,
};
use crate::{account, cluster, config, crds, domain, names, node_pool, pki, queue_pool, ssa};

/// Maximum concurrent reconciles per kind.
const CONCURRENT_RECONCILES_MAX: u16 = 8;
/// Maximum concurrent domain reconciles. It is higher because they mostly wait for name servers.
const CONCURRENT_DOMAIN_RECONCILES_MAX: u16 = 64;
/// Debounce period: changes to an object within this time trigger a single reconcile.
const RECONCILE_DEBOUNCE: Duration = Duration::from_millis(50);
const _: () =
    assert!(RECONCILE_DEBOUNCE.as_millis() < index::MIN_RECONCILE_TRIGGER_INTERVAL.as_millis());
const _: () =
    assert!(domain::RECONCILES_PER_NAMESPACE_MAX < CONCURRENT_DOMAIN_RECONCILES_MAX as usize);
/// Watches are reopened after this many seconds, because load balancers drop connections that are
/// idle for four minutes.
const WATCH_TIMEOUT_SECONDS: u32 = 200;

/// Runs all controllers until `stop` is cancelled, then lets running reconciles finish.
pub async fn run(
    client: Client,
    context: impl FnOnce(index::ResourceIndex) -> ControllerContext,
    namespace: Option<String>,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let watches = WatchFactory { client, namespace };
    crds::require_crds(&watches.api()).await?;
    let kinds = index::WatchedApis {
        domains: watches.api(),
        keys: watches.api(),
        accounts: crds::api_if_crd_installed(watches.api()).await,
        sinks: crds::api_if_crd_installed(watches.api()).await,
        pools: watches.api(),
    };
    // Watch metadata only. A Secret's contents are fetched only if a resource references it.
    let secrets = watcher::watcher(watches.api(), watches.watch_all_config()).default_backoff();
    let (index, declared) = index::start_watches(kinds, secrets, watches.watch_all_config());
    let context = Arc::new(context(index));

    let of_type = |type_: &str| {
        watches
            .watch_managed_config()
            .fields(&format!("type={type_}"))
    };
    let its_cluster = |secret: Secret| {
        let cluster = secret.labels().get(names::CLUSTER_LABEL)?.clone();
        cluster_object_ref(&cluster, secret.namespace())
    };
    let clusters = watches
        .controller::<RelayCluster>()
        // Map ConfigMaps to their cluster by label. The trust bundle has no owner while a queue may
        // need it after the cluster is deleted.
        .watches(
            watches.api::<ConfigMap>(),
            watches.watch_managed_config(),
            |file: ConfigMap| {
                let labels = file.labels();
                let cluster = labels.get(names::CLUSTER_LABEL)?;
                let of_cluster = !labels.contains_key(names::POOL_LABEL);
                cluster_object_ref(cluster, file.namespace()).filter(|_| of_cluster)
            },
        )
        // The Secrets of a CA or sealing (encryption) key have no owner if they must outlive their
        // cluster. Watch them by type, so that a deleted one is recreated immediately.
        .watches(
            watches.api::<Secret>(),
            of_type(pki::CA_SECRET_TYPE),
            its_cluster,
        )
        .watches(
            watches.api::<Secret>(),
            of_type(pki::SEALING_KEY_SECRET_TYPE),
            its_cluster,
        )
        .watches(
            watches.api::<EdgePool>(),
            watches.watch_all_config(),
            |pool: EdgePool| cluster_object_ref(&pool.spec.cluster_ref.name, pool.namespace()),
        )
        .watches(
            watches.api::<QueuePool>(),
            watches.watch_all_config(),
            |pool: QueuePool| cluster_object_ref(&pool.spec.cluster_ref.name, pool.namespace()),
        )
        .watches(
            watches.api::<DeliveryPool>(),
            watches.watch_all_config(),
            |pool: DeliveryPool| cluster_object_ref(&pool.spec.cluster_ref.name, pool.namespace()),
        );
    let controller_id = ssa::ControllerId::Cluster;
    let clusters = run_controller(
        controller_id,
        clusters,
        &context,
        &stop,
        |object, context| Box::pin(cluster::reconcile(object, context)),
    );
    let configs = watches
        .controller::<RelayCluster>()
        .reconcile_all_on(declared)
        .watches(
            watches.api::<Pod>(),
            watches.watch_managed_config(),
            |pod: Pod| {
                let cluster = pod.labels().get(names::CLUSTER_LABEL)?.clone();
                cluster_object_ref(&cluster, pod.namespace())
            },
        );
    let controller_id = ssa::ControllerId::Config;
    let configs = run_controller(
        controller_id,
        configs,
        &context,
        &stop,
        |object, context| Box::pin(config::reconcile(object, context)),
    );
    // Use higher concurrency, so that a dead name server does not block other domains.
    let keys = Config::default()
        .concurrency(CONCURRENT_DOMAIN_RECONCILES_MAX)
        .debounce(RECONCILE_DEBOUNCE);
    let keys = watches.controller::<RelayDomain>().with_config(keys);
    let on_cluster_change = same_cluster_mapper_by(
        keys.store(),
        config::cluster_namespace_and_name,
        cluster_key,
        relevant_to_domains,
    );
    let key_cache = context.cache::<KeyObjectCache>();
    let cluster_cache = context.cache::<RelayClusterCache>();
    let keys = keys
        .watches(
            watches.api::<DkimKey>(),
            watches.watch_all_config(),
            move |key: DkimKey| key_cache.record_key_event(&key),
        )
        .watches(
            watches.api::<RelayCluster>(),
            watches.watch_all_config(),
            move |cluster: RelayCluster| {
                cluster_cache.invalidate(&cluster);
                on_cluster_change(cluster)
            },
        );
    let controller_id = ssa::ControllerId::Domain;
    let keys = run_controller(controller_id, keys, &context, &stop, |object, context| {
        Box::pin(domain::reconcile(object, context))
    });
    let accounts = run_account_controller(&watches, &context, &stop);
    let sinks = run_sink_controller(&watches, &context, &stop);
    let edges = run_edge_controller(&watches, &context, &stop);
    let deliveries = run_delivery_controller(&watches, &context, &stop);
    let queues = run_queue_controller(&watches, &context, &stop);
    let left =
        queue_pool::orphans::run_orphan_cleanup(watches.api(), context.clone(), stop.clone());
    let copies = copy_original_endpoints(&context, watches.namespace.as_deref());
    let copies = stop.run_until_cancelled(copies);
    tokio::join!(
        clusters, configs, accounts, sinks, edges, deliveries, queues, keys, left, copies
    );
    Ok(())
}

/// Runs the controller that reports accounts whose cluster is missing. Acceptance is decided in
/// `config`.
async fn run_account_controller(
    watches: &WatchFactory,
    context: &Arc<ControllerContext>,
    stop: &CancellationToken,
) {
    if !context.index.has_accounts {
        return crds::restart_when_installed(&watches.api::<SubmissionAccount>(), stop).await;
    }
    let accounts = watches.controller::<SubmissionAccount>();
    let controller_id = ssa::ControllerId::Account;
    run_controller(controller_id, accounts, context, stop, |object, context| {
        Box::pin(account::reconcile(object, context))
    })
    .await;
}

/// Runs the controller that reports EventSinks whose cluster is missing.
async fn run_sink_controller(
    watches: &WatchFactory,
    context: &Arc<ControllerContext>,
    stop: &CancellationToken,
) {
    if !context.index.has_sinks {
        return crds::restart_when_installed(&watches.api::<EventSink>(), stop).await;
    }
    let sinks = watches.controller::<EventSink>();
    let controller_id = ssa::ControllerId::Account;
    run_controller(controller_id, sinks, context, stop, |object, context| {
        Box::pin(account::reconcile_event_sink(object, context))
    })
    .await;
}

async fn run_edge_controller(
    watches: &WatchFactory,
    context: &Arc<ControllerContext>,
    stop: &CancellationToken,
) {
    let edges = watches.controller::<EdgePool>();
    let on_cluster_change = same_cluster_mapper(edges.store(), edge_cluster_key, cluster_key);
    // Reconcile when a QueuePool changes, because edge nodes must switch to another queue when
    // theirs is being removed.
    let moved = same_cluster_mapper(edges.store(), edge_cluster_key, queue_cluster_key);
    let edges = edges
        .owns(watches.api::<Deployment>(), watches.watch_managed_config())
        .owns(watches.api::<Service>(), watches.watch_managed_config())
        .owns(watches.api::<Secret>(), watches.watch_managed_config())
        .watches(
            watches.api::<RelayCluster>(),
            watches.watch_all_config(),
            on_cluster_change,
        )
        .watches(
            watches.api::<QueuePool>(),
            watches.watch_all_config(),
            moved,
        );
    let controller_id = ssa::ControllerId::EdgePool;
    run_controller(controller_id, edges, context, stop, |object, context| {
        Box::pin(node_pool::reconcile_edge_pool(object, context))
    })
    .await;
}

async fn run_delivery_controller(
    watches: &WatchFactory,
    context: &Arc<ControllerContext>,
    stop: &CancellationToken,
) {
    let home = |pool: &DeliveryPool| watch_mapping::pool_cluster_key(pool, &pool.spec.cluster_ref);
    let deliveries = watches.controller::<DeliveryPool>();
    let on_cluster_change = same_cluster_mapper(deliveries.store(), home, cluster_key);
    // Reconcile when an EdgePool changes, because delivery nodes are configured with the edges'
    // names.
    let named = same_cluster_mapper(deliveries.store(), home, edge_cluster_key);
    // Reconcile when a QueuePool changes, because the queue determines whether delivery nodes must
    // outlive their pool.
    let needed = same_cluster_mapper(deliveries.store(), home, queue_cluster_key);
    // Map Deployments and Secrets to their pool by label. They have no owner when they may need to
    // outlive the pool.
    let deliveries = deliveries
        .watches(
            watches.api::<Deployment>(),
            watches.watch_managed_config(),
            delivery_pool_of,
        )
        .watches(
            watches.api::<Secret>(),
            watches.watch_managed_config(),
            delivery_pool_of,
        )
        .watches(
            watches.api::<RelayCluster>(),
            watches.watch_all_config(),
            on_cluster_change,
        )
        .watches(watches.api::<EdgePool>(), watches.watch_all_config(), named)
        .watches(
            watches.api::<QueuePool>(),
            watches.watch_all_config(),
            needed,
        );
    let controller_id = ssa::ControllerId::DeliveryPool;
    run_controller(
        controller_id,
        deliveries,
        context,
        stop,
        |object, context| Box::pin(node_pool::reconcile_delivery_pool(object, context)),
    )
    .await;
}

async fn run_queue_controller(
    watches: &WatchFactory,
    context: &Arc<ControllerContext>,
    stop: &CancellationToken,
) {
    let queues = watches.controller::<QueuePool>();
    let on_cluster_change = same_cluster_mapper(queues.store(), queue_cluster_key, cluster_key);
    let queues = queues
        .owns(watches.api::<Pod>(), watches.watch_managed_config())
        .owns(watches.api::<Service>(), watches.watch_managed_config())
        .watches(
            watches.api::<RelayCluster>(),
            watches.watch_all_config(),
            on_cluster_change,
        )
        .watches(
            watches.api::<PersistentVolumeClaim>(),
            watches.watch_managed_config(),
            // PersistentVolumeClaims outlive their pool, so they have no owner and are mapped by
            // label.
            |claim: PersistentVolumeClaim| {
                let pool = ObjectRef::new(claim.labels().get(names::POOL_LABEL)?);
                Some(pool.within(&claim.namespace()?))
            },
        );
    let controller_id = ssa::ControllerId::QueuePool;
    run_controller(controller_id, queues, context, stop, |object, context| {
        Box::pin(queue_pool::reconcile(object, context))
    })
    .await;
}

/// Returns the DeliveryPool that an object was created for.
fn delivery_pool_of<K: ResourceExt>(object: K) -> Option<ObjectRef<DeliveryPool>> {
    let labels = object.labels();
    let component = labels.get("app.kubernetes.io/component")?;
    let of_delivery = component == PoolRole::Delivery.as_str();
    let pool = ObjectRef::new(labels.get(names::POOL_LABEL).filter(|_| of_delivery)?);
    Some(pool.within(&object.namespace()?))
}

fn edge_cluster_key(pool: &EdgePool) -> ClusterNamespaceAndName {
    watch_mapping::pool_cluster_key(pool, &pool.spec.cluster_ref)
}

fn queue_cluster_key(pool: &QueuePool) -> ClusterNamespaceAndName {
    watch_mapping::pool_cluster_key(pool, &pool.spec.cluster_ref)
}

fn cluster_key(cluster: &RelayCluster) -> ClusterNamespaceAndName {
    (cluster.namespace().unwrap_or_default(), cluster.name_any())
}

fn cluster_object_ref(cluster: &str, namespace: Option<String>) -> Option<ObjectRef<RelayCluster>> {
    Some(ObjectRef::new(cluster).within(&namespace?))
}

/// Builds APIs and watches for the watched namespace, or for all namespaces.
struct WatchFactory {
    client: Client,
    namespace: Option<String>,
}

impl WatchFactory {
    fn api<K>(&self) -> Api<K>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    {
        match &self.namespace {
            Some(namespace) => Api::namespaced(self.client.clone(), namespace),
            None => Api::all(self.client.clone()),
        }
    }

    fn watch_all_config(&self) -> watcher::Config {
        watcher::Config::default().timeout(WATCH_TIMEOUT_SECONDS)
    }

    /// Returns a watch config that selects only objects managed by the operator.
    fn watch_managed_config(&self) -> watcher::Config {
        let managed = format!(
            "app.kubernetes.io/managed-by={}",
            names::MANAGED_BY_LABEL_VALUE
        );
        self.watch_all_config().labels(&managed)
    }

    fn controller<K>(&self) -> Controller<K>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
            + Clone
            + DeserializeOwned
            + std::fmt::Debug
            + Send
            + Sync
            + 'static,
    {
        let config = Config::default()
            .concurrency(CONCURRENT_RECONCILES_MAX)
            .debounce(RECONCILE_DEBOUNCE);
        Controller::new(self.api::<K>(), self.watch_all_config()).with_config(config)
    }
}

/// A function that reconciles one Kubernetes object of kind `K`.
type ReconcileFn<K> =
    fn(Arc<K>, Arc<ControllerContext>) -> BoxFuture<'static, Result<Action, Error>>;

/// Runs one controller until shutdown.
async fn run_controller<K>(
    controller_id: ssa::ControllerId,
    controller: Controller<K>,
    context: &Arc<ControllerContext>,
    stop: &CancellationToken,
    reconcile: ReconcileFn<K>,
) where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
        + Clone
        + DeserializeOwned
        + std::fmt::Debug
        + Send
        + Sync
        + 'static,
{
    let kind = K::kind(&()).into_owned();
    crate::telemetry::init_controller_metrics(&kind);
    let once = move |object: Arc<K>, context: Arc<ControllerContext>| async move {
        if object.meta().deletion_timestamp.is_some() && !controller_id.handles_deletion() {
            return Ok(Action::await_change());
        }
        let key = backoff_key(controller_id, &*object);
        let outcome = reconcile(object, context.clone()).await;
        metrics::counter!("postroad_operator_reconciliations_total", "kind" => K::kind(&()).into_owned(), "outcome" => if outcome.is_ok() { "done" } else { "failed" }).increment(1);
        if outcome.is_ok() {
            context.backoff.reset(&key);
        }
        outcome
    };
    let failed = move |object: Arc<K>, error: &Error, context: Arc<ControllerContext>| {
        let key = backoff_key(controller_id, &*object);
        let pause = context.backoff.record_failure(&key, rand::random());
        match error {
            Error::DependencyPending(text) => tracing::info!(object = key, "{text}"),
            error => {
                tracing::warn!(object = key, %error, again_in = ?util::clock::round_for_log(pause), "reconcile failed")
            }
        }
        Action::requeue(pause)
    };
    let stop = stop.clone();
    controller
        .graceful_shutdown_on(async move { stop.cancelled().await })
        .run(once, failed, context.clone())
        .for_each(|outcome| {
            match outcome {
                Err(controller::Error::QueueError(error)) => {
                    tracing::warn!(kind, %error, "Kubernetes watch failed; retrying");
                }
                Err(controller::Error::ObjectNotFound(gone)) if kind == "RelayCluster" => {
                    crate::telemetry::clear_cluster_ca_metrics(
                        gone.namespace.as_deref(),
                        &gone.name,
                    );
                }
                // Reconcile errors were already logged by the error policy.
                Err(error) => tracing::debug!(kind, %error, "the controller failed to watch or \
                 reconcile resources of this kind"),
                Ok(_) => {}
            }
            std::future::ready(())
        })
        .await;
}

/// Returns an object's backoff key. It includes the controller, because two controllers reconcile
/// RelayClusters and fail independently.
fn backoff_key<K: Resource<DynamicType = ()>>(
    controller_id: ssa::ControllerId,
    object: &K,
) -> String {
    let meta = object.meta();
    format!(
        "{}: {} {}/{}",
        controller_id.as_str(),
        K::kind(&()),
        meta.namespace.as_deref().unwrap_or_default(),
        meta.name.as_deref().unwrap_or_default()
    )
}

#[cfg(test)]
mod tests {
    use resource::RelayClusterSpec;

    use super::*;

    #[test]
    fn backoff_is_tracked_per_controller() {
        let cluster = RelayCluster::new("postroad", RelayClusterSpec::default());
        let backoff = crate::error::ReconcileBackoff::default();
        let failing = backoff_key(ssa::ControllerId::Config, &cluster);
        let first = backoff.record_failure(&failing, 0.5);
        backoff.reset(&backoff_key(ssa::ControllerId::Cluster, &cluster));
        assert!(backoff.record_failure(&failing, 0.5) > first);
    }
}
