//! Server-side apply: the operator states what it owns, and the API server removes what it stated before and no more.
//!
//! One field manager for each controller, because a field that its manager leaves out the next time is deleted.

use std::fmt::Debug;

use kube::Resource;
use kube::api::{Api, Patch, PatchParams};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// Who states something: part of the field manager's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Controller {
    /// Of RelayCluster.
    Cluster,
    /// Of EdgePool.
    EdgePool,
    /// Of DeliveryPool.
    DeliveryPool,
    /// Of QueuePool.
    QueuePool,
    /// Of the configuration that is sent to the nodes; it writes what became of RelayDomains and signing keys there.
    Config,
    /// Of RelayDomains as such: who agreed to them.
    Domain,
    /// Of accounts and sinks as such: whether there is a cluster for them.
    Account,
    /// Of signing keys; it writes their status, and what RelayDomains say of theirs.
    DkimKey,
}

impl Controller {
    /// As in logs and events.
    pub fn as_str(self) -> &'static str {
        match self {
            Controller::Cluster => "cluster",
            Controller::EdgePool => "edge-pool",
            Controller::DeliveryPool => "delivery-pool",
            Controller::QueuePool => "queue-pool",
            Controller::Config => "config",
            Controller::Domain => "domain",
            Controller::Account => "account",
            Controller::DkimKey => "dkim-key",
        }
    }

    /// It has something to do for an object that is on its way out. For any other nothing is stated any more: an object may wait until all
    /// that belongs to it has gone, which would come again, and nodes that still deliver keep what they have.
    pub fn handles_deletion(self) -> bool {
        matches!(
            self,
            Controller::QueuePool | Controller::Domain | Controller::DkimKey
        )
    }

    fn params(self) -> PatchParams {
        // Force: what somebody else wrote into our fields is taken back. Nobody else's fields are stated.
        PatchParams::apply(&format!("postroad/{}", self.as_str())).force()
    }
}

/// States a child object: the whole of what is ours in it. One without an owner is protected from
/// pruning.
pub async fn apply<K>(api: &Api<K>, controller: Controller, object: &Value) -> kube::Result<K>
where
    K: Resource + Clone + DeserializeOwned + Debug,
{
    let name = object["metadata"]["name"].as_str().unwrap_or_default();
    let mut object = object.clone();
    if object["metadata"]["ownerReferences"][0].is_null() {
        crate::gitops::protect(&mut object);
    }
    api.patch(name, &controller.params(), &Patch::Apply(object))
        .await
}

/// States an object's status: the whole of what is ours in it. An object that went meanwhile has nobody to be told.
pub async fn apply_status<K>(
    api: &Api<K>,
    controller: Controller,
    name: &str,
    status: &Value,
) -> kube::Result<()>
where
    K: Resource<DynamicType = ()> + Clone + DeserializeOwned + Debug,
{
    let object = json!({
        "apiVersion": K::api_version(&()),
        "kind": K::kind(&()),
        "metadata": {"name": name},
        "status": status,
    });
    let (params, patch) = (controller.params(), Patch::Apply(&object));
    match api.patch_status(name, &params, &patch).await {
        Ok(_) => Ok(()),
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        Err(error) => Err(error),
    }
}

/// The owner of a child that goes when the owner goes.
pub fn owner<K: Resource<DynamicType = ()>>(object: &K) -> Value {
    json!([object.controller_owner_ref(&())])
}

/// An absent field and `null` mean the same to us, and not to every reader.
pub fn without_nulls(mut value: Value) -> Value {
    strip_nulls(&mut value);
    value
}

fn strip_nulls(value: &mut Value) {
    match value {
        Value::Object(map) => {
            map.retain(|_, value| !value.is_null());
            map.values_mut().for_each(strip_nulls);
        }
        Value::Array(list) => list.iter_mut().for_each(strip_nulls),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use k8s_openapi::api::core::v1::ConfigMap;
    use kube::{Client, ResourceExt};

    use super::*;
    use crate::names::INSTANCE;

    /// Delivery pools have no owner while their queue has `whenDeleted: Delete`.
    #[tokio::test]
    async fn only_objects_with_an_owner_keep_the_label_that_argo_cd_tracks() {
        let echo: Router = Router::new().fallback(|body: String| async move { body });
        let api = Api::<ConfigMap>::namespaced(Client::new(echo, "mail"), "mail");
        let owner = json!({"apiVersion": "v1", "kind": "A", "name": "a", "uid": "1"});
        for (owners, tracked) in [(json!([owner]), true), (json!([]), false)] {
            let metadata =
                json!({"name": "a", "labels": {INSTANCE: "a"}, "ownerReferences": owners});
            let object = json!({"metadata": metadata});
            let stored = apply(&api, Controller::DeliveryPool, &object)
                .await
                .unwrap();
            assert_eq!(stored.labels().contains_key(INSTANCE), tracked);
            assert_eq!(stored.annotations().is_empty(), tracked);
        }
    }
}
