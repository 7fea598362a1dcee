//! Checks which CRDs the API server has. A watch on a missing one would retry forever.

use std::time::Duration;

use anyhow::Context;
use kube::api::{Api, ListParams};
use resource::RelayCluster;
use serde::de::DeserializeOwned;
use tokio_util::sync::CancellationToken;

/// Poll interval for a missing CRD.
const CRD_POLL_INTERVAL: Duration = Duration::from_millis(if cfg!(test) { 10 } else { 10_000 });

/// Fails with installation advice if the CRDs are missing.
pub async fn require_crds(clusters: &Api<RelayCluster>) -> anyhow::Result<()> {
    let one = ListParams::default().limit(1);
    clusters.list(&one)
        .await
        .map(drop)
        .context("failed to list RelayClusters: the CRD is not installed, or the operator's service account lacks permission; install the CRDs with: postroad-operator crds | kubectl apply --server-side -f -")
}

/// A kind of object that can be read from the API server.
pub trait KubeResourceKind:
    kube::Resource<DynamicType = ()> + Clone + DeserializeOwned + std::fmt::Debug
{
}

impl<K: kube::Resource<DynamicType = ()> + Clone + DeserializeOwned + std::fmt::Debug>
    KubeResourceKind for K
{
}

/// Returns `api` if the API server has the CRD of its kind. An operator that was upgraded without
/// its CRDs runs without that kind.
pub async fn api_if_crd_installed<K: KubeResourceKind>(api: Api<K>) -> Option<Api<K>> {
    let knows = is_crd_installed(&api).await;
    if !knows {
        tracing::warn!(
            "ignoring {} resources: the CRD is not installed, or the operator's service account \
             may not list them; install the CRDs with `postroad-operator crds | kubectl apply \
             --server-side -f -` and check the ClusterRole",
            K::kind(&())
        );
    }
    knows.then_some(api)
}

async fn is_crd_installed<K: KubeResourceKind>(api: &Api<K>) -> bool {
    match api.list(&ListParams::default().limit(1)).await {
        Err(kube::Error::Api(status)) => ![403, 404].contains(&status.code),
        _ => true,
    }
}

/// Triggers a graceful shutdown once the CRD appears. Kubernetes then restarts the operator, which
/// watches the kind. An upgrade may install the CRD just after the operator starts.
pub async fn restart_when_installed<K: KubeResourceKind>(api: &Api<K>, stop: &CancellationToken) {
    let come = async {
        loop {
            tokio::time::sleep(CRD_POLL_INTERVAL).await;
            if is_crd_installed(api).await {
                return;
            }
        }
    };
    if stop.run_until_cancelled(come).await.is_some() {
        tracing::info!(
            "the {} CRD is now installed; restarting the operator",
            K::kind(&())
        );
        stop.cancel();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use axum::Router;
    use axum::http::StatusCode;
    use axum::routing::get;
    use kube::Client;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn operator_restarts_when_account_crd_appears() {
        let requests = Arc::new(AtomicUsize::new(0));
        let count = requests.clone();
        let list = move || async move {
            let none = json!({"metadata": {}, "items": []});
            match count.fetch_add(1, Ordering::Relaxed) {
                0..3 => Err((
                    StatusCode::NOT_FOUND,
                    json!({
                        "kind": "Status", "status": "Failure", "code": 404,
                        "reason": "NotFound", "message": "",
                    })
                    .to_string(),
                )),
                _ => Ok(none.to_string()),
            }
        };
        let path = "/apis/postroad.dev/v1alpha1/submissionaccounts";
        let client = Client::new(Router::new().route(path, get(list)), "default");
        let (accounts, stop) = (
            Api::<resource::SubmissionAccount>::all(client),
            CancellationToken::new(),
        );
        assert!(api_if_crd_installed(accounts.clone()).await.is_none());
        restart_when_installed(&accounts, &stop).await;
        assert!(stop.is_cancelled() && requests.load(Ordering::Relaxed) == 4);
    }
}
