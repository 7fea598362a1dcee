//! Who is told how far everything is: domains, signing keys, accounts, pools and the cluster itself.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, stream};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kube::api::{Api, ListParams};
use proto::client::ConfigView;
use resource::seal::SEALING_KEY_BYTES;
use resource::{
    Audience, DeliveryPool, DkimKey, Document, EdgePool, RelayCluster, RelayDomain, Requirement,
    SubmissionAccount,
};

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

/// Statuses that are written at once. The API server gives each client a fair share and lets the rest wait.
const MAX_CONCURRENT_WRITES: usize = 16;

/// What is said while signing keys stay at the nodes as they are.
fn no_sealing_key(cluster: &str) -> String {
    format!(
        "there is no Secret {} with a key of {SEALING_KEY_BYTES} octets, so signing keys and passwords stay at the nodes as they are, and \
         new ones do not reach them; a Secret that is not there is made within seconds: delete one that holds no such key",
        names::seal_secret(cluster)
    )
}

/// The pods of a role that are ready and have this queue, by name, and the pool that each is of.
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
    // Others hear of another queue's configuration.
    let address = names::queue_service(queue, namespace);
    let uses_queue = |pod: &Pod| pod.spec.as_ref().and_then(build::queue_of) == Some(&*address);
    let ready = pods.iter().filter(|pod| {
        is_ready(pod) && pod.metadata.deletion_timestamp.is_none() && uses_queue(pod)
    });
    let pool = |pod: &Pod| pod.labels().get(names::POOL).cloned().unwrap_or_default();
    Ok(ready.map(|pod| (pod.name_any(), pool(pod))).collect())
}

/// Writes statuses, several at once: each waits for the API server. Says whether to look again soon.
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

/// Ready pods by name, with their pools.
type Pods = BTreeMap<String, String>;

/// Everything that has a status to be written.
pub struct StatusWriter<'a> {
    /// What every controller has.
    pub context: &'a Context,
    /// The cluster.
    pub cluster: &'a RelayCluster,
    /// Its domains.
    pub domains: &'a [&'a RelayDomain],
    /// Their signing keys.
    pub keys: &'a [&'a DkimKey],
    /// Its accounts.
    pub accounts: &'a [&'a SubmissionAccount],
    /// What smart hosts are logged in to with.
    pub credentials: &'a Credentials,
    /// What is trusted for next hops.
    pub ca_bundles: &'a CaBundles,
    /// Its EventSinks.
    pub sinks: &'a [sinks::Verdict],
    /// What became of all of them.
    pub compiled: &'a Compiled,
    /// Namespaces whose changes are not written.
    pub over_quota: &'a OverQuota,
    /// The QueuePool that it is written to.
    pub queue: &'a str,
}

impl StatusWriter<'_> {
    /// Tells all of them how far they are; says whether nodes are waited for.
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
        let sent = |key: &str, audience: Audience| {
            let outdated = pushed.outdated.get(key).map(ToString::to_string);
            if let Some(text) = self.over_quota.refusal(key).or(outdated) {
                return Ok(DocumentRollout::not_written(Progress::Rejected(text)));
            }
            let revision = pushed.known.revision_of(key);
            let revision = revision.ok_or_else(|| "the queue does not hold it".to_owned())?;
            let progress = nodes.progress(key, revision, audience);
            Ok(DocumentRollout { revision, progress })
        };
        let mut waits = self.domains(|key| sent(key, Audience::All)).await;
        waits |= self
            .accounts(|key| {
                // Of one whose Secret was never read nobody has anything.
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
        // While a domain is on its way, which takes milliseconds, pools have no news.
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
        let progress = own.map_or_else(Progress::Waits, |sent| sent.progress);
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

    /// Tells each pool whether its nodes have the cluster's document; says whether nodes are waited for.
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

    /// Tells every domain what was answered, or how far its document is; says whether nodes are waited for.
    async fn domains(&self, sent: impl Fn(&str) -> Result<DocumentRollout, String>) -> bool {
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

    /// Tells every sink the same.
    async fn sinks(&self, sent: impl Fn(&str) -> Result<DocumentRollout, String>) -> bool {
        let mut writes = Vec::new();
        for verdict in self.sinks {
            writes.push(sinks::write_status(self.context, verdict, &sent));
        }
        write_concurrently(writes).await
    }

    /// Tells every account the same.
    async fn accounts(
        &self,
        sent: impl Fn(&str) -> Option<Result<DocumentRollout, String>>,
    ) -> bool {
        let accounts = self.accounts.iter().zip(&self.compiled.accounts);
        let accounts = accounts.map(|(account, verdict)| {
            let sent = verdict.document.as_deref().and_then(&sent);
            async move {
                status::write_account_status(self.context, account, verdict, sent.as_ref()).await
            }
        });
        write_concurrently(accounts.collect()).await
    }

    /// What is wrong with the Secrets of these logins and CA bundles; `None`: there are none.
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
            // A pool may name one since it was looked at.
            let found = self.credentials.get(&name)?;
            found.fault().map(str::to_owned)
        };
        let mut faults: BTreeSet<String> = named.filter_map(fault).collect();
        let bundles = bundles.iter().filter_map(|name| self.ca_bundles.get(name));
        faults.extend(bundles.filter_map(|found| found.fault().map(str::to_owned)));
        let faults: Vec<String> = faults.into_iter().collect();
        Some(match faults.is_empty() {
            true => Ok(()),
            false => Err(faults.join("; ")),
        })
    }

    /// The queue does not take it, and this is why. `written` are the documents that it took last.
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
                Err(text.to_owned())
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
