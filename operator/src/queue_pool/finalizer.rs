//! Blocks the deletion of a QueuePool with `whenDeleted: Delete` while it holds mail or edge nodes
//! can still add some. Edge nodes are stopped, and delivery nodes keep running
//! (`orphans.rs`).
//!
//! Only this module deletes the volumes, when it releases the pool. An owner reference would
//! neither check that they are empty nor follow a changed `whenDeleted`.
//!
//! The pool is released when the queue reports that it is empty, when the volumes are to be kept
//! (`whenDeleted: Retain`), when a user allows the mail to be discarded (annotation
//! `postroad.dev/force-forget`), or when the whole namespace is deleted, which counts as the same
//! permission.

use std::time::Duration;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Namespace, PersistentVolumeClaim, Pod};
use kube::ResourceExt;
use kube::api::{Api, ListParams, Patch, PatchParams};
use resource::{QueuePool, Retention};
use rpc::client::{AdminClient, QueueSummary};
use serde_json::json;

use super::expiry::LastExpiryScanTimes;
use super::termination::pod_has_terminated;
use super::{observe, orphans};
use crate::context::ControllerContext;
use crate::deletion::delete;
use crate::error::Error;
use crate::names::{self, PoolIdentity, PoolRole};
use crate::pki;
use crate::pool::build::queue_address;
use crate::pool::list_in_cluster;

/// The name of the finalizer that blocks a QueuePool's deletion while its volumes hold mail.
const NAME: &str = "postroad.dev/mail-is-left";
/// The API server's finalizer that deletes all dependents before the pool. It would delete the
/// nodes that hold the mail.
const FOREGROUND_FINALIZER: &str = "foregroundDeletion";
/// Timeout for asking the queue whether it still holds mail. On timeout the next reconcile retries,
/// since the nodes may need to be recreated first.
const QUEUE_SUMMARY_TIMEOUT: Duration = Duration::from_secs(4);

/// The deletion state of a pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeletionState {
    /// The pool is not being deleted.
    NotDeleting,
    /// Nothing blocks the deletion.
    Released,
    /// The deletion is blocked, for this human-readable reason.
    By(String),
}

/// Returns whether the pool's volumes are deleted with it.
pub fn would_lose_mail(pool: &QueuePool) -> bool {
    pool.spec.storage.when_deleted == Retention::Delete
}

/// Adds or removes the finalizer, and returns the pool's deletion state.
pub async fn reconcile_finalizer(
    context: &ControllerContext,
    pool: &QueuePool,
) -> Result<DeletionState, Error> {
    let (namespace, _) = crate::namespace_and_name(pool)?;
    let has = pool.finalizers().iter().any(|one| one == NAME);
    if pool.metadata.deletion_timestamp.is_none() {
        if has != would_lose_mail(pool) {
            write_finalizers(context, pool, &desired_finalizers(pool, !has)).await?;
        }
        return Ok(DeletionState::NotDeleting);
    }
    if !has {
        return Ok(DeletionState::Released);
    }
    let namespaces: Api<Namespace> = Api::all(context.client.clone());
    let home = namespaces.get_opt(namespace).await?;
    let is_deleting = home.is_none_or(|home| home.metadata.deletion_timestamp.is_some());
    if is_deleting {
        return remove_finalizer(context, pool).await;
    }
    let name = super::build::queue_pool_identity(pool, namespace);
    if !would_lose_mail(pool) {
        return remove_finalizer(context, pool).await;
    }
    if pool
        .annotations()
        .contains_key(names::DISCARD_MAIL_ANNOTATION)
    {
        return delete_claims_and_release(context, pool, &name).await;
    }
    let stays = desired_finalizers(pool, true);
    if stays.len() < pool.finalizers().len() {
        write_finalizers(context, pool, &stays).await?;
    }
    Ok(DeletionState::By(
        "the queue has not been checked for remaining mail yet".into(),
    ))
}

/// Returns the finalizers that a pool should have. `ours` selects this module's finalizer, and
/// foreign ones are kept.
fn desired_finalizers(pool: &QueuePool, ours: bool) -> Vec<String> {
    let is_deleting = pool.metadata.deletion_timestamp.is_some();
    let others = pool.finalizers().iter();
    let others =
        others.filter(|one| *one != NAME && !(ours && is_deleting && *one == FOREGROUND_FINALIZER));
    let own = ours.then(|| NAME.to_owned());
    others.cloned().chain(own).collect()
}

/// Deletes the pool's volume claims, then removes its finalizer. Each volume remains until its pod,
/// which is deleted with the pool, has exited.
async fn delete_claims_and_release(
    context: &ControllerContext,
    pool: &QueuePool,
    name: &PoolIdentity,
) -> Result<DeletionState, Error> {
    let claims = claims(context, name);
    let selected = ListParams::default().labels(&name.pod_selector_string());
    for claim in claims.list(&selected).await?.items {
        delete(&claims, &claim.name_any()).await?;
    }
    remove_finalizer(context, pool).await
}

/// Removes the finalizer without touching the volumes. Objects kept for the pool's mail are cleaned
/// up shortly afterwards (`orphans.rs`).
async fn remove_finalizer(
    context: &ControllerContext,
    pool: &QueuePool,
) -> Result<DeletionState, Error> {
    write_finalizers(context, pool, &desired_finalizers(pool, false)).await?;
    Ok(DeletionState::Released)
}

fn claims(context: &ControllerContext, name: &PoolIdentity) -> Api<PersistentVolumeClaim> {
    Api::namespaced(context.client.clone(), &name.namespace)
}

/// Advances the deletion of a pool whose mail would be lost with it. Does not depend on objects
/// that may already be gone, such as the RelayCluster.
pub async fn advance_deletion(
    context: &ControllerContext,
    pool: &QueuePool,
    name: &PoolIdentity,
) -> Result<DeletionState, Error> {
    let selected = ListParams::default().labels(&name.pod_selector_string());
    if claims(context, name)
        .list(&selected)
        .await?
        .items
        .is_empty()
    {
        // The pool never had a volume.
        return delete_claims_and_release(context, pool, name).await;
    }
    if let Some(text) = stop_edges(context, name).await? {
        return Ok(DeletionState::By(text));
    }
    let pods: Api<Pod> = Api::namespaced(context.client.clone(), &name.namespace);
    if !observe::any_pod_running(&pods.list(&selected).await?.items) {
        return Ok(DeletionState::By(
            "cannot check for remaining mail because no queue node is running".into(),
        ));
    }
    let ca = match pki::find_ca(&context.client, &name.namespace, &name.cluster).await {
        Ok(Some(ca)) => ca,
        Ok(None) => {
            return Ok(blocked_by_unknown_state(&format!(
                "the CA of RelayCluster {} is missing",
                name.cluster
            )));
        }
        Err(error @ Error::BadCa(_)) => return Ok(blocked_by_unknown_state(&error.to_string())),
        Err(error) => return Err(error),
    };
    let address = names::queue_service_address(&name.pool, &name.namespace);
    let queue = match context.queue_client(&name.namespace, &name.cluster, &address, &ca) {
        Ok(queue) => queue,
        Err(error) => return Ok(blocked_by_unknown_state(&error.to_string())),
    };
    release_if_empty(context, pool, name, &queue.admin_client()).await
}

/// Stops new mail from entering a queue that is being deleted. The edge controller moves edge nodes
/// to the cluster's next queue. If there is none, they are scaled to zero here. Returns a message
/// while any edge node still uses this queue.
async fn stop_edges(
    context: &ControllerContext,
    name: &PoolIdentity,
) -> Result<Option<String>, Error> {
    let next = list_in_cluster(context, &name.namespace, |pool: &QueuePool| {
        pool.spec.cluster_ref.name == name.cluster
    });
    let next = next.await?.first().map(ResourceExt::name_any);
    let edge = PoolIdentity {
        component: PoolRole::Edge,
        ..name.clone()
    };
    let edges = ListParams::default().labels(&edge.role_pods_selector());
    let api: Api<Deployment> = Api::namespaced(context.client.clone(), &name.namespace);
    let deployments = api.list(&edges).await?.items;
    if next.is_none() {
        for deployment in deployments.iter().filter(|one| declared_replicas(one) > 0) {
            scale_to_zero(&api, &deployment.name_any()).await?;
        }
    }
    let pods: Api<Pod> = Api::namespaced(context.client.clone(), &name.namespace);
    let pods = pods.list(&edges).await?.items;
    let queue = names::queue_service_address(&name.pool, &name.namespace);
    let left = count_accepting_edges(&queue, &deployments, &pods);
    Ok((left > 0).then(|| match next {
        None => format!("stopping {left} edge nodes that still accept mail for this queue"),
        Some(next) => format!(
            "{left} edge nodes still accept mail for this queue; waiting \
                 for them to be replaced by nodes that use QueuePool {next}"
        ),
    }))
}

/// Scales a Deployment to zero, ignoring a 404.
async fn scale_to_zero(deployments: &Api<Deployment>, name: &str) -> Result<(), Error> {
    let none = json!({"spec": {"replicas": 0}});
    let (merge, none) = (PatchParams::default(), Patch::Merge(&none));
    match deployments.patch(name, &merge, &none).await {
        Ok(_) => Ok(()),
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        Err(error) => Err(error.into()),
    }
}

fn declared_replicas(deployment: &Deployment) -> usize {
    let declared = deployment.spec.as_ref().and_then(|spec| spec.replicas);
    usize::try_from(declared.unwrap_or(1)).unwrap_or_default()
}

/// Counts the edge nodes that accept mail into this queue, or will once started. A node being
/// recreated briefly has no pod.
fn count_accepting_edges(queue: &str, deployments: &[Deployment], pods: &[Pod]) -> usize {
    let pods = pods.iter().filter(|pod| !pod_has_terminated(pod));
    let using_queue = pods.filter(|pod| pod.spec.as_ref().and_then(queue_address) == Some(queue));
    let declared = deployments.iter().filter(|one| {
        let spec = one.spec.as_ref();
        spec.and_then(|spec| queue_address(spec.template.spec.as_ref()?)) == Some(queue)
    });
    using_queue
        .count()
        .max(declared.map(declared_replicas).sum())
}

/// Deletes the volume claims and removes the pool's finalizer if its queue is empty. Otherwise
/// returns the reason that blocks the deletion.
async fn release_if_empty(
    context: &ControllerContext,
    pool: &QueuePool,
    name: &PoolIdentity,
    admin: &AdminClient,
) -> Result<DeletionState, Error> {
    let left = match tokio::time::timeout(QUEUE_SUMMARY_TIMEOUT, admin.queue_summary(1)).await {
        Ok(Ok(left)) => left,
        Ok(Err(error)) => return Ok(blocked_by_unknown_state(&error.to_string())),
        Err(_) => {
            return Ok(blocked_by_unknown_state(&format!(
                "timed out after {} s",
                QUEUE_SUMMARY_TIMEOUT.as_secs()
            )));
        }
    };
    if left.messages == 0 {
        return delete_claims_and_release(context, pool, name).await;
    }
    let pool_key = format!("{}/{}", name.namespace, name.pool);
    let holds = context
        .cache::<LastExpiryScanTimes>()
        .scan_if_due(&pool_key, admin, left.cluster_time_ms)
        .await;
    if let Err(error) = holds {
        tracing::warn!(pool = name.pool, %error, "failed to put queued mail on hold to prevent \
         its expiry while the QueuePool is being deleted; will retry");
    }
    let delivery_node_count = orphans::count_delivery_nodes(context, name).await?;
    Ok(DeletionState::By(mail_left_message(
        &left,
        delivery_node_count,
    )))
}

fn blocked_by_unknown_state(reason: &str) -> DeletionState {
    DeletionState::By(format!(
        "failed to check whether the queue is empty: {reason}; {}",
        force_deletion_advice()
    ))
}

fn force_deletion_advice() -> String {
    format!(
        "set storage.whenDeleted: Retain to keep the volumes, or annotate this pool with {}=true to discard its mail",
        names::DISCARD_MAIL_ANNOTATION
    )
}

/// Builds the status message for a queue that still holds mail.
fn mail_left_message(left: &QueueSummary, delivery_node_count: i32) -> String {
    let (messages, held) = (left.messages, left.held);
    let senders = match delivery_node_count {
        0 => "no delivery node is available to send them".to_owned(),
        nodes => format!("{nodes} delivery nodes are sending them"),
    };
    let mut text = format!(
        "deletion is blocked because queued mail would be lost with the volumes: {messages} \
         messages remain; {senders}"
    );
    if held > 0 {
        text += &format!(
            "; {held} are on hold (manually, or to prevent expiry) and will not be delivered until released"
        );
    }
    format!(
        "{text}; wait until all mail is delivered, or {}",
        force_deletion_advice()
    )
}

async fn write_finalizers(
    context: &ControllerContext,
    pool: &QueuePool,
    finalizers: &[String],
) -> Result<(), Error> {
    let (namespace, name) = crate::namespace_and_name(pool)?;
    // Include the version that was read, so that another controller's finalizer is not lost.
    let version = pool.resource_version();
    let patch = json!({"metadata": {"finalizers": finalizers, "resourceVersion": version}});
    let api: Api<QueuePool> = Api::namespaced(context.client.clone(), namespace);
    match api
        .patch(name, &PatchParams::default(), &Patch::Merge(&patch))
        .await
    {
        Ok(_) => Ok(()),
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        Err(kube::Error::Api(status)) if status.code == 409 => Err(Error::DependencyPending(
            "the QueuePool was modified concurrently; retrying".into(),
        )),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool_with_finalizers(is_deleting: bool, finalizers: &[&str]) -> QueuePool {
        let spec = json!({"clusterRef": {"name": "a"}, "storage": {"whenDeleted": "Delete"}});
        let mut pool = QueuePool::new("main", serde_json::from_value(spec).expect("a good spec"));
        pool.metadata.finalizers = Some(finalizers.iter().map(|one| (*one).to_owned()).collect());
        let now = serde_json::from_value(json!("2026-01-01T00:00:00Z")).expect("a time");
        pool.metadata.deletion_timestamp = is_deleting.then_some(now);
        pool
    }

    /// `kubectl delete --cascade=foreground` must not delete the nodes while the pool waits for its
    /// mail.
    #[test]
    fn foreground_deletion_waits_for_the_mail() {
        let other = "example.com/other";
        let kept = desired_finalizers(
            &pool_with_finalizers(true, &[NAME, FOREGROUND_FINALIZER, other]),
            true,
        );
        assert_eq!(kept, [other, NAME]);
        // Once the pool is released, foreground deletion proceeds as requested.
        let gone = desired_finalizers(
            &pool_with_finalizers(true, &[NAME, FOREGROUND_FINALIZER, other]),
            false,
        );
        assert_eq!(gone, [FOREGROUND_FINALIZER, other]);
        assert_eq!(
            desired_finalizers(&pool_with_finalizers(false, &[other]), true),
            [other, NAME]
        );
    }

    /// Even if another QueuePool exists, the volumes must stay while edges still accept mail into
    /// them.
    #[test]
    fn deletion_waits_for_edges_that_use_the_queue() {
        let spec = |queue: &str| json!({"containers": [{"name": "postroad", "args": ["edge", "--queue", queue, "--pki", "p"]}]});
        let pod = |queue: &str, phase: &str| -> Pod {
            let pod = json!({"spec": spec(queue), "status": {"phase": phase}});
            serde_json::from_value(pod).expect("a pod")
        };
        let deployment = |queue: &str, replicas: i32| -> Deployment {
            let spec =
                json!({"replicas": replicas, "selector": {}, "template": {"spec": spec(queue)}});
            serde_json::from_value(json!({ "spec": spec })).expect("a Deployment")
        };
        let (a, b) = ("a-queue.mail.svc:7100", "b-queue.mail.svc:7100");
        let pods = [pod(a, "Running"), pod(b, "Running"), pod(a, "Failed")];
        assert_eq!(count_accepting_edges(a, &[deployment(b, 2)], &pods), 1);
        assert_eq!(count_accepting_edges(a, &[deployment(b, 2)], &pods[1..]), 0);
        assert_eq!(
            count_accepting_edges(a, &[deployment(a, 2)], &[]),
            2,
            "they come"
        );
        assert_eq!(count_accepting_edges(a, &[deployment(a, 0)], &[]), 0);
    }

    #[test]
    fn mail_left_message_has_counts_and_advice() {
        let mut left = QueueSummary {
            messages: 7,
            ..QueueSummary::default()
        };
        let text = mail_left_message(&left, 2);
        assert!(
            text.contains("7 messages remain; 2 delivery nodes are sending them"),
            "{text}"
        );
        assert!(
            text.contains("whenDeleted: Retain") && text.contains("force-forget=true"),
            "{text}"
        );
        assert!(!text.contains("expiry"), "{text}");
        left.held = 3;
        let text = mail_left_message(&left, 0);
        assert!(
            text.contains("no delivery node is available to send them"),
            "{text}"
        );
        assert!(
            text.contains("3 are on hold (manually, or to prevent expiry)"),
            "{text}"
        );
    }
}
