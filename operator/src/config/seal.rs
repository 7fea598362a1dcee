//! Encrypts DKIM keys for delivery nodes with the cluster's sealing key. Results are cached, so a
//! change to one domain does not reread all other domains' keys.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::Secret;
use kube::api::Api;
use parking_lot::Mutex;
use resource::DkimKey;
use resource::dkim::PublicKey;
use resource::seal::{SealContext, SealedSecret, SealingKey, SealingKeys};

use super::secrets::read_cluster_secret;
use crate::context::ControllerContext;
use crate::dkim_key::private_key_from_secret;
use crate::error::Error;
use crate::{lookup, names};

/// Cache of encrypted keys, by namespace and name of the DkimKey.
#[derive(Debug, Default)]
pub struct EncryptedDkimKeyCache(Mutex<HashMap<String, (String, SealedSecret)>>);

/// Returns the cluster's newest sealing key, which encrypts secrets sent to nodes. Returns `None`
/// if its Secret is missing or holds no key.
pub async fn load_sealing_key(
    context: &ControllerContext,
    namespace: &str,
    cluster: &str,
) -> Result<Option<SealingKey>, Error> {
    let name = names::sealing_key_secret_name(cluster);
    let found = read_cluster_secret(context, namespace, &name).await?;
    let data = found.and_then(|secret| secret.data).unwrap_or_default();
    let found = data.iter().filter_map(|(id, bytes)| {
        let key = keys::parse_sealing_key(&bytes.0)?;
        Some(SealingKey::new(id.clone(), &key))
    });
    Ok(SealingKeys::new(found.collect()).newest().cloned())
}

/// Encrypts a DKIM key. Returns `None` if its Secret does not hold the key whose DNS record was
/// checked, because no other key may sign in its place.
pub async fn encrypt_dkim_key(
    context: &ControllerContext,
    sealing_key: &SealingKey,
    cluster_id: &[u8; 16],
    key: &DkimKey,
) -> Result<Option<SealedSecret>, Error> {
    let (namespace, name) = crate::namespace_and_name(key)?;
    let Some(record) = key
        .status
        .as_ref()
        .and_then(|status| status.record.as_ref())
    else {
        return Ok(None);
    };
    let cache_key = format!("{namespace}/{name}");
    let fingerprint = format!("{} {} {cluster_id:?}", record.value, sealing_key.id());
    let remembered = {
        let cache = context.cache::<EncryptedDkimKeyCache>();
        let sealed = cache.0.lock();
        sealed
            .get(&cache_key)
            .filter(|(known, _)| *known == fingerprint)
            .map(|(_, sealed)| sealed.clone())
    };
    if remembered.is_some() {
        return Ok(remembered);
    }
    let secrets: Api<Secret> = Api::namespaced(context.client.clone(), namespace);
    let secret = lookup::get(&secrets, &key.spec.secret_name).await?;
    let Some(private) = secret.and_then(|secret| private_key_from_secret(&secret).ok()) else {
        return Ok(None);
    };
    if PublicKey::from_private(&private)
        .map(|key| key.to_txt_record())
        .as_ref()
        != Ok(&record.value)
    {
        return Ok(None);
    }
    let bound = SealContext::for_dkim_key(cluster_id, &key.spec.domain, &key.spec.selector);
    // Use a PEM form that older nodes can read, whatever the Secret's format.
    let made = sealing_key.seal(bound, private.to_pem().as_bytes());
    let cache = context.cache::<EncryptedDkimKeyCache>();
    let mut sealed = cache.0.lock();
    sealed.insert(cache_key, (fingerprint, made.clone()));
    Ok(Some(made))
}

/// Evicts the cached encrypted DKIM keys that are not in `sent`, the keys currently distributed to
/// nodes.
pub fn prune_cache(context: &ControllerContext, sent: &[&DkimKey]) {
    let cache = context.cache::<EncryptedDkimKeyCache>();
    let mut sealed = cache.0.lock();
    if sealed.len() <= sent.len() {
        return;
    }
    let names: std::collections::HashSet<String> = sent
        .iter()
        .filter_map(|key| crate::namespace_and_name(*key).ok())
        .map(|(namespace, name)| format!("{namespace}/{name}"))
        .collect();
    sealed.retain(|name, _| names.contains(name));
}
