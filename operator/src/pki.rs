//! Stores the cluster's CA and its nodes' certificates in Secrets.
//!
//! `internal_ca` creates and
//! rotates the CA. A node's certificate is renewed after two thirds of its lifetime, or when the
//! signing CA or its rights change. Nodes load the new files without a restart.
//!
//! `deletionPolicy` determines
//! which Secrets are deleted with their owner ([`sync_owner_with_deletion_policy`]).

use std::time::{Duration, SystemTime};

use authority::{CaState, SecretData};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{Api, ObjectMeta, Patch, PatchParams, PostParams};
use kube::{Client, Resource, ResourceExt};
use resource::{InternalTls, RelayCluster, Retention};
use rpc::pki::CertificateAndKey;
use rpc::{Role, pki};
use serde_json::{Value, json};

use crate::error::Error;
use crate::ssa::{self, ControllerId};
use crate::{gitops, lookup, names};

const SECONDS_PER_DAY: u64 = 24 * 60 * 60;
/// Type of the Secret with a cluster's CA.
pub const CA_SECRET_TYPE: &str = "postroad.dev/ca";
/// Type of the Secret with the keys that encrypt a cluster's signing keys.
pub const SEALING_KEY_SECRET_TYPE: &str = "postroad.dev/seal";

/// Creates the Secret with a cluster's first CA. If the Secret already exists, returns that one.
pub async fn create_ca(
    secrets: &Api<Secret>,
    cluster: &RelayCluster,
    state: &CaState,
) -> Result<Secret, Error> {
    let name = cluster.name_any();
    let secret = names::ca_secret_name(&name);
    let owners = desired_owners(&[], cluster, cluster.spec.deletion_policy);
    let object: Secret = serde_json::from_value(json!({
        "metadata": {"name": secret, "labels": labels(&name), "ownerReferences": owners},
        "type": CA_SECRET_TYPE,
        "data": ssa::without_nulls(secret_data_patch(state)),
    }))?;
    match secrets.create(&PostParams::default(), &object).await {
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(secrets.get(&secret).await?),
        outcome => Ok(outcome?),
    }
}

/// Stores the CA state after a rotation step, unless the Secret has changed since it was read.
pub async fn store_ca(secrets: &Api<Secret>, read: &Secret, state: &CaState) -> Result<(), Error> {
    let name = read.name_any();
    let patch = json!({"metadata": {"resourceVersion": read.metadata.resource_version}, "data": secret_data_patch(state)});
    match secrets
        .patch(&name, &PatchParams::default(), &Patch::Merge(&patch))
        .await
    {
        Ok(_) => Ok(()),
        Err(kube::Error::Api(status)) if status.code == 409 => Err(Error::DependencyPending(
            format!("Secret {name} was modified concurrently during a CA rotation step; retrying"),
        )),
        Err(error) => Err(error.into()),
    }
}

/// Returns the `data` of a merge patch that stores the CA state in its Secret. A `null` value
/// removes an entry.
fn secret_data_patch(state: &CaState) -> Value {
    let mut data = json!({});
    for (name, text) in state.encode() {
        data[name] = json!(text.map(|text| k8s_openapi::ByteString(text.into())));
    }
    data
}

/// Returns a cluster's CA, if it has one. During a rotation, the other trusted certificate follows
/// the signer's.
pub async fn find_ca(
    client: &Client,
    namespace: &str,
    cluster: &str,
) -> Result<Option<CertificateAndKey>, Error> {
    let secrets: Api<Secret> = Api::namespaced(client.clone(), namespace);
    let found = lookup::get(&secrets, &names::ca_secret_name(cluster)).await?;
    let state = found.as_ref().map(decode_ca_state).transpose()?;
    Ok(state.as_ref().map(CaState::signing_key_and_certs))
}

/// Applies the ConfigMap with the nodes' trust bundle. `outlives` is the serialized cluster spec if
/// the bundle must outlive the cluster.
pub async fn apply_ca_bundle_config_map(
    client: &Client,
    cluster: &RelayCluster,
    bundle: &str,
    outlives: Option<String>,
) -> Result<(), Error> {
    let (namespace, name) = crate::namespace_and_name(cluster)?;
    let bundles: Api<ConfigMap> = Api::namespaced(client.clone(), namespace);
    let mut object = json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": names::ca_bundle_config_map_name(name), "labels": labels(name), "ownerReferences": ssa::owner_references(cluster)},
        "data": {pki::CA_CERTIFICATE_FILE: bundle},
    });
    if let Some(declared) = outlives {
        object["metadata"]["ownerReferences"] = json!([]);
        object["metadata"]["annotations"] =
            json!({names::LAST_DECLARED_CLUSTER_ANNOTATION: declared});
    }
    ssa::apply(&bundles, ControllerId::Cluster, &object).await?;
    Ok(())
}

/// Describes a node certificate and the Secret that stores it.
pub struct NodeCertRequest<'a> {
    /// Namespace of the Secret.
    pub namespace: &'a str,
    /// Name of the Secret.
    pub secret: String,
    /// Labels of the Secret.
    pub labels: Value,
    /// Owner references of the Secret.
    pub desired_owners: Value,
    /// The role that the certificate grants.
    pub role: Role,
    /// Whether an edge pool's certificate has read access. `None` keeps what it has.
    pub read_access: Option<bool>,
    /// The pool name, or the node id of a queue node.
    pub name: String,
}

/// Returns a PEM certificate's expiry time, or `None` if there is no certificate.
pub fn certificate_expiry(pem: &[u8]) -> Option<Timestamp> {
    Timestamp::from_second(pki::certificate_expiry_unix_secs(pem)?).ok()
}

/// The result of ensuring that a node certificate exists.
#[derive(Clone, Copy, Debug)]
pub struct EnsureNodeCertOutcome {
    /// Whether a new certificate was issued.
    pub issued: bool,
    /// The certificate's expiry time.
    pub expires: Option<Timestamp>,
}

/// Issues a node certificate unless a current one exists.
pub async fn ensure_node_certificate(
    client: &Client,
    controller: ControllerId,
    ca: &CertificateAndKey,
    tls: &InternalTls,
    leaf: NodeCertRequest<'_>,
) -> Result<EnsureNodeCertOutcome, Error> {
    let secrets: Api<Secret> = Api::namespaced(client.clone(), leaf.namespace);
    let now = Timestamp::now();
    let issuer = issuer_digest(&ca.certificate);
    let found = secrets.get_opt(&leaf.secret).await?;
    let had_read_access = found.as_ref().is_some_and(|found| {
        let annotations = found.annotations();
        annotations.contains_key(names::READ_ACCESS_ANNOTATION)
    });
    let read_access = leaf.role == Role::Edge && leaf.read_access.unwrap_or(had_read_access);
    let good = |found: &Secret| {
        let annotations = found.metadata.annotations.as_ref();
        let note = |name: &str| {
            annotations
                .and_then(|annotations| annotations.get(name))
                .map(String::as_str)
        };
        let renew = note(names::CERT_RENEW_AFTER_ANNOTATION)
            .and_then(|text| text.parse::<Timestamp>().ok());
        note(names::ISSUING_CA_ANNOTATION) == Some(&issuer)
            && renew.is_some_and(|renew| now < renew)
            && had_read_access == read_access
    };
    let previous = found
        .as_ref()
        .and_then(tls_certificate_pem)
        .and_then(certificate_expiry);
    match found {
        Some(found) if good(&found) => {
            update_owners(&secrets, &found, &leaf.desired_owners).await?;
            return Ok(EnsureNodeCertOutcome {
                issued: false,
                expires: previous,
            });
        }
        Some(found)
            if !found
                .annotations()
                .contains_key(names::ISSUING_CA_ANNOTATION) =>
        {
            return Err(Error::Refused(format!(
                "Secret {} already exists and was not created by the operator, which will not overwrite it; delete the Secret or rename the pool",
                leaf.secret
            )));
        }
        _ => {}
    }
    let mut life = duration_from_days(tls.leaf_days);
    // Older node versions confirm that they loaded a certificate by reporting its expiry, so it
    // must differ from the previous one.
    if previous.is_some_and(|end| end.as_second().abs_diff(now.as_second()) == life.as_secs()) {
        life += Duration::from_secs(1);
    }
    let grant = if read_access {
        pki::Grant::EDGE_WITH_READ_ACCESS
    } else {
        leaf.role.into()
    };
    let pair = pki::generate_leaf_certificate(ca, grant, &leaf.name, SystemTime::from(now), life)?;
    let renew = now
        .checked_add(life * 2 / 3)
        .map_err(|error| Error::Internal(error.to_string()))?;
    let mut object = json!({
        "apiVersion": "v1", "kind": "Secret",
        "metadata": {
            "name": leaf.secret, "labels": leaf.labels, "ownerReferences": leaf.desired_owners,
            "annotations": {names::CERT_RENEW_AFTER_ANNOTATION: renew.to_string(), names::ISSUING_CA_ANNOTATION: issuer},
        },
        "type": "kubernetes.io/tls",
        "stringData": {pki::NODE_CERTIFICATE_FILE: pair.certificate, pki::NODE_KEY_FILE: pair.key},
    });
    if read_access {
        object["metadata"]["annotations"][names::READ_ACCESS_ANNOTATION] = json!("true");
    }
    ssa::apply(&secrets, controller, &object).await?;
    tracing::info!(
        secret = leaf.secret,
        namespace = leaf.namespace,
        "issued a node certificate"
    );
    Ok(EnsureNodeCertOutcome {
        issued: true,
        expires: certificate_expiry(pair.certificate.as_bytes()),
    })
}

/// Updates the owner references of a certificate's Secret to `wanted`.
async fn update_owners(secrets: &Api<Secret>, found: &Secret, wanted: &Value) -> Result<(), Error> {
    let owners: Vec<OwnerReference> = serde_json::from_value(wanted.clone())?;
    let uids = |owners: &[OwnerReference]| {
        let uids = owners.iter().map(|owner| owner.uid.clone());
        uids.collect::<std::collections::BTreeSet<_>>()
    };
    if uids(&owners) == uids(found.owner_references()) {
        return gitops::protect_existing_from_pruning(secrets, found).await;
    }
    let patch = json!({"metadata": {"ownerReferences": wanted}});
    let patch = Patch::Merge(&patch);
    secrets
        .patch(&found.name_any(), &PatchParams::default(), &patch)
        .await?;
    Ok(())
}

/// Creates the sealing key, which encrypts DKIM keys, if there is none. Only delivery nodes get it.
pub async fn ensure_sealing_key(client: &Client, cluster: &RelayCluster) -> Result<(), Error> {
    let (namespace, name) = crate::namespace_and_name(cluster)?;
    let secrets: Api<Secret> = Api::namespaced(client.clone(), namespace);
    let secret = names::sealing_key_secret_name(name);
    let policy = cluster.spec.deletion_policy;
    if let Some(found) = secrets.get_opt(&secret).await? {
        return sync_owner_with_deletion_policy(&secrets, &found, cluster, policy).await;
    }
    let key: [u8; 32] = rand::random();
    let id = Timestamp::now().as_second().to_string();
    let object = Secret {
        metadata: ObjectMeta {
            name: Some(secret),
            labels: serde_json::from_value(labels(name))?,
            owner_references: Some(desired_owners(&[], cluster, policy)),
            ..ObjectMeta::default()
        },
        type_: Some(SEALING_KEY_SECRET_TYPE.into()),
        // The key whose id sorts last is used for encryption. A key recreated after its Secret was
        // lost needs a new id, or old ciphertexts would be attributed to it.
        data: Some([(id, k8s_openapi::ByteString(key.to_vec()))].into()),
        ..Secret::default()
    };
    match secrets.create(&PostParams::default(), &object).await {
        Ok(_) => Ok(()),
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Updates a Secret's owners to match the current `deletionPolicy`. The policy may have changed
/// since the Secret was created, which would wrongly delete or retain keys. Writes only on a
/// difference. A retained Secret is protected from pruning.
pub async fn sync_owner_with_deletion_policy<K: Resource<DynamicType = ()>>(
    secrets: &Api<Secret>,
    found: &Secret,
    owner: &K,
    policy: Retention,
) -> Result<(), Error> {
    let wanted = desired_owners(found.owner_references(), owner, policy);
    if wanted == found.owner_references() {
        return gitops::protect_existing_from_pruning(secrets, found).await;
    }
    let name = found.name_any();
    // Include the version that was read, so that a concurrently added owner is not removed.
    let version = &found.metadata.resource_version;
    let patch = json!({"metadata": {"resourceVersion": version, "ownerReferences": wanted}});
    let patch = Patch::Merge(&patch);
    match secrets.patch(&name, &PatchParams::default(), &patch).await {
        Ok(_) => {
            tracing::info!(
                secret = name,
                ?policy,
                "updated the Secret's owner references to match deletionPolicy"
            );
            Ok(())
        }
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        Err(kube::Error::Api(status)) if status.code == 409 => {
            Err(Error::DependencyPending(format!(
                "Secret {name} was modified concurrently while applying deletionPolicy; retrying"
            )))
        }
        Err(error) => Err(error.into()),
    }
}

/// Returns the owners that a Secret should have, given its current ones. Owners of other kinds are
/// kept.
fn desired_owners<K: Resource<DynamicType = ()>>(
    current: &[OwnerReference],
    owner: &K,
    policy: Retention,
) -> Vec<OwnerReference> {
    let (kind, group) = (K::kind(&()), K::group(&()));
    // Ignore the UID. A reference to a former object of that name, such as from a backup, would get
    // the Secret garbage collected immediately.
    let ours = |one: &&OwnerReference| {
        one.kind == kind && one.api_version.split('/').next() == Some(&*group)
    };
    let mut owners: Vec<OwnerReference> =
        current.iter().filter(|one| !ours(one)).cloned().collect();
    // The API server allows only one controller reference. If another controller has it, that one
    // decides about deletion.
    let kept = owners.iter().any(|one| one.controller == Some(true));
    if policy == Retention::Delete && !kept {
        owners.extend(owner.controller_owner_ref(&()));
    }
    owners
}

fn labels(cluster: &str) -> Value {
    json!({names::CLUSTER_LABEL: cluster, "app.kubernetes.io/managed-by": names::MANAGED_BY_LABEL_VALUE})
}

/// Decodes the CA state from a cluster's Secret.
pub fn decode_ca_state(secret: &Secret) -> Result<CaState, Error> {
    CaState::decode(&secret_data(secret)).ok_or_else(|| Error::BadCa(secret.name_any()))
}

/// The data of a Secret.
pub fn secret_data(secret: &Secret) -> SecretData {
    secret
        .data
        .iter()
        .flatten()
        .map(|(name, value)| (name.clone(), value.0.clone()))
        .collect()
}

/// Returns a Secret's certificate if the Secret also has a key. Nodes check whether the two match,
/// and report that in their logs and metrics.
pub fn tls_certificate_pem(secret: &Secret) -> Option<&[u8]> {
    let data = secret.data.as_ref()?;
    let pem = data.get(pki::NODE_CERTIFICATE_FILE)?.0.as_slice();
    (data.contains_key(pki::NODE_KEY_FILE) && !pem.is_empty()).then_some(pem)
}

/// The value of [`names::ISSUING_CA_ANNOTATION`] for leaves that the first of these certificates
/// signs.
pub fn issuer_digest(certificates: &str) -> String {
    names::stable_hash_hex(authority::first_certificate(certificates))
}

/// Converts days to a duration.
pub fn duration_from_days(days: u32) -> Duration {
    Duration::from_secs(u64::from(days) * SECONDS_PER_DAY)
}

#[cfg(test)]
mod tests {
    use resource::RelayClusterSpec;

    use super::*;

    fn cluster_with_uid(uid: &str) -> RelayCluster {
        let mut cluster = RelayCluster::new("postroad", RelayClusterSpec::default());
        cluster.metadata.uid = Some(uid.into());
        cluster
    }

    fn foreign_owner(controller: bool) -> OwnerReference {
        OwnerReference {
            api_version: "bitnami.com/v1alpha1".into(),
            kind: "SealedSecret".into(),
            name: "postroad-ca".into(),
            uid: "9".into(),
            controller: Some(controller),
            ..OwnerReference::default()
        }
    }

    /// Changing `deletionPolicy` from Delete to Retain must remove the cluster's owner reference
    /// from the Secrets of the CA and the sealing key, and the reverse must add it.
    #[test]
    fn secret_owners_follow_the_current_policy() {
        let (own, former) = (cluster_with_uid("2"), cluster_with_uid("1"));
        let made = desired_owners(&[], &own, Retention::Delete);
        assert_eq!((made.len(), made[0].uid.as_str()), (1, "2"));
        let again = desired_owners(&made, &own, Retention::Delete);
        assert_eq!(again, made, "nothing is to be written");
        assert!(desired_owners(&made, &own, Retention::Retain).is_empty());
        assert!(desired_owners(&[], &own, Retention::Retain).is_empty());
        let old = desired_owners(&[], &former, Retention::Delete);
        assert_eq!(desired_owners(&old, &own, Retention::Delete), made);
        assert!(desired_owners(&old, &own, Retention::Retain).is_empty());
    }

    #[test]
    fn other_owners_are_kept_with_at_most_one_controller() {
        let own = cluster_with_uid("2");
        let ours = desired_owners(&[], &own, Retention::Delete);
        let other = [foreign_owner(false)];
        let both = desired_owners(&other, &own, Retention::Delete);
        assert_eq!(both, [other.to_vec(), ours].concat());
        assert_eq!(desired_owners(&both, &own, Retention::Retain), other);
        let kept = [foreign_owner(true)];
        assert_eq!(desired_owners(&kept, &own, Retention::Delete), kept);
    }
}
