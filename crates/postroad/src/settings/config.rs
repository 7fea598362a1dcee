//! Flags of `postroad apply`, `get` and `config`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

use super::{Connection, Output};

/// The default name of the config writer: the owner recorded for the documents that `postroad
/// apply` stores.
pub const DEFAULT_CONFIG_WRITER: &str = "apply";

/// `postroad apply`.
#[derive(Debug, Args)]
pub struct Apply {
    #[command(flatten)]
    pub connection: Connection,
    /// Directory of resources (*.yaml), with DKIM keys in secrets/NAME/private.key and passwords in secrets/NAME/password
    #[arg(short = 'f', long = "files", value_name = "DIR")]
    pub files: PathBuf,
    /// Name of the writer: what one writer declared, no other changes
    #[arg(long, default_value = DEFAULT_CONFIG_WRITER, value_name = "NAME")]
    pub writer: String,
    /// Remove what this writer declared before and DIR does not hold. At a terminal it asks before
    #[arg(long, value_enum, value_name = "WHAT")]
    pub prune: Option<PruneMode>,
    /// With --prune: do not ask for confirmation, also when no RelayDomain would remain
    #[arg(short, long)]
    pub yes: bool,
    /// Directory of sealing keys; the one whose name sorts last seals DKIM keys and passwords [default: that of the `up` in --data]
    #[arg(long, env = "POSTROAD_SEAL", value_name = "DIR")]
    pub seal: Option<PathBuf>,
    /// How long to wait until every connected node has it; 0: do not wait
    #[arg(long, default_value_t = 10, value_name = "SECONDS")]
    pub wait: u64,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
}

/// See [`Apply::prune`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum PruneMode {
    /// The directory is all that this writer declares
    Complete,
}

/// `postroad get`.
#[derive(Debug, Args)]
pub struct Get {
    #[command(flatten)]
    pub connection: Connection,
    /// RelayDomain, RelayCluster, SubmissionAccount, EventSink, DkimKey or Credential, in any letter case, also in plural [default: all]
    pub kind: Option<String>,
    /// NAME, or NAMESPACE/NAME
    pub name: Option<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
}

/// What may be asked about the configuration.
#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Show what each writer declared, which nodes have it, and what they rejected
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
