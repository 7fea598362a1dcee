//! Lets an edge node that reads a resource directory remember whom its Secrets belong to. Without
//! that, a restart would make a refused use of another namespace's Secret look like existing sharing.

use std::path::Path;
use std::time::Duration;

use rpc::{CallError, QueueClient};
use terminal::Failure;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::resource_dir::{DirStatus, WatchedDir, watch_dir};
use crate::secret_files::SecretOwners;
use crate::stored_owners::StoredOwners;

/// Pause between attempts while the queue does not answer, or is too old for these records.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How often a queue node that refuses the records is asked again. It may have been upgraded.
const REFUSED_RETRY_INTERVAL: Duration = Duration::from_secs(600);

/// Watches `dir`, and keeps the owners of its Secrets in the queue. If several tenants are declared
/// and a Secret is in use, this first waits for the queue, without which an edge accepts no mail.
pub(super) async fn watch_files_of_edge(
    dir: &Path,
    queue: &QueueClient,
    stop: &CancellationToken,
) -> Result<WatchedDir, Failure> {
    let watch = async |owners, stop| {
        let files = watch_dir(dir.into(), owners, stop).await;
        files.map_err(Failure::failed)
    };
    let stop_first = stop.child_token();
    let mut files = watch(None, stop_first.clone()).await?;
    let status = files.status.borrow().clone();
    let uses_secrets = (status.secret_owners).is_some_and(|it| it != SecretOwners::default());
    if status.tenants.len() > 1
        && uses_secrets
        && let Some(mut owners) = load(queue).await
    {
        // Other edge nodes may read other directories, whose Secrets can have the same names.
        owners.split_off_unrelated(&status.tenants);
        stop_first.cancel();
        files = watch(Some(owners), stop.clone()).await?;
    }
    let saving = save_each_change(files.status.clone(), queue.clone());
    tokio::spawn(stop.clone().run_until_cancelled_owned(saving));
    Ok(files)
}

async fn load(queue: &QueueClient) -> Option<SecretOwners> {
    loop {
        let loaded = async {
            queue.records_client().shard_numbers().await?;
            StoredOwners::of_edges(queue).await
        };
        match loaded.await {
            Ok(stored) => return stored.owners(),
            Err(error @ CallError::TimedOut { .. }) => tracing::warn!(
                %error,
                "waiting for the queue, which records the namespaces that the Secrets belong to"
            ),
            // Older queue nodes let no edge node read these records, so there are none.
            Err(_) => return None,
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn save_each_change(mut status: watch::Receiver<DirStatus>, queue: QueueClient) {
    let mut saved = None;
    loop {
        let owners = status.borrow_and_update().secret_owners.clone();
        let pause = match owners.filter(|owners| saved.as_ref() != Some(owners)) {
            None => match status.changed().await {
                Ok(()) => continue,
                Err(_) => return,
            },
            Some(_) if !queue.records_client().is_supported() => RETRY_INTERVAL,
            Some(owners) => match save(&queue, owners.clone()).await {
                Ok(()) => {
                    saved = Some(owners);
                    continue;
                }
                Err(CallError::TimedOut { .. }) => RETRY_INTERVAL,
                Err(_) => REFUSED_RETRY_INTERVAL,
            },
        };
        tokio::time::sleep(pause).await;
    }
}

async fn save(queue: &QueueClient, own: SecretOwners) -> Result<(), CallError> {
    // A relay without Secrets needs no record.
    if own == SecretOwners::default() {
        return Ok(());
    }
    let stored = StoredOwners::of_edges(queue).await?;
    let mut all = stored.owners().unwrap_or_default();
    all.extend(own);
    stored.save(&all).await
}
