//! DeliveryPool controller. Applies the objects from `delivery.rs` for each
//! queue that the pool delivers for, which is usually one.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::Deployment;
use kube::ResourceExt;
use kube::runtime::controller::Action;
use resource::{DeliveryPool, EdgePool, RelayCluster};
use serde_json::{Value, json};

use super::autoscaling::{PoolSize, Workload};
use super::{
    PoolObjects, check_spec_and_set_conditions, delivery, files, load_cluster_info,
    report_held_back, rollout, upgrade_order, write_replica_status, write_status,
};
use crate::conditions::{ConditionsBuilder, Reason};
use crate::context::ControllerContext;
use crate::error::Error;
use crate::image::require_architectures;
use crate::names::{self, PoolIdentity};
use crate::namespace_and_name;
use crate::pool::status::OBSERVED_CLUSTER_GENERATION_FIELD;
use crate::pool::{build, cluster_node_image, list_in_cluster, rejection};
use crate::queue_pool::orphans;
use crate::ssa::{self, ControllerId};

/// Reconciles one DeliveryPool.
pub async fn reconcile_delivery_pool(
    pool: Arc<DeliveryPool>,
    context: Arc<ControllerContext>,
) -> Result<Action, Error> {
    let (namespace, _) = namespace_and_name(&*pool)?;
    let name = delivery::pool_identity(&pool, namespace);
    let before = pool.status.clone().unwrap_or_default();
    let (old, generation) = (&before.conditions, pool.metadata.generation);
    let mut conditions = ConditionsBuilder::new(old, generation, Timestamp::now());
    // Start from the previous status, because server-side apply removes omitted fields.
    let mut state = json!(before);
    let outcome = apply_pool(&context, &pool, &name, &mut state, &mut conditions).await;
    let refused =
        rejection::report_rejection(&context, &*pool, old, outcome, &mut conditions).await?;
    conditions.derive_summary_conditions();
    state["selector"] = json!(name.pod_selector_string());
    let (controller, conditions) = (
        ControllerId::DeliveryPool,
        conditions.finish(&["Ready", "Accepted"]),
    );
    let action =
        write_status::<DeliveryPool>(&context, controller, &name, generation, state, conditions)
            .await?;
    refused.map_or(Ok(action), Err)
}

/// Applies a delivery pool's objects if its cluster exists, and records the result in `state` and
/// `conditions`.
async fn apply_pool(
    context: &ControllerContext,
    pool: &DeliveryPool,
    name: &PoolIdentity,
    state: &mut Value,
    conditions: &mut ConditionsBuilder<'_>,
) -> Result<(), Error> {
    let namespace = &name.namespace;
    // A queue whose volumes are deleted with it must drain first, so the delivery nodes may need to
    // outlive their pool.
    let owners = if orphans::must_drain_queue(context, namespace, &name.cluster).await? {
        json!([])
    } else {
        ssa::owner_references(pool)
    };
    let Some(cluster_info) = load_cluster_info(context, name, &owners, conditions).await? else {
        return Ok(());
    };
    state[OBSERVED_CLUSTER_GENERATION_FIELD] = json!(cluster_info.cluster.metadata.generation);
    if !check_spec_and_set_conditions(
        resource::encode::validate_delivery_pool(namespace, &pool.spec).err(),
        conditions,
    ) {
        return super::renew_certificate_only(context, name, &owners, &cluster_info.cluster).await;
    }
    let edges = list_in_cluster(context, namespace, |edge: &EdgePool| {
        edge.spec.cluster_ref.name == name.cluster
    });
    let running = super::find_pool_object::<Deployment>(context, name).await?;
    let declared = (pool.spec.replicas, pool.spec.autoscaling);
    let size = PoolSize::choose(
        context,
        name,
        declared,
        Workload::Delivery,
        running.as_ref(),
    );
    let size = size.await?;
    let nodes = DeliveryNodeSettings {
        pool,
        replicas: size.replicas,
        owners,
        cluster: &cluster_info.cluster,
        edges: &edges.await?,
        window_closed: cluster_info.window_closed.is_some(),
    };
    let image = &cluster_info.image.image;
    let deployment = nodes
        .apply_objects_for_queue(context, name, image, &cluster_info.queue_address)
        .await?;
    write_replica_status(&deployment, size.replicas, state, conditions);
    size.report(context, pool, state).await;
    report_held_back(&cluster_info, &deployment, state, conditions);
    super::report_pod_startup_problems(context, name, &deployment, conditions).await?;
    let wanted = cluster_node_image(&cluster_info.cluster, &context.node_image);
    for queue in &cluster_info.other_queues {
        let other = orphans::extra_delivery_pool(name, &queue.name_any());
        let image = upgrade_order::choose_image(context, &other, queue, &wanted)
            .await?
            .image;
        let address = names::queue_service_address(&queue.name_any(), namespace);
        nodes
            .apply_objects_for_queue(context, &other, &image, &address)
            .await?;
        let text = format!(
            "this pool's nodes are delivering the remaining mail of a QueuePool that is being \
             deleted; meanwhile, \
             Deployment {} delivers the mail of QueuePool {}",
            other.object_name(),
            queue.name_any()
        );
        conditions.set("Accepted", true, Reason::AsDeclared, text);
    }
    Ok(())
}

/// The settings shared by a delivery pool's nodes across all queues that they deliver for.
struct DeliveryNodeSettings<'a> {
    pool: &'a DeliveryPool,
    replicas: i32,
    owners: Value,
    cluster: &'a RelayCluster,
    edges: &'a [EdgePool],
    window_closed: bool,
}

impl DeliveryNodeSettings<'_> {
    /// Applies the objects of the nodes that deliver for one queue.
    async fn apply_objects_for_queue(
        &self,
        context: &ControllerContext,
        name: &PoolIdentity,
        image: &str,
        queue: &str,
    ) -> Result<Deployment, Error> {
        let (pool, owners) = (self.pool, self.owners.clone());
        let mut deployment =
            delivery::build_deployment(pool, self.cluster, name, image, queue, self.edges);
        deployment["metadata"]["ownerReferences"] = owners.clone();
        let pod = &mut deployment["spec"]["template"]["spec"];
        require_architectures(pod, &context.node_architectures);
        let running = super::find_pool_object::<Deployment>(context, name).await?;
        rollout::defer_pod_restarts(&mut deployment, running.as_ref(), self.window_closed);
        let own = pool.name_any();
        let file = |spec| {
            build::serialize_pool_resource("DeliveryPool", &name.namespace, &own, &json!(spec))
        };
        let objects = PoolObjects {
            controller: ControllerId::DeliveryPool,
            owners,
            replicas: self.replicas,
            listeners: Vec::new(),
            read_access: false,
            deployment,
            files: files::delivery_specs_by_release(&pool.spec)
                .map(file)
                .into(),
        };
        objects.apply(context, name, &self.cluster.spec).await
    }
}
