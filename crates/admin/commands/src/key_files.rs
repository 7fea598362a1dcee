//! Seals the DKIM keys of a resource directory for `postroad apply`.

use std::path::Path;

use config::{read_dkim_key, read_sealing_keys};
use resource::encode::{DkimKeyInfo, ResourceId, encode_dkim_key_document};
use resource::seal::{SealContext, SealingKey, SealingKeys};
use resource::{DkimKeyFile, Document};
use settings::Apply;
use terminal::Failure;

/// Loads the sealing keys, which encrypt secrets for delivery nodes.
///
/// # Errors
/// Exit code 1 if there are none.
pub fn load_sealing_keys(settings: &Apply) -> Result<SealingKeys, Failure> {
    let default_dir = || data_dir::seal_dir(admin_client::selected_data_dir(&settings.connection));
    let dir = settings.seal.clone().unwrap_or_else(default_dir);
    let keys = read_sealing_keys(&dir)?;
    match keys.newest() {
        Some(_) => Ok(keys),
        None => Err(Failure::Failed(format!(
            "{} contains no sealing key, which is required to encrypt DKIM keys and passwords; \
             create one with `head -c 32 /dev/urandom > {}/1`, and pass the same directory to the \
             delivery nodes with --seal",
            dir.display(),
            dir.display()
        ))),
    }
}

/// Returns the newest sealing (encryption) key and the cluster ID that encrypted data is bound to.
///
/// # Errors
/// Exit code 1 if there is no sealing key or the cluster ID is invalid.
pub fn current_sealing_key<'a>(
    sealing: &'a SealingKeys,
    cluster_id: &'a [u8],
) -> Result<(&'a SealingKey, &'a [u8; 16]), Failure> {
    let newest = sealing.newest();
    let newest = newest.ok_or_else(|| Failure::failed("no sealing (encryption) key found"))?;
    let cluster_id = <&[u8; 16]>::try_from(cluster_id)
        .map_err(|_| Failure::failed("invalid cluster ID: expected a UUID"))?;
    Ok((newest, cluster_id))
}

/// Returns a config document for each DKIM key, encrypted so that only delivery nodes can read it.
///
/// # Errors
/// Exit code 1, listing each unusable file and its problem.
pub fn encrypt_dkim_keys(
    dir: &Path,
    all: &[DkimKeyFile],
    sealing_keys: &SealingKeys,
    cluster_id: &[u8],
) -> Result<Vec<Document>, Failure> {
    let (newest, cluster_id) = current_sealing_key(sealing_keys, cluster_id)?;
    let (mut documents, mut faults) = (Vec::new(), Vec::new());
    for key in all {
        // Validate the key before uploading it, because all nodes would reject a key that cannot be
        // used for signing.
        let (private, public) = match read_dkim_key(dir, key) {
            Ok(read) => read,
            Err(error) => {
                faults.push(format!(
                    "cannot use the DKIM key for {}: {error}",
                    key.domain
                ));
                continue;
            }
        };
        let context = SealContext::for_dkim_key(cluster_id, &key.domain, &key.selector);
        let named = ResourceId {
            namespace: &key.namespace,
            name: &key.name,
            generation: 0,
        };
        let key_info = DkimKeyInfo {
            domain: &key.domain,
            selector: &key.selector,
            algorithm: public.algorithm,
            active: true,
            has_smart_hosts: key.has_smart_hosts,
        };
        let sealed = newest.seal(context, private.to_pem().as_bytes());
        documents.push(encode_dkim_key_document(named, &key_info, sealed));
    }
    if faults.is_empty() {
        Ok(documents)
    } else {
        Err(Failure::Failed(faults.join("\n")))
    }
}
