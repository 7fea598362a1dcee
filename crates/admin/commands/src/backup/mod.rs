//! `postroad backup` and `postroad restore`: configuration, keys, certificates and suppression
//! lists. Queue data and node identities are never copied.

mod archive;
mod cluster_keys;
pub mod restore;
pub mod save;

use std::path::{Path, PathBuf};

use data_dir::{seal_dir, tls_dir};
use rpc::QueueClient;
use settings::{Connection, Directories};
use terminal::Failure;

/// A folder of the archive and its local directory.
struct BackupFolder {
    name: &'static str,
    description: &'static str,
    flag: &'static str,
    dir: Option<PathBuf>,
}

/// Connects to the queue, but never falls back to a running `postroad dev`, whose suppression lists
/// do not belong with the keys in `--data`.
fn connect_without_dev_fallback(flags: &Connection) -> Result<QueueClient, Failure> {
    if admin_client::selected_data_dir(flags) != flags.data.as_path() {
        return Err(Failure::Unreachable(format!(
            "data directory {} does not exist, and backup and restore do not fall back to the \
             running `postroad dev` instance; specify the relay's data directory with --data",
            flags.data.display()
        )));
    }
    admin_client::connect(flags)
}

fn backup_folders(flags: &Directories, data: &Path) -> [BackupFolder; 6] {
    let [files, tls, seal, ca, up_tls, up_seal] = archive::PARTS;
    [
        (files, "the configuration", "-f", flags.files.clone()),
        (tls, "the TLS certificates", "--tls", flags.tls.clone()),
        (
            seal,
            "the sealing (encryption) keys",
            "--seal",
            flags.seal.clone(),
        ),
        (ca, "the CA", "--ca", flags.ca.clone()),
        (
            up_tls,
            "the self-signed certificate of `postroad up`",
            "--data",
            Some(tls_dir(data)),
        ),
        (
            up_seal,
            "the sealing (encryption) keys of `postroad up`",
            "--data",
            Some(seal_dir(data)),
        ),
    ]
    .map(|(name, description, flag, dir)| BackupFolder {
        name,
        description,
        flag,
        dir,
    })
}
