//! Generates private keys and stores each in a Secret, then creates its DkimKey. Secrets outlive
//! their RelayDomain, so a recreated domain finds its keys. A Secret without a DkimKey under its
//! original RelayDomain is an orphan: either a user deleted the key, or the operator crashed
//! between the two writes and the key was never shown.

use k8s_openapi::api::core::v1::Secret;
use keys::PrivateKey;
use kube::ResourceExt;
use kube::api::{Api, PostParams};
use kube::runtime::reflector::ObjectRef;
use resource::dkim::PublicKey;
use resource::{DkimAlgorithm, DkimKey, KeyPhase, KeySource, RelayDomain, Retention};
use serde_json::{Value, json};

use super::objects::KeyObjects;
use crate::context::ControllerContext;
use crate::deletion::delete;
use crate::error::Error;
use crate::ssa;
use crate::{gitops, lookup, names};

/// The domain that DKIM keys are created for.
pub struct KeyOwningDomain<'a> {
    /// The RelayDomain.
    pub domain: &'a RelayDomain,
    /// The RelayDomain's namespace.
    pub namespace: &'a str,
    /// The RelayDomain's name.
    pub name: &'a str,
    /// The cluster's deletion policy for keys.
    pub deletion_policy: Retention,
}

/// Another domain's object has the name that a new key needs.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyObjectNameConflict {
    /// A Secret with the name that the new DKIM key needs already exists, and is for another domain
    /// or selector.
    #[error(
        "Secret {name} already exists and does not contain the DKIM key for {domain} with \
         selector {selector}; choose another selectorPrefix or delete the Secret"
    )]
    Secret {
        /// The Secret's name.
        name: String,
        /// The new key's domain.
        domain: String,
        /// The new key's selector.
        selector: String,
    },
    /// A DkimKey with the name that the new key needs already exists, and belongs to another
    /// RelayDomain.
    #[error(
        "cannot create a key for {domain} with selector {selector}: DkimKey {name} already exists \
         and belongs to RelayDomain {owner}; choose another selector"
    )]
    DkimKey {
        /// The DkimKey's name.
        name: String,
        /// The RelayDomain that owns the existing DkimKey.
        owner: String,
        /// The new key's RelayDomain.
        domain: String,
        /// The new key's selector.
        selector: String,
    },
}

/// Why a DKIM key's Secret is unusable. The message is worded to follow a mention of the Secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeySecretError {
    /// The Secret does not exist.
    #[error("Secret not found")]
    NotFound,
    /// The Secret has no private key.
    #[error("the Secret has no `{}` entry", names::PRIVATE_KEY_SECRET_ENTRY)]
    MissingKey,
    /// The private key cannot be parsed.
    #[error("Secret entry `{entry}` {0}", entry = names::PRIVATE_KEY_SECRET_ENTRY)]
    InvalidKey(#[from] keys::KeyError),
    /// The key has this algorithm instead of the DkimKey's.
    #[error("the Secret contains a key with the wrong algorithm ({0:?})")]
    WrongAlgorithm(DkimAlgorithm),
    /// The key was replaced after it stopped signing.
    #[error(
        "the private key in the Secret was replaced, so it differs from the key that previously \
         signed mail with this DKIM selector"
    )]
    Replaced,
}

/// Generates a private key.
///
/// # Errors
/// Fails only if the random source is broken.
pub fn generate(algorithm: DkimAlgorithm) -> Result<PrivateKey, Error> {
    resource::dkim::generate_private_key(algorithm)
        .map_err(|error| Error::Internal(error.to_string()))
}

/// Generates a key with this selector, creates its Secret and DkimKey, and adds both to `objects`.
/// The inner error describes a name conflict.
pub async fn create_key(
    context: &ControllerContext,
    key_owner: &KeyOwningDomain<'_>,
    objects: &mut KeyObjects,
    algorithm: DkimAlgorithm,
    selector: &str,
) -> Result<Result<(), KeyObjectNameConflict>, Error> {
    let name = key_object_name(key_owner, selector);
    // Domain `a` with selector `b-c` has the same object name as `a-b` with `c`. If the index is
    // behind, creating the DkimKey finds the conflict, and the next reconcile deletes the Secret.
    let reference = ObjectRef::new(&name).within(key_owner.namespace);
    if let Some(key) = context.index.keys.get(&reference)
        && let Err(conflict) = check_key_owner(&key, key_owner.name)
    {
        return Ok(Err(conflict));
    }
    // Only the failed create finds a foreign Secret with this name, so each retry then discards a
    // key. That is rare, whereas looking first would cost a request for every key.
    let made = tokio::task::spawn_blocking(move || generate(algorithm))
        .await
        .map_err(|error| Error::Internal(error.to_string()))??;
    let secret: Secret =
        serde_json::from_value(secret_manifest(key_owner, &name, selector, &made.to_pem()))?;
    let secrets: Api<Secret> = Api::namespaced(context.client.clone(), key_owner.namespace);
    let secret = match secrets.create(&PostParams::default(), &secret).await {
        // If the existing Secret is for this domain and selector, its key is the one to use.
        Err(kube::Error::Api(status)) if status.code == 409 => secrets.get(&name).await?,
        outcome => outcome?,
    };
    if let Err(conflict) = check_secret_owner(&secret, key_owner.domain, selector) {
        return Ok(Err(conflict));
    }
    let object = dkim_key_manifest(key_owner, algorithm, selector, &name, KeySource::Generated);
    let made = create_dkim_key_object(context, key_owner, &object).await?;
    Ok(made.map(|key| {
        objects.secrets.insert(name.clone(), secret.into());
        objects.keys.insert(name, key);
    }))
}

/// Creates the DkimKey for a user-provided key. The inner error describes a name conflict.
pub async fn create_imported_key(
    context: &ControllerContext,
    key_owner: &KeyOwningDomain<'_>,
    algorithm: DkimAlgorithm,
    selector: &str,
    secret: &str,
) -> Result<Result<DkimKey, KeyObjectNameConflict>, Error> {
    let object = dkim_key_manifest(key_owner, algorithm, selector, secret, KeySource::Imported);
    create_dkim_key_object(context, key_owner, &object).await
}

/// Creates a DkimKey for each of the domain's key Secrets that lacks one, and returns whether there
/// were any. If the Secret had a DkimKey under this same RelayDomain, a user deleted the key, so
/// the Secret is deleted too.
pub async fn adopt_orphaned_secrets(
    context: &ControllerContext,
    key_owner: &KeyOwningDomain<'_>,
    keys: &[DkimKey],
    listed: &mut KeyObjects,
) -> Result<bool, Error> {
    // During deletion, the DkimKeys may be removed first while the Secrets must stay.
    if key_owner.domain.metadata.deletion_timestamp.is_some() {
        return Ok(false);
    }
    let objects: Api<DkimKey> = Api::namespaced(context.client.clone(), key_owner.namespace);
    let secrets: Api<Secret> = Api::namespaced(context.client.clone(), key_owner.namespace);
    let mut found = false;
    for (name, secret) in listed.secrets.clone() {
        if keys.iter().any(|key| key.spec.secret_name == name) {
            continue;
        }
        let annotations = secret.object.annotations();
        let domain = annotations.get(names::DKIM_DOMAIN_ANNOTATION);
        let (Some(selector), Ok(public)) = (
            annotations.get(names::DKIM_SELECTOR_ANNOTATION),
            &secret.public,
        ) else {
            continue;
        };
        if domain != Some(&key_owner.domain.spec.domain) {
            continue;
        }
        let owner = key_owner.domain.uid();
        if owner.is_some() && annotations.get(names::DKIM_OWNER_UID_ANNOTATION) == owner.as_ref() {
            // Deleting a private key is irreversible and a list may be stale or incomplete, so
            // fetch the DkimKey by name.
            let there = lookup::get(&objects, &key_object_name(key_owner, selector)).await?;
            if there.is_some_and(|key| key.spec.secret_name == name) {
                continue;
            }
            delete(&secrets, &name).await?;
            listed.secrets.remove(&name);
            let text = format!(
                "deleted the Secret of DKIM key {selector} because its DkimKey was deleted"
            );
            context
                .publish_normal_event(key_owner.domain, "KeyDeleted", text)
                .await;
            continue;
        }
        let object = dkim_key_manifest(
            key_owner,
            public.algorithm,
            selector,
            &name,
            KeySource::Generated,
        );
        if let Err(conflict) = create_dkim_key_object(context, key_owner, &object).await? {
            tracing::warn!(
                domain = key_owner.name,
                secret = name,
                reason = conflict.to_string(),
                "failed to recreate the missing DkimKey resource for a Secret that contains a \
                 DKIM key; the key is not used"
            );
            continue;
        }
        let owned = json!({"metadata": {"annotations": {names::DKIM_OWNER_UID_ANNOTATION: owner}}});
        let merge = kube::api::PatchParams::default();
        let patch = kube::api::Patch::Merge(&owned);
        secrets.patch(&name, &merge, &patch).await?;
        found = true;
    }
    Ok(found)
}

/// Returns the public key for a Secret's private key.
///
/// # Errors
/// Fails if the Secret has no valid private key.
pub fn public_key_from_secret(secret: &Secret) -> Result<PublicKey, KeySecretError> {
    Ok(PublicKey::from_private(&private_key_from_secret(secret)?)?)
}

/// Returns a Secret's private key.
///
/// # Errors
/// Fails if the Secret has no valid private key.
pub fn private_key_from_secret(secret: &Secret) -> Result<PrivateKey, KeySecretError> {
    let data = secret.data.as_ref();
    let bytes = data
        .and_then(|data| data.get(names::PRIVATE_KEY_SECRET_ENTRY))
        .ok_or(KeySecretError::MissingKey)?;
    Ok(keys::parse_private_key(&bytes.0)?)
}

fn key_object_name(key_owner: &KeyOwningDomain<'_>, selector: &str) -> String {
    format!("{}-{selector}", key_owner.name)
}

fn key_object_labels(key_owner: &KeyOwningDomain<'_>) -> Value {
    json!({
        names::CLUSTER_LABEL: key_owner.domain.spec.cluster_ref.name,
        names::RELAY_DOMAIN_LABEL: key_owner.name,
        "app.kubernetes.io/managed-by": names::MANAGED_BY_LABEL_VALUE,
    })
}

/// Returns a new key's Secret with the annotations that the first reconcile would otherwise add.
fn secret_manifest(
    key_owner: &KeyOwningDomain<'_>,
    name: &str,
    selector: &str,
    text: &str,
) -> Value {
    let mut manifest = json!({
        "apiVersion": "v1", "kind": "Secret",
        "metadata": {
            "name": name, "labels": key_object_labels(key_owner),
            "annotations": {
                names::DKIM_DOMAIN_ANNOTATION: key_owner.domain.spec.domain,
                names::DKIM_SELECTOR_ANNOTATION: selector,
                names::DKIM_OWNER_UID_ANNOTATION: key_owner.domain.uid(),
                names::DKIM_PHASE_ANNOTATION: KeyPhase::Pending,
            },
        },
        "type": names::DKIM_SECRET_TYPE,
        "stringData": {names::PRIVATE_KEY_SECRET_ENTRY: text},
    });
    if key_owner.deletion_policy == Retention::Retain {
        gitops::protect_from_pruning(&mut manifest);
    }
    manifest
}

fn dkim_key_manifest(
    key_owner: &KeyOwningDomain<'_>,
    algorithm: DkimAlgorithm,
    selector: &str,
    secret: &str,
    source: KeySource,
) -> Value {
    let rotation = key_owner
        .domain
        .annotations()
        .get(names::ROTATE_DKIM_KEY_ANNOTATION);
    json!({
        "metadata": {
            "name": key_object_name(key_owner, selector), "labels": key_object_labels(key_owner),
            "annotations": rotation.map(|value| json!({names::ROTATE_DKIM_KEY_ANNOTATION: value})),
            "ownerReferences": ssa::owner_references(key_owner.domain),
        },
        "spec": {
            "domainRef": {"name": key_owner.name}, "domain": key_owner.domain.spec.domain,
            "selector": selector, "algorithm": algorithm, "secretName": secret, "source": source,
        },
    })
}

/// Checks that a Secret holds the key for this domain and selector.
fn check_secret_owner(
    secret: &Secret,
    domain: &RelayDomain,
    selector: &str,
) -> Result<(), KeyObjectNameConflict> {
    let annotations = secret.annotations();
    let of = (
        annotations.get(names::DKIM_DOMAIN_ANNOTATION),
        annotations.get(names::DKIM_SELECTOR_ANNOTATION),
    );
    if of == (Some(&domain.spec.domain), Some(&selector.to_owned())) {
        Ok(())
    } else {
        Err(KeyObjectNameConflict::Secret {
            name: secret.name_any(),
            domain: domain.spec.domain.clone(),
            selector: selector.into(),
        })
    }
}

/// Creates and returns a DkimKey, unless another domain uses its name.
async fn create_dkim_key_object(
    context: &ControllerContext,
    key_owner: &KeyOwningDomain<'_>,
    object: &Value,
) -> Result<Result<DkimKey, KeyObjectNameConflict>, Error> {
    let mut object = object.clone();
    object["apiVersion"] = json!(resource::API_VERSION);
    object["kind"] = json!("DkimKey");
    let object: DkimKey = serde_json::from_value(object)?;
    let keys: Api<DkimKey> = Api::namespaced(context.client.clone(), key_owner.namespace);
    // Create once and never reapply, because `revoked` belongs to the user.
    let stored = match keys.create(&PostParams::default(), &object).await {
        Err(kube::Error::Api(status)) if status.code == 409 => keys.get(&object.name_any()).await?,
        outcome => outcome?,
    };
    Ok(check_key_owner(&stored, key_owner.name).map(|()| stored))
}

/// Checks that a DkimKey belongs to this RelayDomain.
fn check_key_owner(key: &DkimKey, domain: &str) -> Result<(), KeyObjectNameConflict> {
    let (name, owner) = (key.name_any(), &key.spec.domain_ref.name);
    if owner == domain {
        return Ok(());
    }
    let selector = name.strip_prefix(&format!("{domain}-")).unwrap_or(&name);
    Err(KeyObjectNameConflict::DkimKey {
        selector: selector.into(),
        owner: owner.clone(),
        domain: domain.into(),
        name,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_name_conflict_is_rejected_with_advice() {
        let key: DkimKey = serde_json::from_value(json!({
            "apiVersion": resource::API_VERSION, "kind": "DkimKey", "metadata": {"name": "a-b-c"},
            "spec": {
                "domainRef": {"name": "a-b"}, "domain": "b.example", "selector": "c",
                "algorithm": "Ed25519",
                "secretName": "any", "source": "Imported",
            },
        }))
        .expect("a key");
        assert_eq!(check_key_owner(&key, "a-b"), Ok(()));
        let text = check_key_owner(&key, "a")
            .expect_err("it is of a-b")
            .to_string();
        assert!(
            text.contains("selector b-c") && text.contains("choose another"),
            "{text}"
        );
    }

    /// A Secret left by another RelayDomain whose name and selector yield the same object name must
    /// not be used.
    #[test]
    fn key_secret_of_another_domain_is_not_reused() {
        let domain: RelayDomain = serde_json::from_value(json!({
            "apiVersion": resource::API_VERSION, "kind": "RelayDomain", "metadata": {"name": "a"},
            "spec": {"domain": "a.example", "outbound": {}},
        }))
        .expect("a domain");
        let secret = |of: &str, selector: &str| Secret {
            metadata: kube::api::ObjectMeta {
                name: Some("a-b-c".into()),
                annotations: Some(
                    [
                        (names::DKIM_DOMAIN_ANNOTATION, of),
                        (names::DKIM_SELECTOR_ANNOTATION, selector),
                    ]
                    .map(|(key, value)| (key.to_owned(), value.to_owned()))
                    .into(),
                ),
                ..Default::default()
            },
            ..Default::default()
        };
        assert_eq!(
            check_secret_owner(&secret("a.example", "b-c"), &domain, "b-c"),
            Ok(())
        );
        for other in [
            secret("b.example", "c"),
            secret("a.example", "c"),
            Secret::default(),
        ] {
            let text = check_secret_owner(&other, &domain, "b-c")
                .expect_err("it is of another")
                .to_string();
            assert!(text.contains("choose another selectorPrefix"), "{text}");
        }
    }

    #[test]
    fn generated_keys_match_algorithm_and_are_unique() {
        for algorithm in [DkimAlgorithm::RSA2048, DkimAlgorithm::Ed25519] {
            let one = PublicKey::from_private(&generate(algorithm).expect("made")).expect("a key");
            let two = PublicKey::from_private(&generate(algorithm).expect("made")).expect("a key");
            assert_eq!((one.algorithm, two.algorithm), (algorithm, algorithm));
            assert_ne!(one.bytes, two.bytes);
        }
    }
}
