//! DKIM keys of RelayDomains: generation, publication, DNS verification, activation, rotation and
//! retirement.
//!
//! One reconcile advances all keys of a domain by one step, because each key's transition depends
//! on the others.
//!
//! ```text
//! provision.rs  creates private keys, their Secrets and DkimKeys
//! objects.rs    reads and caches the DkimKeys and Secrets of a domain
//! verify.rs     checks a record at the domain's name servers
//! observe.rs    collects the current state of a domain's keys
//! publish.rs    builds the DNS records shown to users
//! external_dns/ publishes these and the domain's other records through external-dns
//! status.rs     writes the status of each key and of the domain
//! ```

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;
use resource::{
    Condition, DkimAlgorithm, DkimMode, DkimSpec, DnsPublishMode, KeyPhase, KeySource,
    RelayCluster, RelayDomain,
};

use crate::conditions::{find, is_true};
use crate::context::ControllerContext;
use crate::error::Error;
use crate::{names, namespace_and_name};

mod external_dns;
mod objects;
mod observe;
mod provision;
mod publish;
mod status;
mod verify;

pub use external_dns::copy_original_endpoints;
pub use objects::KeyObjectCache;
pub use provision::private_key_from_secret;

use external_dns::Publication;
use key_lifecycle::{DesiredKeys, KeyTransition};
use objects::KeyObjects;
use observe::ObservedDkimKeys;
use provision::KeyOwningDomain;

/// Requeue interval while waiting for another controller or a user.
const WAITING_REQUEUE_INTERVAL: Duration = Duration::from_secs(30);
/// Requeue interval when the domain's keys need no action.
const IDLE_REQUEUE_INTERVAL: Duration = Duration::from_secs(600);
/// How long missing records are checked at [`WAITING_REQUEUE_INTERVAL`]. After that they are
/// waiting for a person, who may take weeks, and each check costs a request and several lookups.
const FAST_RECORD_CHECK_PERIOD: SignedDuration = SignedDuration::from_hours(1);
/// Maximum factor by which a test annotation may speed up the DKIM key lifecycle. At this value a
/// year passes in six minutes.
const CLOCK_DIVISOR_MAX: u32 = 86_400;

/// Advances all keys of a domain by one step and returns the requeue delay.
pub async fn reconcile_keys(
    context: &ControllerContext,
    domain: &RelayDomain,
    cluster: &RelayCluster,
) -> Result<Duration, Error> {
    let (namespace, name) = namespace_and_name(domain)?;
    let conditions = domain.status.as_ref().map(|status| &status.conditions[..]);
    let conditions = conditions.unwrap_or_default();
    if !is_true(conditions, "Accepted") {
        // A new domain has no verdict yet. Writing the verdict triggers another reconcile.
        if find(conditions, "Accepted").is_some() {
            status::write_not_accepted(context, domain).await?;
        }
        return Ok(IDLE_REQUEUE_INTERVAL);
    }
    let key_owner = KeyOwningDomain {
        domain,
        namespace,
        name,
        deletion_policy: cluster.spec.deletion_policy,
    };
    let cache = context.cache::<KeyObjectCache>();
    // The same status would be written again. The watch event of the last write is on its way and
    // triggers another reconcile.
    if cache.is_domain_stale(&key_owner) {
        return Ok(WAITING_REQUEUE_INTERVAL);
    }
    let desired = desired_keys(domain, context.test_clock);
    let now = Timestamp::now();
    let mut objects = KeyObjects::load(context, &key_owner).await?;
    let mut observed =
        observe::observe_domain_keys(context, &key_owner, &objects, cluster, &desired, now).await?;
    if create_missing_keys(
        context,
        &key_owner,
        &desired,
        &mut objects,
        &mut observed,
        now,
    )
    .await?
    {
        let problems = observed.problems;
        observed =
            observe::observe_domain_keys(context, &key_owner, &objects, cluster, &desired, now)
                .await?;
        observed.problems.extend(problems);
    }
    let keys: Vec<key_lifecycle::Key> = observed.keys.iter().map(|one| one.key.clone()).collect();
    let next = key_lifecycle::next_key_states(&desired, &keys, now);
    let mut any_transition = false;
    for (one, next) in observed.keys.iter_mut().zip(next) {
        any_transition |= next != KeyTransition::State(one.key.state);
        status::apply_transition(context, &key_owner, one, next, now).await?;
    }
    observed.keys.retain(|one| !one.deleted);
    let records = publish::required_records(&observed.keys);
    let fixed = fixed_selectors(domain, &desired);
    let publication = external_dns::publish(context, domain, cluster, records, &fixed).await?;
    let is_publishing = publication
        .as_ref()
        .is_some_and(|publication| is_waiting_for_records(publication, conditions, now));
    let version = status::write_domain_status(
        context,
        domain,
        cluster,
        &desired,
        &observed,
        publication,
        now,
    )
    .await?;
    // A transition changes or deletes a Secret, so the next reconcile must read it again.
    if !any_transition {
        let written = observed.keys.iter().map(|one| &one.object);
        cache.store(&key_owner, written, objects.secrets, version.as_deref());
    }
    let check_intervals = observed
        .keys
        .iter()
        .map(|one| key_lifecycle::dns_check_interval(&desired, &one.key, now));
    let problem_retry =
        (is_publishing || !observed.problems.is_empty()).then_some(WAITING_REQUEUE_INTERVAL);
    let pause = check_intervals
        .chain(problem_retry)
        .min()
        .unwrap_or(IDLE_REQUEUE_INTERVAL);
    Ok(pause)
}

/// Returns whether records are expected to appear in DNS soon. `conditions` are the domain's.
fn is_waiting_for_records(
    publication: &Publication,
    conditions: &[Condition],
    now: Timestamp,
) -> bool {
    let is_incomplete = publication.failure.is_some()
        || publish::describe_pending_changes(&publication.records).is_some();
    let since = find(conditions, "DNSReady")
        .filter(|_| !is_true(conditions, "DNSReady"))
        .and_then(|condition| condition.last_transition_time.parse::<Timestamp>().ok());
    is_incomplete && since.is_none_or(|since| now.duration_since(since) < FAST_RECORD_CHECK_PERIOD)
}

/// Returns the domain's desired DKIM configuration.
fn desired_keys(domain: &RelayDomain, test_clock: bool) -> DesiredKeys<'_> {
    let annotations = domain.annotations();
    // The catch-all domain `*` cannot have a DKIM key.
    let outbound = domain.spec.outbound.as_ref();
    let outbound = outbound.filter(|_| domain.spec.domain != resource::MATCH_ALL_WILDCARD);
    let divisor = annotations
        .get(names::TEST_CLOCK_DIVISOR_ANNOTATION)
        .filter(|_| test_clock)
        .and_then(|text| text.parse().ok())
        .unwrap_or(1);
    DesiredKeys {
        dkim: outbound.map(|outbound| &outbound.dkim),
        rotate: annotations
            .get(names::ROTATE_DKIM_KEY_ANNOTATION)
            .map(String::as_str),
        clock_divisor: u32::clamp(divisor, 1, CLOCK_DIVISOR_MAX),
    }
}

/// Returns the prefix of generated selectors. A wildcard's records share a zone with those of its
/// parent domain, so they need a different prefix.
fn selector_prefix(domain: &RelayDomain, dkim: &DkimSpec) -> String {
    if domain.spec.domain.starts_with('*') {
        format!("{}w", dkim.selector_prefix)
    } else {
        dkim.selector_prefix.clone()
    }
}

fn is_delegated(domain: &RelayDomain) -> bool {
    external_dns::dns_spec(domain).is_some_and(|dns| dns.mode == DnsPublishMode::Delegated)
}

/// Returns all selectors that new keys may get if the domain is delegated, and otherwise none.
fn fixed_selectors(domain: &RelayDomain, desired: &DesiredKeys<'_>) -> Vec<String> {
    let managed = desired.dkim.filter(|dkim| dkim.mode == DkimMode::Managed);
    let Some(dkim) = managed.filter(|_| is_delegated(domain)) else {
        return Vec::new();
    };
    let prefix = selector_prefix(domain, dkim);
    let algorithms: BTreeSet<DkimAlgorithm> = dkim.algorithms.iter().copied().collect();
    algorithms
        .into_iter()
        .flat_map(|algorithm| key_lifecycle::fixed_selectors(&prefix, algorithm))
        .collect()
}

/// Generates, adopts and imports missing keys, and updates `objects`. Returns whether anything
/// changed.
async fn create_missing_keys(
    context: &ControllerContext,
    key_owner: &KeyOwningDomain<'_>,
    desired: &DesiredKeys<'_>,
    objects: &mut KeyObjects,
    observed: &mut ObservedDkimKeys,
    now: Timestamp,
) -> Result<bool, Error> {
    let Some(dkim) = desired.dkim else {
        return Ok(false);
    };
    let existing: Vec<resource::DkimKey> =
        observed.keys.iter().map(|one| one.object.clone()).collect();
    if dkim.mode == DkimMode::Managed
        && provision::adopt_orphaned_secrets(context, key_owner, &existing, objects).await?
    {
        *objects = KeyObjects::list(context, key_owner).await?;
        return Ok(true);
    }
    let mut changed = false;
    if dkim.mode == DkimMode::Imported {
        for wanted in &dkim.keys {
            let there = existing
                .iter()
                .find(|key| key.spec.selector == wanted.selector);
            match there.map(|key| (key.spec.source, key.spec.secret_name == wanted.secret_name)) {
                None => {}
                Some((KeySource::Imported, true)) => continue,
                // A different Secret means a different key, so delete the DkimKey and import the
                // key again.
                Some((KeySource::Imported, false)) => {
                    status::delete_key(context, key_owner, &wanted.selector).await?;
                }
                Some((KeySource::Generated, _)) => {
                    observed.problems.push(format!(
                        "selector {} is already used by a generated key; choose another selector",
                        wanted.selector
                    ));
                    continue;
                }
            }
            match observe::imported_public_key(context, key_owner.namespace, &wanted.secret_name)
                .await?
            {
                Ok(public) => {
                    let (selector, secret) = (&wanted.selector, &wanted.secret_name);
                    let made = provision::create_imported_key(
                        context,
                        key_owner,
                        public.algorithm,
                        selector,
                        secret,
                    )
                    .await?;
                    changed |= made.is_ok();
                    observed
                        .problems
                        .extend(made.err().map(|conflict| conflict.to_string()));
                }
                Err(text) => observed.problems.push(format!(
                    "selector {}: cannot use Secret {}: {text}",
                    wanted.selector, wanted.secret_name
                )),
            }
        }
    }
    if changed {
        *objects = KeyObjects::list(context, key_owner).await?;
    }
    let mut generated = Vec::new();
    let mut keys: Vec<key_lifecycle::Key> =
        observed.keys.iter().map(|one| one.key.clone()).collect();
    let fixed = fixed_selectors(key_owner.domain, desired);
    if !fixed.is_empty() {
        // A pending key that was generated before the domain became delegated has no CNAME, so its
        // record will never appear. Ignore it, so that a key with a fixed selector replaces it.
        keys.retain(|key| {
            key.imported || key.state.phase != KeyPhase::Pending || fixed.contains(&key.selector)
        });
    }
    let prefix = selector_prefix(key_owner.domain, dkim);
    for algorithm in key_lifecycle::algorithms_to_generate(desired, &keys, now) {
        let selector = if fixed.is_empty() {
            let day = now.strftime("%Y%m%d").to_string();
            let taken = |selector: &str| keys.iter().any(|key| key.selector == selector);
            resource::dkim::selector(&prefix, &day, algorithm, taken)
        } else {
            let own = key_lifecycle::fixed_selectors(&prefix, algorithm);
            let Some(free) = key_lifecycle::available_selector(desired, &keys, &own, now) else {
                observed.problems.push(format!(
                    "the next {algorithm:?} key waits until mail signed with one of the selectors \
                     {} is no longer in transit",
                    own.join(", ")
                ));
                continue;
            };
            free.to_owned()
        };
        // A fixed selector may still belong to a retired or revoked key, which is deleted first.
        let mut all = observed.keys.iter_mut();
        if let Some(old) = all.find(|one| one.key.selector == selector) {
            status::apply_transition(context, key_owner, old, KeyTransition::Gone, now).await?;
            objects.keys.remove(&old.object.name_any());
            objects.secrets.remove(&old.object.spec.secret_name);
            changed = true;
        }
        match provision::create_key(context, key_owner, objects, algorithm, &selector).await {
            Ok(Ok(())) => generated.push(format!("{selector} ({algorithm:?})")),
            Ok(Err(conflict)) => observed.problems.push(conflict.to_string()),
            Err(error) => {
                publish_generated_keys(context, key_owner.domain, &generated).await;
                return Err(error);
            }
        }
    }
    publish_generated_keys(context, key_owner.domain, &generated).await;
    Ok(changed || !generated.is_empty())
}

/// Publishes one event that names all new keys. Events with the same reason are merged, and only
/// the first one's text is kept.
async fn publish_generated_keys(
    context: &ControllerContext,
    domain: &RelayDomain,
    keys: &[String],
) {
    let text = match keys {
        [] => return,
        all if external_dns::dns_spec(domain).is_some() => {
            format!("generated DKIM keys: {}", all.join(" and "))
        }
        [key] => format!("generated DKIM key {key}; publish its DNS record"),
        all => format!(
            "generated DKIM keys {}; publish their DNS records",
            all.join(" and ")
        ),
    };
    context.publish_normal_event(domain, "KeyMade", text).await;
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::conditions::Reason;

    #[test]
    fn missing_records_are_checked_often_for_only_an_hour() {
        let start: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        let publication = Publication {
            records: Vec::new(),
            is_partial: false,
            failure: Some((Reason::RecordConflict, String::new())),
        };
        for (status, minutes, expected) in [
            ("False", 59, true),
            ("False", 61, false),
            ("True", 61, true),
        ] {
            let condition = serde_json::from_value(json!({
                "type": "DNSReady", "status": status, "reason": "RecordMissing", "message": "",
                "lastTransitionTime": start.to_string(),
            }));
            let now = start + SignedDuration::from_mins(minutes);
            let found = is_waiting_for_records(&publication, &[condition.unwrap()], now);
            assert_eq!(found, expected, "{status} {minutes}");
        }
    }
}
