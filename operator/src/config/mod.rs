//! Decides which RelayDomains are accepted, and distributes them to a cluster's nodes.
//!
//! Compilation is level-triggered. Each run validates all domains of a cluster
//! (`compile::validate_domains`) and compiles the accepted ones and their signing keys to
//! documents. It then writes the changed documents to the queue and updates each domain's status. A
//! rejected resource never reaches a node.
//!
//! ```text
//! secrets.rs        reads referenced Secrets when they change
//! logins.rs         extracts the credentials that nodes receive
//! ca_bundles.rs     trusted certificates for next hops
//! issuer.rs         discovers the issuer of ServiceAccount tokens
//! compile.rs        compiles resources to documents (pure)
//! accounts.rs       compiles accounts to documents (pure)
//! sinks.rs          admission, documents and status of EventSinks
//! seal.rs           encrypts private keys for transit
//! push.rs           writes changed documents to the queue
//! quota.rs          limits how much one namespace may declare
//! retire.rs         handles deleted domains that still have queued mail
//! progress.rs       computes which nodes have the config (pure)
//! status_writer.rs  selects the resources whose status is written
//! status.rs         the status of each kind of resource
//! ```

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Namespace;
use kube::ResourceExt;
use kube::api::Api;
use kube::runtime::controller::Action;
use parking_lot::Mutex;
use resource::seal::SealingKey;
use resource::{
    ClusterRef, DeliveryPool, DkimKey, Document, NamespacesFrom, QueuePool, RelayCluster,
    RelayDomain, SubmissionAccount,
};
use tokio::time::Instant;

use crate::conditions::Reason;
use crate::context::Context;
use crate::error::Error;
use crate::index::ResourceIndex;
use crate::names;
use crate::pool::list_in_cluster;
use crate::{namespace_and_name, pki};

mod accounts;
mod ca_bundles;
mod compile;
mod issuer;
mod logins;
mod progress;
mod push;
mod quota;
mod retire;
mod seal;
mod secrets;
mod sinks;
mod status;
mod status_writer;

use compile::{
    AcceptedDomains, CompileInput, CompiledConfig, NamespaceLabels, SealOutcome, SealedKey,
};
use logins::{SecretReader, SecretReferences};
use push::{PushOutcome, StoredConfig};
use quota::OverQuota;
use status_writer::StatusWriter;

/// Interval at which all domains are re-evaluated when nothing changes.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);
/// How long namespace labels are cached.
const LABELS_TTL: Duration = Duration::from_secs(30);
/// Poll intervals while waiting for nodes to acknowledge a change, as (maximum time since the
/// change, interval). Nodes usually need only a moment.
const POLL_INTERVALS: [(Duration, Duration); 2] = [
    (Duration::from_secs(5), Duration::from_millis(100)),
    (Duration::from_secs(60), Duration::from_secs(1)),
];
/// Poll interval for node acknowledgements once the change is older than every entry of
/// `POLL_INTERVALS`.
const SLOW_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Cache of each cluster's stored config, and of namespace labels.
#[derive(Default)]
pub struct PushCache {
    stored: Mutex<HashMap<String, StoredConfig>>,
    /// The documents of each cluster's last successful write to the queue. Unlike `stored`, they
    /// are kept after an error.
    last_written: Mutex<HashMap<String, Arc<[Document]>>>,
    labels: Mutex<HashMap<String, CachedLabels>>,
}

/// The time of a lookup and the namespace labels it returned.
type CachedLabels = (Instant, BTreeMap<String, String>);

/// Evaluates all domains of a cluster, writes the accepted ones to its queue, and checks which
/// nodes have them.
pub async fn reconcile(cluster: Arc<RelayCluster>, context: Arc<Context>) -> Result<Action, Error> {
    let (namespace, name) = namespace_and_name(&*cluster)?;
    if cluster.spec.paused {
        return Ok(Action::requeue(RESYNC_INTERVAL));
    }
    context.index.ready().await;
    let domains = domains_of(&context.index, namespace, name);
    let keys = keys_of(&context.index, &domains);
    let accounts = accounts_of(&context.index, namespace, name);
    let pools = pools_of(&context.index, namespace, name);
    let domains: Vec<&RelayDomain> = domains.iter().map(|domain| &**domain).collect();
    let keys: Vec<&DkimKey> = keys.iter().map(|key| &**key).collect();
    let accounts: Vec<&SubmissionAccount> = accounts.iter().map(|account| &**account).collect();
    let pools: Vec<&DeliveryPool> = pools.iter().map(|pool| &**pool).collect();
    let of_domains = domains.iter().filter_map(|domain| domain.namespace());
    let of_accounts = accounts.iter().filter_map(|account| account.namespace());
    let sinks = sinks::event_sinks_of(&context, namespace, name);
    let of_sinks = sinks.iter().filter_map(|sink| sink.namespace());
    let namespaces = of_domains.chain(of_accounts).chain(of_sinks).collect();
    let labels = namespace_labels(&context, &cluster, namespaces).await?;
    let queue = find_queue_identity(&context, &cluster).await?;
    let sealing_key = seal::sealing_key(&context, namespace, name).await?;
    // Evaluate domains first, so that no Secret of a rejected domain is read.
    let domain_results =
        compile::validate_domains(compile::cluster_access(&cluster), &domains, &labels);
    let accepted = compile::accepted_domains(&domains, &domain_results);
    let sealed = sealed_keys(
        &context,
        sealing_key.as_ref(),
        queue.as_ref(),
        &keys,
        &accepted,
    )
    .await;
    let key = names::trust_domain(namespace, name);
    let reader = SecretReader {
        cluster: &key,
        sealing_key: sealing_key.as_ref(),
        cluster_id: queue.as_ref().map(|queue| &queue.id),
    };
    let references = SecretReferences {
        cluster: compile::cluster_access(&cluster),
        labels: &labels,
        accounts: &accounts,
        accepted_domains: &accepted,
        pools: &pools,
    };
    let found = logins::read_account_secrets(&context, &reader, &references).await;
    let credentials = logins::credentials(&context, &reader, &references).await;
    let mut admitted = accounts.iter().filter(|account| references.admits(account));
    let by_token = admitted.any(|account| account.spec.service_account_name.is_some());
    let issuer = if by_token {
        Some(issuer::issuer(&context).await)
    } else {
        None
    };
    let sent: Vec<&DkimKey> = keys
        .iter()
        .copied()
        .filter(|key| compile::is_distributed(key))
        .collect();
    // The cache of encrypted DKIM keys is shared by all clusters, so prune it only if this cluster
    // owns every key.
    if context.index.keys.len() == keys.len() {
        seal::prune_cache(&context, &sent);
    }
    let cluster_id = queue.as_ref().map(|queue| queue.id_text.clone());
    let with_logins: Vec<_> = accounts.iter().copied().zip(found).collect();
    let declared = CompileInput {
        cluster: &cluster,
        domains: &domains,
        domain_results: &domain_results,
        labels: &labels,
        keys: &sealed,
        accounts: &with_logins,
        pools: &pools,
        credentials: &credentials,
        issuer: issuer.as_ref(),
        has_sealing_key: sealing_key.is_some(),
    };
    let mut compiled = match compile::compile(declared) {
        Ok(compiled) => compiled,
        Err(errors) => {
            let fault = Err((Reason::Invalid, errors.to_string()));
            status::write_cluster_status(&context, &cluster, cluster_id.as_deref(), fault).await?;
            return Ok(Action::requeue(RESYNC_INTERVAL));
        }
    };
    let bundles = ca_bundles::read(&context, &key, &references).await;
    ca_bundles::add_documents(&bundles, &pools, &mut compiled);
    let sinks = sinks::add_documents(&context, &reader, &references, sinks, &mut compiled).await;
    let over_quota = OverQuota::measure(&compiled.documents, namespace);
    let pushed = match &queue {
        Some(queue) => push_config(&context, &cluster, queue, &compiled, &over_quota).await,
        None => Err(Error::DependencyPending(
            "the cluster's queue is not there yet".into(),
        )),
    };
    let status_writer = StatusWriter {
        context: &context,
        cluster: &cluster,
        domains: &domains,
        keys: &keys,
        accounts: &accounts,
        credentials: &credentials,
        ca_bundles: &bundles,
        sinks: &sinks,
        compiled: &compiled,
        over_quota: &over_quota,
        queue_pool_name: queue.as_ref().map_or("", |queue| &queue.name),
    };
    let pushes = context.cache::<PushCache>();
    let written = {
        let mut written = pushes.last_written.lock();
        if pushed.is_ok() {
            written.insert(key.clone(), compiled.documents.as_slice().into());
        }
        written.get(&key).cloned()
    };
    match pushed {
        Ok(pushed) => {
            let changed = pushed.stored.changed_at;
            let nodes_pending = status_writer
                .write_pushed(&pushed, cluster_id.as_deref())
                .await?;
            let mut known = pushes.stored.lock();
            known.insert(key, pushed.stored);
            Ok(Action::requeue(if nodes_pending {
                poll_interval(changed.elapsed())
            } else {
                RESYNC_INTERVAL
            }))
        }
        Err(error) => {
            status_writer
                .write_push_failed(
                    &error.to_string(),
                    cluster_id.as_deref(),
                    written.as_deref(),
                )
                .await?;
            Err(error)
        }
    }
}

fn poll_interval(since: Duration) -> Duration {
    let mut nodes_pending = POLL_INTERVALS.iter();
    nodes_pending
        .find(|(until, _)| since < *until)
        .map_or(SLOW_POLL_INTERVAL, |(_, pause)| *pause)
}

/// Returns all domains that reference the cluster, in any namespace.
fn domains_of(index: &ResourceIndex, namespace: &str, cluster: &str) -> Vec<Arc<RelayDomain>> {
    let mut found = index.domains.state();
    found.retain(|domain| {
        domain.metadata.deletion_timestamp.is_none()
            && cluster_of(domain) == (namespace.into(), cluster.into())
    });
    // Sort, so that the same set of domains always yields the same config documents.
    found.sort_by_key(|domain| (domain.namespace(), domain.name_any()));
    found
}

/// Returns the DKIM keys of these domains.
fn keys_of(index: &ResourceIndex, domains: &[Arc<RelayDomain>]) -> Vec<Arc<DkimKey>> {
    let owners: BTreeSet<(Option<String>, String)> = domains
        .iter()
        .map(|domain| (domain.namespace(), domain.name_any()))
        .collect();
    let mut keys = index.keys.state();
    keys.retain(|key| owners.contains(&(key.namespace(), key.spec.domain_ref.name.clone())));
    keys.sort_by_key(|key| (key.namespace(), key.name_any()));
    keys
}

/// Returns all accounts that reference the cluster, in any namespace.
fn accounts_of(
    index: &ResourceIndex,
    namespace: &str,
    cluster: &str,
) -> Vec<Arc<SubmissionAccount>> {
    let mut found = index.accounts.state();
    found.retain(|account| {
        account.metadata.deletion_timestamp.is_none()
            && resolve_cluster_ref(&account.spec.cluster_ref, account.namespace())
                == (namespace.into(), cluster.into())
    });
    found.sort_by_key(|account| (account.namespace(), account.name_any()));
    found
}

/// Returns the cluster's delivery pools, including those being deleted, which still deliver.
fn pools_of(index: &ResourceIndex, namespace: &str, cluster: &str) -> Vec<Arc<DeliveryPool>> {
    let mut found = index.pools.state();
    found.retain(|pool| {
        pool.metadata.namespace.as_deref() == Some(namespace)
            && pool.spec.cluster_ref.name == cluster
    });
    found.sort_by_key(|pool| pool.name_any());
    found
}

/// Encrypts the DKIM keys for the nodes, using the cluster's sealing key.
async fn sealed_keys<'a>(
    context: &Context,
    sealing_key: Option<&SealingKey>,
    queue: Option<&QueueIdentity>,
    keys: &[&'a DkimKey],
    accepted: &AcceptedDomains<'_>,
) -> Vec<SealedKey<'a>> {
    let mut sealed = Vec::new();
    for object in keys.iter().copied() {
        let made = match (sealing_key, queue) {
            (None, _) => SealOutcome::KeepExisting,
            (Some(sealing_key), Some(queue))
                if compile::signing_outbound(object, accepted).is_some() =>
            {
                match seal::seal(context, sealing_key, &queue.id, object).await {
                    Ok(made) => made.map_or(SealOutcome::Nothing, SealOutcome::Sealed),
                    // One tenant's unreadable Secret must not block the configuration of all
                    // tenants.
                    Err(error) => {
                        let (namespace, key) = (object.namespace(), object.name_any());
                        tracing::warn!(namespace, key, %error, "cannot read a DKIM key");
                        SealOutcome::KeepExisting
                    }
                }
            }
            _ => SealOutcome::Nothing,
        };
        sealed.push(SealedKey {
            object,
            sealed: made,
        });
    }
    sealed
}

/// Returns the namespace and name of a domain's cluster.
pub fn cluster_of(domain: &RelayDomain) -> (String, String) {
    resolve_cluster_ref(&domain.spec.cluster_ref, domain.namespace())
}

/// Resolves a `clusterRef` to a namespace and name. The namespace defaults to `own`.
pub fn resolve_cluster_ref(reference: &ClusterRef, own: Option<String>) -> (String, String) {
    let namespace = reference.namespace.clone().or(own);
    (namespace.unwrap_or_default(), reference.name.clone())
}

/// Returns the labels of these namespaces. Empty unless the cluster admits namespaces by label
/// selector.
async fn namespace_labels(
    context: &Context,
    cluster: &RelayCluster,
    names: BTreeSet<String>,
) -> Result<NamespaceLabels, Error> {
    let mut labels = NamespaceLabels::new();
    if cluster.spec.access.allowed_namespaces.from != NamespacesFrom::Selector {
        return Ok(labels);
    }
    let api: Api<Namespace> = Api::all(context.client.clone());
    for name in names {
        let known = {
            let pushes = context.cache::<PushCache>();
            let known = pushes.labels.lock();
            let recent = known
                .get(&name)
                .filter(|(fetched_at, _)| fetched_at.elapsed() < LABELS_TTL);
            recent.map(|(_, labels)| labels.clone())
        };
        let found = match known {
            Some(known) => known,
            None => {
                let found = api.get_opt(&name).await?;
                let found = found
                    .and_then(|namespace| namespace.metadata.labels)
                    .unwrap_or_default();
                let pushes = context.cache::<PushCache>();
                let mut known = pushes.labels.lock();
                known.insert(name.clone(), (Instant::now(), found.clone()));
                found
            }
        };
        labels.insert(name, found);
    }
    Ok(labels)
}

/// The identity of a cluster's queue.
struct QueueIdentity {
    id: [u8; 16],
    id_text: String,
    /// The QueuePool's name.
    name: String,
}

async fn find_queue_identity(
    context: &Context,
    cluster: &RelayCluster,
) -> Result<Option<QueueIdentity>, Error> {
    let (namespace, name) = namespace_and_name(cluster)?;
    let pools = list_in_cluster(context, namespace, |pool: &QueuePool| {
        pool.spec.cluster_ref.name == name
    })
    .await?;
    let Some(pool) = pools.first() else {
        return Ok(None);
    };
    let text = pool
        .status
        .as_ref()
        .and_then(|status| status.cluster_id.clone());
    Ok(text.and_then(|text| {
        Some(QueueIdentity {
            id: *uuid::Uuid::parse_str(&text).ok()?.as_bytes(),
            name: pool.name_any(),
            id_text: text,
        })
    }))
}

async fn push_config(
    context: &Context,
    cluster: &RelayCluster,
    queue: &QueueIdentity,
    compiled: &CompiledConfig,
    over_quota: &OverQuota,
) -> Result<PushOutcome, Error> {
    let (namespace, name) = namespace_and_name(cluster)?;
    let Some(ca) = pki::find_ca(&context.client, namespace, name).await? else {
        return Err(Error::DependencyPending(format!(
            "the CA of {name} is not there yet"
        )));
    };
    let address = names::queue_service(&queue.name, namespace);
    let client = context.queue_client(namespace, name, &address, &ca)?;
    let key = names::trust_domain(namespace, name);
    // Remove the cached state, because it is unreliable after an error.
    let known = {
        let pushes = context.cache::<PushCache>();
        let mut known = pushes.stored.lock();
        known.remove(&key)
    };
    push::push(
        &client,
        known,
        &compiled.documents,
        &compiled.kept_keys,
        over_quota,
    )
    .await
}
