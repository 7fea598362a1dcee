//! The certificates that an edge pool presents to clients: the user's Secrets, one from
//! cert-manager, or else a self-signed one.
//!
//! Nodes only know Secrets. [`resolve_certificates`] turns the other two into entries of
//! `secretNames`, so they work with every image.

use std::collections::BTreeMap;
use std::time::SystemTime;

use authority::self_signed;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;
use kube::api::Api;
use resource::{EdgePool, Listener, ListenerStatus, RelayCluster, TlsMode, parse_hostname};
use serde_json::json;

use super::{cert_manager, edge};
use crate::conditions::{ConditionsBuilder, Reason};
use crate::context::ControllerContext;
use crate::error::Error;
use crate::names::{self, PoolIdentity};
use crate::ssa::{self, ControllerId};
use crate::{lookup, pki};

/// The resolved certificate sources of an edge pool.
pub struct ResolvedCertificates {
    /// The pool as passed to its nodes: all certificates are in `secretNames`, and operator-only
    /// fields are removed.
    pub pool: EdgePool,
    /// The Secret with the self-signed certificate, if the pool uses it.
    self_signed: Option<String>,
    /// Why cert-manager's certificate is not ready.
    pending_reason: Option<String>,
}

/// Requests or generates the certificate that a pool needs in addition to the user's Secrets.
/// `running` is the pool's Deployment.
pub async fn resolve_certificates(
    context: &ControllerContext,
    pool: &EdgePool,
    cluster: &RelayCluster,
    name: &PoolIdentity,
    running: Option<&Deployment>,
) -> Result<ResolvedCertificates, Error> {
    let client = &context.client;
    let secrets: Api<Secret> = Api::namespaced(client.clone(), &name.namespace);
    let mounted = running.map(mounted_tls_secret_names);
    let hosts = certificate_host_names(pool, cluster, name);
    let (mut issued, mut pending) = (None, None);
    let issuer = pool
        .spec
        .listeners
        .iter()
        .find_map(Listener::certificate_issuer);
    if let Some(issuer) = issuer {
        pending = cert_manager::apply_certificate(
            context,
            name,
            &ssa::owner_references(pool),
            issuer,
            &hosts[0],
        )
        .await;
        // The pool keeps its current certificate until the first one is issued, and never falls
        // back during a reissue.
        let secret = names::cert_manager_secret_name(&name.object_name());
        let in_use = mounted.as_ref().is_some_and(|all| all.contains(&secret));
        if in_use
            || secrets
                .get_opt(&secret)
                .await?
                .as_ref()
                .and_then(pki::tls_certificate_pem)
                .is_some()
        {
            issued = Some(secret);
        }
    } else {
        cert_manager::delete_certificate(client, name).await?;
    }
    let mut self_signed = None;
    if issued.is_none() && wants_self_signed(pool, mounted.as_deref()) {
        self_signed = Some(ensure_self_signed(&secrets, pool, name, &hosts).await?);
    }
    Ok(ResolvedCertificates {
        pool: pool_for_nodes(pool, issued.as_deref().or(self_signed.as_deref())),
        self_signed,
        pending_reason: pending,
    })
}

/// Returns the SMTP certificate Secrets that a Deployment mounts.
fn mounted_tls_secret_names(deployment: &Deployment) -> Vec<String> {
    let pod = deployment
        .spec
        .as_ref()
        .and_then(|spec| spec.template.spec.as_ref());
    let volumes = pod
        .and_then(|pod| pod.volumes.as_ref())
        .into_iter()
        .flatten();
    volumes
        .filter(|volume| volume.name.starts_with("tls-"))
        .filter_map(|volume| volume.secret.as_ref()?.secret_name.clone())
        .collect()
}

/// Returns the pool's hostname, followed by the names of its Service.
fn certificate_host_names(
    pool: &EdgePool,
    cluster: &RelayCluster,
    name: &PoolIdentity,
) -> Vec<String> {
    let mut declared = pool.spec.hostname.iter().chain(&cluster.spec.hostname);
    let declared = declared.find_map(|text| parse_hostname(text).ok().flatten());
    let service = format!("{}.{}", name.object_name(), name.namespace);
    let inside = [
        format!("{service}.svc"),
        format!("{service}.svc.cluster.local"),
        service,
        name.object_name(),
    ];
    declared
        .into_iter()
        .chain(inside)
        .map(|host| host.to_ascii_lowercase())
        .collect()
}

fn offers_tls(pool: &EdgePool) -> bool {
    pool.spec
        .listeners
        .iter()
        .any(|one| one.tls_mode() != TlsMode::Disabled)
}

/// Returns whether the pool should get a self-signed certificate. A pool already running without
/// one gets it only on request, because clients that use STARTTLS whenever offered and verify the
/// certificate would stop sending. `mounted` is `None` if there is no Deployment.
fn wants_self_signed(pool: &EdgePool, mounted: Option<&[String]>) -> bool {
    let by_default = match mounted {
        Some(secrets) => !secrets.is_empty(),
        // The status distinguishes a new pool from one whose Deployment was deleted.
        None => pool.status.as_ref().is_none_or(|status| {
            status.listeners.is_empty()
                || status
                    .listeners
                    .iter()
                    .any(|one| one.certificate_not_after.is_some())
        }),
    };
    let needed = pool
        .spec
        .listeners
        .iter()
        .any(|one| matches!(one.tls_mode(), TlsMode::Implicit | TlsMode::Required));
    let wanted = needed || pool.spec.self_signed_certificate.unwrap_or(by_default);
    wanted && offers_tls(pool) && edge::certificate_secret_names(pool).is_empty()
}

/// Creates or renews the self-signed certificate and returns its Secret's name.
async fn ensure_self_signed(
    secrets: &Api<Secret>,
    pool: &EdgePool,
    name: &PoolIdentity,
    hosts: &[String],
) -> Result<String, Error> {
    let secret = names::self_signed_secret(&name.object_name());
    if let Some(found) = secrets.get_opt(&secret).await? {
        if found.labels().get(names::POOL_LABEL) != Some(&name.pool) {
            return Err(Error::Refused(format!(
                "Secret {secret} already exists and was not created by the operator, which will not overwrite it; list it in tls.secretNames or delete it"
            )));
        }
        let now = Timestamp::now().as_second();
        if pki::tls_certificate_pem(&found)
            .is_some_and(|pem| self_signed::is_certificate_up_to_date(pem, hosts, now))
        {
            return Ok(secret);
        }
    }
    let pair = self_signed::generate(hosts, SystemTime::now())?;
    let object = json!({
        "apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls",
        "metadata": {"name": secret, "labels": name.labels(), "ownerReferences": ssa::owner_references(pool)},
        "stringData": {"tls.crt": pair.certificate, "tls.key": pair.key},
    });
    ssa::apply(secrets, ControllerId::EdgePool, &object).await?;
    Ok(secret)
}

/// Builds [`ResolvedCertificates::pool`]: the pool without operator-only fields, with the Secret
/// `added` on each TLS listener. That Secret is for the pool's own hostname, so it comes first and
/// is the default.
fn pool_for_nodes(pool: &EdgePool, added: Option<&str>) -> EdgePool {
    let mut pool = pool.clone();
    pool.spec.self_signed_certificate = None;
    for listener in &mut pool.spec.listeners {
        if let Some(secret) = added.filter(|_| listener.tls_mode() != TlsMode::Disabled) {
            listener
                .tls
                .get_or_insert_default()
                .secret_names
                .insert(0, secret.to_owned());
        }
        if let Some(tls) = &mut listener.tls {
            tls.issuer_ref = None;
        }
    }
    pool
}

/// Checks the pool's Secrets and sets `CertificatesReady`. Returns the earliest certificate expiry
/// of each listener.
pub async fn check_certificate_secrets(
    context: &ControllerContext,
    resolved: &ResolvedCertificates,
    namespace: &str,
    conditions: &mut ConditionsBuilder<'_>,
) -> Result<Vec<ListenerStatus>, Error> {
    let secrets: Api<Secret> = Api::namespaced(context.client.clone(), namespace);
    let (mut missing, mut expiries) = (Vec::new(), BTreeMap::new());
    for name in edge::certificate_secret_names(&resolved.pool) {
        match lookup::get(&secrets, &name)
            .await?
            .as_ref()
            .and_then(pki::tls_certificate_pem)
        {
            Some(certificate) => {
                expiries.extend(pki::certificate_expiry(certificate).map(|end| (name, end)))
            }
            None => missing.push(name),
        }
    }
    let (reason, text) = certificates_ready_reason(resolved, &missing);
    conditions.set(
        "CertificatesReady",
        reason != Reason::CertificateMissing,
        reason,
        text,
    );
    Ok(listener_statuses(&resolved.pool, &expiries))
}

fn listener_statuses(
    pool: &EdgePool,
    expiries: &BTreeMap<String, Timestamp>,
) -> Vec<ListenerStatus> {
    let all = pool.spec.listeners.iter();
    all.map(|listener| {
        let names = listener.tls.iter().flat_map(|tls| &tls.secret_names);
        let first = names.filter_map(|name| expiries.get(name)).min();
        ListenerStatus {
            name: listener.name.clone(),
            certificate_not_after: first.map(Timestamp::to_string),
        }
    })
    .collect()
}

fn certificates_ready_reason(
    resolved: &ResolvedCertificates,
    missing: &[String],
) -> (Reason, String) {
    const SELF_SIGNED_REMEDY_MESSAGE: &str =
        "clients that verify certificates will reject it; set tls.issuerRef or tls.secretNames";
    if let Some(reason) = &resolved.pending_reason {
        (Reason::CertificateMissing, reason.clone())
    } else if !missing.is_empty() {
        let text = format!(
            "these Secrets have no tls.crt or tls.key, so no certificate is served for their \
             hostnames: {}",
            missing.join(", ")
        );
        (Reason::CertificateMissing, text)
    } else if let Some(secret) = &resolved.self_signed {
        (
            Reason::SelfSigned,
            format!(
                "the pool offers TLS with the self-signed certificate in Secret {secret}; {SELF_SIGNED_REMEDY_MESSAGE}, or set selfSignedCertificate: false"
            ),
        )
    } else if !edge::certificate_secret_names(&resolved.pool).is_empty() {
        (
            Reason::AsDeclared,
            "all TLS certificate Secrets exist".into(),
        )
    } else if offers_tls(&resolved.pool) {
        (
            Reason::SelfSigned,
            format!(
                "the pool offers STARTTLS only on listeners with authentication, and each node uses its own self-signed certificate; {SELF_SIGNED_REMEDY_MESSAGE}"
            ),
        )
    } else {
        (Reason::AsDeclared, "no listener offers TLS".into())
    }
}

#[cfg(test)]
#[path = "certificates_tests.rs"]
mod tests;
