//! Manages the cert-manager Certificate of an edge pool. cert-manager may be installed at any time
//! or never, so its kinds are not watched and a waiting pool retries instead.

use kube::Client;
use kube::api::{Api, ApiResource, DynamicObject, GroupVersionKind};
use resource::IssuerRef;
use serde_json::{Value, json};

use crate::context::ControllerContext;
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
    context: &ControllerContext,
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
    let certificates = certificates(&context.client, &name.namespace);
    let found = if may_use_issuer(context, &name.namespace, issuer) {
        ssa::apply(&certificates, ControllerId::EdgePool, &object).await
    } else {
        // A Certificate that already exists keeps working, but the operator does not write it.
        let is_as_declared = |found: &Certificate| {
            let is_same = |field: &&str| found.data["spec"][field] == object["spec"][field];
            ["dnsNames", "issuerRef"].iter().all(is_same)
        };
        match certificates
            .get_opt(&secret)
            .await
            .map(|it| it.filter(is_as_declared))
        {
            Ok(Some(found)) => Ok(found),
            Ok(None) => return Some(describe_missing_grant(&name.namespace, issuer)),
            Err(error) => Err(error),
        }
    };
    match found {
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

/// Returns whether the operator may request certificates from `issuer` for a namespace. Only an
/// Issuer is known to be the namespace's own. Any other may sign for all of the company's names.
fn may_use_issuer(context: &ControllerContext, namespace: &str, issuer: &IssuerRef) -> bool {
    let mut grants = context.cluster_issuers.iter();
    (issuer.kind == "Issuer" && issuer.group == "cert-manager.io")
        || grants.any(|grant| grant.name == issuer.name && grant.covers(namespace, namespace))
}

fn describe_missing_grant(namespace: &str, issuer: &IssuerRef) -> String {
    let IssuerRef { kind, name, .. } = issuer;
    format!(
        "the operator's settings do not let namespace {namespace} use the {kind} {name}; ask the \
         operator's administrator to add {{name: {name}, namespaces: [{namespace}]}} to \
         certManager.clusterIssuers of its chart, or use an Issuer or tls.secretNames"
    )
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
    use axum::http::{Method, StatusCode};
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

    #[tokio::test]
    async fn a_shared_issuer_needs_a_grant_unless_the_certificate_exists() {
        let acme = json!({"name": "acme", "kind": "ClusterIssuer", "group": "cert-manager.io"});
        let spec = json!({"dnsNames": ["old.example"], "issuerRef": acme});
        let existing = json!({"metadata": {}, "spec": spec}).to_string();
        let server: Router = Router::new().fallback(|method: Method| async move {
            match method {
                Method::GET => (StatusCode::OK, existing),
                _ => (StatusCode::FORBIDDEN, "written".into()),
            }
        });
        let mut context = crate::config::test_context(Client::new(server, "mail"));
        context.cluster_issuers = vec!["acme=mail".parse().unwrap()];
        let (refused, written) = ("certManager.clusterIssuers", "failed to apply");
        for (namespace, issuer, host, expected) in [
            ("mail", acme.clone(), "new.example", written),
            ("shop", json!({"name": "acme"}), "new.example", written),
            ("shop", acme.clone(), "new.example", refused),
            (
                "shop",
                json!({"name": "acme", "group": "other.example"}),
                "old.example",
                refused,
            ),
            (
                "mail",
                json!({"name": "ca", "kind": "ClusterIssuer"}),
                "old.example",
                refused,
            ),
            ("shop", acme, "old.example", "has not processed"),
        ] {
            let name = edge::pool_identity(&EdgePool::new("front", Default::default()), namespace);
            let issuer = serde_json::from_value(issuer).unwrap();
            let text = apply_certificate(&context, &name, &json!([]), &issuer, host).await;
            let text = text.unwrap();
            assert!(text.contains(expected), "{namespace} {issuer:?}: {text}");
        }
    }
}
