//! RelayDomain controller: verifies domain ownership and manages DKIM keys. Acceptance is decided
//! in `config`, together with all other domains.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use dns::TxtAnswer;
use jiff::Timestamp;
use kube::api::Api;
use kube::runtime::controller::Action;
use parking_lot::Mutex;
use resource::{
    Condition, DnsPurpose, DnsRecord, DnsState, DomainOwnership, MATCH_ALL_WILDCARD,
    OWNERSHIP_CHALLENGE_DNS_LABEL, RelayCluster, RelayDomain, challenge_txt_value,
    strip_wildcard_prefix,
};
use serde_json::json;

use crate::conditions::{
    ConditionsBuilder, Reason, escape_and_truncate, find, has_message, is_true,
};
use crate::config::cluster_namespace_and_name;
use crate::context::ControllerContext;
use crate::error::Error;
use crate::ssa::{self, ControllerId};
use crate::{dkim_key, lookup, namespace_and_name};

/// Requeue interval while waiting for another controller or a user.
const WAITING_REQUEUE_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum periodic reconciles per second across all domains. Each one reads about two DNS
/// records. The controller schedules in no particular order, so without this limit a thousand
/// domains with unpublished records could starve others.
const RECONCILES_PER_SECOND: u32 = 10;
/// Requeue interval when there is nothing to do.
const IDLE_REQUEUE_INTERVAL: Duration = Duration::from_secs(600);

/// Maximum concurrent reconciles per namespace. A namespace's name servers determine how long each
/// takes, so some capacity must remain for other namespaces.
pub const RECONCILES_PER_NAMESPACE_MAX: usize = 48;
/// Minimum requeue delay for a domain whose namespace is at its concurrency limit.
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Counts running reconciles per namespace, as the reference count of an `Arc`.
#[derive(Default)]
struct NamespaceReconcileLimiter(Mutex<HashMap<String, Arc<()>>>);

impl NamespaceReconcileLimiter {
    /// Acquires a permit to run one reconcile in `namespace`, released on drop. Returns `None` if
    /// the namespace is at its concurrency limit.
    fn try_acquire(&self, namespace: &str) -> Option<Arc<()>> {
        let mut all = self.0.lock();
        all.retain(|_, permits| Arc::strong_count(permits) > 1);
        let permits = all.entry(namespace.to_owned()).or_default();
        (Arc::strong_count(permits) <= RECONCILES_PER_NAMESPACE_MAX).then(|| permits.clone())
    }
}

/// Reconciles one RelayDomain.
pub async fn reconcile(
    domain: Arc<RelayDomain>,
    context: Arc<ControllerContext>,
) -> Result<Action, Error> {
    let Some(_turn) = context
        .cache::<NamespaceReconcileLimiter>()
        .try_acquire(namespace_and_name(&*domain)?.0)
    else {
        // Add jitter, so that retries keep the namespace's reconcile capacity in use and do not all
        // arrive together.
        let spread = min_resync_interval(context.index.domains.len()) / RECONCILES_PER_SECOND;
        return Ok(Action::requeue(
            BUSY_RETRY_DELAY + spread.mul_f64(rand::random()),
        ));
    };
    let (cluster_namespace, cluster) = cluster_namespace_and_name(&domain);
    let cache = context.cache::<lookup::RelayClusterCache>();
    let Some(cluster) = cache
        .read(&context.client, &cluster_namespace, &cluster)
        .await?
    else {
        report_missing_cluster(&context, &domain, (&cluster_namespace, &cluster)).await?;
        return Ok(Action::requeue(WAITING_REQUEUE_INTERVAL));
    };
    if cluster.spec.paused || domain.metadata.deletion_timestamp.is_some() {
        return Ok(Action::requeue(IDLE_REQUEUE_INTERVAL));
    }
    let proven = verify_ownership(&context, &domain, &cluster).await?;
    let pause = dkim_key::reconcile_keys(&context, &domain, &cluster).await?;
    let pause = if proven {
        pause
    } else {
        pause.min(WAITING_REQUEUE_INTERVAL)
    };
    Ok(Action::requeue(
        pause.max(min_resync_interval(context.index.domains.len())),
    ))
}

/// Returns the minimum interval between periodic reconciles of one domain, given the number of
/// domains. Changes are still handled immediately.
fn min_resync_interval(domains: usize) -> Duration {
    let domains = u32::try_from(domains).unwrap_or(u32::MAX);
    Duration::from_secs(1).saturating_mul(domains) / RECONCILES_PER_SECOND
}

/// Writes the status of a domain whose cluster is missing, which the config controller never sees.
async fn report_missing_cluster(
    context: &ControllerContext,
    domain: &RelayDomain,
    cluster: (&str, &str),
) -> Result<(), Error> {
    let before = domain.status.clone().unwrap_or_default();
    let generation = domain.metadata.generation;
    let Some(conditions) = missing_cluster_conditions(&before.conditions, generation, cluster)
    else {
        return Ok(());
    };
    let status = json!({"observedGeneration": generation, "conditions": conditions});
    let (namespace, name) = namespace_and_name(domain)?;
    let api: Api<RelayDomain> = Api::namespaced(context.client.clone(), namespace);
    // Use the config controller's field manager, because it writes the same fields once the cluster
    // exists.
    Ok(ssa::apply_status(&api, ControllerId::Config, name, &status).await?)
}

/// Returns the conditions for an object whose RelayCluster does not exist, or `None` if they are
/// already set.
pub fn missing_cluster_conditions(
    before: &[Condition],
    generation: Option<i64>,
    (cluster_namespace, cluster): (&str, &str),
) -> Option<Vec<Condition>> {
    let text = format!(
        "RelayCluster {cluster_namespace}/{cluster} not found; create it or correct clusterRef"
    );
    if find(before, "Accepted").is_some_and(|old| has_message(old, &text)) {
        return None;
    }
    let mut conditions = ConditionsBuilder::new(before, generation, Timestamp::now());
    for type_ in ["Accepted", "Ready"] {
        conditions.set(type_, false, Reason::ClusterNotFound, text.clone());
    }
    Some(conditions.finish(&[]))
}

/// Checks the domain's ownership TXT record and returns whether ownership is verified or not
/// required. Verification is permanent, so a timeout or a zone cleanup cannot stop the domain's
/// mail. It ends when the RelayDomain is deleted.
async fn verify_ownership(
    context: &ControllerContext,
    domain: &RelayDomain,
    cluster: &RelayCluster,
) -> Result<bool, Error> {
    let before = domain.status.clone().unwrap_or_default();
    let mut conditions = ConditionsBuilder::new(
        &before.conditions,
        domain.metadata.generation,
        Timestamp::now(),
    );
    // Ownership of the catch-all domain `*` cannot be verified.
    let required = cluster.spec.access.effective_domain_ownership() == DomainOwnership::DNS
        && domain.spec.domain != MATCH_ALL_WILDCARD;
    let was_verified = is_true(&before.conditions, "OwnershipVerified");
    let mut record = None;
    if !required {
        if find(&before.conditions, "OwnershipVerified").is_none() {
            return Ok(true);
        }
        conditions.set_unknown(
            "OwnershipVerified",
            Reason::NotChecked,
            "ownership verification is not required because domainOwnership is Trust",
        );
    } else {
        let id = cluster
            .status
            .as_ref()
            .and_then(|status| status.cluster_id.as_deref());
        let id = id.and_then(|text| uuid::Uuid::parse_str(text).ok());
        // Skip namespaces that the cluster does not allow, so that they cannot trigger DNS queries.
        let admitted = find(&before.conditions, "Accepted")
            .is_none_or(|old| old.reason != Reason::NamespaceNotAllowed.status_string());
        let (Some(id), true) = (id, admitted) else {
            return Ok(false);
        };
        let (namespace, _) = namespace_and_name(domain)?;
        let value = challenge_txt_value(id.as_bytes(), namespace, &domain.spec.domain);
        let name = format!(
            "{OWNERSHIP_CHALLENGE_DNS_LABEL}.{}",
            strip_wildcard_prefix(&domain.spec.domain)
        );
        let (state, observed) = if was_verified {
            (DnsState::Present, Vec::new())
        } else {
            check_ownership_record(context, cluster, &name, &value).await?
        };
        match state {
            DnsState::Present => conditions.set(
                "OwnershipVerified",
                true,
                Reason::RecordSeen,
                "found the TXT record that verifies domain ownership",
            ),
            DnsState::Unknown => {
                let text = format!("the DNS lookup of {name} returned no usable answer");
                conditions.set_unknown("OwnershipVerified", Reason::NoAnswer, text);
            }
            DnsState::Missing | DnsState::Mismatch => conditions.set(
                "OwnershipVerified",
                false,
                Reason::RecordMissing,
                format!("to verify domain ownership, publish a TXT record at {name}: {value}"),
            ),
        }
        record = Some(DnsRecord {
            name,
            type_: "TXT".into(),
            values: vec![value],
            observed,
            purpose: DnsPurpose::Ownership,
            state,
        });
    }
    let proven = !required || conditions.is_true("OwnershipVerified");
    let records: Vec<&DnsRecord> = record.iter().collect();
    let value = record.as_ref().and_then(|record| record.values.first());
    let status = ssa::without_nulls(json!({
        "conditions": conditions.finish(&[]),
        "ownershipRecord": value,
        "dnsRecords": records,
    }));
    let own = |purpose| purpose == DnsPurpose::Ownership;
    let old: Vec<&DnsRecord> = before
        .dns_records
        .iter()
        .filter(|one| own(one.purpose))
        .collect();
    let stands: Vec<_> = find(&before.conditions, "OwnershipVerified")
        .into_iter()
        .collect();
    let mine = ssa::without_nulls(json!({
        "conditions": stands,
        "ownershipRecord": before.ownership_record,
        "dnsRecords": old,
    }));
    if mine != status {
        let (namespace, name) = namespace_and_name(domain)?;
        let api: Api<RelayDomain> = Api::namespaced(context.client.clone(), namespace);
        ssa::apply_status(&api, ControllerId::Domain, name, &status).await?;
    }
    Ok(proven)
}

async fn check_ownership_record(
    context: &ControllerContext,
    cluster: &RelayCluster,
    name: &str,
    value: &str,
) -> Result<(DnsState, Vec<String>), Error> {
    /// Maximum number of TXT values shown, and maximum bytes of each.
    const OBSERVED_TXT_LIMITS: (usize, usize) = (4, 512);
    let authorities = context.authoritative_resolver(&cluster.spec.dns.resolvers)?;
    Ok(match authorities.txt_by_resolver(name).await {
        TxtAnswer::Found { texts, .. } => {
            let there = texts.iter().any(|text| text.trim() == value);
            let shown = texts
                .iter()
                .take(OBSERVED_TXT_LIMITS.0)
                .map(|text| escape_and_truncate(text, OBSERVED_TXT_LIMITS.1));
            (
                if there {
                    DnsState::Present
                } else {
                    DnsState::Mismatch
                },
                shown.collect(),
            )
        }
        TxtAnswer::Missing => (DnsState::Missing, Vec::new()),
        TxtAnswer::TempFail(_) => (DnsState::Unknown, Vec::new()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resync_interval_grows_with_domain_count() {
        assert!(min_resync_interval(10) <= Duration::from_secs(1));
        assert_eq!(min_resync_interval(1_000), Duration::from_secs(100));
        assert!(min_resync_interval(usize::MAX) > min_resync_interval(1_000));
    }

    #[test]
    fn namespace_concurrency_is_limited() {
        let permits = NamespaceReconcileLimiter::default();
        let mut taken: Vec<_> = (0..100)
            .filter_map(|_| permits.try_acquire("slow"))
            .collect();
        assert_eq!(taken.len(), RECONCILES_PER_NAMESPACE_MAX);
        assert!(permits.try_acquire("shop").is_some());
        taken.pop();
        assert!(permits.try_acquire("slow").is_some());
    }
}
