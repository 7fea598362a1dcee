//! Flags of `postroad init`.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

/// `postroad init`. On a terminal it asks for what the flags leave out.
#[derive(Debug, Args)]
pub struct Init {
    /// Directory to write; it must be new or empty
    #[arg(default_value = "postroad-config", value_name = "DIR")]
    pub directory: PathBuf,
    /// The domain that your applications send from
    #[arg(long, value_name = "DOMAIN")]
    pub domain: Option<String>,
    /// The relay's own name [default: mail.DOMAIN]
    #[arg(long, value_name = "NAME")]
    pub hostname: Option<String>,
    /// How mail leaves [default: other with --smart-host, otherwise direct]
    #[arg(long, value_enum)]
    pub provider: Option<Provider>,
    /// The provider's server; the port defaults to 587 [default: that of --provider]
    #[arg(long, value_name = "HOST[:PORT]")]
    pub smart_host: Option<String>,
    /// User name at the provider
    #[arg(long, value_name = "NAME")]
    pub username: Option<String>,
    /// File with the password at the provider [default: ask on the terminal]
    #[arg(long, value_name = "FILE")]
    pub password_file: Option<PathBuf>,
    /// Read the password at the provider from standard input, and ask no questions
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
