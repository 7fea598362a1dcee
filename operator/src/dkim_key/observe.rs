//! Collects the current state of a domain's keys from their status, their Secrets and DNS.

use futures::future::join_all;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;
use kube::api::Api;
use resource::dkim::{PublicKey, dns_record_name};
use resource::{
    ConditionStatus, DkimKey, DkimKeyStatus, DnsState, KeyCheck, KeyPhase, KeySource, RelayCluster,
};

use super::objects::{KeyObjects, KeySecret};
use super::provision::{self, KeyOwningDomain, KeySecretError};
use super::verify::{self, DkimRecordCheckResult, RecordCheckCache};
use crate::conditions::{find, is_true};
use crate::context::ControllerContext;
use crate::error::Error;
use crate::{lookup, names};
use key_lifecycle::{self, DesiredKeys, DnsRecordStatus, Key, KeyState};

/// The observed DKIM keys of a domain.
#[derive(Default)]
pub struct ObservedDkimKeys {
    /// The keys, oldest first.
    pub keys: Vec<ObservedDkimKey>,
    /// Human-readable errors for declared keys that cannot be used.
    pub problems: Vec<String>,
}

/// One observed DKIM key.
pub struct ObservedDkimKey {
    /// The DkimKey resource.
    pub object: DkimKey,
    /// The metadata of the key's Secret, if it exists.
    pub secret: Option<Secret>,
    /// The public key, or why the Secret is unusable.
    pub public: Result<PublicKey, KeySecretError>,
    /// The result of the DNS check.
    pub dns_check: DkimRecordCheckResult,
    /// The key's observed state, in the form that the DKIM key lifecycle state machine takes as
    /// input.
    pub key: Key,
    /// Whether this reconcile deleted the DkimKey.
    pub deleted: bool,
}

/// Observes all keys of the domain.
pub async fn observe_domain_keys(
    context: &ControllerContext,
    key_owner: &KeyOwningDomain<'_>,
    objects: &KeyObjects,
    cluster: &RelayCluster,
    desired: &DesiredKeys<'_>,
    now: Timestamp,
) -> Result<ObservedDkimKeys, Error> {
    let secrets: Api<Secret> = Api::namespaced(context.client.clone(), key_owner.namespace);
    let mut keys = Vec::new();
    for object in objects.keys.values() {
        // Skip keys that are being deleted or whose spec names another domain. The label used for
        // listing does not prove ownership.
        if object.metadata.deletion_timestamp.is_some()
            || object.spec.domain_ref.name != key_owner.name
            || object.spec.domain != key_owner.domain.spec.domain
        {
            continue;
        }
        let name = &object.spec.secret_name;
        let secret = match objects.secrets.get(name) {
            Some(listed) => Some(listed.clone()),
            None => lookup::get(&secrets, name).await?.map(KeySecret::from),
        };
        keys.push(observe_key(object.clone(), secret));
    }
    // Sort oldest first, so that the status has a stable order.
    keys.sort_by(|a, b| (a.key.created, &a.key.selector).cmp(&(b.key.created, &b.key.selector)));
    let check = cluster.spec.dns.key_check;
    let checks = keys
        .iter()
        .map(|one| check_dns_record_cached(context, cluster, check, desired, one, now));
    let found = join_all(checks).await;
    for (one, found) in keys.iter_mut().zip(found) {
        let found = found?;
        one.key.record = found.record;
        one.key.ttl = found.ttl.unwrap_or(one.key.ttl);
        one.dns_check = found;
    }
    Ok(ObservedDkimKeys {
        keys,
        problems: Vec::new(),
    })
}

/// Returns the public key of a user-provided key, or why its Secret is unusable.
pub async fn imported_public_key(
    context: &ControllerContext,
    namespace: &str,
    secret: &str,
) -> Result<Result<PublicKey, KeySecretError>, Error> {
    let secrets: Api<Secret> = Api::namespaced(context.client.clone(), namespace);
    Ok(match lookup::get(&secrets, secret).await? {
        Some(secret) => provision::public_key_from_secret(&secret),
        None => Err(KeySecretError::NotFound),
    })
}

fn observe_key(object: DkimKey, secret: Option<KeySecret>) -> ObservedDkimKey {
    let status = object.status.clone().unwrap_or_default();
    let (secret, public) = match secret {
        Some(secret) => (Some(secret.object), secret.public),
        None => (None, Err(KeySecretError::NotFound)),
    };
    // A Secret whose algorithm has changed holds a different key.
    let public = public.and_then(|public| {
        if public.algorithm == object.spec.algorithm {
            Ok(public)
        } else {
            Err(KeySecretError::WrongAlgorithm(public.algorithm))
        }
    });
    let mut state = stored_key_state(&object, secret.as_ref());
    let public = match public {
        Ok(public) if !matches_status_record(&status, &public) => {
            handle_replaced_key(&mut state, public)
        }
        public => public,
    };
    let seen = find(&status.conditions, "RecordSeen");
    let absent = seen.filter(|condition| condition.status == ConditionStatus::False);
    let created = object
        .metadata
        .creation_timestamp
        .as_ref()
        .map(|time| time.0);
    let key = Key {
        algorithm: object.spec.algorithm,
        selector: object.spec.selector.clone(),
        imported: object.spec.source == KeySource::Imported,
        created: created.unwrap_or(Timestamp::UNIX_EPOCH),
        rotation: object
            .annotations()
            .get(names::ROTATE_DKIM_KEY_ANNOTATION)
            .cloned(),
        revoked: object.spec.revoked == Some(true),
        readable: public.is_ok(),
        record: DnsRecordStatus::Unknown,
        absent_since: absent.and_then(|condition| condition.last_transition_time.parse().ok()),
        ttl: status.ttl_seconds.unwrap_or_default(),
        acknowledged: is_true(&status.conditions, "Programmed"),
        state,
    };
    ObservedDkimKey {
        object,
        secret,
        public,
        dns_check: DkimRecordCheckResult {
            record: DnsRecordStatus::Unknown,
            state: DnsState::Unknown,
            revoked_state: DnsState::Unknown,
            ttl: None,
            observed: Vec::new(),
            summary: String::new(),
        },
        key,
        deleted: false,
    }
}

/// Returns whether `public` matches the record in the status, or the status has no record.
fn matches_status_record(status: &DkimKeyStatus, public: &PublicKey) -> bool {
    let record = status.record.as_ref();
    record.is_none_or(|record| record.value == public.to_txt_record())
}

/// Handles a Secret that now holds a different key. A key that is not yet retiring starts over,
/// because its new record has not been seen. Otherwise the old record is kept for signed mail still
/// in transit.
fn handle_replaced_key(
    state: &mut KeyState,
    public: PublicKey,
) -> Result<PublicKey, KeySecretError> {
    match state.phase {
        KeyPhase::Pending | KeyPhase::Published | KeyPhase::Active | KeyPhase::Failed => {
            *state = KeyState::NEW;
            Ok(public)
        }
        KeyPhase::Retiring | KeyPhase::Retired | KeyPhase::Revoked => Err(KeySecretError::Replaced),
    }
}

/// Returns a key's lifecycle state from its status, or else from its Secret, which outlives a
/// RelayDomain.
fn stored_key_state(object: &DkimKey, secret: Option<&Secret>) -> KeyState {
    let status = object.status.clone().unwrap_or_default();
    let time = |text: Option<&String>| text.and_then(|text| text.parse::<Timestamp>().ok());
    if let Some(phase) = status.phase {
        return KeyState {
            phase,
            published_at: time(status.published_time.as_ref()),
            activated_at: time(status.active_time.as_ref()),
            stopped_signing_at: time(status.retiring_time.as_ref()),
        };
    }
    let made = object.spec.source == KeySource::Generated;
    let Some(annotations) = secret.filter(|_| made).map(ResourceExt::annotations) else {
        return KeyState::NEW;
    };
    let phase = annotations
        .get(names::DKIM_PHASE_ANNOTATION)
        .and_then(|text| {
            serde_json::from_value::<KeyPhase>(serde_json::Value::String(text.clone())).ok()
        });
    match phase {
        None => KeyState::NEW,
        Some(phase) => KeyState {
            phase,
            published_at: time(annotations.get(names::DKIM_PUBLISHED_AT_ANNOTATION)),
            activated_at: time(annotations.get(names::DKIM_ACTIVATED_AT_ANNOTATION)),
            stopped_signing_at: time(annotations.get(names::DKIM_RETIRING_AT_ANNOTATION)),
        },
    }
}

/// Checks the key's DNS record, using a recent cached result if there is one.
async fn check_dns_record_cached(
    context: &ControllerContext,
    cluster: &RelayCluster,
    check: KeyCheck,
    desired: &DesiredKeys<'_>,
    one: &ObservedDkimKey,
    now: Timestamp,
) -> Result<DkimRecordCheckResult, Error> {
    // The status still has the record of a key whose Secret is gone.
    let recorded = one
        .object
        .status
        .as_ref()
        .and_then(|status| status.record.as_ref());
    let recorded = recorded.and_then(|record| PublicKey::from_txt_record(&record.value));
    let Some(public) = one.public.clone().ok().or(recorded) else {
        return Ok(DkimRecordCheckResult {
            summary: "cannot check the DNS record because the DKIM key is missing from its Secret"
                .into(),
            ..one.dns_check.clone()
        });
    };
    let name = dns_record_name(&one.object.spec.selector, &one.object.spec.domain);
    let every = key_lifecycle::dns_check_interval(desired, &one.key, now);
    let checks = context.cache::<RecordCheckCache>();
    // Each RelayCluster chooses its resolvers, so their answers must not reach other namespaces.
    let entry = format!("{}/{name}", one.object.namespace().unwrap_or_default());
    if let Some(found) = checks.get_if_fresh(&entry, &public, check, every) {
        return Ok(found);
    }
    let authorities = context.authoritative_resolver(&cluster.spec.dns.resolvers)?;
    let found = verify::check_record(&authorities, check, &name, &public).await;
    checks.insert(entry, public, check, found.clone());
    Ok(found)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;
    use resource::{DkimAlgorithm, DkimKeySpec};

    use super::*;

    fn secret(private: &keys::PrivateKey) -> KeySecret {
        let bytes = ByteString(private.to_pem().into_bytes());
        Secret {
            data: Some([(names::PRIVATE_KEY_SECRET_ENTRY.to_owned(), bytes)].into()),
            ..Secret::default()
        }
        .into()
    }

    fn object(phase: KeyPhase, record: &str) -> DkimKey {
        let spec: DkimKeySpec = serde_json::from_value(serde_json::json!({
            "domainRef": {"name": "shop"}, "domain": "shop.test", "selector": "s",
            "algorithm": "Ed25519", "secretName": "own", "source": "Imported",
        }))
        .expect("a good spec");
        let mut object = DkimKey::new("shop-s", spec);
        object.status = serde_json::from_value(serde_json::json!({
            "phase": phase, "activeTime": "2026-01-01T00:00:00Z",
            "record": {"name": "s._domainkey.shop.test", "value": record},
        }))
        .expect("a good status");
        object
    }

    #[test]
    fn replaced_key_restarts_unless_retiring() {
        let made = || provision::generate(DkimAlgorithm::Ed25519).expect("made");
        let record =
            |key: &keys::PrivateKey| PublicKey::from_private(key).expect("a key").to_txt_record();
        let (old, new) = (made(), made());
        for phase in [KeyPhase::Published, KeyPhase::Active, KeyPhase::Failed] {
            let same = observe_key(object(phase, &record(&old)), Some(secret(&old)));
            assert_eq!(same.key.state.phase, phase);
            let other = observe_key(object(phase, &record(&old)), Some(secret(&new)));
            assert_eq!(other.key.state, KeyState::NEW, "{phase:?}");
            assert!(other.key.readable, "its record is looked for");
        }
        let retiring = observe_key(
            object(KeyPhase::Retiring, &record(&old)),
            Some(secret(&new)),
        );
        assert_eq!(retiring.key.state.phase, KeyPhase::Retiring);
        assert!(!retiring.key.readable);
        assert_eq!(
            super::super::publish::txt_record_value(&retiring),
            Some(record(&old))
        );
    }
}
