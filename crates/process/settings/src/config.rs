//! Flags of `postroad apply`, `get` and `config`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

use crate::{Connection, Output};

/// The default name of the config writer: the owner recorded for the documents that `postroad
/// apply` stores.
pub const DEFAULT_CONFIG_WRITER: &str = "apply";

/// `postroad apply`.
#[derive(Debug, Args)]
pub struct Apply {
    #[command(flatten)]
    pub connection: Connection,
    /// Configuration directory (*.yaml files), with DKIM keys in secrets/NAME/private.key and
    /// passwords in secrets/NAME/password
    #[arg(short = 'f', long = "files", value_name = "DIR")]
    pub files: PathBuf,
    /// Owner name to record on the applied resources, such as a team or pipeline; resources applied
    /// with a different --writer cannot be changed
    #[arg(long, default_value = DEFAULT_CONFIG_WRITER, value_name = "NAME")]
    pub writer: String,
    /// Remove resources that were applied earlier with the same --writer and are no longer in DIR.
    /// Asks for
    /// confirmation on a terminal
    #[arg(long, value_enum, value_name = "MODE")]
    pub prune: Option<PruneMode>,
    /// With --prune, do not ask for confirmation, even if no RelayDomain would remain
    #[arg(short, long)]
    pub yes: bool,
    /// Directory of sealing keys; the key whose name sorts last encrypts DKIM keys and passwords
    /// [default: the keys of `postroad up` in --data]
    #[arg(long, env = "POSTROAD_SEAL", value_name = "DIR")]
    pub seal: Option<PathBuf>,
    /// Seconds to wait until every connected node has the configuration; 0 skips the wait
    #[arg(long, default_value_t = 10, value_name = "SECONDS")]
    pub wait: u64,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
}

/// See [`Apply::prune`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum PruneMode {
    /// Remove resources that were applied earlier with the same --writer name and are no longer in
    /// the directory
    Complete,
}

/// `postroad get`.
#[derive(Debug, Args)]
pub struct Get {
    #[command(flatten)]
    pub connection: Connection,
    /// Resource kind: RelayDomain, RelayCluster, SubmissionAccount, EventSink, DkimKey or
    /// Credential (case-insensitive, singular or plural) [default: all]
    pub kind: Option<String>,
    /// Resource name, as NAME or NAMESPACE/NAME
    pub name: Option<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
}

/// Commands that inspect the configuration.
#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Show the configuration applied by each writer (the operator, or a name passed to `apply
    /// --writer`), which nodes have it, and which resources they
    /// rejected
    Status(ConfigStatus),
}

/// `postroad config status`.
#[derive(Debug, Args)]
pub struct ConfigStatus {
    #[command(flatten)]
    pub connection: Connection,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
}
