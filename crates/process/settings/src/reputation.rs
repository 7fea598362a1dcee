//! Flags of `postroad reputation`.

use clap::{ArgGroup, Args, Subcommand};

use crate::filter::tenant;
use crate::{Connection, Output};

/// `postroad reputation`.
#[derive(Debug, Subcommand)]
pub enum ReputationCommand {
    /// List the bounce and complaint rates of accounts and sender domains, and their holds
    List(List),
    /// End the hold of an account or domain, and deliver its held mail
    Release(EndHold),
    /// End the hold of an account or domain, and delete its held mail without bounces
    Drop(DropHeld),
}

/// `postroad reputation list`.
#[derive(Debug, Args)]
pub struct List {
    /// Only the senders of this tenant
    #[arg(long, value_name = "NAME", value_parser = tenant)]
    pub tenant: Option<String>,
    #[command(flatten)]
    pub connection: Connection,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
}

/// Selects the sender whose hold ends.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("sender").required(true).args(["account", "domain"])))]
pub struct EndHold {
    /// User name of the account; `@TENANT` may be omitted
    #[arg(long, value_name = "NAME")]
    pub account: Option<String>,
    /// Sender domain, as `list` shows it
    #[arg(long, value_name = "DOMAIN")]
    pub domain: Option<String>,
    /// Tenant of the account or domain
    #[arg(long, value_name = "NAME", value_parser = tenant, default_value = "default")]
    pub tenant: String,
    #[command(flatten)]
    pub connection: Connection,
}

/// `postroad reputation drop`.
#[derive(Debug, Args)]
pub struct DropHeld {
    #[command(flatten)]
    pub hold: EndHold,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub yes: bool,
}
