//! A QueuePool whose volumes would go with it stays while mail is left in them, or may still come: while nodes at the edge run. Those are
//! told to end, and delivery nodes go on ([`super::leftover`]).
//!
//! Its volumes go when it is let go, and only by this: no owner reference of theirs would ask whether they are empty, or hear of
//! a `whenDeleted` that changed since.
//!
//! It is let go when the queue says that it is empty, when its volumes are to stay after all (`whenDeleted: Retain`), when a person says
//! that its mail may go (annotation `postroad.dev/force-forget`), and when the whole namespace goes: that is such a word too.

use std::time::Duration;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Namespace, PersistentVolumeClaim, Pod};
use kube::ResourceExt;
use kube::api::{Api, ListParams, Patch, PatchParams};
use proto::client::{AdminClient, Summary};
use resource::{QueuePool, Retention};
use serde_json::json;

use super::ended::has_ended;
use super::expiry::ExpiryScans;
use super::{leftover, observe};
use crate::context::Context;
use crate::deletion::delete;
use crate::error::Error;
use crate::names::{self, Component, PoolName};
use crate::pki;
use crate::pool::build::queue_of;
use crate::pool::list_in_cluster;

/// The finalizer.
const NAME: &str = "postroad.dev/mail-is-left";
/// The API server's own: all that belongs to the pool goes before it. Its nodes would go with the mail.
const FOREGROUND: &str = "foregroundDeletion";
/// A queue that does not answer by then is asked at the next look: its nodes may have to be made anew before.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(4);

/// What holds a pool that is on its way out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeletionState {
    /// It is not on its way out.
    NotDeleting,
    /// Nothing: it goes.
    Released,
    /// This, for people.
    By(String),
}

/// The pool's volumes go with it.
pub fn would_lose_mail(pool: &QueuePool) -> bool {
    pool.spec.storage.when_deleted == Retention::Delete
}

/// Puts the finalizer on, or takes it away; says what holds a pool that is on its way out.
pub async fn reconcile_finalizer(
    context: &Context,
    pool: &QueuePool,
) -> Result<DeletionState, Error> {
    let (namespace, _) = crate::namespace_and_name(pool)?;
    let has = pool.finalizers().iter().any(|one| one == NAME);
    if pool.metadata.deletion_timestamp.is_none() {
        if has != would_lose_mail(pool) {
            write(context, pool, &finalizers(pool, !has)).await?;
        }
        return Ok(DeletionState::NotDeleting);
    }
    if !has {
        return Ok(DeletionState::Released);
    }
    let namespaces: Api<Namespace> = Api::all(context.client.clone());
    let home = namespaces.get_opt(namespace).await?;
    let going = home.is_none_or(|home| home.metadata.deletion_timestamp.is_some());
    if going {
        return remove_finalizer(context, pool).await;
    }
    let name = super::build::name(pool, namespace);
    if !would_lose_mail(pool) {
        return remove_finalizer(context, pool).await;
    }
    if pool.annotations().contains_key(names::FORCE_FORGET) {
        return release(context, pool, &name).await;
    }
    let stays = finalizers(pool, true);
    if stays.len() < pool.finalizers().len() {
        write(context, pool, &stays).await?;
    }
    Ok(DeletionState::By("the queue was not asked yet".into()))
}

/// Those that a pool should have: ours or not, and others as they are.
fn finalizers(pool: &QueuePool, ours: bool) -> Vec<String> {
    let going = pool.metadata.deletion_timestamp.is_some();
    let others = pool.finalizers().iter();
    let others = others.filter(|one| *one != NAME && !(ours && going && *one == FOREGROUND));
    let own = ours.then(|| NAME.to_owned());
    others.cloned().chain(own).collect()
}

/// Takes the volumes away, then lets the pool go. A volume stays until the pod that uses it has ended, which goes with the pool.
async fn release(
    context: &Context,
    pool: &QueuePool,
    name: &PoolName,
) -> Result<DeletionState, Error> {
    let claims = claims(context, name);
    let selected = ListParams::default().labels(&name.selector_text());
    for claim in claims.list(&selected).await?.items {
        delete(&claims, &claim.name_any()).await?;
    }
    remove_finalizer(context, pool).await
}

/// Lets the pool go. The volumes are as they are; what stayed for its mail goes a moment later ([`leftover`]).
async fn remove_finalizer(context: &Context, pool: &QueuePool) -> Result<DeletionState, Error> {
    write(context, pool, &finalizers(pool, false)).await?;
    Ok(DeletionState::Released)
}

fn claims(context: &Context, name: &PoolName) -> Api<PersistentVolumeClaim> {
    Api::namespaced(context.client.clone(), &name.namespace)
}

/// What holds a pool that is on its way out and would take its mail with it. Asks for nothing that may be gone already, like the
/// RelayCluster.
pub async fn advance_deletion(
    context: &Context,
    pool: &QueuePool,
    name: &PoolName,
) -> Result<DeletionState, Error> {
    let selected = ListParams::default().labels(&name.selector_text());
    if claims(context, name)
        .list(&selected)
        .await?
        .items
        .is_empty()
    {
        // It never had a volume.
        return release(context, pool, name).await;
    }
    if let Some(text) = stop_edges(context, name).await? {
        return Ok(DeletionState::By(text));
    }
    let pods: Api<Pod> = Api::namespaced(context.client.clone(), &name.namespace);
    if !observe::any_running(&pods.list(&selected).await?.items) {
        return Ok(DeletionState::By(
            "no queue node runs that would say whether mail is left".into(),
        ));
    }
    let ca = match pki::find_ca(&context.client, &name.namespace, &name.cluster).await {
        Ok(Some(ca)) => ca,
        Ok(None) => {
            return Ok(blocked_by_unknown_state(&format!(
                "the CA of {} is gone",
                name.cluster
            )));
        }
        Err(error @ Error::BadCa(_)) => return Ok(blocked_by_unknown_state(&error.to_string())),
        Err(error) => return Err(error),
    };
    let address = names::queue_service(&name.pool, &name.namespace);
    let queue = match context.queue(&name.namespace, &name.cluster, &address, &ca) {
        Ok(queue) => queue,
        Err(error) => return Ok(blocked_by_unknown_state(&error.to_string())),
    };
    release_if_empty(context, pool, name, &queue.admin()).await
}

/// Nobody is to accept mail into a queue that is to go: the nodes at the edge go to the cluster's next queue, which their own controller
/// does, or are told to end where there is none. Says who accepts mail into this one still.
async fn stop_edges(context: &Context, name: &PoolName) -> Result<Option<String>, Error> {
    let next = list_in_cluster(context, &name.namespace, |pool: &QueuePool| {
        pool.spec.cluster_ref.name == name.cluster
    });
    let next = next.await?.first().map(ResourceExt::name_any);
    let edge = PoolName {
        component: Component::Edge,
        ..name.clone()
    };
    let edges = ListParams::default().labels(&edge.cluster_selector());
    let api: Api<Deployment> = Api::namespaced(context.client.clone(), &name.namespace);
    let deployments = api.list(&edges).await?.items;
    if next.is_none() {
        for deployment in deployments.iter().filter(|one| replicas(one) > 0) {
            scale_to_zero(&api, &deployment.name_any()).await?;
        }
    }
    let pods: Api<Pod> = Api::namespaced(context.client.clone(), &name.namespace);
    let pods = pods.list(&edges).await?.items;
    let queue = names::queue_service(&name.pool, &name.namespace);
    let left = count_accepting_edges(&queue, &deployments, &pods);
    Ok((left > 0).then(|| match next {
        None => format!(
            "{left} nodes at the edge still accept mail for this queue, and are told to end"
        ),
        Some(next) => format!(
            "{left} nodes at the edge still accept mail for this queue, until others take their place that accept it for the QueuePool {next}"
        ),
    }))
}

/// Ends the nodes of a Deployment, which may be gone already.
async fn scale_to_zero(deployments: &Api<Deployment>, name: &str) -> Result<(), Error> {
    let none = json!({"spec": {"replicas": 0}});
    let (merge, none) = (PatchParams::default(), Patch::Merge(&none));
    match deployments.patch(name, &merge, &none).await {
        Ok(_) => Ok(()),
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        Err(error) => Err(error.into()),
    }
}

fn replicas(deployment: &Deployment) -> usize {
    let declared = deployment.spec.as_ref().and_then(|spec| spec.replicas);
    usize::try_from(declared.unwrap_or(1)).unwrap_or_default()
}

/// How many nodes at the edge accept mail into this queue, or will when they start: one that is being made anew has no pod for a moment.
fn count_accepting_edges(queue: &str, deployments: &[Deployment], pods: &[Pod]) -> usize {
    let pods = pods.iter().filter(|pod| !has_ended(pod));
    let using_queue = pods.filter(|pod| pod.spec.as_ref().and_then(queue_of) == Some(queue));
    let declared = deployments.iter().filter(|one| {
        let spec = one.spec.as_ref();
        spec.and_then(|spec| queue_of(spec.template.spec.as_ref()?)) == Some(queue)
    });
    using_queue.count().max(declared.map(replicas).sum())
}

/// Lets a pool go whose queue is empty; says what holds it else.
async fn release_if_empty(
    context: &Context,
    pool: &QueuePool,
    name: &PoolName,
    admin: &AdminClient,
) -> Result<DeletionState, Error> {
    let left = match tokio::time::timeout(QUEUE_TIMEOUT, admin.summary(1)).await {
        Ok(Ok(left)) => left,
        Ok(Err(error)) => return Ok(blocked_by_unknown_state(&error.to_string())),
        Err(_) => {
            return Ok(blocked_by_unknown_state(&format!(
                "no answer for {} s",
                QUEUE_TIMEOUT.as_secs()
            )));
        }
    };
    if left.messages == 0 {
        return release(context, pool, name).await;
    }
    let place = format!("{}/{}", name.namespace, name.pool);
    let holds = context
        .cache::<ExpiryScans>()
        .scan_if_due(&place, admin, left.cluster_time_ms)
        .await;
    if let Err(error) = holds {
        tracing::warn!(pool = name.pool, %error, "mail that may expire soon could not be held; it is tried again");
    }
    let deliver = leftover::delivery_nodes(context, name).await?;
    Ok(DeletionState::By(mail_left_message(&left, deliver)))
}

fn blocked_by_unknown_state(reason: &str) -> DeletionState {
    DeletionState::By(format!(
        "the queue does not say whether it is empty: {reason}; {}",
        override_advice()
    ))
}

fn override_advice() -> String {
    format!(
        "write storage.whenDeleted: Retain to keep its volumes, or annotate this pool with {}=true to lose its mail",
        names::FORCE_FORGET
    )
}

/// What people are told while mail is left.
fn mail_left_message(left: &Summary, deliver: i32) -> String {
    let (messages, held) = (left.messages, left.held);
    let senders = match deliver {
        0 => "no delivery node sends them".to_owned(),
        nodes => format!("{nodes} delivery nodes send them"),
    };
    let mut text = format!(
        "mail is in the queue, and its volumes would go with it: {messages} messages; {senders}"
    );
    if held > 0 {
        text += &format!(
            "; {held} are held, because they would have expired undelivered or a person held them, and wait until they are released"
        );
    }
    format!(
        "{text}; wait until all is delivered, or {}",
        override_advice()
    )
}

async fn write(context: &Context, pool: &QueuePool, finalizers: &[String]) -> Result<(), Error> {
    let (namespace, name) = crate::namespace_and_name(pool)?;
    // Only as it was read: somebody else's finalizer is not lost.
    let version = pool.resource_version();
    let patch = json!({"metadata": {"finalizers": finalizers, "resourceVersion": version}});
    let api: Api<QueuePool> = Api::namespaced(context.client.clone(), namespace);
    match api
        .patch(name, &PatchParams::default(), &Patch::Merge(&patch))
        .await
    {
        Ok(_) => Ok(()),
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        Err(kube::Error::Api(status)) if status.code == 409 => Err(Error::NotYet(
            "somebody else wrote the QueuePool meanwhile".into(),
        )),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool(going: bool, finalizers: &[&str]) -> QueuePool {
        let spec = json!({"clusterRef": {"name": "a"}, "storage": {"whenDeleted": "Delete"}});
        let mut pool = QueuePool::new("main", serde_json::from_value(spec).expect("a good spec"));
        pool.metadata.finalizers = Some(finalizers.iter().map(|one| (*one).to_owned()).collect());
        let now = serde_json::from_value(json!("2026-01-01T00:00:00Z")).expect("a time");
        pool.metadata.deletion_timestamp = going.then_some(now);
        pool
    }

    /// `kubectl delete --cascade=foreground` took the nodes away before the pool that waited for its mail.
    #[test]
    fn foreground_deletion_waits_for_the_mail() {
        let other = "example.com/other";
        let kept = finalizers(&pool(true, &[NAME, FOREGROUND, other]), true);
        assert_eq!(kept, [other, NAME]);
        // When it goes, it goes as it was asked to.
        let gone = finalizers(&pool(true, &[NAME, FOREGROUND, other]), false);
        assert_eq!(gone, [FOREGROUND, other]);
        assert_eq!(finalizers(&pool(false, &[other]), true), [other, NAME]);
    }

    /// Another QueuePool was there, and the volumes went while edges still answered 250 for mail into them.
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
        let mut left = Summary {
            messages: 7,
            ..Summary::default()
        };
        let text = mail_left_message(&left, 2);
        assert!(
            text.contains("7 messages; 2 delivery nodes send them"),
            "{text}"
        );
        assert!(
            text.contains("whenDeleted: Retain") && text.contains("force-forget=true"),
            "{text}"
        );
        assert!(!text.contains("expired"), "{text}");
        left.held = 3;
        let text = mail_left_message(&left, 0);
        assert!(text.contains("no delivery node sends them"), "{text}");
        assert!(
            text.contains("3 are held, because they would have expired undelivered"),
            "{text}"
        );
    }
}
