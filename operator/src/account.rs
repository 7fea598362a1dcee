//! SubmissionAccount or EventSink: whether its cluster is there. Whether it counts is judged together with all others, in `config`.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::NamespaceResourceScope;
use kube::ResourceExt;
use kube::api::Api;
use kube::runtime::controller::Action;
use resource::{ClusterRef, Condition, EventSink, SubmissionAccount};
use serde_json::json;

use crate::config::resolve_cluster_ref;
use crate::context::Context;
use crate::domain::missing_cluster_conditions;
use crate::error::Error;
use crate::kinds::Kind;
use crate::ssa::{self, Controller};
use crate::{lookup, namespace_and_name};

/// The cluster may come, and nobody tells.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// Nothing is to be done.
const IDLE_INTERVAL: Duration = Duration::from_secs(600);

/// Says of an account when there is no cluster for it.
pub async fn reconcile(
    account: Arc<SubmissionAccount>,
    context: Arc<Context>,
) -> Result<Action, Error> {
    let before = account.status.clone().unwrap_or_default().conditions;
    check(&*account, &account.spec.cluster_ref, &before, &context).await
}

/// The same for a sink.
pub async fn reconcile_sink(sink: Arc<EventSink>, context: Arc<Context>) -> Result<Action, Error> {
    let before = sink.status.clone().unwrap_or_default().conditions;
    check(&*sink, &sink.spec.cluster_ref, &before, &context).await
}

async fn check<K: Kind<Scope = NamespaceResourceScope>>(
    object: &K,
    reference: &ClusterRef,
    before: &[Condition],
    context: &Context,
) -> Result<Action, Error> {
    let (home, cluster) = resolve_cluster_ref(reference, object.namespace());
    if lookup::cluster(&context.client, &home, &cluster)
        .await?
        .is_some()
    {
        return Ok(Action::requeue(IDLE_INTERVAL));
    }
    let generation = object.meta().generation;
    let updated = missing_cluster_conditions(before, generation, (&home, &cluster));
    if let Some(conditions) = updated {
        let status = json!({"observedGeneration": generation, "conditions": conditions});
        let (namespace, name) = namespace_and_name(object)?;
        let api: Api<K> = Api::namespaced(context.client.clone(), namespace);
        // In the name of who judges: it writes the same fields once there is a cluster.
        ssa::apply_status(&api, Controller::Config, name, &status).await?;
    }
    Ok(Action::requeue(RETRY_INTERVAL))
}
