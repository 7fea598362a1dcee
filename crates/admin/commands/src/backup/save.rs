//! `postroad backup`.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt::Display;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use config::alias_file_path;
use rpc::QueueClient;
use settings::Backup;
use suppression::{SuppressionEntry, SuppressionTable, file};
use terminal::table::sanitize_for_terminal;
use terminal::{Failure, ProgressLine, input};
use util::clock::unix_ms;

use super::archive::{
    self, ArchiveFiles, ENTRY_BYTES_MAX, NODE_MARKER_FILES, SUPPRESSIONS_FILE, TOTAL_BYTES_MAX,
};
use super::{backup_folders, cluster_keys, connect_without_dev_fallback};

/// Prefix of the config writer names (owners of config documents) that queue nodes use to store
/// their own state, such as delivery pauses.
const INTERNAL_WRITER_PREFIX: &str = "postroad-";

/// Runs `postroad backup`. The archive records the `version` of the program.
pub async fn run(flags: Backup, version: &str) -> Result<(), Failure> {
    let name = flags.file.display();
    if flags.directories.files.is_none() && !flags.no_files {
        return Err(Failure::usage(
            "specify the configuration directory to back up with -f DIR, or pass --no-files to \
             back up without it; the copy of the configuration in the queue is not backed up \
             because it cannot be restored to a new queue",
        ));
    }
    if flags.file.symlink_metadata().is_ok() {
        return Err(Failure::Failed(format!(
            "{name} already exists; choose another name"
        )));
    }
    let (mut contents, mut summary) = (ArchiveFiles::new(), Vec::new());
    let mut remaining_bytes = TOTAL_BYTES_MAX;
    let mut unused_flags = Vec::new();
    for part in backup_folders(&flags.directories, &flags.connection.data) {
        let is_absent = |dir: &Path| part.flag == "--data" && matches!(dir.try_exists(), Ok(false));
        let is_skipped = part.flag == "-f" && flags.no_files;
        let Some(dir) = part
            .dir
            .as_deref()
            .filter(|dir| !is_skipped && !is_absent(dir))
        else {
            if is_skipped {
                summary.push(format!("Not included: {}", part.description));
            } else if part.flag != "--data" || !flags.connection.data.exists() {
                unused_flags.push(part.flag);
            }
            continue;
        };
        if contains_queue_data(dir) {
            return Err(backup_failure(
                dir,
                "the directory contains a queue node's data, which cannot be backed up; specify another directory",
            ));
        }
        let before = contents.len();
        collect_files(
            dir,
            Path::new(part.name),
            &mut contents,
            &mut remaining_bytes,
        )?;
        let count = contents.len() - before;
        if count == 0 && part.flag != "--data" {
            let reason = format!("the directory contains no files; check {}", part.flag);
            return Err(backup_failure(dir, reason));
        }
        summary.push(format!(
            "Saved {}: {count} file(s) from {}",
            part.description,
            dir.display()
        ));
    }
    if let Some(dir) = flags.directories.files.as_ref().filter(|_| !flags.no_files) {
        summary.extend(outside_alias_file_notes(dir));
    }
    unused_flags.dedup();
    if !unused_flags.is_empty() {
        summary.push(format!(
            "Back up again only if your relay uses a directory for one of these flags: {}",
            unused_flags.join(", ")
        ));
    }
    if flags.no_suppressions {
        let keys = cluster_keys::DESCRIPTION;
        summary.push(format!("Not included: the suppression lists, and {keys}"));
        summary.push(applied_config_note(
            "anything written with `postroad apply`",
        ));
    } else {
        let hint = |_: &Failure| {
            eprintln!(
                "postroad: cannot read the suppression lists; use --no-suppressions to back up \
                 without them"
            );
        };
        let client = connect_without_dev_fallback(&flags.connection).inspect_err(hint)?;
        let count = add_suppressions(&client, &mut contents)
            .await
            .inspect_err(hint)?;
        summary.push(format!("Saved the suppression lists: {count} address(es)"));
        summary.extend(cluster_keys::save(&client, &mut contents).await?);
        for writer in client.config_client().writers_and_nodes().await?.writers {
            if writer.documents > 0 && !writer.name.starts_with(INTERNAL_WRITER_PREFIX) {
                let (count, writer) = (writer.documents, sanitize_for_terminal(&writer.name));
                summary.push(applied_config_note(&format!(
                    "{count} document(s) written by `{writer}`"
                )));
            }
        }
    }
    if contents.is_empty() {
        return Err(Failure::failed(
            "found nothing to back up; check -f and --data",
        ));
    }
    write_archive_atomically(&flags.file, &contents, version)
        .map_err(|error| Failure::Failed(format!("cannot write {name}: {error}")))?;
    println!("{}", summary.join("\n"));
    println!(
        "Wrote {name}. The backup contains private keys and passwords: encrypt it before you \
         store it."
    );
    Ok(())
}

/// Names the alias files that the resources in `dir` use from elsewhere.
fn outside_alias_file_notes(dir: &Path) -> BTreeSet<String> {
    // A directory with invalid resources is backed up all the same.
    let (compiled, _) = config::compile_dir(dir).unwrap_or_default();
    let files = compiled.alias_sources.iter().flat_map(|it| &it.spec.files);
    let is_inside = |path: &PathBuf| {
        let rest = path.strip_prefix(dir);
        rest.is_ok_and(|rest| rest.is_relative() && !rest.starts_with(".."))
    };
    let paths = files.map(|file| alias_file_path(dir, file));
    let note = |path: PathBuf| {
        let path = path.display();
        format!("Not included: the alias file {path}, which is outside the directory")
    };
    paths.filter(|path| !is_inside(path)).map(note).collect()
}

/// Explains why applied config is not backed up. The queue stores compiled documents, with secrets
/// bound to its cluster id, not their source.
fn applied_config_note(what: &str) -> String {
    format!(
        "Not included: the configuration stored in the queue ({what}), which cannot be restored \
         to a new queue. To back up that configuration, pass the directory that you applied with \
         -f."
    )
}

async fn add_suppressions(
    client: &QueueClient,
    contents: &mut ArchiveFiles,
) -> Result<usize, Failure> {
    if admin_client::tenant_restriction(client).is_some() {
        return Err(Failure::usage(
            "a backup includes all tenants and requires an admin certificate",
        ));
    }
    let lists = SuppressionTable::open(client).await?;
    let progress = RefCell::new(ProgressLine::start("Reading suppressed addresses", None));
    let count_and_keep = |_: &SuppressionEntry| {
        progress.borrow_mut().advance(1);
        true
    };
    let entries = lists.list(None, count_and_keep, usize::MAX).await?;
    if !entries.is_empty() {
        let csv = file::export_csv(&entries).map_err(Failure::failed)?;
        contents.insert(SUPPRESSIONS_FILE.into(), csv.into_bytes());
    }
    Ok(entries.len())
}

fn contains_queue_data(dir: &Path) -> bool {
    NODE_MARKER_FILES.iter().any(|mark| dir.join(mark).exists())
}

/// Adds the files under `dir`. Follows symlinks, because certificates often are links; the OS link
/// limit ends a loop with an error. `remaining_bytes` is the remaining size budget in bytes.
fn collect_files(
    dir: &Path,
    name: &Path,
    contents: &mut ArchiveFiles,
    remaining_bytes: &mut u64,
) -> Result<(), Failure> {
    for entry in fs::read_dir(dir).map_err(|error| backup_failure(dir, error))? {
        let entry = entry.map_err(|error| backup_failure(dir, error))?;
        let (path, name) = (entry.path(), name.join(entry.file_name()));
        let metadata = path
            .metadata()
            .map_err(|error| backup_failure(&path, error))?;
        if metadata.is_file() {
            *remaining_bytes = remaining_bytes
                .checked_sub(metadata.len())
                .ok_or_else(|| backup_failure(&path, archive::ArchiveError::TooLarge))?;
            let file = File::open(&path).map_err(|error| backup_failure(&path, error))?;
            let bytes = input::read(&file, ENTRY_BYTES_MAX);
            contents.insert(name, bytes.map_err(|error| backup_failure(&path, error))?);
        } else if metadata.is_dir() && !path.ends_with(".git") && !contains_queue_data(&path) {
            collect_files(&path, &name, contents, remaining_bytes)?;
        } else {
            eprintln!(
                "postroad: skipped {}: not a configuration file or directory",
                path.display()
            );
        }
    }
    Ok(())
}

fn backup_failure(path: &Path, error: impl Display) -> Failure {
    Failure::Failed(format!("cannot back up {}: {error}", path.display()))
}

/// Writes the archive to a temporary file, and renames it only after it passes the checks of
/// `restore`.
fn write_archive_atomically(path: &Path, contents: &ArchiveFiles, version: &str) -> io::Result<()> {
    let temporary = path.with_file_name(format!(".postroad-{}.tmp", uuid::Uuid::new_v4()));
    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&temporary)?;
    let finish = || -> io::Result<()> {
        let total: usize = contents.values().map(Vec::len).sum();
        let mut progress = ProgressLine::start("Compressing bytes", Some(total));
        archive::write(&file, contents, version, unix_ms(), |count| {
            progress.advance(count)
        })?;
        file.sync_all()?;
        archive::read(File::open(&temporary)?).map_err(io::Error::other)?;
        fs::rename(&temporary, path)
    };
    finish().inspect_err(|_| {
        let _ = fs::remove_file(&temporary);
    })?;
    let parent = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
}
