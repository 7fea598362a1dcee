//! Controllers for edge and delivery pools, whose diskless nodes run as Deployments and drain on
//! shutdown.
//!
//! The two differ in arguments, ports and Services (`edge.rs`, `delivery.rs`). This
//! module has the shared reconcile steps, and `pool/build.rs` has the shared objects.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::ResourceExt;
use kube::api::{Api, ListParams};
use kube::runtime::controller::Action;
use resource::encode::FieldError;
use resource::{Condition, EdgePool, Listener, QueuePool, RelayCluster, RelayClusterSpec};
use serde_json::{Value, json};

use crate::conditions::{ConditionsBuilder, Reason, find, has_message, is_true};
use crate::context::ControllerContext;
use crate::deletion::delete_own;
use crate::error::Error;
use crate::image::require_architectures;
use crate::lookup;
use crate::names::{self, PoolIdentity};
use crate::namespace_and_name;
use crate::network;
use crate::pki;
use crate::pool::maintenance::MaintenanceSchedule;
use crate::pool::status::{self, OBSERVED_CLUSTER_GENERATION_FIELD};
use crate::pool::{build, cluster_node_image, rejection, renew_node_certificate, startup};
use crate::queue_pool::orphans;
use crate::ssa::{self, ControllerId};
use autoscaling::{PoolSize, Workload};
use rollout::write_replica_status;
use upgrade_order::ImageChoice;

pub use deliveries::reconcile_delivery_pool;

mod allowed_sources;
mod autoscaling;
mod balancer;
mod cert_manager;
mod certificates;
mod client_address;
mod deliveries;
pub mod delivery;
pub mod edge;
mod files;
mod logins;
mod rollout;
#[cfg(test)]
pub mod tests;
mod upgrade_order;

/// Default requeue interval, also used for a pool that is blocked until its spec changes.
const RESYNC_INTERVAL: Duration = Duration::from_secs(300);
/// Poll interval for a missing Secret. Users' Secrets are not watched.
const SECRET_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Poll interval while a listener admits other sources than its own. Nodes and network plugins
/// need a moment to apply a change.
const SOURCES_POLL_INTERVAL: Duration = Duration::from_secs(15);
/// Poll interval while a pool waits for a maintenance window.
const MAINTENANCE_WINDOW_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Poll interval for the pods of a pool that is not ready. Pods are not watched.
const POD_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Requeue interval while waiting for another controller.
const WAITING_REQUEUE_INTERVAL: Duration = Duration::from_secs(2);

/// What an edge or delivery pool needs from its RelayCluster: the image, the queue address and the
/// maintenance window state.
struct ClusterInfo {
    cluster: RelayCluster,
    image: ImageChoice,
    /// The status message if restarts must wait for a maintenance window, or `None` if they are
    /// allowed.
    window_closed: Option<String>,
    queue_address: String,
    /// Other queues, for which a delivery pool temporarily runs extra nodes.
    other_queues: Vec<QueuePool>,
}

/// Reconciles one EdgePool.
pub async fn reconcile_edge_pool(
    pool: Arc<EdgePool>,
    context: Arc<ControllerContext>,
) -> Result<Action, Error> {
    let (namespace, _) = namespace_and_name(&*pool)?;
    let name = edge::pool_identity(&pool, namespace);
    let before = pool.status.clone().unwrap_or_default();
    let (old, generation) = (&before.conditions, pool.metadata.generation);
    let mut conditions = ConditionsBuilder::new(old, generation, Timestamp::now());
    let running = find_pool_object::<Deployment>(&context, &name).await?;
    let missing = client_address::UnsetAddressPolicy::detect(running.as_ref(), &before);
    let service = find_pool_object::<Service>(&context, &name).await?;
    let source = client_address::ClientAddressSource::resolve(&pool.spec, missing);
    let clients = SmtpClientTrustSettings {
        source: source.adjust_for_load_balancer(&pool.spec, service.as_ref()),
        service,
        missing,
        auth: logins::UnsetAuthPolicy::detect(running.as_ref(), &before),
        deployment: running,
    };
    // Warn about old images only if the image is not the operator's default, which is known to
    // support `clientAddress`.
    let image = clients
        .deployment
        .as_ref()
        .and_then(upgrade_order::deployment_image);
    let image = image.filter(|image| *image != context.node_image);
    if let Some(text) = clients.source.set_condition(image, &mut conditions) {
        warn_once(&context, &*pool, old, clients.source.event_reason(), text).await;
    }
    clients.auth.set_condition(&pool.spec, &mut conditions);
    // Start from the previous status, because server-side apply removes omitted fields.
    let mut state = json!(before);
    let outcome = apply_edge_pool(&context, &pool, &name, clients, &mut state, &mut conditions);
    let outcome = outcome.await;
    let refused =
        rejection::report_rejection(&context, &*pool, old, outcome, &mut conditions).await?;
    conditions.derive_summary_conditions();
    state["selector"] = json!(name.pod_selector_string());
    let known = [
        "Ready",
        "Accepted",
        "CertificatesReady",
        client_address::SOURCE_ADDRESS_CONDITION_TYPE,
        logins::LOGIN_REQUIRED_CONDITION_TYPE,
    ];
    let (controller, conditions) = (ControllerId::EdgePool, conditions.finish(&known));
    let action =
        write_status::<EdgePool>(&context, controller, &name, generation, state, conditions)
            .await?;
    refused.map_or(Ok(action), Err)
}

/// An edge pool's client address and login settings, with the objects they were derived from.
struct SmtpClientTrustSettings {
    source: client_address::ClientAddressSource,
    missing: client_address::UnsetAddressPolicy,
    auth: logins::UnsetAuthPolicy,
    /// The pool's Deployment, if there is one.
    deployment: Option<Deployment>,
    /// The pool's Service, if there is one.
    service: Option<Service>,
}

/// Returns the pool's object of kind `K`, if the operator has created it.
async fn find_pool_object<K>(
    context: &ControllerContext,
    name: &PoolIdentity,
) -> Result<Option<K>, Error>
where
    K: kube::Resource<DynamicType = (), Scope = k8s_openapi::NamespaceResourceScope>
        + Clone
        + serde::de::DeserializeOwned
        + std::fmt::Debug,
{
    let api: Api<K> = Api::namespaced(context.client.clone(), &name.namespace);
    let selected = ListParams::default().labels(&name.pod_selector_string());
    let found = api.list(&selected).await?.items;
    Ok(found
        .into_iter()
        .find(|one| one.name_any() == name.object_name()))
}

/// Publishes a warning event, unless an existing condition already has the same message.
async fn warn_once<K>(
    context: &ControllerContext,
    object: &K,
    before: &[Condition],
    reason: &str,
    text: String,
) where
    K: kube::Resource<DynamicType = ()>,
{
    if before.iter().all(|old| !has_message(old, &text)) {
        context.publish_warning_event(object, reason, text).await;
    }
}

/// Applies an edge pool's objects if its cluster exists, and records the result in `state` and
/// `conditions`.
async fn apply_edge_pool(
    context: &ControllerContext,
    pool: &EdgePool,
    name: &PoolIdentity,
    clients: SmtpClientTrustSettings,
    state: &mut Value,
    conditions: &mut ConditionsBuilder<'_>,
) -> Result<(), Error> {
    let (namespace, own) = (&name.namespace, &name.pool);
    let owners = ssa::owner_references(pool);
    let Some(home) = load_cluster_info(context, name, &owners, conditions).await? else {
        return Ok(());
    };
    state[OBSERVED_CLUSTER_GENERATION_FIELD] = json!(home.cluster.metadata.generation);
    let faults = resource::encode::validate_edge_pool(&pool.spec).err();
    let faults = faults.or_else(|| allowed_sources::validate(&pool.spec, &home.cluster.spec));
    if !check_spec_and_set_conditions(faults, conditions) {
        return renew_certificate_only(context, name, &owners, &home.cluster).await;
    }
    let running = clients.deployment.as_ref();
    let resolved =
        match certificates::resolve_certificates(context, pool, &home.cluster, name, running).await
        {
            Ok(resolved) => resolved,
            Err(error) => {
                renew_certificate_only(context, name, &owners, &home.cluster).await?;
                return Err(error);
            }
        };
    let pool = &resolved.pool;
    let declared = (pool.spec.replicas, pool.spec.autoscaling);
    let sessions_max = pool.spec.limits.connections;
    let workload = Workload::Edge { sessions_max };
    let size = PoolSize::choose(context, name, declared, workload, running).await?;
    let image = &home.image;
    let mut deployment =
        edge::build_deployment(pool, &home.cluster, name, &image.image, &home.queue_address);
    clients.source.apply_to_deployment(
        &pool.spec,
        clients.missing,
        clients.deployment.as_ref(),
        image.wait_reason.is_some(),
        &mut deployment,
    );
    clients.auth.annotate_deployment(&mut deployment);
    let pod = &mut deployment["spec"]["template"]["spec"];
    require_architectures(pod, &context.node_architectures);
    let closed = home.window_closed.is_some();
    rollout::defer_pod_restarts(&mut deployment, clients.deployment.as_ref(), closed);
    let file = |spec| build::serialize_pool_resource("EdgePool", namespace, own, &json!(spec));
    let objects = PoolObjects {
        controller: ControllerId::EdgePool,
        owners,
        replicas: size.replicas,
        listeners: pool.spec.listeners.clone(),
        read_access: pool.spec.has_read_access(),
        deployment,
        files: files::edge_specs_by_release(&pool.spec, clients.auth)
            .map(file)
            .into(),
    };
    let deployment = objects.apply(context, name, &home.cluster.spec).await?;
    write_replica_status(&deployment, size.replicas, state, conditions);
    size.report(context, pool, state).await;
    report_held_back(&home, &deployment, state, conditions);
    let services: Api<Service> = Api::namespaced(context.client.clone(), namespace);
    let can_expose = clients.source.trusts_connection_address()
        || all_pods_distrust_connections(context, name).await?;
    let existing = clients.service;
    let exposure = if can_expose {
        edge::ServiceExposure::Now
    } else {
        edge::ServiceExposure::deferred_for(existing.as_ref())
    };
    let wanted = pool.spec.service.type_;
    if exposure.effective_type(wanted) != wanted {
        let text = format!(
            "waiting for old edge pods to be replaced before changing the Service type to \
             {wanted:?}: they would treat the load balancer's IP address as the client's, which \
             could make them an open relay"
        );
        conditions.set("Ready", false, Reason::NotItsTurn, text);
    }
    let mut service = edge::build_service(pool, name, exposure);
    service["spec"]["ipFamilyPolicy"] = edge::ip_family_policy(pool, existing.as_ref());
    // Leave the existing Service unchanged while some nodes still trust the load balancer's
    // address, because new annotations would reconfigure the running balancer.
    let waits = matches!(
        clients.source,
        client_address::ClientAddressSource::Balancer(_)
    ) && exposure == edge::ServiceExposure::Deferred(wanted);
    let service = match existing.filter(|_| waits) {
        Some(unchanged) => {
            let text = "waiting for old edge pods to be replaced before updating the Service: they would \
                 treat the load balancer's IP address as the client's, which could make them an \
                 open relay";
            conditions.set("Ready", false, Reason::NotItsTurn, text);
            unchanged
        }
        None => ssa::apply(&services, ControllerId::EdgePool, &service).await?,
    };
    state["addresses"] = json!(edge::service_addresses(&service));
    let listeners =
        certificates::check_certificate_secrets(context, &resolved, namespace, conditions).await?;
    state["listeners"] = json!(listeners);
    if pool
        .spec
        .listeners
        .iter()
        .any(|one| !one.allowed_sources.is_empty())
    {
        let pods = list_pool_pods(context, name).await?;
        allowed_sources::set_condition(&context.namespace, &pool.spec, &pods, conditions).await;
    }
    report_pod_startup_problems(context, name, &deployment, conditions).await
}

async fn list_pool_pods(
    context: &ControllerContext,
    name: &PoolIdentity,
) -> Result<Vec<Pod>, Error> {
    let pods: Api<Pod> = Api::namespaced(context.client.clone(), &name.namespace);
    let selected = ListParams::default().labels(&name.pod_selector_string());
    Ok(pods.list(&selected).await?.items)
}

/// If the pool is not ready, adds the reasons why its pods cannot start to its conditions.
async fn report_pod_startup_problems(
    context: &ControllerContext,
    name: &PoolIdentity,
    deployment: &Deployment,
    conditions: &mut ConditionsBuilder<'_>,
) -> Result<(), Error> {
    if conditions.is_false("Ready") {
        let pods = list_pool_pods(context, name).await?;
        startup::report_startup_problems(
            rollout::find_startup_problems(deployment, &pods, conditions.now()),
            conditions,
        );
    }
    Ok(())
}

/// Returns whether no pod remains that would mistake a load balancer's address for a client's.
async fn all_pods_distrust_connections(
    context: &ControllerContext,
    name: &PoolIdentity,
) -> Result<bool, Error> {
    let pods = list_pool_pods(context, name).await?;
    Ok(pods
        .iter()
        .all(client_address::distrusts_connection_address))
}

/// Returns whether the spec is valid, and sets the conditions if not. The API server accepts some
/// specs that nodes would fail to start with, so those are not passed on.
fn check_spec_and_set_conditions(
    faults: Option<Vec<FieldError>>,
    conditions: &mut ConditionsBuilder<'_>,
) -> bool {
    let Some(faults) = faults else {
        return true;
    };
    let texts: Vec<String> = faults.iter().map(FieldError::to_string).collect();
    for type_ in ["Accepted", "Ready"] {
        conditions.set(type_, false, Reason::Invalid, texts.join("; "));
    }
    false
}

/// Looks up the pool's cluster and queue. Returns `None` if either is missing or the cluster is
/// paused. Running pods are then left as they are.
async fn load_cluster_info(
    context: &ControllerContext,
    name: &PoolIdentity,
    owners: &Value,
    conditions: &mut ConditionsBuilder<'_>,
) -> Result<Option<ClusterInfo>, Error> {
    let Some(cluster) =
        lookup::get_relay_cluster(&context.client, &name.namespace, &name.cluster).await?
    else {
        let text = format!(
            "RelayCluster {} not found in this namespace; create it or correct clusterRef",
            name.cluster
        );
        conditions.set("Accepted", false, Reason::ClusterNotFound, text.clone());
        conditions.set("Ready", false, Reason::ClusterNotFound, text);
        return Ok(None);
    };
    let queues = orphans::list_queue_pools(context, &name.namespace, &name.cluster).await?;
    let (queue, others) = orphans::select_queues_for_role(name.component, queues);
    let Some(queue) = queue else {
        let text = format!("RelayCluster {} has no QueuePool; create one", name.cluster);
        conditions.set("Accepted", false, Reason::QueuePoolNotFound, text.clone());
        conditions.set("Ready", false, Reason::QueuePoolNotFound, text);
        return Ok(None);
    };
    if cluster.spec.paused {
        renew_certificate_only(context, name, owners, &cluster).await?;
        conditions.set(
            "Accepted",
            false,
            Reason::Paused,
            "the RelayCluster is paused; the operator only renews internal TLS certificates",
        );
        return Ok(None);
    }
    conditions.set(
        "Accepted",
        true,
        Reason::AsDeclared,
        "the referenced RelayCluster exists",
    );
    let image = cluster_node_image(&cluster, &context.node_image);
    Ok(Some(ClusterInfo {
        image: upgrade_order::choose_image(context, name, &queue, &image).await?,
        queue_address: names::queue_service_address(&queue.name_any(), &name.namespace),
        window_closed: MaintenanceSchedule::evaluate(&cluster, Timestamp::now()).closed_reason,
        other_queues: others,
        cluster,
    }))
}

/// Renews the certificate of a pool whose spec is not applied. Otherwise its running nodes would
/// block a CA rotation, and lose access to the queue when the certificate expires.
async fn renew_certificate_only(
    context: &ControllerContext,
    name: &PoolIdentity,
    owners: &Value,
    cluster: &RelayCluster,
) -> Result<(), Error> {
    match pki::find_ca(&context.client, &name.namespace, &name.cluster).await? {
        Some(ca) => renew_node_certificate(context, name, owners, &ca, &cluster.spec, None).await,
        None => Ok(()),
    }
}

/// The objects common to edge and delivery pools.
struct PoolObjects {
    controller: ControllerId,
    owners: Value,
    /// The number of nodes. It replaces the declared one in `deployment`.
    replicas: i32,
    listeners: Vec<Listener>,
    /// The nodes' certificate needs read access.
    read_access: bool,
    deployment: Value,
    /// The contents of the nodes' config files: the pool's resource serialized for each
    /// release, oldest first.
    files: Vec<String>,
}

impl PoolObjects {
    /// Applies all objects, in the order in which pods need them.
    async fn apply(
        mut self,
        context: &ControllerContext,
        name: &PoolIdentity,
        cluster: &RelayClusterSpec,
    ) -> Result<Deployment, Error> {
        let client = &context.client;
        let ca = pki::find_ca(client, &name.namespace, &name.cluster).await?;
        let ca = ca.ok_or_else(|| {
            Error::DependencyPending(format!(
                "waiting for the CA of RelayCluster {} to be created",
                name.cluster
            ))
        })?;
        renew_node_certificate(
            context,
            name,
            &self.owners,
            &ca,
            cluster,
            Some(self.read_access),
        )
        .await?;
        let (owners, wanted) = (&self.owners, cluster.network_policy);
        network::apply(
            context,
            self.controller,
            name,
            owners,
            wanted,
            &self.listeners,
        )
        .await?;
        let files: Api<ConfigMap> = Api::namespaced(client.clone(), &name.namespace);
        let file = build::pool_config_map(name, &self.owners, &self.files);
        ssa::apply(&files, self.controller, &file).await?;
        let budgets: Api<PodDisruptionBudget> = Api::namespaced(client.clone(), &name.namespace);
        match build::disruption_budget(name, &self.owners, self.replicas) {
            Some(budget) => drop(ssa::apply(&budgets, self.controller, &budget).await?),
            None => delete_own(&budgets, &name.object_name()).await?,
        }
        self.deployment["spec"]["replicas"] = json!(self.replicas);
        let deployments: Api<Deployment> = Api::namespaced(client.clone(), &name.namespace);
        Ok(ssa::apply(&deployments, self.controller, &self.deployment).await?)
    }
}

/// Updates the status if the rollout of a declared change is being held back.
fn report_held_back(
    home: &ClusterInfo,
    deployment: &Deployment,
    state: &mut Value,
    conditions: &mut ConditionsBuilder<'_>,
) {
    let paused = deployment.spec.as_ref().and_then(|spec| spec.paused) == Some(true);
    let (reason, text) = match (&home.window_closed, &home.image.wait_reason) {
        (Some(text), turn) if paused || turn.is_some() => (Reason::OutsideMaintenanceWindow, text),
        (_, Some(text)) => (Reason::NotItsTurn, text),
        _ => return,
    };
    conditions.set("Ready", false, reason, text);
    state["updatedReplicas"] = json!(0);
}

async fn write_status<K>(
    context: &ControllerContext,
    controller: ControllerId,
    name: &PoolIdentity,
    generation: Option<i64>,
    mut state: Value,
    conditions: Vec<Condition>,
) -> Result<Action, Error>
where
    K: kube::Resource<DynamicType = (), Scope = k8s_openapi::NamespaceResourceScope>
        + Clone
        + serde::de::DeserializeOwned
        + std::fmt::Debug,
{
    state["observedGeneration"] = json!(generation);
    state["conditions"] = json!(conditions);
    let has_reason = |type_: &str, reason: Reason| {
        find(&conditions, type_).is_some_and(|condition| condition.reason == reason.status_string())
    };
    let pause = match () {
        () if has_reason("Accepted", Reason::Invalid) => RESYNC_INTERVAL,
        () if !has_reason("Accepted", Reason::AsDeclared) => WAITING_REQUEUE_INTERVAL,
        () if has_reason("Ready", Reason::NotItsTurn) => WAITING_REQUEUE_INTERVAL,
        () if has_reason("Ready", Reason::OutsideMaintenanceWindow) => {
            MAINTENANCE_WINDOW_POLL_INTERVAL
        }
        () if !is_true(&conditions, "Ready") => POD_POLL_INTERVAL,
        () if has_reason("CertificatesReady", Reason::CertificateMissing) => SECRET_POLL_INTERVAL,
        () if has_reason(allowed_sources::CONDITION_TYPE, Reason::SourcesNotEnforced) => {
            SOURCES_POLL_INTERVAL
        }
        () => RESYNC_INTERVAL,
    };
    let pause = autoscaling::pause_until_next_sample(&state, pause);
    let api: Api<K> = Api::namespaced(context.client.clone(), &name.namespace);
    status::write(&api, controller, &name.pool, state).await?;
    Ok(Action::requeue(pause))
}
