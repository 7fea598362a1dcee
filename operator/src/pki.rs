//! The cluster's own CA and the certificates of its nodes, kept in Secrets.
//!
//! `internal_ca` creates and rotates the CA. A node's certificate is renewed after two thirds of its lifetime, or when another CA
//! signs; nodes read the new files without a restart.
//!
//! What goes with its owner, and what outlives it, is `deletionPolicy`'s to say ([`sync_owner`]).

use std::time::{Duration, SystemTime};

use authority::{CaState, SecretData};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{Api, ObjectMeta, Patch, PatchParams, PostParams};
use kube::{Client, Resource, ResourceExt};
use proto::pki::CertificateAndKey;
use proto::{Role, pki};
use resource::{InternalTls, RelayCluster, Retention};
use serde_json::{Value, json};

use crate::error::Error;
use crate::ssa::{self, Controller};
use crate::{gitops, lookup, names};

const SECONDS_OF_A_DAY: u64 = 24 * 60 * 60;
/// Type of the Secret with a cluster's CA.
pub const CA_TYPE: &str = "postroad.dev/ca";
/// Type of the Secret with the keys that seal a cluster's signing keys.
pub const SEAL_TYPE: &str = "postroad.dev/seal";

/// Creates the Secret with a cluster's first CA. If it exists by now, that one counts.
pub async fn create_ca(
    secrets: &Api<Secret>,
    cluster: &RelayCluster,
    state: &CaState,
) -> Result<Secret, Error> {
    let name = cluster.name_any();
    let secret = names::ca_secret(&name);
    let owners = owners(&[], cluster, cluster.spec.deletion_policy);
    let object: Secret = serde_json::from_value(json!({
        "metadata": {"name": secret, "labels": labels(&name), "ownerReferences": owners},
        "type": CA_TYPE,
        "data": ssa::without_nulls(data_of(state)),
    }))?;
    match secrets.create(&PostParams::default(), &object).await {
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(secrets.get(&secret).await?),
        outcome => Ok(outcome?),
    }
}

/// Stores a step of a rotation, unless the Secret has changed since it was read.
pub async fn store_ca(secrets: &Api<Secret>, read: &Secret, state: &CaState) -> Result<(), Error> {
    let name = read.name_any();
    let patch = json!({"metadata": {"resourceVersion": read.metadata.resource_version}, "data": data_of(state)});
    match secrets
        .patch(&name, &PatchParams::default(), &Patch::Merge(&patch))
        .await
    {
        Ok(_) => Ok(()),
        Err(kube::Error::Api(status)) if status.code == 409 => Err(Error::NotYet(format!(
            "the Secret {name} changed during a step of the CA rotation"
        ))),
        Err(error) => Err(error.into()),
    }
}

/// The `data` of a merge patch: `null` removes an entry.
fn data_of(state: &CaState) -> Value {
    let mut data = json!({});
    for (name, text) in state.encode() {
        data[name] = json!(text.map(|text| k8s_openapi::ByteString(text.into())));
    }
    data
}

/// The CA of a cluster, if it has one. During a rotation the other trusted certificate follows the signer's.
pub async fn find_ca(
    client: &Client,
    namespace: &str,
    cluster: &str,
) -> Result<Option<CertificateAndKey>, Error> {
    let secrets: Api<Secret> = Api::namespaced(client.clone(), namespace);
    let found = lookup::get(&secrets, &names::ca_secret(cluster)).await?;
    let state = found.as_ref().map(state_of).transpose()?;
    Ok(state.as_ref().map(CaState::pair))
}

/// Lays out what the nodes trust. `outlives`: what the cluster was declared as, where this is needed longer than the cluster is there.
pub async fn apply_bundle(
    client: &Client,
    cluster: &RelayCluster,
    bundle: &str,
    outlives: Option<String>,
) -> Result<(), Error> {
    let (namespace, name) = crate::namespace_and_name(cluster)?;
    let bundles: Api<ConfigMap> = Api::namespaced(client.clone(), namespace);
    let mut object = json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": names::ca_bundle(name), "labels": labels(name), "ownerReferences": ssa::owner(cluster)},
        "data": {pki::CA_CERTIFICATE: bundle},
    });
    if let Some(declared) = outlives {
        object["metadata"]["ownerReferences"] = json!([]);
        object["metadata"]["annotations"] = json!({names::LAST_DECLARED: declared});
    }
    ssa::apply(&bundles, Controller::Cluster, &object).await?;
    Ok(())
}

/// Whose certificate, and where it lies.
pub struct LeafRequest<'a> {
    /// Namespace of the Secret.
    pub namespace: &'a str,
    /// Its name.
    pub secret: String,
    /// Its labels.
    pub labels: Value,
    /// What it goes with.
    pub owners: Value,
    /// What the certificate proves.
    pub role: Role,
    /// Pool, or node id of a queue node.
    pub name: String,
}

/// When a certificate ends, as the API writes times; `None` when there is none in this PEM.
pub fn ends(pem: &[u8]) -> Option<Timestamp> {
    Timestamp::from_second(pki::not_after(pem)?).ok()
}

/// What became of a certificate.
#[derive(Clone, Copy, Debug)]
pub struct EnsuredLeaf {
    /// It was made just now.
    pub issued: bool,
    /// When it ends.
    pub expires: Option<Timestamp>,
}

/// Makes the certificate unless a good one is there.
pub async fn ensure_leaf(
    client: &Client,
    controller: Controller,
    ca: &CertificateAndKey,
    tls: &InternalTls,
    leaf: LeafRequest<'_>,
) -> Result<EnsuredLeaf, Error> {
    let secrets: Api<Secret> = Api::namespaced(client.clone(), leaf.namespace);
    let now = Timestamp::now();
    let issuer = issuer(&ca.certificate);
    let good = |found: &Secret| {
        let annotations = found.metadata.annotations.as_ref();
        let note = |name: &str| {
            annotations
                .and_then(|annotations| annotations.get(name))
                .map(String::as_str)
        };
        let renew = note(names::RENEW_AFTER).and_then(|text| text.parse::<Timestamp>().ok());
        note(names::ISSUED_BY) == Some(&issuer) && renew.is_some_and(|renew| now < renew)
    };
    let found = secrets.get_opt(&leaf.secret).await?;
    let previous = found.as_ref().and_then(certificate).and_then(ends);
    match found {
        Some(found) if good(&found) => {
            update_owners(&secrets, &found, &leaf.owners).await?;
            return Ok(EnsuredLeaf {
                issued: false,
                expires: previous,
            });
        }
        Some(found) if !found.annotations().contains_key(names::ISSUED_BY) => {
            return Err(Error::Refused(format!(
                "the Secret {} is not of this operator's making and would be overwritten: delete it, or give the pool another name",
                leaf.secret
            )));
        }
        _ => {}
    }
    let mut life = days(tls.leaf_days);
    // Older programs acknowledge a leaf by its expiry, so it must differ from the previous one.
    if previous.is_some_and(|end| end.as_second().abs_diff(now.as_second()) == life.as_secs()) {
        life += Duration::from_secs(1);
    }
    let pair = pki::make_leaf(ca, leaf.role, &leaf.name, SystemTime::from(now), life)?;
    let renew = now
        .checked_add(life * 2 / 3)
        .map_err(|error| Error::Internal(error.to_string()))?;
    let object = json!({
        "apiVersion": "v1", "kind": "Secret",
        "metadata": {
            "name": leaf.secret, "labels": leaf.labels, "ownerReferences": leaf.owners,
            "annotations": {names::RENEW_AFTER: renew.to_string(), names::ISSUED_BY: issuer},
        },
        "type": "kubernetes.io/tls",
        "stringData": {pki::NODE_CERTIFICATE: pair.certificate, pki::NODE_KEY: pair.key},
    });
    ssa::apply(&secrets, controller, &object).await?;
    tracing::info!(
        secret = leaf.secret,
        namespace = leaf.namespace,
        "made a certificate"
    );
    Ok(EnsuredLeaf {
        issued: true,
        expires: ends(pair.certificate.as_bytes()),
    })
}

/// Gives a certificate's Secret the owners that it would be made with now.
async fn update_owners(secrets: &Api<Secret>, found: &Secret, wanted: &Value) -> Result<(), Error> {
    let owners: Vec<OwnerReference> = serde_json::from_value(wanted.clone())?;
    let uids = |owners: &[OwnerReference]| {
        let uids = owners.iter().map(|owner| owner.uid.clone());
        uids.collect::<std::collections::BTreeSet<_>>()
    };
    if uids(&owners) == uids(found.owner_references()) {
        return gitops::protect_existing(secrets, found).await;
    }
    let patch = json!({"metadata": {"ownerReferences": wanted}});
    let patch = Patch::Merge(&patch);
    secrets
        .patch(&found.name_any(), &PatchParams::default(), &patch)
        .await?;
    Ok(())
}

/// The key that seals DKIM keys, made if there is none: only delivery nodes get it.
pub async fn ensure_sealing_key(client: &Client, cluster: &RelayCluster) -> Result<(), Error> {
    let (namespace, name) = crate::namespace_and_name(cluster)?;
    let secrets: Api<Secret> = Api::namespaced(client.clone(), namespace);
    let secret = names::seal_secret(name);
    let policy = cluster.spec.deletion_policy;
    if let Some(found) = secrets.get_opt(&secret).await? {
        return sync_owner(&secrets, &found, cluster, policy).await;
    }
    let key: [u8; 32] = rand::random();
    let id = Timestamp::now().as_second().to_string();
    let object = Secret {
        metadata: ObjectMeta {
            name: Some(secret),
            labels: serde_json::from_value(labels(name))?,
            owner_references: Some(owners(&[], cluster, policy)),
            ..ObjectMeta::default()
        },
        type_: Some(SEAL_TYPE.into()),
        // The id that sorts last seals. One that is made anew after its Secret was lost has another, or what the lost key sealed
        // would be taken for its own.
        data: Some([(id, k8s_openapi::ByteString(key.to_vec()))].into()),
        ..Secret::default()
    };
    match secrets.create(&PostParams::default(), &object).await {
        Ok(_) => Ok(()),
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Brings a Secret's owners to what `deletionPolicy` says now: it may have said something else when the Secret was made, and
/// then keys would be lost with their cluster, or stay. Writes only what differs. A Secret that stays is protected from pruning.
pub async fn sync_owner<K: Resource<DynamicType = ()>>(
    secrets: &Api<Secret>,
    found: &Secret,
    owner: &K,
    policy: Retention,
) -> Result<(), Error> {
    let wanted = owners(found.owner_references(), owner, policy);
    if wanted == found.owner_references() {
        return gitops::protect_existing(secrets, found).await;
    }
    let name = found.name_any();
    // With the version that was read: an owner that somebody else wrote meanwhile is not taken out again.
    let version = &found.metadata.resource_version;
    let patch = json!({"metadata": {"resourceVersion": version, "ownerReferences": wanted}});
    let patch = Patch::Merge(&patch);
    match secrets.patch(&name, &PatchParams::default(), &patch).await {
        Ok(_) => {
            tracing::info!(secret = name, ?policy, "the Secret follows deletionPolicy");
            Ok(())
        }
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        Err(kube::Error::Api(status)) if status.code == 409 => Err(Error::NotYet(format!(
            "the Secret {name} changed before deletionPolicy could be written into it"
        ))),
        Err(error) => Err(error.into()),
    }
}

/// The owners that a Secret should have, if it has these. Those of other kinds stay.
fn owners<K: Resource<DynamicType = ()>>(
    there: &[OwnerReference],
    owner: &K,
    policy: Retention,
) -> Vec<OwnerReference> {
    let (kind, group) = (K::kind(&()), K::group(&()));
    // Whatever its uid: one of a former object of that name, from a backup perhaps, would take the Secret with it at once.
    let ours = |one: &&OwnerReference| {
        one.kind == kind && one.api_version.split('/').next() == Some(&*group)
    };
    let mut owners: Vec<OwnerReference> = there.iter().filter(|one| !ours(one)).cloned().collect();
    // The API server takes one controller. A Secret that another one keeps goes when that one says so.
    let kept = owners.iter().any(|one| one.controller == Some(true));
    if policy == Retention::Delete && !kept {
        owners.extend(owner.controller_owner_ref(&()));
    }
    owners
}

fn labels(cluster: &str) -> Value {
    json!({names::CLUSTER: cluster, "app.kubernetes.io/managed-by": names::MANAGED_BY})
}

/// The CAs in a cluster's Secret.
pub fn state_of(secret: &Secret) -> Result<CaState, Error> {
    CaState::decode(&entries(secret)).ok_or_else(|| Error::BadCa(secret.name_any()))
}

/// The data of a Secret.
pub fn entries(secret: &Secret) -> SecretData {
    secret
        .data
        .iter()
        .flatten()
        .map(|(name, value)| (name.clone(), value.0.clone()))
        .collect()
}

/// The certificate of a Secret that has a key too. Nodes find out whether the two match, and say so in their logs and metrics.
pub fn certificate(secret: &Secret) -> Option<&[u8]> {
    let data = secret.data.as_ref()?;
    let pem = data.get(pki::NODE_CERTIFICATE)?.0.as_slice();
    (data.contains_key(pki::NODE_KEY) && !pem.is_empty()).then_some(pem)
}

/// The value of [`names::ISSUED_BY`] for leaves that the first of these certificates signs.
pub fn issuer(certificates: &str) -> String {
    names::digest(authority::first_certificate(certificates))
}

/// So many days.
pub fn days(days: u32) -> Duration {
    Duration::from_secs(u64::from(days) * SECONDS_OF_A_DAY)
}

#[cfg(test)]
mod tests {
    use resource::RelayClusterSpec;

    use super::*;

    fn cluster(uid: &str) -> RelayCluster {
        let mut cluster = RelayCluster::new("postroad", RelayClusterSpec::default());
        cluster.metadata.uid = Some(uid.into());
        cluster
    }

    fn stranger(controller: bool) -> OwnerReference {
        OwnerReference {
            api_version: "bitnami.com/v1alpha1".into(),
            kind: "SealedSecret".into(),
            name: "postroad-ca".into(),
            uid: "9".into(),
            controller: Some(controller),
            ..OwnerReference::default()
        }
    }

    /// Who wrote Delete first and Retain later lost the CA and the sealing key with the cluster; the other way all of it stayed.
    #[test]
    fn secret_owners_follow_the_current_policy() {
        let (own, former) = (cluster("2"), cluster("1"));
        let made = owners(&[], &own, Retention::Delete);
        assert_eq!((made.len(), made[0].uid.as_str()), (1, "2"));
        let again = owners(&made, &own, Retention::Delete);
        assert_eq!(again, made, "nothing is to be written");
        assert!(owners(&made, &own, Retention::Retain).is_empty());
        assert!(owners(&[], &own, Retention::Retain).is_empty());
        let old = owners(&[], &former, Retention::Delete);
        assert_eq!(owners(&old, &own, Retention::Delete), made);
        assert!(owners(&old, &own, Retention::Retain).is_empty());
    }

    #[test]
    fn other_owners_are_kept_with_at_most_one_controller() {
        let own = cluster("2");
        let ours = owners(&[], &own, Retention::Delete);
        let other = [stranger(false)];
        let both = owners(&other, &own, Retention::Delete);
        assert_eq!(both, [other.to_vec(), ours].concat());
        assert_eq!(owners(&both, &own, Retention::Retain), other);
        let kept = [stranger(true)];
        assert_eq!(owners(&kept, &own, Retention::Delete), kept);
    }
}
