//! Manages the cert-manager Certificate of an edge pool. cert-manager may be installed at any time
//! or never, so its kinds are not watched and a waiting pool retries instead.

use kube::Client;
use kube::api::{Api, ApiResource, DynamicObject, GroupVersionKind};
use resource::IssuerRef;
use serde_json::{Value, json};

use crate::deletion::delete_own;
use crate::error::Error;
use crate::names::{self, PoolIdentity};
use crate::ssa::{self, ControllerId};

type Certificate = DynamicObject;

fn certificates(client: &Client, namespace: &str) -> Api<Certificate> {
    let kind = GroupVersionKind::gvk("cert-manager.io", "v1", "Certificate");
    Api::namespaced_with(client.clone(), namespace, &ApiResource::from_gvk(&kind))
}

/// Applies the Certificate and returns why it is not ready, if so. It never fails, because
/// cert-manager problems must not block the rest of the pool.
pub async fn apply_certificate(
    client: &Client,
    name: &PoolIdentity,
    owners: &Value,
    issuer: &IssuerRef,
    hostname: &str,
) -> Option<String> {
    let secret = names::cert_manager_secret_name(&name.object_name());
    let object = json!({
        "apiVersion": "cert-manager.io/v1", "kind": "Certificate",
        "metadata": {"name": secret, "labels": name.labels(), "ownerReferences": owners},
        "spec": {
            "secretName": secret, "dnsNames": [hostname], "issuerRef": issuer,
            "usages": ["digital signature", "key encipherment", "server auth"],
        },
    });
    let certificates = certificates(client, &name.namespace);
    match ssa::apply(&certificates, ControllerId::EdgePool, &object).await {
        Ok(found) => not_ready_reason(&found.data, found.metadata.generation).map(|reason| {
            format!(
                "cert-manager has not issued a certificate for {hostname} \
                 ({reason}); see `kubectl describe certificate {secret}`"
            )
        }),
        Err(kube::Error::Api(status)) if status.code == 404 => Some(
            "tls.issuerRef is set, but cert-manager is not installed; \
                 install it, or specify a Secret in tls.secretNames instead"
                .into(),
        ),
        Err(error) => Some(format!("failed to apply Certificate {secret}: {error}")),
    }
}

/// Deletes the Certificate of a pool that names no issuer.
pub async fn delete_certificate(client: &Client, name: &PoolIdentity) -> Result<(), Error> {
    let certificates = certificates(client, &name.namespace);
    match delete_own(
        &certificates,
        &names::cert_manager_secret_name(&name.object_name()),
    )
    .await
    {
        // Without cert-manager, the permission may be missing, and the 404 is plain text, which
        // `get_opt` returns as an error.
        Err(Error::Api(kube::Error::Api(status))) if matches!(status.code, 403 | 404) => Ok(()),
        outcome => outcome,
    }
}

fn not_ready_reason(certificate: &Value, generation: Option<i64>) -> Option<&str> {
    let mut conditions = certificate["status"]["conditions"]
        .as_array()
        .into_iter()
        .flatten();
    match conditions
        .find(|one| one["type"] == "Ready" && one["observedGeneration"].as_i64() == generation)
    {
        Some(ready) if ready["status"] == "True" => None,
        Some(ready) => Some(ready["message"].as_str().unwrap_or("no reason given")),
        None => Some("cert-manager has not processed the Certificate resource yet"),
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::http::StatusCode;
    use resource::EdgePool;

    use super::*;
    use crate::node_pool::edge;

    #[tokio::test]
    async fn a_pool_without_an_issuer_needs_no_cert_manager() {
        let unknown_group = || async { (StatusCode::NOT_FOUND, "404 page not found") };
        let server: Router = Router::new().fallback(unknown_group);
        let client = Client::new(server, "mail");
        let name = edge::pool_identity(&EdgePool::new("front", Default::default()), "mail");
        delete_certificate(&client, &name).await.unwrap();
    }
}
