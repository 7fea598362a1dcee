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

use crate::context::Context;
use crate::error::Error;
use crate::index;
use crate::names::Component;
use crate::watch_mapping::{
    self, ClusterKey, relevant_to_domains, same_cluster_mapper, same_cluster_mapper_by,
};
use crate::{account, cluster, config, domain, kinds, names, node_pool, pki, queue_pool, ssa};

/// Maximum concurrent reconciles per kind.
const CONCURRENCY: u16 = 8;
/// Maximum concurrent domain reconciles. It is higher because they mostly wait for name servers.
const DOMAIN_CONCURRENCY: u16 = 64;
/// Changes within this time trigger a single reconcile.
const DEBOUNCE: Duration = Duration::from_millis(50);
const _: () = assert!(DEBOUNCE.as_millis() < index::WAKE_INTERVAL.as_millis());
const _: () = assert!(domain::NAMESPACE_CONCURRENCY < DOMAIN_CONCURRENCY as usize);
/// Watches are reopened after this many seconds, because load balancers drop connections that are
/// idle for four minutes.
const WATCH_SECONDS: u32 = 200;

/// Runs all controllers until `stop` is cancelled, then lets running reconciles finish.
pub async fn run(
    client: Client,
    context: impl FnOnce(index::ResourceIndex) -> Context,
    namespace: Option<String>,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let watches = Watches { client, namespace };
    kinds::require_crds(&watches.api()).await?;
    let kinds = index::WatchedApis {
        domains: watches.api(),
        keys: watches.api(),
        accounts: kinds::if_installed(watches.api()).await,
        sinks: kinds::if_installed(watches.api()).await,
        pools: watches.api(),
    };
    // Watch metadata only. A Secret's contents are fetched only if a resource references it.
    let secrets = watcher::watcher(watches.api(), watches.all()).default_backoff();
    let (index, declared) = index::start_watches(kinds, secrets, watches.all());
    let context = Arc::new(context(index));

    let of_type = |type_: &str| watches.managed().fields(&format!("type={type_}"));
    let its_cluster = |secret: Secret| {
        let cluster = secret.labels().get(names::CLUSTER)?.clone();
        cluster_object_ref(&cluster, secret.namespace())
    };
    let clusters = watches
        .controller::<RelayCluster>()
        // Map ConfigMaps to their cluster by label. The trust bundle has no owner while a queue may
        // need it after the cluster is deleted.
        .watches(
            watches.api::<ConfigMap>(),
            watches.managed(),
            |file: ConfigMap| {
                let labels = file.labels();
                let cluster = labels.get(names::CLUSTER)?;
                let of_cluster = !labels.contains_key(names::POOL);
                cluster_object_ref(cluster, file.namespace()).filter(|_| of_cluster)
            },
        )
        // A CA or sealing key that outlives its cluster has no owner. Watch them so that a deleted
        // one is recreated immediately.
        .watches(watches.api::<Secret>(), of_type(pki::CA_TYPE), its_cluster)
        .watches(
            watches.api::<Secret>(),
            of_type(pki::SEAL_TYPE),
            its_cluster,
        )
        .watches(
            watches.api::<EdgePool>(),
            watches.all(),
            |pool: EdgePool| cluster_object_ref(&pool.spec.cluster_ref.name, pool.namespace()),
        )
        .watches(
            watches.api::<QueuePool>(),
            watches.all(),
            |pool: QueuePool| cluster_object_ref(&pool.spec.cluster_ref.name, pool.namespace()),
        )
        .watches(
            watches.api::<DeliveryPool>(),
            watches.all(),
            |pool: DeliveryPool| cluster_object_ref(&pool.spec.cluster_ref.name, pool.namespace()),
        );
    let controller_id = ssa::Controller::Cluster;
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
        .watches(watches.api::<Pod>(), watches.managed(), |pod: Pod| {
            let cluster = pod.labels().get(names::CLUSTER)?.clone();
            cluster_object_ref(&cluster, pod.namespace())
        });
    let controller_id = ssa::Controller::Config;
    let configs = run_controller(
        controller_id,
        configs,
        &context,
        &stop,
        |object, context| Box::pin(config::reconcile(object, context)),
    );
    // Use higher concurrency, so that a dead name server does not block other domains.
    let keys = Config::default()
        .concurrency(DOMAIN_CONCURRENCY)
        .debounce(DEBOUNCE);
    let keys = watches.controller::<RelayDomain>().with_config(keys);
    let on_cluster_change = same_cluster_mapper_by(
        keys.store(),
        config::cluster_of,
        cluster_key,
        relevant_to_domains,
    );
    let keys = keys.owns(watches.api::<DkimKey>(), watches.all()).watches(
        watches.api::<RelayCluster>(),
        watches.all(),
        on_cluster_change,
    );
    let controller_id = ssa::Controller::Domain;
    let keys = run_controller(controller_id, keys, &context, &stop, |object, context| {
        Box::pin(domain::reconcile(object, context))
    });
    let accounts = run_account_controller(&watches, &context, &stop);
    let sinks = run_sink_controller(&watches, &context, &stop);
    let edges = run_edge_controller(&watches, &context, &stop);
    let deliveries = run_delivery_controller(&watches, &context, &stop);
    let queues = run_queue_controller(&watches, &context, &stop);
    let left = queue_pool::leftover::run(watches.api(), context.clone(), stop.clone());
    tokio::join!(
        clusters, configs, accounts, sinks, edges, deliveries, queues, keys, left
    );
    Ok(())
}

/// Runs the controller that reports accounts whose cluster is missing. Acceptance is decided in
/// `config`.
async fn run_account_controller(
    watches: &Watches,
    context: &Arc<Context>,
    stop: &CancellationToken,
) {
    if !context.index.has_accounts {
        return kinds::restart_when_installed(&watches.api::<SubmissionAccount>(), stop).await;
    }
    let accounts = watches.controller::<SubmissionAccount>();
    let controller_id = ssa::Controller::Account;
    run_controller(controller_id, accounts, context, stop, |object, context| {
        Box::pin(account::reconcile(object, context))
    })
    .await;
}

/// Runs the controller that reports EventSinks whose cluster is missing.
async fn run_sink_controller(watches: &Watches, context: &Arc<Context>, stop: &CancellationToken) {
    if !context.index.has_sinks {
        return kinds::restart_when_installed(&watches.api::<EventSink>(), stop).await;
    }
    let sinks = watches.controller::<EventSink>();
    let controller_id = ssa::Controller::Account;
    run_controller(controller_id, sinks, context, stop, |object, context| {
        Box::pin(account::reconcile_sink(object, context))
    })
    .await;
}

async fn run_edge_controller(watches: &Watches, context: &Arc<Context>, stop: &CancellationToken) {
    let edges = watches.controller::<EdgePool>();
    let on_cluster_change = same_cluster_mapper(edges.store(), edge_cluster_key, cluster_key);
    // Edges switch to another queue when theirs is being removed.
    let moved = same_cluster_mapper(edges.store(), edge_cluster_key, queue_cluster_key);
    let edges = edges
        .owns(watches.api::<Deployment>(), watches.managed())
        .owns(watches.api::<Service>(), watches.managed())
        .owns(watches.api::<Secret>(), watches.managed())
        .watches(
            watches.api::<RelayCluster>(),
            watches.all(),
            on_cluster_change,
        )
        .watches(watches.api::<QueuePool>(), watches.all(), moved);
    let controller_id = ssa::Controller::EdgePool;
    run_controller(controller_id, edges, context, stop, |object, context| {
        Box::pin(node_pool::reconcile_edge(object, context))
    })
    .await;
}

async fn run_delivery_controller(
    watches: &Watches,
    context: &Arc<Context>,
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
            watches.managed(),
            delivery_pool_of,
        )
        .watches(watches.api::<Secret>(), watches.managed(), delivery_pool_of)
        .watches(
            watches.api::<RelayCluster>(),
            watches.all(),
            on_cluster_change,
        )
        .watches(watches.api::<EdgePool>(), watches.all(), named)
        .watches(watches.api::<QueuePool>(), watches.all(), needed);
    let controller_id = ssa::Controller::DeliveryPool;
    run_controller(
        controller_id,
        deliveries,
        context,
        stop,
        |object, context| Box::pin(node_pool::reconcile_delivery(object, context)),
    )
    .await;
}

async fn run_queue_controller(watches: &Watches, context: &Arc<Context>, stop: &CancellationToken) {
    let queues = watches.controller::<QueuePool>();
    let on_cluster_change = same_cluster_mapper(queues.store(), queue_cluster_key, cluster_key);
    let queues = queues
        .owns(watches.api::<Pod>(), watches.managed())
        .owns(watches.api::<Service>(), watches.managed())
        .watches(
            watches.api::<RelayCluster>(),
            watches.all(),
            on_cluster_change,
        )
        .watches(
            watches.api::<PersistentVolumeClaim>(),
            watches.managed(),
            // PersistentVolumeClaims outlive their pool, so they have no owner and are mapped by
            // label.
            |claim: PersistentVolumeClaim| {
                let pool = ObjectRef::new(claim.labels().get(names::POOL)?);
                Some(pool.within(&claim.namespace()?))
            },
        );
    let controller_id = ssa::Controller::QueuePool;
    run_controller(controller_id, queues, context, stop, |object, context| {
        Box::pin(queue_pool::reconcile(object, context))
    })
    .await;
}

/// Returns the DeliveryPool that an object was created for.
fn delivery_pool_of<K: ResourceExt>(object: K) -> Option<ObjectRef<DeliveryPool>> {
    let labels = object.labels();
    let component = labels.get("app.kubernetes.io/component")?;
    let of_delivery = component == Component::Delivery.as_str();
    let pool = ObjectRef::new(labels.get(names::POOL).filter(|_| of_delivery)?);
    Some(pool.within(&object.namespace()?))
}

fn edge_cluster_key(pool: &EdgePool) -> ClusterKey {
    watch_mapping::pool_cluster_key(pool, &pool.spec.cluster_ref)
}

fn queue_cluster_key(pool: &QueuePool) -> ClusterKey {
    watch_mapping::pool_cluster_key(pool, &pool.spec.cluster_ref)
}

fn cluster_key(cluster: &RelayCluster) -> ClusterKey {
    (cluster.namespace().unwrap_or_default(), cluster.name_any())
}

fn cluster_object_ref(cluster: &str, namespace: Option<String>) -> Option<ObjectRef<RelayCluster>> {
    Some(ObjectRef::new(cluster).within(&namespace?))
}

/// Builds APIs and watches for the watched namespace, or for all namespaces.
struct Watches {
    client: Client,
    namespace: Option<String>,
}

impl Watches {
    fn api<K>(&self) -> Api<K>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    {
        match &self.namespace {
            Some(namespace) => Api::namespaced(self.client.clone(), namespace),
            None => Api::all(self.client.clone()),
        }
    }

    fn all(&self) -> watcher::Config {
        watcher::Config::default().timeout(WATCH_SECONDS)
    }

    /// Returns a watch config that selects only objects managed by the operator.
    fn managed(&self) -> watcher::Config {
        let managed = format!("app.kubernetes.io/managed-by={}", names::MANAGED_BY);
        self.all().labels(&managed)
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
            .concurrency(CONCURRENCY)
            .debounce(DEBOUNCE);
        Controller::new(self.api::<K>(), self.all()).with_config(config)
    }
}

/// Reconciles one object.
type Reconcile<K> = fn(Arc<K>, Arc<Context>) -> BoxFuture<'static, Result<Action, Error>>;

/// Runs one controller until shutdown.
async fn run_controller<K>(
    controller_id: ssa::Controller,
    controller: Controller<K>,
    context: &Arc<Context>,
    stop: &CancellationToken,
    reconcile: Reconcile<K>,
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
    let once = move |object: Arc<K>, context: Arc<Context>| async move {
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
    let failed = move |object: Arc<K>, error: &Error, context: Arc<Context>| {
        let key = backoff_key(controller_id, &*object);
        let pause = context.backoff.record_failure(&key, rand::random());
        match error {
            Error::DependencyPending(text) => tracing::info!(object = key, "{text}"),
            error => {
                tracing::warn!(object = key, %error, again_in = ?pause, "reconcile failed")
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
                    tracing::warn!(kind, %error, "cannot watch; it is tried again");
                }
                Err(controller::Error::ObjectNotFound(gone)) if kind == "RelayCluster" => {
                    crate::telemetry::forget_cluster(gone.namespace.as_deref(), &gone.name);
                }
                // Reconcile errors were already logged by the error policy.
                Err(error) => tracing::debug!(kind, %error, "a controller's turn ended"),
                Ok(_) => {}
            }
            std::future::ready(())
        })
        .await;
}

/// Returns an object's backoff key. It includes the controller, because two controllers reconcile
/// RelayClusters and fail independently.
fn backoff_key<K: Resource<DynamicType = ()>>(
    controller_id: ssa::Controller,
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
        let backoff = crate::error::Backoff::default();
        let failing = backoff_key(ssa::Controller::Config, &cluster);
        let first = backoff.record_failure(&failing, 0.5);
        backoff.reset(&backoff_key(ssa::Controller::Cluster, &cluster));
        assert!(backoff.record_failure(&failing, 0.5) > first);
    }
}
