//! Copies the DNSEndpoints that release 3 wrote into the domains' namespaces to the operator's, so
//! that their records survive those namespaces.
//!
//! The copies are made whatever the grants say, because they publish nothing new. That holds only
//! for objects that exist at the upgrade, so a ConfigMap records that the work is done.

use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::ResourceExt;
use kube::api::{Api, ListParams, ObjectMeta, PostParams};

use super::store::{DnsEndpoint, Publisher, dns_endpoints, written_records};
use crate::context::ControllerContext;
use crate::names;

/// Delay before another attempt after a request has failed.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Copies the DNSEndpoints of the `watched` namespace, or of all, unless that was done before.
pub async fn copy_original_endpoints(context: &ControllerContext, watched: Option<&str>) {
    while let Err(error) = copy_once(context, watched).await {
        if has_code(&error, &[403, 404]) {
            let namespace = &context.dns_namespace;
            return tracing::warn!(namespace, %error, "failed to copy existing DNSEndpoints, so \
                deleting a namespace withdraws their records; check that this namespace exists and \
                that the operator's roles match its chart, then restart the operator");
        }
        tracing::warn!(%error, "failed to copy existing DNSEndpoints; retrying");
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn copy_once(context: &ControllerContext, watched: Option<&str>) -> kube::Result<()> {
    let config_maps: Api<ConfigMap> =
        Api::namespaced(context.client.clone(), &context.dns_namespace);
    let name = names::dns_copied_config_map_name(watched);
    if config_maps.get_opt(&name).await?.is_some() {
        return Ok(());
    }
    let ours = format!(
        "app.kubernetes.io/managed-by={}",
        names::MANAGED_BY_LABEL_VALUE
    );
    let all = dns_endpoints(&context.client, watched);
    let originals = match all.list(&ListParams::default().labels(&ours)).await {
        // external-dns is not installed.
        Err(error) if has_code(&error, &[404]) => Vec::new(),
        listed => listed?.items,
    };
    for original in originals {
        match copy(context, &original).await {
            // One namespace's object must not keep the work from ever being done.
            Err(error) if has_code(&error, &[400, 404, 413, 422]) => {
                let (namespace, name) = (original.namespace(), original.name_any());
                tracing::warn!(namespace, name, %error, "failed to copy a DNSEndpoint, so deleting \
                    its namespace withdraws its records");
            }
            outcome => outcome?,
        }
    }
    let metadata = ObjectMeta {
        name: Some(name),
        ..ObjectMeta::default()
    };
    let done = ConfigMap {
        metadata,
        ..ConfigMap::default()
    };
    config_maps.create(&PostParams::default(), &done).await?;
    Ok(())
}

async fn copy(context: &ControllerContext, original: &DnsEndpoint) -> kube::Result<()> {
    let label = |name| original.labels().get(name).cloned().unwrap_or_default();
    let (name, cluster) = (
        label(names::RELAY_DOMAIN_LABEL),
        label(names::CLUSTER_LABEL),
    );
    let namespace = original.namespace().unwrap_or_default();
    let publisher = Publisher::read(&context.client, &namespace, name, cluster).await?;
    if original.name_any() != publisher.original_name() {
        return Ok(());
    }
    let records = written_records(original);
    // external-dns sets this field on the objects that it reads. A copy of any other object could
    // publish records that are not in DNS.
    if original.data["status"]["observedGeneration"].is_number() {
        match publisher.create(context, &records).await {
            Err(error) if has_code(&error, &[409]) => {}
            outcome => outcome?,
        }
    }
    // This removes the owner that `deletionPolicy: Delete` gave it.
    publisher.update(&context.client, original, &records).await
}

fn has_code(error: &kube::Error, codes: &[u16]) -> bool {
    matches!(error, kube::Error::Api(status) if codes.contains(&status.code))
}
