//! Flags of `postroad backup` and `postroad restore`.

use std::path::PathBuf;

use clap::Args;

use crate::Connection;

/// Directories to back up or restore, in addition to the keys in the data directory of `postroad
/// up`.
#[derive(Debug, Args)]
pub struct Directories {
    /// Configuration directory, including its secrets, as passed to the nodes or to `apply`
    #[arg(short, long, env = "POSTROAD_FILES", value_name = "DIR")]
    pub files: Option<PathBuf>,
    /// Directory of your own TLS certificates, which the relay presents to SMTP clients
    #[arg(long, env = "POSTROAD_TLS", value_name = "DIR")]
    pub tls: Option<PathBuf>,
    /// Directory of sealing keys, which encrypt stored secrets; not needed for `postroad up`, which
    /// keeps its keys in --data
    #[arg(long, env = "POSTROAD_SEAL", value_name = "DIR")]
    pub seal: Option<PathBuf>,
    /// Directory of the CA created by `postroad pki init`
    #[arg(long, value_name = "DIR")]
    pub ca: Option<PathBuf>,
}

/// `postroad backup`.
#[derive(Debug, Args)]
pub struct Backup {
    /// Path of the tar.gz file to create; the file must not exist
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    #[command(flatten)]
    pub directories: Directories,
    /// Exclude the configuration, for example because it is stored in Git
    #[arg(long)]
    pub no_files: bool,
    /// Exclude the suppression lists and the keys stored in the queue; the relay then does not need
    /// to be running
    #[arg(long)]
    pub no_suppressions: bool,
    #[command(flatten)]
    pub connection: Connection,
}

/// `postroad restore`.
#[derive(Debug, Args)]
pub struct Restore {
    /// Backup file created by `postroad backup`
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    #[command(flatten)]
    pub directories: Directories,
    /// Import the suppression lists and the keys stored in the queue into the running relay,
    /// instead of restoring files
    #[arg(long)]
    pub suppressions: bool,
    #[command(flatten)]
    pub connection: Connection,
}
