//! Writes resource status: whether each domain is accepted and on the nodes, whether each DKIM key
//! is on the nodes, and the cluster's overall progress. Unchanged status is not written.

use jiff::Timestamp;
use kube::ResourceExt;
use kube::api::Api;
use resource::{
    AccountState, Condition, DkimKey, DomainClaimRejection, OnMissingKey, RelayCluster,
    RelayDomain, SubmissionAccount,
};
use serde_json::{Value, json};

use super::accounts::AccountCompileResult;
use super::progress::RolloutProgress;
use super::sending::{SENDING_CONDITIONS, SendingStatus};
use crate::conditions::{ConditionsBuilder, Reason, find, has_message, is_true};
use crate::context::ControllerContext;
use crate::error::Error;
use crate::namespace_and_name;
use crate::ssa::{self, ControllerId};

/// The RelayDomain conditions that this controller writes.
const DOMAIN_CONDITIONS: [&str; 3] = ["Ready", "Accepted", "Programmed"];
/// The conditions of a SubmissionAccount.
const ACCOUNT_CONDITIONS: [&str; 3] = ["Ready", "Accepted", "Programmed"];
/// The condition that a RelayDomain or DeliveryPool has while it references Secrets.
const CREDENTIALS_READY_CONDITION: &str = "CredentialsReady";
/// The DkimKey conditions that this controller writes.
const DKIM_KEY_CONDITIONS: [&str; 1] = ["Programmed"];
/// The pool conditions that this controller writes.
const POOL_CONDITIONS: [&str; 1] = ["Programmed"];
/// The RelayCluster conditions that this controller writes.
const CLUSTER_CONDITIONS: [&str; 2] = ["ConfigSynced", "Programmed"];

/// The rollout state of a config document.
#[derive(Clone, Debug)]
pub struct DocumentRollout {
    /// The revision at which the document was written.
    pub revision: u64,
    /// Whether the nodes have the document.
    pub progress: RolloutProgress,
}

impl DocumentRollout {
    /// Returns the state of a document whose current version is not in the queue. No real change
    /// has revision 0.
    pub fn not_written(progress: RolloutProgress) -> DocumentRollout {
        DocumentRollout {
            revision: 0,
            progress,
        }
    }
}

/// Why a document's rollout state is unknown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RolloutUnknownError {
    /// The push succeeded, but the queue does not have the document.
    #[error(
        "this resource is missing from the configuration that the queue nodes store and \
     distribute, so it is not in effect"
    )]
    NotInQueue,
    /// The push failed, with this message.
    #[error("{0}")]
    PushFailed(String),
}

/// A document's rollout state, or why it is unknown.
pub type RolloutResult = Result<DocumentRollout, RolloutUnknownError>;

/// Whether a resource's login and CA Secrets are usable. `None` if it references none.
pub type ReferencedSecretsStatus = Option<Result<(), String>>;

/// Writes a domain's status and returns whether any nodes are pending. An inner `Err` in `verdict`
/// says why nothing could be written to the queue.
pub async fn write_domain_status(
    context: &ControllerContext,
    domain: &RelayDomain,
    verdict: Result<&RolloutResult, &DomainClaimRejection>,
    secrets: &ReferencedSecretsStatus,
) -> Result<bool, Error> {
    let before = domain.status.clone().unwrap_or_default();
    let generation = domain.metadata.generation;
    let mut conditions = ConditionsBuilder::new(&before.conditions, generation, Timestamp::now());
    let mut revision = before.programmed_revision;
    let mut nodes_pending = false;
    match verdict {
        Ok(rollout) => {
            conditions.set(
                "Accepted",
                true,
                Reason::AsDeclared,
                "the cluster relays mail for this domain",
            );
            (revision, nodes_pending) = set_programmed_condition(
                &mut conditions,
                &before.conditions,
                revision,
                rollout,
                IN_EFFECT_MESSAGE,
            );
            set_credentials_ready(&mut conditions, secrets);
            set_domain_ready(domain, &before.conditions, &mut conditions);
        }
        Err(refusal) => {
            let (reason, text) = (condition_reason_for_rejection(refusal), refusal.to_string());
            let mut old = before.conditions.iter();
            if !old.any(|old| old.type_ == "Accepted" && has_message(old, &text)) {
                // Use the specific rejection reason for the Kubernetes event. Events with the same
                // reason are merged for some minutes, and only the first one's text is kept.
                context
                    .publish_warning_event(domain, &reason.status_string(), text.clone())
                    .await;
            }
            conditions.set("Accepted", false, reason, text.clone());
            conditions.set(
                "Programmed",
                false,
                reason,
                "the domain is not configured on any node; see the Accepted condition",
            );
            conditions.set("Ready", false, reason, text);
            revision = None;
        }
    }
    let status = json!({
        "observedGeneration": generation,
        "conditions": conditions.finish(&DOMAIN_CONDITIONS),
        "inbound": domain.spec.inbound.is_some(),
        "outbound": domain.spec.outbound.is_some(),
        "programmedRevision": revision,
    });
    let current = json!({
        "observedGeneration": before.observed_generation,
        "conditions": conditions_of_types(&before.conditions, &with_credentials_ready(&DOMAIN_CONDITIONS)),
        "inbound": before.inbound,
        "outbound": before.outbound,
        "programmedRevision": before.programmed_revision,
    });
    write_if_changed(context, domain, current, status).await?;
    Ok(nodes_pending)
}

const IN_EFFECT_MESSAGE: &str = "configuration is applied on all ready edge and delivery nodes";
const IN_EFFECT_AT_EDGES_MESSAGE: &str = "configuration is applied on all ready edge nodes";

/// Sets `Programmed` from a document's rollout state. Returns the programmed revision and whether
/// any nodes are pending.
pub fn set_programmed_condition(
    conditions: &mut ConditionsBuilder<'_>,
    before: &[Condition],
    revision: Option<i64>,
    rollout: &RolloutResult,
    done: &str,
) -> (Option<i64>, bool) {
    let was_programmed = find(before, "Programmed")
        .filter(|old| old.observed_generation == conditions.generation())
        .is_some_and(|_| is_true(before, "Programmed"));
    let (mut revision, mut nodes_pending) = (revision, false);
    match rollout {
        // `Programmed` stays true for this generation. A node that joins later becomes ready only
        // when it has the whole config.
        Ok(rollout) if was_programmed && revision == i64::try_from(rollout.revision).ok() => {
            conditions.set("Programmed", true, Reason::AsDeclared, done);
        }
        Err(_) if was_programmed => conditions.set("Programmed", true, Reason::AsDeclared, done),
        Ok(rollout) => match &rollout.progress {
            RolloutProgress::Done => {
                revision = i64::try_from(rollout.revision).ok();
                conditions.set("Programmed", true, Reason::AsDeclared, done);
            }
            RolloutProgress::Waits(text) => {
                nodes_pending = true;
                conditions.set("Programmed", false, Reason::NotAcknowledged, text);
            }
            RolloutProgress::Rejected(text) => {
                conditions.set("Programmed", false, Reason::Rejected, text);
            }
        },
        Err(error) => {
            nodes_pending = true;
            conditions.set(
                "Programmed",
                false,
                Reason::QueueUnreachable,
                error.to_string(),
            );
        }
    }
    (revision, nodes_pending)
}

fn set_credentials_ready(
    conditions: &mut ConditionsBuilder<'_>,
    secrets: &ReferencedSecretsStatus,
) {
    const SECRETS_USABLE_MESSAGE: &str =
        "all Secrets with credentials, CA certificates and aliases are valid";
    match secrets {
        None => {}
        Some(Ok(())) => conditions.set(
            CREDENTIALS_READY_CONDITION,
            true,
            Reason::AsDeclared,
            SECRETS_USABLE_MESSAGE,
        ),
        Some(Err(text)) => conditions.set(
            CREDENTIALS_READY_CONDITION,
            false,
            Reason::SecretUnreadable,
            text,
        ),
    }
}

/// Returns the condition types `types` plus `CredentialsReady`, which exists only while Secrets are
/// referenced.
fn with_credentials_ready<const N: usize>(types: &[&'static str; N]) -> Vec<&'static str> {
    types
        .iter()
        .copied()
        .chain([CREDENTIALS_READY_CONDITION])
        .collect()
}

/// Sets a domain's `Ready`. The domain must be accepted and in effect, and have a signing key if
/// its mail would otherwise be deferred.
fn set_domain_ready(
    domain: &RelayDomain,
    before: &[Condition],
    conditions: &mut ConditionsBuilder<'_>,
) {
    let outbound = domain.spec.outbound.as_ref();
    let defers =
        outbound.is_some_and(|outbound| outbound.dkim.on_missing_key == OnMissingKey::Defer);
    match () {
        () if !conditions.is_true("Programmed") => conditions.set(
            "Ready",
            false,
            Reason::NotAcknowledged,
            "configuration is not applied on all nodes yet; see the Programmed condition",
        ),
        () if defers && !is_true(before, "DKIMReady") => conditions.set(
            "Ready",
            false,
            Reason::NoKeySigns,
            "mail from this domain is deferred until a DKIM key is active; see the DKIMReady \
             condition",
        ),
        () if conditions.is_false(CREDENTIALS_READY_CONDITION) => conditions.set(
            "Ready",
            false,
            Reason::SecretUnreadable,
            "the Secret for one of the domain's target servers or smart \
                 hosts is unusable; see the CredentialsReady condition",
        ),
        () => conditions.set("Ready", true, Reason::AsDeclared, IN_EFFECT_MESSAGE),
    }
}

/// Writes an account's status and returns whether any nodes are pending. `rollout` is its
/// document's rollout state, or `None` if it has no document.
pub async fn write_account_status(
    context: &ControllerContext,
    account: &SubmissionAccount,
    verdict: &AccountCompileResult,
    rollout: Option<&RolloutResult>,
) -> Result<bool, Error> {
    let before = account.status.clone().unwrap_or_default();
    let generation = account.metadata.generation;
    let mut conditions = ConditionsBuilder::new(&before.conditions, generation, Timestamp::now());
    let (mut revision, mut nodes_pending) = (None, false);
    let text = format!("clients log in as {}", verdict.username);
    match (&verdict.refusal, rollout) {
        (None, Some(rollout)) => {
            conditions.set("Accepted", true, Reason::AsDeclared, text);
            let (old, known) = (&before.conditions, before.programmed_revision);
            (revision, nodes_pending) = set_programmed_condition(
                &mut conditions,
                old,
                known,
                rollout,
                IN_EFFECT_AT_EDGES_MESSAGE,
            );
        }
        // The account's Secret has never been read, so there is nothing to send.
        (None, None) => {
            conditions.set("Accepted", true, Reason::AsDeclared, text);
            let none = "the account is not configured on any edge node yet";
            conditions.set("Programmed", false, Reason::SecretUnreadable, none);
        }
        (Some((reason, text)), _) => {
            let mut old = before.conditions.iter();
            if !old.any(|old| old.type_ == "Accepted" && has_message(old, text)) {
                context
                    .publish_warning_event(account, &reason.status_string(), text.clone())
                    .await;
            }
            conditions.set("Accepted", false, *reason, text.clone());
            conditions.set(
                "Programmed",
                false,
                *reason,
                "the account is not configured on any node; see the Accepted condition",
            );
            conditions.set("Ready", false, *reason, text.clone());
        }
    }
    if verdict.refusal.is_none() {
        set_account_ready(account.spec.state, verdict, &mut conditions);
    }
    let status = json!({
        "observedGeneration": generation,
        "conditions": conditions.finish(&ACCOUNT_CONDITIONS),
        "username": verdict.username,
        "programmedRevision": revision,
    });
    write_if_changed(context, account, json!(before), status).await?;
    Ok(nodes_pending)
}

/// Sets `Ready` of an accepted account. `Programmed` must be set already.
fn set_account_ready(
    state: AccountState,
    verdict: &AccountCompileResult,
    conditions: &mut ConditionsBuilder<'_>,
) {
    let (reason, text) = match (state, conditions.is_true("Programmed"), &verdict.fault) {
        (AccountState::Suspended, true, _) => (
            Reason::Suspended,
            "logins are disabled because the account's state is Suspended",
        ),
        (AccountState::Suspended, false, _) => (
            Reason::NotAcknowledged,
            "the suspension is not applied on all edge nodes yet; see the Programmed condition",
        ),
        (_, _, Some((reason, text))) => (*reason, text.as_str()),
        (_, false, None) => (
            Reason::NotAcknowledged,
            "configuration is not applied on all edge nodes yet; see the Programmed condition",
        ),
        (_, true, None) => (Reason::AsDeclared, IN_EFFECT_AT_EDGES_MESSAGE),
    };
    conditions.set("Ready", reason == Reason::AsDeclared, reason, text);
}

/// Writes whether delivery nodes have a DKIM key, and returns whether any are pending.
pub async fn write_key_status(
    context: &ControllerContext,
    key: &DkimKey,
    rollout: Option<&RolloutResult>,
) -> Result<bool, Error> {
    let before = key.status.clone().unwrap_or_default();
    let mut conditions = ConditionsBuilder::new(
        &before.conditions,
        key.metadata.generation,
        Timestamp::now(),
    );
    let mut revision = None;
    let mut nodes_pending = false;
    match rollout {
        None if find(&before.conditions, "Programmed").is_none() => return Ok(false),
        None => conditions.set(
            "Programmed",
            false,
            Reason::InPhase,
            "the DKIM key is not loaded on the delivery nodes, so it does not sign mail",
        ),
        Some(Ok(rollout)) => {
            match &rollout.progress {
                RolloutProgress::Done => {
                    conditions.set(
                        "Programmed",
                        true,
                        Reason::AsDeclared,
                        "the key is loaded on all ready delivery nodes",
                    );
                }
                RolloutProgress::Waits(text) => {
                    nodes_pending = true;
                    conditions.set("Programmed", false, Reason::NotAcknowledged, text);
                }
                RolloutProgress::Rejected(text) => {
                    conditions.set("Programmed", false, Reason::Rejected, text)
                }
            }
            revision = i64::try_from(rollout.revision).ok();
        }
        // Keep the previous status until the queue responds.
        Some(Err(_)) => return Ok(true),
    }
    let status = json!({
        "conditions": conditions.finish(&DKIM_KEY_CONDITIONS),
        "programmedRevision": revision,
    });
    let current = json!({
        "conditions": conditions_of_types(&before.conditions, &DKIM_KEY_CONDITIONS),
        "programmedRevision": before.programmed_revision,
    });
    write_if_changed(context, key, current, status).await?;
    Ok(nodes_pending)
}

/// Writes the rollout status of the cluster's config. Without `with_summary`, a new revision or
/// node count alone is not written.
pub async fn write_cluster_status(
    context: &ControllerContext,
    cluster: &RelayCluster,
    cluster_id: Option<&str>,
    synced: Result<(u64, RolloutProgress, usize, usize), (Reason, String)>,
    sending: Option<&SendingStatus>,
    with_summary: bool,
) -> Result<(), Error> {
    let before = cluster.status.clone().unwrap_or_default();
    let generation = cluster.metadata.generation;
    let mut conditions = ConditionsBuilder::new(&before.conditions, generation, Timestamp::now());
    let (mut revision, mut nodes) = (json!(before.config_revision), json!(before.nodes));
    match synced {
        Ok((at, progress, with, total)) => {
            conditions.set(
                "ConfigSynced",
                true,
                Reason::AsDeclared,
                "the configuration stored in the queue is up to date",
            );
            match progress {
                RolloutProgress::Done => {
                    conditions.set("Programmed", true, Reason::AsDeclared, IN_EFFECT_MESSAGE)
                }
                RolloutProgress::Waits(text) => {
                    conditions.set("Programmed", false, Reason::NotAcknowledged, text)
                }
                RolloutProgress::Rejected(text) => {
                    conditions.set("Programmed", false, Reason::Rejected, text)
                }
            }
            revision = json!(at);
            nodes = json!({"programmed": with, "total": total});
        }
        Err((reason, text)) => {
            conditions.set("ConfigSynced", false, reason, text);
        }
    }
    if let Some(sending) = sending {
        sending.set_conditions(&mut conditions);
    }
    let owned = [&CLUSTER_CONDITIONS[..], &SENDING_CONDITIONS[..]].concat();
    let status = json!({
        "conditions": conditions.finish(&CLUSTER_CONDITIONS),
        "clusterID": cluster_id,
        "configRevision": revision,
        "nodes": nodes,
    });
    let current = json!({
        "conditions": conditions_of_types(&before.conditions, &owned),
        "clusterID": before.cluster_id,
        "configRevision": before.config_revision,
        "nodes": before.nodes,
    });
    let is_unchanged = |field: &str| current[field] == status[field];
    if !with_summary && is_unchanged("conditions") && is_unchanged("clusterID") {
        return Ok(());
    }
    write_if_changed(context, cluster, current, status).await
}

/// Writes whether an edge or delivery pool's nodes have the cluster's config, and whether its smart
/// host credentials are usable.
pub async fn write_pool_status<K>(
    context: &ControllerContext,
    pool: &K,
    before: &[Condition],
    progress: RolloutProgress,
    secrets: &ReferencedSecretsStatus,
) -> Result<bool, Error>
where
    K: kube::Resource<DynamicType = (), Scope = k8s_openapi::NamespaceResourceScope>
        + Clone
        + serde::de::DeserializeOwned
        + std::fmt::Debug,
{
    // Set no generation, because these conditions describe the cluster's config, not the pool's own
    // spec.
    let mut conditions = ConditionsBuilder::new(before, None, Timestamp::now());
    let nodes_pending = matches!(progress, RolloutProgress::Waits(_));
    match progress {
        RolloutProgress::Done => {
            let text = "the cluster's configuration is applied on all ready nodes of the pool";
            conditions.set("Programmed", true, Reason::AsDeclared, text);
        }
        RolloutProgress::Waits(text) => {
            conditions.set("Programmed", false, Reason::NotAcknowledged, text)
        }
        RolloutProgress::Rejected(text) => {
            conditions.set("Programmed", false, Reason::Rejected, text)
        }
    }
    set_credentials_ready(&mut conditions, secrets);
    let status = json!({"conditions": conditions.finish(&POOL_CONDITIONS)});
    let current = json!({"conditions": conditions_of_types(before, &with_credentials_ready(&POOL_CONDITIONS))});
    write_if_changed(context, pool, current, status).await?;
    Ok(nodes_pending)
}

/// Writes this controller's part of a status if it has changed.
pub async fn write_if_changed<K>(
    context: &ControllerContext,
    object: &K,
    current: Value,
    status: Value,
) -> Result<(), Error>
where
    K: kube::Resource<DynamicType = (), Scope = k8s_openapi::NamespaceResourceScope>
        + Clone
        + serde::de::DeserializeOwned
        + std::fmt::Debug,
{
    let status = ssa::without_nulls(status);
    if ssa::without_nulls(current) == status {
        return Ok(());
    }
    let (namespace, _) = namespace_and_name(object)?;
    let api: Api<K> = Api::namespaced(context.client.clone(), namespace);
    Ok(ssa::apply_status(&api, ControllerId::Config, &object.name_any(), &status).await?)
}

fn conditions_of_types(conditions: &[Condition], types: &[&str]) -> Vec<Condition> {
    let own = conditions
        .iter()
        .filter(|condition| types.contains(&condition.type_.as_str()));
    own.cloned().collect()
}

fn condition_reason_for_rejection(refusal: &DomainClaimRejection) -> Reason {
    match refusal {
        DomainClaimRejection::NamespaceNotAllowed { .. }
        | DomainClaimRejection::EveryDomain { .. } => Reason::NamespaceNotAllowed,
        DomainClaimRejection::OwnershipNotVerified { .. } => Reason::OwnershipNotVerified,
        DomainClaimRejection::DomainConflict { .. } => Reason::DomainConflict,
        DomainClaimRejection::NetworkNotAllowed { .. } => Reason::NetworkNotAllowed,
        DomainClaimRejection::ForeignDomain(_) | DomainClaimRejection::Invalid { .. } => {
            Reason::Invalid
        }
    }
}

#[cfg(test)]
#[path = "status_tests.rs"]
mod tests;
