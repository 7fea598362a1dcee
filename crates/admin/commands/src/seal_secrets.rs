//! Reads the `secrets/` directory for `apply`. DKIM keys and smart host passwords are sealed
//! (encrypted) before upload. Of accounts' passwords and API keys, only hashes are uploaded.

use std::time::Duration;

use config::{LoadedSecrets, SecretReader};
use prost::Message;
use resource::encode::{self, ResourceId};
use resource::seal::{SealContext, SealingKeys, SmartHostSecretBody};
use resource::{CompiledResources, Document};
use rpc::QueueClient;
use settings::Apply;
use terminal::Failure;

use crate::key_files;

/// Timeout for getting the cluster id from the queue.
const QUEUE_READY_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns the sealed documents, and adds the account, alias and CA bundle documents to `compiled`.
///
/// # Errors
/// Exit code 1, listing each unusable file and its problem. Exit code 3 if the queue is
/// unreachable.
pub async fn seal_secrets(
    client: &QueueClient,
    settings: &Apply,
    compiled: &mut CompiledResources,
) -> Result<Vec<Document>, Failure> {
    if compiled.keys.is_empty()
        && compiled.credentials.is_empty()
        && compiled.accounts.is_empty()
        && compiled.sinks.is_empty()
        && compiled.ca_files.is_empty()
        && compiled.alias_sources.is_empty()
    {
        return Ok(Vec::new());
    }
    let view = client.wait_for_topology(QUEUE_READY_TIMEOUT).await?;
    let dir = &settings.files;
    let found = read_secrets(client, settings, view.cluster_id(), compiled).await?;
    for warning in found.alias_warnings.iter().chain(&found.sharing_warnings) {
        eprintln!("postroad: warning: {warning}");
    }
    for file in &compiled.ca_files {
        let named = ResourceId {
            namespace: &file.namespace,
            name: &file.secret_name,
            generation: 0,
        };
        // Do not mark the CA bundle as belonging to a node pool: edge nodes receive the applied
        // pool config, which names its own bundle.
        let document = |bundle| encode::encode_ca_bundle_document(named, bundle, false);
        compiled
            .documents
            .extend(file.bundle.as_ref().map(document));
    }
    if compiled.keys.is_empty() && found.credentials.is_empty() && compiled.sinks.is_empty() {
        return Ok(Vec::new());
    }
    let sealing = key_files::load_sealing_keys(settings)?;
    let mut sealed =
        key_files::encrypt_dkim_keys(dir, &compiled.keys, &sealing, view.cluster_id())?;
    sealed.extend(seal_credentials(&found, &sealing, view.cluster_id())?);
    let (newest, cluster_id) = key_files::current_sealing_key(&sealing, view.cluster_id())?;
    for sink in &compiled.sinks {
        sealed.extend(
            sink.secrets
                .iter()
                .map(|secrets| secrets.seal(newest, cluster_id, sink.key.clone())),
        );
    }
    Ok(sealed)
}

/// Reads the Secrets that their namespaces may use, and records who they belong to.
async fn read_secrets(
    client: &QueueClient,
    settings: &Apply,
    cluster_id: &[u8],
    compiled: &mut CompiledResources,
) -> Result<LoadedSecrets, Failure> {
    let namespaces = config::declared_namespaces(compiled);
    let stored = match config::StoredOwners::of_writer(client, &settings.writer).await {
        Err(error) if namespaces.len() > 1 => return Err(error.into()),
        loaded => loaded.ok(),
    };
    // Salt with the cluster id, so that the same passwords yield the same documents and nodes
    // receive only real changes.
    let mut reader = SecretReader::new(&settings.files, cluster_id);
    reader.owners = stored.as_ref().and_then(config::StoredOwners::owners);
    // One writer may apply several directories, whose Secrets can have the same names.
    let unrelated = (reader.owners.as_mut()).map(|all| all.split_off_unrelated(&namespaces));
    let found = reader.read(compiled);
    if !found.faults.is_empty() {
        return Err(Failure::Failed(found.faults.join("\n")));
    }
    let mut owners = unrelated.unwrap_or_default();
    owners.extend(reader.owners.unwrap_or_default());
    if let Some(stored) = stored
        && let Err(error) = stored.save(&owners).await
    {
        eprintln!(
            "postroad: warning: cannot record which namespaces the Secrets belong to: {error}; \
             give each Secret a file `namespaces` that lists them"
        );
    }
    Ok(found)
}

fn seal_credentials(
    found: &LoadedSecrets,
    sealing: &SealingKeys,
    cluster_id: &[u8],
) -> Result<Vec<Document>, Failure> {
    let (newest, cluster_id) = key_files::current_sealing_key(sealing, cluster_id)?;
    let documents = found.credentials.iter().map(|((namespace, name), login)| {
        let secret = SmartHostSecretBody {
            username: login.username.clone().unwrap_or_default(),
            password: login.password.expose().into(),
            client_secret: (login.client_secret.as_ref())
                .map_or_else(String::new, |secret| secret.expose().into()),
            certificate: login.certificate.clone(),
            refresh_token: (login.refresh_token.as_ref())
                .map_or_else(String::new, |token| token.expose().into()),
        };
        let context = SealContext::for_smart_host_credential(cluster_id, namespace, name);
        let named = ResourceId {
            namespace,
            name,
            generation: 0,
        };
        encode::encode_credential_document(named, newest.seal(context, &secret.encode_to_vec()))
    });
    Ok(documents.collect())
}
