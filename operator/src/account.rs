//! Checks that the cluster of a SubmissionAccount or EventSink exists. Acceptance is decided in
//! `config`, together with all other resources.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::NamespaceResourceScope;
use kube::ResourceExt;
use kube::api::Api;
use kube::runtime::controller::Action;
use resource::{ClusterRef, Condition, EventSink, SubmissionAccount};
use serde_json::json;

use crate::config::resolve_cluster_ref;
use crate::context::ControllerContext;
use crate::crds::KubeResourceKind;
use crate::domain::missing_cluster_conditions;
use crate::error::Error;
use crate::ssa::{self, ControllerId};
use crate::{lookup, namespace_and_name};

/// Requeue interval while the referenced RelayCluster is missing. Creating the RelayCluster does
/// not trigger a reconcile of the resources that reference it.
const MISSING_CLUSTER_REQUEUE_INTERVAL: Duration = Duration::from_secs(30);
/// Requeue interval when there is nothing to do.
const IDLE_REQUEUE_INTERVAL: Duration = Duration::from_secs(600);

/// Updates an account's status if its cluster does not exist.
pub async fn reconcile(
    account: Arc<SubmissionAccount>,
    context: Arc<ControllerContext>,
) -> Result<Action, Error> {
    let before = account.status.clone().unwrap_or_default().conditions;
    report_missing_cluster(&*account, &account.spec.cluster_ref, &before, &context).await
}

/// Updates an EventSink's status if its cluster does not exist.
pub async fn reconcile_event_sink(
    sink: Arc<EventSink>,
    context: Arc<ControllerContext>,
) -> Result<Action, Error> {
    let before = sink.status.clone().unwrap_or_default().conditions;
    report_missing_cluster(&*sink, &sink.spec.cluster_ref, &before, &context).await
}

async fn report_missing_cluster<K: KubeResourceKind<Scope = NamespaceResourceScope>>(
    object: &K,
    reference: &ClusterRef,
    before: &[Condition],
    context: &ControllerContext,
) -> Result<Action, Error> {
    let (cluster_namespace, cluster) = resolve_cluster_ref(reference, object.namespace());
    if lookup::get_relay_cluster(&context.client, &cluster_namespace, &cluster)
        .await?
        .is_some()
    {
        return Ok(Action::requeue(IDLE_REQUEUE_INTERVAL));
    }
    let generation = object.meta().generation;
    let updated = missing_cluster_conditions(before, generation, (&cluster_namespace, &cluster));
    if let Some(conditions) = updated {
        let status = json!({"observedGeneration": generation, "conditions": conditions});
        let (namespace, name) = namespace_and_name(object)?;
        let api: Api<K> = Api::namespaced(context.client.clone(), namespace);
        // Use the config controller's field manager, because it writes the same fields once the
        // cluster exists.
        ssa::apply_status(&api, ControllerId::Config, name, &status).await?;
    }
    Ok(Action::requeue(MISSING_CLUSTER_REQUEUE_INTERVAL))
}
