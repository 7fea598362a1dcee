//! Adds entries to the suppression lists.

use rpc::QueueClient;
use suppression::{SuppressionEntry, SuppressionTable, normalize_address, sanitize_single_line};
use terminal::{Failure, ProgressLine};
use util::clock::unix_ms;

use crate::suppression_check::ClusterConfigStatus;

/// Number of suppression entries imported between updates of the progress line: enough for large
/// writes to each shard.
const ENTRIES_PER_PROGRESS_STEP: usize = 20_000;

/// Adds or replaces suppression list entries. Fails without writing if a delivery node is too old
/// to honor one of them.
pub async fn put_entries(
    client: &QueueClient,
    entries: &[SuppressionEntry],
) -> Result<(), Failure> {
    let lists = SuppressionTable::open(client).await?;
    ClusterConfigStatus::fetch(client)
        .await
        .check_entries_can_take_effect(entries)?;
    for entry in entries {
        lists.put(entry).await?;
    }
    Ok(())
}

/// Writes imported entries, and returns how many of them changed the list.
pub async fn merge_entries(
    client: &QueueClient,
    entries: &mut [SuppressionEntry],
) -> Result<usize, Failure> {
    merge_with_progress(client, entries, ProgressLine::hidden()).await
}

/// Like [`merge_entries`], and counts the written entries on `progress`.
pub async fn merge_with_progress(
    client: &QueueClient,
    entries: &mut [SuppressionEntry],
    mut progress: ProgressLine,
) -> Result<usize, Failure> {
    let (actor, now) = (author_name(), unix_ms());
    for entry in entries.iter_mut() {
        entry.created_ms.get_or_insert(now);
        if entry.actor.is_empty() {
            entry.actor.clone_from(&actor);
        }
    }
    let lists = SuppressionTable::open(client).await?;
    lists.check_storable(entries)?;
    ClusterConfigStatus::fetch(client)
        .await
        .check_entries_can_take_effect(entries)?;
    let mut written = 0;
    for step in entries.chunks(ENTRIES_PER_PROGRESS_STEP) {
        let merged = lists.merge_entries(step).await;
        written += merged.inspect_err(|_| {
            progress.clear();
            eprintln!("postroad: the import is incomplete; it is safe to run it again")
        })?;
        progress.advance(step.len());
    }
    Ok(written)
}

/// Normalizes an address. Rejects `@DOMAIN`, which a script would also pass if its local part were
/// accidentally empty.
pub fn normalize_address_arg(text: &str) -> Result<String, Failure> {
    normalize_address(text).map_err(|error| {
        Failure::Usage(format!(
            "{error}; specify an email address, or '*@DOMAIN' for every address in a domain"
        ))
    })
}

/// Returns the user name recorded as an entry's author.
pub fn author_name() -> String {
    sanitize_single_line(&crate::connection::admin_user_name())
}

/// Removes the entries of an import that have already expired, and returns their number.
pub fn remove_expired(entries: &mut Vec<SuppressionEntry>) -> usize {
    let (total, now) = (entries.len(), unix_ms());
    entries.retain(|entry| entry.expires_ms.is_none_or(|end| end > now));
    total - entries.len()
}
