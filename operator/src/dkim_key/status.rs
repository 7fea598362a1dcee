//! Writes each DKIM key's status, the timestamps on its Secret, and the DKIM part of the domain's
//! status.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;
use kube::api::{Api, Patch, PatchParams};
use resource::dkim::dns_record_name;
use resource::{
    DkimKey, DkimKeyStatus, DkimMode, DnsState, KeyCheck, KeyPhase, KeySource, RelayCluster,
    RelayDomain,
};
use serde_json::json;

use super::external_dns::{self, Publication, RECORDS_PUBLISHED_CONDITION};
use super::observe::{ObservedDkimKey, ObservedDkimKeys};
use super::provision::KeyOwningDomain;
use super::publish;
use crate::conditions::{ConditionsBuilder, Reason, find, format_timestamp, has_message};
use crate::context::ControllerContext;
use crate::deletion::delete;
use crate::error::Error;
use crate::names;
use crate::pki;
use crate::ssa::{self, ControllerId};
use key_lifecycle::{self, DesiredKeys, DnsRecordStatus, KeyState, KeyTransition};

/// The DkimKey conditions that this controller writes.
const DKIM_KEY_CONDITIONS: [&str; 3] = ["Ready", "KeyReady", "RecordSeen"];
/// The conditions that this controller writes on every RelayDomain.
const DOMAIN_CONDITIONS: [&str; 2] = ["DKIMReady", "DNSReady"];

/// Writes a key's next state, and updates or deletes its Secret accordingly.
pub async fn apply_transition(
    context: &ControllerContext,
    key_owner: &KeyOwningDomain<'_>,
    observed_key: &mut ObservedDkimKey,
    next: KeyTransition,
    now: Timestamp,
) -> Result<(), Error> {
    let made = observed_key.object.spec.source == KeySource::Generated;
    let state = match next {
        KeyTransition::State(state) => state,
        KeyTransition::Gone => {
            if made {
                delete(
                    &secrets(context, key_owner),
                    &observed_key.object.spec.secret_name,
                )
                .await?;
            }
            delete(&keys(context, key_owner), &observed_key.object.name_any()).await?;
            observed_key.deleted = true;
            return Ok(());
        }
    };
    let over = matches!(state.phase, KeyPhase::Retired | KeyPhase::Revoked);
    // Update the Secret's owner first: the write fails if the Secret has changed since it was read,
    // and the retry then reads it again.
    if let Some(secret) = observed_key.secret.as_ref().filter(|_| made && !over) {
        let api = secrets(context, key_owner);
        pki::sync_owner_with_deletion_policy(
            &api,
            secret,
            &observed_key.object,
            key_owner.deletion_policy,
        )
        .await?;
    }
    let before = observed_key.key.state.phase;
    observed_key.key.state = state;
    write_key_status(context, key_owner, observed_key, now).await?;
    if made && observed_key.secret.is_some() {
        if over {
            // Delete the private key. It will never sign again, so keeping it is only a risk.
            delete(
                &secrets(context, key_owner),
                &observed_key.object.spec.secret_name,
            )
            .await?
        } else {
            record_state_on_secret(context, key_owner, observed_key, state).await?
        }
    }
    if before != state.phase {
        publish_phase_change_events(context, key_owner, observed_key, state.phase).await;
    }
    Ok(())
}

/// Deletes the DkimKey of a selector.
pub async fn delete_key(
    context: &ControllerContext,
    key_owner: &KeyOwningDomain<'_>,
    selector: &str,
) -> Result<(), Error> {
    delete(
        &keys(context, key_owner),
        &format!("{}-{selector}", key_owner.name),
    )
    .await
}

fn secrets(context: &ControllerContext, key_owner: &KeyOwningDomain<'_>) -> Api<Secret> {
    Api::namespaced(context.client.clone(), key_owner.namespace)
}

fn keys(context: &ControllerContext, key_owner: &KeyOwningDomain<'_>) -> Api<DkimKey> {
    Api::namespaced(context.client.clone(), key_owner.namespace)
}

/// Writes a key's status if it has changed, and records the DkimKey's new version.
async fn write_key_status(
    context: &ControllerContext,
    key_owner: &KeyOwningDomain<'_>,
    observed_key: &mut ObservedDkimKey,
    now: Timestamp,
) -> Result<(), Error> {
    let (object, state) = (&observed_key.object, observed_key.key.state);
    let before = object.status.clone().unwrap_or_default();
    let mut conditions =
        ConditionsBuilder::new(&before.conditions, object.metadata.generation, now);
    match &observed_key.public {
        Ok(_) => conditions.set(
            "KeyReady",
            true,
            Reason::AsDeclared,
            "the Secret contains the private key",
        ),
        Err(_) if matches!(state.phase, KeyPhase::Retired | KeyPhase::Revoked) => conditions.set(
            "KeyReady",
            false,
            Reason::InPhase,
            "the private key was deleted because the key is retired or revoked",
        ),
        Err(text) => conditions.set(
            "KeyReady",
            false,
            Reason::KeyUnreadable,
            format!(
                "cannot use Secret {}: {text}; restore the Secret or revoke the key",
                object.spec.secret_name
            ),
        ),
    }
    let was_absent = observed_key.key.absent_since.is_some();
    let text = observed_key.dns_check.summary.clone();
    match observed_key.key.record {
        DnsRecordStatus::Present if observed_key.dns_check.state == DnsState::Unknown => {
            conditions.set("RecordSeen", true, Reason::NotChecked, text);
        }
        DnsRecordStatus::Present => conditions.set("RecordSeen", true, Reason::RecordSeen, text),
        DnsRecordStatus::Absent => conditions.set("RecordSeen", false, Reason::RecordMissing, text),
        // An unanswered DNS query does not clear an earlier finding that the record is missing.
        DnsRecordStatus::Unknown if was_absent => {
            conditions.set("RecordSeen", false, Reason::RecordMissing, text);
        }
        DnsRecordStatus::Unknown => conditions.set_unknown("RecordSeen", Reason::NoAnswer, text),
    }
    let text = format!("the DKIM key is in lifecycle phase {:?}", state.phase);
    conditions.set(
        "Ready",
        state.phase == KeyPhase::Active,
        Reason::InPhase,
        text,
    );
    if observed_key.key.record == DnsRecordStatus::Absent
        && find(&before.conditions, "RecordSeen")
            .is_some_and(|old| old.status == resource::ConditionStatus::True)
    {
        let text = format!(
            "the DNS record of DKIM key {} is no longer published: {}",
            object.spec.selector, observed_key.dns_check.summary
        );
        context
            .publish_warning_event(key_owner.domain, "RecordGone", text)
            .await;
    }
    let value = publish::txt_record_value(observed_key);
    let name = dns_record_name(&object.spec.selector, &object.spec.domain);
    let status = json!({
        "observedGeneration": object.metadata.generation,
        "conditions": conditions.finish(&DKIM_KEY_CONDITIONS),
        "phase": state.phase,
        "record": value.map(|value| json!({"name": name, "value": value})),
        "ttlSeconds": observed_key.dns_check.ttl.or(before.ttl_seconds),
        "publishedTime": state.published_at.map(format_timestamp),
        "activeTime": state.activated_at.map(format_timestamp),
        "retiringTime": state.stopped_signing_at.map(format_timestamp),
    });
    // Leave the revision and the `Programmed` condition out of the comparison, because the config
    // controller owns them.
    let current = DkimKeyStatus {
        conditions: conditions_of_types(&before.conditions, &DKIM_KEY_CONDITIONS),
        programmed_revision: None,
        ..before
    };
    let status = ssa::without_nulls(status);
    if ssa::without_nulls(json!(current)) == status {
        return Ok(());
    }
    let (api, name) = (keys(context, key_owner), object.name_any());
    observed_key.object.metadata.resource_version =
        ssa::apply_status_and_get_version(&api, ControllerId::DkimKey, &name, &status).await?;
    Ok(())
}

fn conditions_of_types(
    conditions: &[resource::Condition],
    types: &[&str],
) -> Vec<resource::Condition> {
    let own = conditions
        .iter()
        .filter(|condition| types.contains(&condition.type_.as_str()));
    own.cloned().collect()
}

/// Records the key's state in annotations on its Secret, which can outlive the RelayDomain.
async fn record_state_on_secret(
    context: &ControllerContext,
    key_owner: &KeyOwningDomain<'_>,
    observed_key: &ObservedDkimKey,
    state: KeyState,
) -> Result<(), Error> {
    let time = |time: Option<Timestamp>| time.map(format_timestamp);
    let annotations = json!({
        names::DKIM_PHASE_ANNOTATION: format!("{:?}", state.phase),
        names::DKIM_PUBLISHED_AT_ANNOTATION: time(state.published_at),
        names::DKIM_ACTIVATED_AT_ANNOTATION: time(state.activated_at),
        names::DKIM_RETIRING_AT_ANNOTATION: time(state.stopped_signing_at),
    });
    let there = observed_key.secret.as_ref().map(ResourceExt::annotations);
    let current_value = |name: &String| {
        there
            .and_then(|annotations| annotations.get(name))
            .map(String::as_str)
    };
    let same = annotations.as_object().is_some_and(|annotations| {
        annotations
            .iter()
            .all(|(name, value)| current_value(name) == value.as_str())
    });
    if same {
        return Ok(());
    }
    let patch = json!({"metadata": {"annotations": annotations}});
    let secrets = secrets(context, key_owner);
    let patch = Patch::Merge(&patch);
    match secrets
        .patch(
            &observed_key.object.spec.secret_name,
            &PatchParams::default(),
            &patch,
        )
        .await
    {
        Ok(_) => Ok(()),
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        Err(error) => Err(error.into()),
    }
}

async fn publish_phase_change_events(
    context: &ControllerContext,
    key_owner: &KeyOwningDomain<'_>,
    observed_key: &ObservedDkimKey,
    phase: KeyPhase,
) {
    let selector = &observed_key.object.spec.selector;
    metrics::counter!("postroad_operator_dkim_transitions_total", "to" => format!("{phase:?}"))
        .increment(1);
    tracing::info!(
        domain = observed_key.object.spec.domain,
        selector,
        ?phase,
        "DKIM key changed phase"
    );
    let reason = format!("Key{phase:?}");
    let withdrawal = if external_dns::dns_spec(key_owner.domain).is_some() {
        "the DNSReady condition shows whether its DNS record has been withdrawn"
    } else {
        "remove its DNS record or publish it with an empty p= tag"
    };
    let text = match phase {
        KeyPhase::Pending => format!(
            "DKIM key {selector} is waiting for its DNS record: {}",
            observed_key.dns_check.summary
        ),
        KeyPhase::Published => format!(
            "found the DNS record of DKIM key {selector}; waiting for negative DNS caches to expire before signing"
        ),
        KeyPhase::Active => format!("DKIM key {selector} is now signing mail"),
        KeyPhase::Retiring => {
            format!("DKIM key {selector} no longer signs mail; keep its DNS record for now")
        }
        KeyPhase::Retired => format!("DKIM key {selector} is retired; {withdrawal}"),
        KeyPhase::Revoked => {
            format!("DKIM key {selector} was revoked and no longer signs mail; {withdrawal}")
        }
        KeyPhase::Failed => format!(
            "DKIM key {selector} stopped signing mail: {}",
            match &observed_key.public {
                Ok(_) => observed_key.dns_check.summary.clone(),
                Err(error) => error.to_string(),
            }
        ),
    };
    match phase {
        KeyPhase::Failed | KeyPhase::Revoked => {
            context
                .publish_warning_event(key_owner.domain, &reason, text.clone())
                .await;
            context
                .publish_warning_event(&observed_key.object, &reason, text)
                .await;
        }
        _ => {
            context
                .publish_normal_event(key_owner.domain, &reason, text.clone())
                .await;
            context
                .publish_normal_event(&observed_key.object, &reason, text)
                .await;
        }
    }
}

/// Writes the DKIM status of a rejected domain, whose keys are not managed.
pub async fn write_not_accepted(
    context: &ControllerContext,
    domain: &RelayDomain,
) -> Result<(), Error> {
    let before = domain.status.clone().unwrap_or_default();
    let generation = domain.metadata.generation;
    let mut conditions = ConditionsBuilder::new(&before.conditions, generation, Timestamp::now());
    // Keep the RecordsPublished condition, because it is the only sign that the domain has a
    // DNSEndpoint to delete after `outbound.dns` is removed.
    let published = find(&before.conditions, RECORDS_PUBLISHED_CONDITION);
    let published = published.map(|_| RECORDS_PUBLISHED_CONDITION);
    for type_ in DOMAIN_CONDITIONS.into_iter().chain(published) {
        let text = "the cluster does not relay mail for this domain; see the Accepted condition";
        conditions.set_unknown(type_, Reason::NotAccepted, text);
    }
    let status = json!({
        "conditions": conditions.finish(&DOMAIN_CONDITIONS),
        "activeSelectors": before.active_selectors,
        "dnsRecords": publish::filter_own_records(&before.dns_records),
        "nextRotationTime": before.next_rotation_time,
    });
    apply_domain_status(context, domain, status).await.map(drop)
}

/// Writes the DKIM part of a domain's status. Returns the domain's new version if it has changed.
pub async fn write_domain_status(
    context: &ControllerContext,
    domain: &RelayDomain,
    cluster: &RelayCluster,
    desired: &DesiredKeys<'_>,
    observed: &ObservedDkimKeys,
    publication: Option<Publication>,
    now: Timestamp,
) -> Result<Option<String>, Error> {
    let before = domain.status.clone().unwrap_or_default();
    let mut conditions =
        ConditionsBuilder::new(&before.conditions, domain.metadata.generation, now);
    let signing = observed
        .keys
        .iter()
        .filter(|observed_key| observed_key.key.state.phase == KeyPhase::Active);
    let active: Vec<&str> = signing
        .clone()
        .map(|observed_key| observed_key.key.selector.as_str())
        .collect();
    let mut problems = observed.problems.clone();
    problems.extend(observed.keys.iter().filter_map(|observed_key| {
        match (&observed_key.public, observed_key.key.state.phase) {
            (_, KeyPhase::Retiring | KeyPhase::Retired | KeyPhase::Revoked | KeyPhase::Active) => {
                None
            }
            (Err(text), _) => Some(format!("{}: {text}", observed_key.key.selector)),
            (Ok(_), phase) => Some(format!(
                "key {} is {phase:?}: {}",
                observed_key.key.selector, observed_key.dns_check.summary
            )),
        }
    }));
    let wanted = desired.dkim.is_some_and(|dkim| dkim.mode != DkimMode::Off);
    let others = if problems.is_empty() {
        String::new()
    } else {
        format!("; {}", problems.join("; "))
    };
    match (wanted, active.is_empty()) {
        (false, _) => {
            conditions.set(
                "DKIMReady",
                true,
                Reason::NothingToSign,
                "DKIM signing is not enabled for this domain",
            );
        }
        (true, false) => conditions.set(
            "DKIMReady",
            true,
            Reason::Signing,
            format!(
                "signing mail with {} (active DKIM selector{}){others}",
                active.join(", "),
                if active.len() == 1 { "" } else { "s" }
            ),
        ),
        (true, true) => {
            conditions.set(
                "DKIMReady",
                false,
                Reason::NoKeySigns,
                format!("no DKIM key is active{others}"),
            );
        }
    }
    let is_partial = publication.as_ref().is_some_and(|it| it.is_partial);
    let mut records = match publication {
        Some(Publication {
            records, failure, ..
        }) => {
            let is_complete = failure.is_none();
            let text = if external_dns::dns_spec(domain).is_some() {
                "the DNSEndpoint has all requested records; see the DNSReady condition"
            } else {
                "outbound.dns is not set; the DNSEndpoint stays until the DKIM keys in it are \
                 retired and no SPF record refers to it"
            };
            let (reason, text) = failure.unwrap_or((Reason::AsDeclared, text.into()));
            let old = find(&before.conditions, RECORDS_PUBLISHED_CONDITION);
            // Mail keeps flowing, so nothing else shows that records have stopped being updated.
            if reason == Reason::ZoneNotAllowed && !old.is_some_and(|old| has_message(old, &text)) {
                let (namespace, name) = crate::namespace_and_name(domain)?;
                tracing::warn!(namespace, domain = name, "{text}");
                let reason = reason.status_string();
                context
                    .publish_warning_event(domain, &reason, text.clone())
                    .await;
            }
            conditions.set(RECORDS_PUBLISHED_CONDITION, is_complete, reason, text);
            records
        }
        None => publish::required_records(&observed.keys),
    };
    // If the status cannot hold all records, leave out those of the oldest keys, which come first.
    records.drain(..records.len().saturating_sub(publish::STATUS_RECORDS_MAX));
    match publish::describe_pending_changes(&records) {
        _ if cluster.spec.dns.key_check == KeyCheck::None => conditions.set_unknown(
            "DNSReady",
            Reason::NotChecked,
            "DNS records are not checked because dns.keyCheck is None in the RelayCluster",
        ),
        None if is_partial => conditions.set_unknown(
            "DNSReady",
            Reason::NotChecked,
            "some records of outbound.dns are not checked; see the RecordsPublished condition",
        ),
        None => conditions.set(
            "DNSReady",
            true,
            Reason::RecordSeen,
            "all required DNS records are correct",
        ),
        Some(text) => conditions.set("DNSReady", false, Reason::RecordMissing, text),
    }
    let due = signing
        .filter_map(|observed_key| key_lifecycle::successor_due_at(desired, &observed_key.key))
        .min();
    let status = json!({
        "conditions": conditions.finish(&DOMAIN_CONDITIONS),
        "activeSelectors": active,
        "dnsRecords": records,
        "nextRotationTime": due.map(format_timestamp),
    });
    apply_domain_status(context, domain, status).await
}

/// Writes this controller's part of a domain's status if it has changed.
async fn apply_domain_status(
    context: &ControllerContext,
    domain: &RelayDomain,
    status: serde_json::Value,
) -> Result<Option<String>, Error> {
    let before = domain.status.clone().unwrap_or_default();
    let types = [&DOMAIN_CONDITIONS[..], &[RECORDS_PUBLISHED_CONDITION]].concat();
    let current = ssa::without_nulls(json!({
        "conditions": conditions_of_types(&before.conditions, &types),
        "activeSelectors": before.active_selectors,
        "dnsRecords": publish::filter_own_records(&before.dns_records),
        "nextRotationTime": before.next_rotation_time,
    }));
    let status = ssa::without_nulls(status);
    if current == status {
        return Ok(None);
    }
    let (namespace, name) = crate::namespace_and_name(domain)?;
    let api: Api<RelayDomain> = Api::namespaced(context.client.clone(), namespace);
    Ok(ssa::apply_status_and_get_version(&api, ControllerId::DkimKey, name, &status).await?)
}
