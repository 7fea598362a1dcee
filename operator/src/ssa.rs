//! Server-side apply helpers. The operator declares the fields it owns, and the API server removes
//! those it no longer declares.
//!
//! Each controller has its own field manager, because a field that its manager omits is deleted.

use std::fmt::Debug;

use kube::Resource;
use kube::api::{Api, Patch, PatchParams};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// Identifies a controller. It is part of the field manager's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ControllerId {
    /// The RelayCluster controller.
    Cluster,
    /// The EdgePool controller.
    EdgePool,
    /// The DeliveryPool controller.
    DeliveryPool,
    /// The QueuePool controller.
    QueuePool,
    /// The controller that sends config to the nodes. It writes the rollout status of RelayDomains
    /// and DKIM keys.
    Config,
    /// The controller that verifies RelayDomain ownership.
    Domain,
    /// The controller that checks that the cluster of an account or EventSink exists.
    Account,
    /// The DKIM key controller. It writes the keys' status and the DKIM part of RelayDomain status.
    DkimKey,
}

impl ControllerId {
    /// Returns the controller's name, as used in logs and events.
    pub fn as_str(self) -> &'static str {
        match self {
            ControllerId::Cluster => "cluster",
            ControllerId::EdgePool => "edge-pool",
            ControllerId::DeliveryPool => "delivery-pool",
            ControllerId::QueuePool => "queue-pool",
            ControllerId::Config => "config",
            ControllerId::Domain => "domain",
            ControllerId::Account => "account",
            ControllerId::DkimKey => "dkim-key",
        }
    }

    /// Returns whether the controller reconciles objects that are being deleted. The others skip
    /// them: deletion may wait for dependents that a reconcile would recreate, and nodes that still
    /// deliver keep their config.
    pub fn handles_deletion(self) -> bool {
        matches!(
            self,
            ControllerId::QueuePool | ControllerId::Domain | ControllerId::DkimKey
        )
    }

    fn apply_patch_params(self) -> PatchParams {
        // Force ownership, which reverts other managers' changes to our fields. Their own fields
        // are never declared.
        PatchParams::apply(&format!("postroad/{}", self.as_str())).force()
    }
}

/// Applies all operator-owned fields of a child object. An object without an owner is protected
/// from pruning.
pub async fn apply<K>(api: &Api<K>, controller: ControllerId, object: &Value) -> kube::Result<K>
where
    K: Resource + Clone + DeserializeOwned + Debug,
{
    let name = object["metadata"]["name"].as_str().unwrap_or_default();
    let mut object = object.clone();
    if object["metadata"]["ownerReferences"][0].is_null() {
        crate::gitops::protect_from_pruning(&mut object);
    }
    api.patch(
        name,
        &controller.apply_patch_params(),
        &Patch::Apply(object),
    )
    .await
}

/// Applies all status fields that this controller owns. Ignores an object that has been deleted.
pub async fn apply_status<K>(
    api: &Api<K>,
    controller: ControllerId,
    name: &str,
    status: &Value,
) -> kube::Result<()>
where
    K: Resource<DynamicType = ()> + Clone + DeserializeOwned + Debug,
{
    apply_status_and_get_version(api, controller, name, status)
        .await
        .map(drop)
}

/// Like [`apply_status`], and returns the new `resourceVersion` unless the object is gone.
pub async fn apply_status_and_get_version<K>(
    api: &Api<K>,
    controller: ControllerId,
    name: &str,
    status: &Value,
) -> kube::Result<Option<String>>
where
    K: Resource<DynamicType = ()> + Clone + DeserializeOwned + Debug,
{
    let object = json!({
        "apiVersion": K::api_version(&()),
        "kind": K::kind(&()),
        "metadata": {"name": name},
        "status": status,
    });
    let (params, patch) = (controller.apply_patch_params(), Patch::Apply(&object));
    match api.patch_status(name, &params, &patch).await {
        Ok(stored) => Ok(stored.meta().resource_version.clone()),
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns owner references that make a child be deleted with `object`.
pub fn owner_references<K: Resource<DynamicType = ()>>(object: &K) -> Value {
    json!([object.controller_owner_ref(&())])
}

/// Removes `null` fields recursively. They mean the same as absent fields to the operator, but not
/// to every reader.
pub fn without_nulls(mut value: Value) -> Value {
    resource::strip_nulls(&mut value);
    value
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use k8s_openapi::api::core::v1::ConfigMap;
    use kube::{Client, ResourceExt};

    use super::*;
    use crate::names::INSTANCE_LABEL;

    /// An object without an owner must lose the instance label, or Argo CD would prune it. Delivery
    /// pool objects have no owner while their queue has `whenDeleted: Delete`.
    #[tokio::test]
    async fn only_objects_with_an_owner_keep_the_label_that_argo_cd_tracks() {
        let echo: Router = Router::new().fallback(|body: String| async move { body });
        let api = Api::<ConfigMap>::namespaced(Client::new(echo, "mail"), "mail");
        let owner = json!({"apiVersion": "v1", "kind": "A", "name": "a", "uid": "1"});
        for (owners, tracked) in [(json!([owner]), true), (json!([]), false)] {
            let metadata =
                json!({"name": "a", "labels": {INSTANCE_LABEL: "a"}, "ownerReferences": owners});
            let object = json!({"metadata": metadata});
            let stored = apply(&api, ControllerId::DeliveryPool, &object)
                .await
                .unwrap();
            assert_eq!(stored.labels().contains_key(INSTANCE_LABEL), tracked);
            assert_eq!(stored.annotations().is_empty(), tracked);
        }
    }
}
