//! Flags of `postroad init`.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

/// `postroad init`. On a terminal, prompts for values that are not given as flags.
#[derive(Debug, Args)]
pub struct Init {
    /// Directory to write the configuration to; must be new or empty
    #[arg(default_value = "postroad-config", value_name = "DIR")]
    pub directory: PathBuf,
    /// The domain that your applications send from
    #[arg(long, value_name = "DOMAIN")]
    pub domain: Option<String>,
    /// Hostname of the relay [default: mail.DOMAIN]
    #[arg(long, value_name = "NAME")]
    pub hostname: Option<String>,
    /// Provider that delivers outgoing mail [default: `other` if --smart-host is set, otherwise
    /// `direct`]
    #[arg(long, value_enum)]
    pub provider: Option<Provider>,
    /// Smart host to send mail through; the port defaults to 587 [default: the server of
    /// --provider]
    #[arg(long, value_name = "HOST[:PORT]")]
    pub smart_host: Option<String>,
    /// Username for logging in to the provider
    #[arg(long, value_name = "NAME")]
    pub username: Option<String>,
    /// File that contains the provider password [default: prompt on the terminal]
    #[arg(long, value_name = "FILE")]
    pub password_file: Option<PathBuf>,
    /// Read the provider password from standard input and disable all prompts
    #[arg(long, conflicts_with = "password_file")]
    pub password_stdin: bool,
    /// Name of the first application's account [default: app]
    #[arg(long, value_name = "NAME")]
    pub account: Option<String>,
}

/// See [`Init::provider`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Provider {
    Direct,
    AmazonSes,
    ExchangeOnline,
    Gmail,
    GoogleWorkspace,
    GoogleWorkspaceRelay,
    Mailgun,
    Postmark,
    Sendgrid,
    Other,
}
