//! `postroad restore`: first the files, and once the relay runs, the suppression lists and the keys
//! that are stored in the queue.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::Path;
use std::time::{Duration, Instant};

use admin_client::suppressions::merge_entries;
use settings::Restore;
use suppression::file::{self, ImportOptions};
use terminal::Failure;
use terminal::table::sanitize_for_terminal;
use util::clock::unix_ms;

use super::archive::{self, ArchiveError, ArchiveFiles, SUPPRESSIONS_FILE};
use super::{backup_folders, cluster_keys, connect_without_dev_fallback};
use crate::new_file;

/// How long a restore waits for a new cluster to be able to store suppressions.
const STORAGE_VERSION_WAIT: Duration = Duration::from_secs(10);

/// Runs `postroad restore`.
pub async fn run(flags: Restore) -> Result<(), Failure> {
    let contents = File::open(&flags.file)
        .map_err(ArchiveError::Io)
        .and_then(archive::read)
        .map_err(|error| {
            let error = sanitize_for_terminal(&error.to_string());
            Failure::Failed(format!("cannot restore {}: {error}", flags.file.display()))
        })?;
    if flags.suppressions {
        if cluster_keys::any_in_archive(&contents) {
            let client = connect_without_dev_fallback(&flags.connection)?;
            wait_for_storage_version(&client).await;
            cluster_keys::restore(&client, &contents).await?;
        }
        restore_suppressions(&flags, &contents).await
    } else {
        restore_files(&flags, &contents)
    }
}

/// Restores the archive's files. Checks every destination before writing the first file.
fn restore_files(flags: &Restore, contents: &ArchiveFiles) -> Result<(), Failure> {
    let (mut missing, mut summary) = (BTreeMap::new(), Vec::new());
    for part in backup_folders(&flags.directories, &flags.connection.data) {
        let (description, flag) = (part.description, part.flag);
        let files: Vec<_> = contents
            .iter()
            .filter_map(|(path, bytes)| Some((path.strip_prefix(part.name).ok()?, bytes)))
            .collect();
        if files.is_empty() {
            if part.dir.is_some() && flag != "--data" {
                summary.push(format!("Not in this backup: {description} ({flag})"));
            }
            continue;
        }
        let dir = part.dir.ok_or_else(|| {
            Failure::Usage(format!(
                "the backup contains {description}; specify the destination with {flag} DIR"
            ))
        })?;
        let before = missing.len();
        for &(name, bytes) in &files {
            if !needs_restoring(&dir, name, bytes)? {
                continue;
            }
            // Two archive folders can map to the same file if one directory is inside another, such
            // as `--tls` inside `-f`.
            let path = dir.join(name);
            let earlier = missing.insert(path.clone(), bytes);
            if earlier.is_some_and(|earlier| earlier != bytes) {
                return Err(Failure::Failed(format!(
                    "nothing was restored: two different files would be written to {}; specify \
                     another directory for {flag}",
                    sanitize_for_terminal(&path.display().to_string())
                )));
            }
        }
        let written = missing.len() - before;
        summary.push(format!(
            "Restored {description} to {}: {written} file(s) written, {} already present",
            dir.display(),
            files.len() - written
        ));
    }
    for (path, bytes) in missing {
        new_file::write_bytes(&path, bytes).inspect_err(|_| {
            eprintln!("postroad: the restore is incomplete; it is safe to run the command again")
        })?;
    }
    for line in summary {
        println!("{line}");
    }
    println!("Next steps:");
    println!(
        "- Give the relay's user read access to the restored files; currently only their owner \
         can read them."
    );
    if contents.keys().any(|path| path.starts_with("ca")) {
        println!("- Issue node certificates with `postroad pki issue`.");
    }
    println!(
        "- Start the relay. If you are creating a new queue, start its nodes with a new \
     --cluster-id."
    );
    println!(
        "- If the nodes run without -f, load the restored configuration with `postroad apply \
     -f DIR`."
    );
    if contents.contains_key(Path::new(SUPPRESSIONS_FILE)) {
        println!(
            "- The suppression lists are not restored yet. Once the relay is running, and before \
             applications send mail, repeat this command with --suppressions."
        );
    } else if cluster_keys::any_in_archive(contents) {
        println!(
            "- Once the relay is running, and before applications send mail, repeat this command \
             with --suppressions to restore {}.",
            cluster_keys::DESCRIPTION
        );
    }
    Ok(())
}

/// Whether the file has to be written. An identical file is accepted, so a restore can be repeated.
fn needs_restoring(dir: &Path, name: &Path, bytes: &[u8]) -> Result<bool, Failure> {
    let path = dir.join(name);
    let refuse = |reason: &str| {
        let path = sanitize_for_terminal(&path.display().to_string());
        Failure::Failed(format!("nothing was restored: {path}: {reason}"))
    };
    match path.symlink_metadata() {
        Ok(_) if path.is_file() && fs::read(&path).is_ok_and(|found| found == bytes) => Ok(false),
        Ok(_) => Err(refuse(
            "the file already exists with different contents; move it, or specify another \
             directory",
        )),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let mut parents = name.ancestors().filter(|part| !part.as_os_str().is_empty());
            if parents.any(|parent| dir.join(parent).is_symlink()) {
                return Err(refuse(
                    "the path contains a symbolic link; specify another directory",
                ));
            }
            Ok(true)
        }
        Err(error) => Err(refuse(&error.to_string())),
    }
}

async fn restore_suppressions(flags: &Restore, contents: &ArchiveFiles) -> Result<(), Failure> {
    let Some(csv) = contents.get(Path::new(SUPPRESSIONS_FILE)) else {
        println!(
            "This backup contains no suppressed addresses; the suppression lists are unchanged."
        );
        return Ok(());
    };
    let fail = |text: &str| {
        Failure::Failed(format!(
            "no suppressions were restored: {SUPPRESSIONS_FILE}: {}",
            sanitize_for_terminal(text)
        ))
    };
    let options = ImportOptions {
        tenant: "default",
        only_this_tenant: false,
        cause: None,
        date_order: None,
        encoding: None,
    };
    let found =
        file::parse_suppression_list(csv, options).map_err(|error| fail(&error.to_string()))?;
    if let Some(row) = found.invalid.first() {
        return Err(fail(&format!(
            "{row}; extract the file from the backup and use `postroad suppress import \
             --skip-invalid`"
        )));
    }
    let (total, now) = (found.entries.len(), unix_ms());
    let mut entries = found.entries;
    entries.retain(|entry| entry.expires_ms.is_none_or(|end| end > now));
    let client = connect_without_dev_fallback(&flags.connection)?;
    wait_for_storage_version(&client).await;
    let imported = merge_entries(&client, &mut entries).await?;
    println!(
        "Restored the suppression lists: {imported} imported, {} already on the list, {} expired",
        entries.len() - imported,
        total - entries.len()
    );
    Ok(())
}

/// Waits briefly for a new cluster to activate the storage version that suppressions need, which
/// takes about two seconds. If it does not, the import reports why.
async fn wait_for_storage_version(client: &rpc::QueueClient) {
    let deadline = Instant::now() + STORAGE_VERSION_WAIT;
    let needed = proto::limits::RECORDS_MIN_STATE_MACHINE_VERSION;
    while client.current_topology().state_machine() < needed && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
