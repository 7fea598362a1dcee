//! Saves and restores the secret keys that nodes create in the queue. Mail that was already sent
//! depends on them: they protect its unsubscribe links, SRS addresses and signed return paths.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use proto::v1;
use rpc::client::{CLUSTER_KEY_BYTES, CLUSTER_KEY_RECORD_NAMES, CLUSTER_KEY_SHARD};
use rpc::{CallError, QueueClient};
use terminal::Failure;

use super::archive::ArchiveFiles;

/// What the output of `backup` and `restore` calls these keys.
pub const DESCRIPTION: &str = "the keys for unsubscribe links, SRS addresses and return paths";

/// Returns what the key in a record is for, such as `srs` for the record `srs/-/key`.
fn purpose_of(record_name: &str) -> &str {
    record_name.split('/').next().unwrap_or_default()
}

fn archive_path(record_name: &str) -> PathBuf {
    Path::new("cluster-keys").join(purpose_of(record_name))
}

/// Returns true if an archive stores one of the keys at this path.
pub fn is_key_path(path: &Path) -> bool {
    let mut names = CLUSTER_KEY_RECORD_NAMES.into_iter();
    names.any(|name| archive_path(name) == path)
}

/// Returns true if the archive has at least one of the keys.
pub fn any_in_archive(contents: &ArchiveFiles) -> bool {
    contents.keys().any(|path| is_key_path(path))
}

/// Adds the keys that the cluster has created to the archive. Returns a line for the summary, or
/// `None` if the cluster has no keys.
pub async fn save(
    client: &QueueClient,
    contents: &mut ArchiveFiles,
) -> Result<Option<String>, Failure> {
    let names = CLUSTER_KEY_RECORD_NAMES.map(Bytes::from).to_vec();
    let records = match client.records_client().get(CLUSTER_KEY_SHARD, names).await {
        // The operator's kubectl gateway does not give out the keys.
        Err(CallError::Forbidden { .. }) => {
            let note = format!("Not included: {DESCRIPTION}, which need an admin certificate");
            return Ok(Some(note));
        }
        records => records?,
    };
    let count = records.iter().flatten().count();
    for (name, record) in CLUSTER_KEY_RECORD_NAMES.into_iter().zip(records) {
        contents.extend(record.map(|record| (archive_path(name), record.value.to_vec())));
    }
    Ok((count > 0).then(|| format!("Saved {DESCRIPTION}: {count} key(s)")))
}

/// Stores the archive's keys in the queue. A key that the cluster already has is never replaced,
/// because running nodes keep it in memory and may have used it for mail.
pub async fn restore(client: &QueueClient, contents: &ArchiveFiles) -> Result<(), Failure> {
    let records = client.records_client();
    for name in CLUSTER_KEY_RECORD_NAMES {
        let (path, purpose) = (archive_path(name), purpose_of(name));
        let Some(secret) = contents.get(&path) else {
            continue;
        };
        if secret.len() != CLUSTER_KEY_BYTES {
            return Err(Failure::Failed(format!(
                "the backup is damaged: {} is not a key of {CLUSTER_KEY_BYTES} bytes; use another \
                 backup",
                path.display()
            )));
        }
        let create = v1::RecordWrite {
            key: name.into(),
            value: Some(Bytes::copy_from_slice(secret)),
            expected: Some(0),
            expires_ms: 0,
        };
        records
            .write(CLUSTER_KEY_SHARD, vec![create], Vec::new())
            .await?;
        let mut stored = records.get(CLUSTER_KEY_SHARD, vec![name.into()]).await?;
        if stored.pop().flatten().is_some_and(|it| it.value == *secret) {
            println!("Restored the {purpose} key");
        } else {
            println!(
                "Not restored: the {purpose} key, because this relay has already created its own. \
                 The relay does not accept links or addresses that were made with the old key."
            );
        }
    }
    Ok(())
}
