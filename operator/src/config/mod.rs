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
//! aliases.rs        alias files and the parts of address tables
//! issuer.rs         discovers the issuer of ServiceAccount tokens
//! compile.rs        compiles resources to documents (pure)
//! accounts.rs       compiles accounts to documents (pure)
//! sinks.rs          admission, documents and status of EventSinks
//! seal.rs           encrypts private keys for transit
//! push.rs           writes changed documents to the queue
//! quota.rs          limits how much one namespace may declare
//! retire.rs         handles deleted domains that still have queued mail
//! progress.rs       computes which nodes have the config (pure)
//! sending.rs        which pool sends which mail, and block list checks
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
    ClusterRef, DeliveryPool, DkimKey, Document, EdgePool, NamespacesFrom, QueuePool, RelayCluster,
    RelayDomain, SubmissionAccount,
};
use tokio::time::Instant;

use crate::conditions::{Reason, is_true};
use crate::context::ControllerContext;
use crate::error::Error;
use crate::index::ResourceIndex;
use crate::names;
use crate::pool::list_in_cluster;
use crate::{namespace_and_name, pki};

mod accounts;
mod aliases;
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
mod sending;
mod sinks;
mod status;
mod status_writer;

use compile::{
    AcceptedDomains, CompileInput, CompiledConfig, EncryptedDkimKey, KeyEncryptionOutcome,
    NamespaceLabels,
};
#[cfg(test)]
pub use logins::tests::test_context;
use logins::{SecretReadContext, SecretReferences};
use push::{ConfigPushOutcome, StoredConfig};
use quota::OverQuotaNamespaces;
use status_writer::StatusWriter;

/// Interval at which all domains are re-evaluated when nothing changes.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);
/// How long namespace labels are cached.
const NAMESPACE_LABELS_CACHE_TTL: Duration = Duration::from_secs(30);
/// Poll intervals while waiting for nodes to acknowledge a change, as (maximum time since the
/// change, interval). Nodes usually need only a moment.
const ACK_POLL_INTERVALS_BY_AGE: [(Duration, Duration); 2] = [
    (Duration::from_secs(5), Duration::from_millis(100)),
    (Duration::from_secs(60), Duration::from_secs(1)),
];
/// Poll interval for node acknowledgements once the change is older than every entry of
/// `ACK_POLL_INTERVALS_BY_AGE`.
const SLOW_ACK_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Cache of each cluster's stored config, and of namespace labels.
#[derive(Default)]
pub struct ConfigPushCache {
    stored: Mutex<HashMap<String, StoredConfig>>,
    /// The documents of each cluster's last successful write to the queue. Unlike `stored`, they
    /// are kept after an error.
    last_written: Mutex<HashMap<String, Arc<[Document]>>>,
    labels: Mutex<HashMap<String, CachedNamespaceLabels>>,
}

/// The time of a lookup and the namespace labels it returned.
type CachedNamespaceLabels = (Instant, BTreeMap<String, String>);

/// Evaluates all domains of a cluster, writes the accepted ones to its queue, and checks which
/// nodes have them.
pub async fn reconcile(
    cluster: Arc<RelayCluster>,
    context: Arc<ControllerContext>,
) -> Result<Action, Error> {
    let (namespace, name) = namespace_and_name(&*cluster)?;
    if cluster.spec.paused {
        return Ok(Action::requeue(RESYNC_INTERVAL));
    }
    context.index.wait_until_synced().await;
    // Make this request before reading the index, which meanwhile receives the statuses that the
    // previous run wrote. They would otherwise be written again.
    let queue = find_queue_identity(&context, &cluster).await?;
    let domains = cluster_domains(&context.index, namespace, name);
    let keys = dkim_keys_of_domains(&context.index, &domains);
    let accounts = cluster_accounts(&context.index, namespace, name);
    let mut pools = cluster_delivery_pools(&context.index, namespace, name);
    pools.extend(sending::deleted_pools_still_sending(&context, namespace, name, &pools).await?);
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
    let sealing_key = seal::load_sealing_key(&context, namespace, name).await?;
    // Evaluate domains first, so that no Secret of a rejected domain is read.
    let domain_results =
        compile::validate_domains(compile::cluster_access(&cluster), &domains, &labels);
    let accepted = compile::accepted_domains(&domains, &domain_results);
    let sealed = encrypt_dkim_keys(
        &context,
        sealing_key.as_ref(),
        queue.as_ref(),
        &keys,
        &accepted,
    )
    .await;
    let key = names::trust_domain(namespace, name);
    let reader = SecretReadContext {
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
    let credentials = logins::read_encrypted_credentials(&context, &reader, &references).await;
    let mut admitted = accounts
        .iter()
        .filter(|account| references.admits_account(account));
    let by_token = admitted.any(|account| account.spec.service_account_name.is_some());
    let issuer = if by_token {
        Some(issuer::issuer(&context).await)
    } else {
        None
    };
    let sent: Vec<&DkimKey> = keys
        .iter()
        .copied()
        .filter(|key| compile::should_distribute_key(key))
        .collect();
    // The cache of encrypted DKIM keys is shared by all clusters, so prune it only if this cluster
    // owns every key.
    if context.index.keys.len() == keys.len() {
        seal::prune_cache(&context, &sent);
    }
    let cluster_id = queue.as_ref().map(|queue| queue.id_text.clone());
    let with_logins: Vec<_> = accounts.iter().copied().zip(found).collect();
    let edges = crate::pool::list_in_cluster(&context, namespace, |pool: &EdgePool| {
        pool.spec.cluster_ref.name == name
    });
    let edges = edges.await?;
    let declared = CompileInput {
        postmaster: edges
            .iter()
            .find_map(|pool| pool.spec.postmaster.as_deref()),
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
            let id = cluster_id.as_deref();
            status::write_cluster_status(&context, &cluster, id, fault, None, true).await?;
            return Ok(Action::requeue(RESYNC_INTERVAL));
        }
    };
    let alias_errors =
        aliases::add_config_documents(&context, &key, &accepted, &mut compiled).await?;
    let bundles = ca_bundles::read(&context, &key, &references).await;
    ca_bundles::add_config_documents(&bundles, &pools, &mut compiled);
    let sinks =
        sinks::add_config_documents(&context, &reader, &references, sinks, &mut compiled).await;
    let over_quota = OverQuotaNamespaces::from_documents(&compiled.documents, namespace);
    let pushed = match &queue {
        Some(queue) => push_config(&context, &cluster, queue, &compiled, &over_quota).await,
        None => Err(Error::DependencyPending(
            "waiting for the cluster's queue to be created".into(),
        )),
    };
    let sending = sending::SendingStatus::evaluate(&context, &cluster, &pools, &compiled.documents);
    let status_writer = StatusWriter {
        context: &context,
        cluster: &cluster,
        relay_domains: &domains,
        keys: &keys,
        submission_accounts: &accounts,
        credentials: &credentials,
        ca_bundles: &bundles,
        alias_errors: &alias_errors,
        event_sink_results: &sinks,
        compiled: &compiled,
        over_quota: &over_quota,
        sending: &sending,
        queue_pool_name: queue.as_ref().map_or("", |queue| &queue.name),
    };
    let pushes = context.cache::<ConfigPushCache>();
    let written = {
        let mut written = pushes.last_written.lock();
        if pushed.is_ok() {
            written.insert(key.clone(), compiled.documents.as_slice().into());
        }
        written.get(&key).cloned()
    };
    match pushed {
        Ok(mut pushed) => {
            let changed = pushed.stored.changed_at;
            let is_running = cluster
                .status
                .as_ref()
                .is_some_and(|status| is_true(&status.conditions, "Programmed"));
            let summary_delay = pushed.stored.summary_delay().filter(|_| is_running);
            let nodes_pending = status_writer
                .write_after_successful_push(
                    &pushed,
                    cluster_id.as_deref(),
                    summary_delay.is_none(),
                )
                .await?;
            let mut known = pushes.stored.lock();
            known.insert(key, pushed.stored);
            Ok(Action::requeue(if nodes_pending || sending.is_pending() {
                ack_poll_interval(changed.elapsed())
            } else {
                summary_delay.unwrap_or(RESYNC_INTERVAL)
            }))
        }
        Err(error) => {
            status_writer
                .write_after_failed_push(
                    &error.to_string(),
                    cluster_id.as_deref(),
                    written.as_deref(),
                )
                .await?;
            Err(error)
        }
    }
}

fn ack_poll_interval(since: Duration) -> Duration {
    let mut nodes_pending = ACK_POLL_INTERVALS_BY_AGE.iter();
    nodes_pending
        .find(|(until, _)| since < *until)
        .map_or(SLOW_ACK_POLL_INTERVAL, |(_, pause)| *pause)
}

/// Returns all domains that reference the cluster, in any namespace.
fn cluster_domains(index: &ResourceIndex, namespace: &str, cluster: &str) -> Vec<Arc<RelayDomain>> {
    let mut found = index.domains.state();
    found.retain(|domain| {
        domain.metadata.deletion_timestamp.is_none()
            && cluster_namespace_and_name(domain) == (namespace.into(), cluster.into())
    });
    // Sort, so that the same set of domains always yields the same config documents.
    found.sort_by_key(|domain| (domain.namespace(), domain.name_any()));
    found
}

/// Returns the DKIM keys of these domains.
fn dkim_keys_of_domains(index: &ResourceIndex, domains: &[Arc<RelayDomain>]) -> Vec<Arc<DkimKey>> {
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
fn cluster_accounts(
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
fn cluster_delivery_pools(
    index: &ResourceIndex,
    namespace: &str,
    cluster: &str,
) -> Vec<Arc<DeliveryPool>> {
    let mut found = index.pools.state();
    found.retain(|pool| {
        pool.metadata.namespace.as_deref() == Some(namespace)
            && pool.spec.cluster_ref.name == cluster
    });
    found.sort_by_key(|pool| pool.name_any());
    found
}

/// Encrypts the DKIM keys for the nodes, using the cluster's sealing key.
async fn encrypt_dkim_keys<'a>(
    context: &ControllerContext,
    sealing_key: Option<&SealingKey>,
    queue: Option<&QueueIdentity>,
    keys: &[&'a DkimKey],
    accepted: &AcceptedDomains<'_>,
) -> Vec<EncryptedDkimKey<'a>> {
    let mut sealed = Vec::new();
    for object in keys.iter().copied() {
        let made = match (sealing_key, queue) {
            (None, _) => KeyEncryptionOutcome::KeepExisting,
            (Some(sealing_key), Some(queue))
                if compile::outbound_spec_for_signing_key(object, accepted).is_some() =>
            {
                match seal::encrypt_dkim_key(context, sealing_key, &queue.id, object).await {
                    Ok(made) => {
                        made.map_or(KeyEncryptionOutcome::Nothing, KeyEncryptionOutcome::Sealed)
                    }
                    // One tenant's unreadable Secret must not block the configuration of all
                    // tenants.
                    Err(error) => {
                        let (namespace, key) = (object.namespace(), object.name_any());
                        tracing::warn!(namespace, key, %error, "failed to read a DKIM key from \
                         its Secret; nodes keep the version that they already have, if any");
                        KeyEncryptionOutcome::KeepExisting
                    }
                }
            }
            _ => KeyEncryptionOutcome::Nothing,
        };
        sealed.push(EncryptedDkimKey {
            object,
            sealed: made,
        });
    }
    sealed
}

/// Returns the namespace and name of a domain's cluster.
pub fn cluster_namespace_and_name(domain: &RelayDomain) -> (String, String) {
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
    context: &ControllerContext,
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
            let pushes = context.cache::<ConfigPushCache>();
            let known = pushes.labels.lock();
            let recent = known
                .get(&name)
                .filter(|(fetched_at, _)| fetched_at.elapsed() < NAMESPACE_LABELS_CACHE_TTL);
            recent.map(|(_, labels)| labels.clone())
        };
        let found = match known {
            Some(known) => known,
            None => {
                let found = api.get_opt(&name).await?;
                let found = found
                    .and_then(|namespace| namespace.metadata.labels)
                    .unwrap_or_default();
                let pushes = context.cache::<ConfigPushCache>();
                let mut known = pushes.labels.lock();
                known.insert(name.clone(), (Instant::now(), found.clone()));
                found
            }
        };
        labels.insert(name, found);
    }
    Ok(labels)
}

/// The UUID and QueuePool name of a RelayCluster's queue.
struct QueueIdentity {
    id: [u8; 16],
    id_text: String,
    /// The QueuePool's name.
    name: String,
}

async fn find_queue_identity(
    context: &ControllerContext,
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
    context: &ControllerContext,
    cluster: &RelayCluster,
    queue: &QueueIdentity,
    compiled: &CompiledConfig,
    over_quota: &OverQuotaNamespaces,
) -> Result<ConfigPushOutcome, Error> {
    let (namespace, name) = namespace_and_name(cluster)?;
    let secret = names::ca_secret_name(name);
    let Some(secret) = secrets::read_cluster_secret(context, namespace, &secret).await? else {
        return Err(Error::DependencyPending(format!(
            "waiting for the CA of RelayCluster {name} to be created"
        )));
    };
    let ca = pki::decode_ca_state(&secret)?.signing_key_and_certs();
    let address = names::queue_service_address(&queue.name, namespace);
    let client = context.queue_client(namespace, name, &address, &ca)?;
    let key = names::trust_domain(namespace, name);
    // Take the stored config out of the cache. The caller puts it back only after a successful
    // push, because a failed push makes it unreliable.
    let known = {
        let pushes = context.cache::<ConfigPushCache>();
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
