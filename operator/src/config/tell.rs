//! Writes the config rollout status of domains, DKIM keys, accounts, pools and the cluster.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, stream};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kube::api::{Api, ListParams};
use resource::seal::SEALING_KEY_BYTES;
use resource::{
    Audience, DeliveryPool, DkimKey, Document, EdgePool, RelayCluster, RelayDomain, Requirement,
    SubmissionAccount,
};
use rpc::client::ConfigView;

use super::POLL_INTERVALS;
use super::ca_bundles::{self, CaBundles};
use super::compile::Compiled;
use super::logins::{self, Credentials, NamedLogin, SecretName};
use super::progress::{Nodes, Progress};
use super::push::PushOutcome;
use super::quota::OverQuota;
use super::sinks;
use super::status::{self, DocumentRollout, SecretsStatus};
use crate::conditions::Reason;
use crate::context::Context;
use crate::error::Error;
use crate::names::{self, Component};
use crate::namespace_and_name;
use crate::pool::build;
use crate::pool::list_in_cluster;
use crate::pool::refusal::Refusal;
use crate::queue_pool::is_ready;
use crate::queue_pool::leftover::extra_pool_name;

/// Maximum concurrent status writes. The API server gives each client a fair share and queues the
/// rest.
const MAX_CONCURRENT_WRITES: usize = 16;

/// Returns the status message for a missing sealing key.
fn no_sealing_key(cluster: &str) -> String {
    format!(
        "there is no Secret {} with a key of {SEALING_KEY_BYTES} octets, so signing keys and passwords stay at the nodes as they are, and \
         new ones do not reach them; a Secret that is not there is made within seconds: delete one that holds no such key",
        names::seal_secret(cluster)
    )
}

/// Returns the ready pods of a role that use this queue, with the pool of each.
async fn ready_pods(
    context: &Context,
    cluster: &RelayCluster,
    component: Component,
    queue: &str,
) -> Result<Pods, Error> {
    let (namespace, name) = namespace_and_name(cluster)?;
    let pods: Api<Pod> = Api::namespaced(context.client.clone(), namespace);
    let selected = format!(
        "{}={name},app.kubernetes.io/component={}",
        names::CLUSTER,
        component.as_str()
    );
    let pods = pods
        .list(&ListParams::default().labels(&selected))
        .await?
        .items;
    // Other pods get their config from a different queue.
    let address = names::queue_service(queue, namespace);
    let uses_queue = |pod: &Pod| pod.spec.as_ref().and_then(build::queue_of) == Some(&*address);
    let ready = pods.iter().filter(|pod| {
        is_ready(pod) && pod.metadata.deletion_timestamp.is_none() && uses_queue(pod)
    });
    let pool = |pod: &Pod| pod.labels().get(names::POOL).cloned().unwrap_or_default();
    Ok(ready.map(|pod| (pod.name_any(), pool(pod))).collect())
}

/// Runs status writes concurrently and returns whether to reconcile again soon.
///
/// A failed write does not stop the others. They belong to other tenants, whose DKIM keys do not
/// sign until their status is written.
async fn write_concurrently(writes: Vec<impl Future<Output = Result<bool, Error>>>) -> bool {
    let results = stream::iter(writes).buffer_unordered(MAX_CONCURRENT_WRITES);
    let outcomes: Vec<Result<bool, Error>> = results.collect().await;
    let errors: Vec<&Error> = outcomes
        .iter()
        .filter_map(|one| one.as_ref().err())
        .collect();
    if let Some(error) = errors.first() {
        tracing::warn!(%error, failed = errors.len(), "cannot write the status of some resources");
    }
    outcomes.iter().any(|outcome| match outcome {
        Ok(waits) => *waits,
        Err(error) => Refusal::from_error(error).is_none(),
    })
}

/// The keys of documents that differ from those `written` before, but have the same generation.
///
/// A new password changes a document but not the generation of its resource, so the resource's
/// status alone cannot show that the change is pending.
fn changed(written: Option<&[Document]>, wanted: &[Document]) -> BTreeSet<String> {
    let written = written.into_iter().flatten();
    let bodies: BTreeMap<_, _> = written
        .map(|one| ((&one.key, one.generation), &one.body))
        .collect();
    wanted
        .iter()
        .filter(|one| {
            bodies
                .get(&(&one.key, one.generation))
                .is_some_and(|body| **body != one.body)
        })
        .map(|one| one.key.to_string())
        .collect()
}

/// Maps the name of each ready pod to its pool.
type Pods = BTreeMap<String, String>;

/// Writes the status of all resources of a cluster.
pub struct StatusWriter<'a> {
    /// The shared controller context.
    pub context: &'a Context,
    /// The cluster.
    pub cluster: &'a RelayCluster,
    /// The cluster's domains.
    pub domains: &'a [&'a RelayDomain],
    /// The domains' DKIM keys.
    pub keys: &'a [&'a DkimKey],
    /// The cluster's accounts.
    pub accounts: &'a [&'a SubmissionAccount],
    /// Smart host credentials.
    pub credentials: &'a Credentials,
    /// CA bundles for verifying next hops.
    pub ca_bundles: &'a CaBundles,
    /// The outcome for each EventSink.
    pub sinks: &'a [sinks::Verdict],
    /// The compiled config and the outcome for each resource.
    pub compiled: &'a Compiled,
    /// Namespaces whose changes are not written.
    pub over_quota: &'a OverQuota,
    /// The name of the QueuePool that the config is written to.
    pub queue: &'a str,
}

impl StatusWriter<'_> {
    /// Writes all statuses after a successful push. Returns whether any nodes are pending.
    pub async fn write_pushed(
        &self,
        pushed: &PushOutcome,
        cluster_id: Option<&str>,
    ) -> Result<bool, Error> {
        let ready = |component| ready_pods(self.context, self.cluster, component, self.queue);
        let edge = ready(Component::Edge).await?;
        let delivery = ready(Component::Delivery).await?;
        let names = |pods: &Pods| pods.keys().cloned().collect();
        let nodes = Nodes::new(names(&edge), names(&delivery), pushed.nodes.clone());
        let sent = |key: &str, audience: Audience| -> status::RolloutResult {
            let outdated = pushed.outdated.get(key).map(ToString::to_string);
            if let Some(text) = self.over_quota.refusal(key).or(outdated) {
                return Ok(DocumentRollout::not_written(Progress::Rejected(text)));
            }
            let revision = pushed.known.revision_of(key);
            let revision = revision.ok_or(status::RolloutUnknown::NotInQueue)?;
            let progress = nodes.progress(key, revision, audience);
            Ok(DocumentRollout { revision, progress })
        };
        let mut waits = self.domains(|key| sent(key, Audience::All)).await;
        waits |= self
            .accounts(|key| {
                // No node has an account whose Secret has never been read.
                sent(key, Audience::Edge).ok().map(Ok)
            })
            .await;
        waits |= self.sinks(|key| sent(key, Audience::Delivery)).await;
        let of_keys = self.keys.iter().zip(&self.compiled.keys);
        let of_keys = of_keys.map(|(key, document)| {
            let sent = document
                .as_ref()
                .map(|document| sent(document, Audience::Delivery));
            async move { status::write_key_status(self.context, key, sent.as_ref()).await }
        });
        waits |= write_concurrently(of_keys.collect()).await;
        let (namespace, name) = namespace_and_name(self.cluster)?;
        let key = format!("RelayCluster/{namespace}/{name}");
        // Skip pools while a domain is rolling out. That takes milliseconds and does not change
        // their status.
        if let Some(revision) = pushed.known.revision_of(&key)
            && (!waits || pushed.known.changed.elapsed() > POLL_INTERVALS[0].0)
        {
            let at = |pods: &Pods, pool: &str| {
                let beside = extra_pool_name(pool, self.queue);
                let of_pool = pods.iter();
                let of_pool = of_pool.filter(|(_, its)| **its == *pool || **its == beside);
                nodes.progress_among(of_pool.map(|(pod, _)| pod), &key, revision)
            };
            let view = ConfigView {
                nodes: pushed.nodes.clone(),
                ..ConfigView::default()
            };
            waits |= self
                .pools(&view, |pool| at(&edge, pool), |pool| at(&delivery, pool))
                .await?;
        }
        let own = sent(&key, Audience::All);
        let progress = own.map_or_else(
            |error| Progress::Waits(error.to_string()),
            |sent| sent.progress,
        );
        waits |= matches!(progress, Progress::Waits(_)) && nodes.total() > 0;
        let synced = if self.compiled.lacks_sealing_key {
            Err((Reason::KeyUnreadable, no_sealing_key(name)))
        } else if let Some(node) = pushed.outdated.get(&key) {
            waits = true;
            Err((Reason::Rejected, node.to_string()))
        } else {
            let with = nodes.count_at_revision(pushed.revision);
            Ok((pushed.revision, progress, with, nodes.total()))
        };
        status::write_cluster_status(self.context, self.cluster, cluster_id, synced).await?;
        Ok(waits || self.compiled.lacks_sealing_key)
    }

    /// Writes whether each pool's nodes have the cluster's document. Returns whether any nodes are
    /// pending.
    async fn pools(
        &self,
        view: &ConfigView,
        edge: impl Fn(&str) -> Progress,
        delivery: impl Fn(&str) -> Progress,
    ) -> Result<bool, Error> {
        let (namespace, cluster) = namespace_and_name(self.cluster)?;
        let edges = list_in_cluster(self.context, namespace, |pool: &EdgePool| {
            pool.spec.cluster_ref.name == cluster
        });
        let mut waits = false;
        for pool in edges.await?.iter().filter(|pool| pool.spec.replicas > 0) {
            let before = pool.status.clone().unwrap_or_default().conditions;
            let progress = edge(&pool.name_any());
            waits |=
                status::write_pool_status(self.context, pool, &before, progress, &None).await?;
        }
        let deliveries = list_in_cluster(self.context, namespace, |pool: &DeliveryPool| {
            pool.spec.cluster_ref.name == cluster
        });
        for pool in deliveries
            .await?
            .iter()
            .filter(|pool| pool.spec.replicas > 0)
        {
            let before = pool.status.clone().unwrap_or_default().conditions;
            let needs = Requirement::for_pool(&pool.spec);
            let progress = match needs.map(|one| view.check_setting(&one.field, one.feature_level))
            {
                Some(Err(node)) => Progress::Rejected(node.to_string()),
                _ => delivery(&pool.name_any()),
            };
            let secrets = self.secrets(logins::of_pool(pool), &ca_bundles::of_pool(pool));
            waits |=
                status::write_pool_status(self.context, pool, &before, progress, &secrets).await?;
        }
        Ok(waits)
    }

    /// Writes each domain's rejection or rollout progress. Returns whether any nodes are pending.
    async fn domains(&self, sent: impl Fn(&str) -> status::RolloutResult) -> bool {
        let domains = self.domains.iter().zip(&self.compiled.verdicts);
        let domains = domains.map(|(domain, verdict)| {
            let verdict = verdict.as_ref().map(|key| sent(key));
            async move {
                let verdict = verdict.as_ref().map_err(|refusal| *refusal);
                let secrets =
                    self.secrets(logins::of_domain(domain), &ca_bundles::of_domain(domain));
                status::write_domain_status(self.context, domain, verdict, &secrets).await
            }
        });
        write_concurrently(domains.collect()).await
    }

    /// Writes each EventSink's status. Returns whether any nodes are pending.
    async fn sinks(&self, sent: impl Fn(&str) -> status::RolloutResult) -> bool {
        let mut writes = Vec::new();
        for verdict in self.sinks {
            writes.push(sinks::write_status(self.context, verdict, &sent));
        }
        write_concurrently(writes).await
    }

    /// Writes each account's status. Returns whether any nodes are pending.
    async fn accounts(&self, sent: impl Fn(&str) -> Option<status::RolloutResult>) -> bool {
        let accounts = self.accounts.iter().zip(&self.compiled.accounts);
        let accounts = accounts.map(|(account, verdict)| {
            let sent = verdict.document.as_deref().and_then(&sent);
            async move {
                status::write_account_status(self.context, account, verdict, sent.as_ref()).await
            }
        });
        write_concurrently(accounts.collect()).await
    }

    /// Collects the errors of these login and CA Secrets. Returns `None` if no Secret is
    /// referenced.
    fn secrets<'b>(
        &self,
        named: impl Iterator<Item = NamedLogin<'b>>,
        bundles: &[SecretName],
    ) -> SecretsStatus {
        let mut named = named.peekable();
        if named.peek().is_none() && bundles.is_empty() {
            return None;
        }
        let fault = |(namespace, auth): NamedLogin<'_>| {
            let name = (namespace.to_owned(), auth.secret().to_owned());
            // A pool may have added the reference after the Secrets were read.
            let found = self.credentials.get(&name)?;
            found.fault().map(str::to_owned)
        };
        let mut faults: BTreeSet<String> = named.filter_map(fault).collect();
        let bundles = bundles.iter().filter_map(|name| self.ca_bundles.get(name));
        faults.extend(bundles.filter_map(|found| found.fault().map(str::to_owned)));
        let faults: Vec<String> = faults.into_iter().collect();
        Some(if faults.is_empty() {
            Ok(())
        } else {
            Err(faults.join("; "))
        })
    }

    /// Writes the statuses after a push failed with the error `text`. `written` holds the documents
    /// of the last successful push.
    pub async fn write_push_failed(
        &self,
        text: &str,
        cluster_id: Option<&str>,
        written: Option<&[Document]>,
    ) -> Result<(), Error> {
        let changed = changed(written, &self.compiled.documents);
        let sent = |key: &str| {
            if changed.contains(key) {
                Ok(DocumentRollout::not_written(Progress::Waits(
                    text.to_owned(),
                )))
            } else {
                Err(status::RolloutUnknown::PushFailed(text.to_owned()))
            }
        };
        self.domains(sent).await;
        self.accounts(|key| Some(sent(key))).await;
        self.sinks(sent).await;
        let fault = Err((Reason::QueueUnreachable, text.to_owned()));
        status::write_cluster_status(self.context, self.cluster, cluster_id, fault).await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use kube::core::Status;

    use super::*;
    use crate::config::quota::tests::documents;

    #[tokio::test]
    async fn a_status_that_cannot_be_written_does_not_stop_the_others() {
        for (code, retries_soon) in [(422, false), (500, true)] {
            let written = &AtomicUsize::new(0);
            let write = |n: usize| async move {
                if n == 0 {
                    let status = Status::failure("no", "").with_code(code);
                    return Err(Error::Api(kube::Error::Api(status.boxed())));
                }
                written.fetch_add(1, Ordering::Relaxed);
                Ok(false)
            };
            assert_eq!(
                write_concurrently((0..100).map(write).collect()).await,
                retries_soon
            );
            assert_eq!(written.load(Ordering::Relaxed), 99);
        }
    }

    #[test]
    fn changed_body_with_same_generation_is_pending() {
        let written = documents("shop", 2, 1);
        let mut wanted = written.clone();
        wanted[1].body = "new password".into();
        assert_eq!(
            Vec::from_iter(changed(Some(&written), &wanted)),
            ["RelayDomain/shop/1"]
        );
        assert!(changed(None, &wanted).is_empty());
    }
}
