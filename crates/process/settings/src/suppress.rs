//! Flags of `postroad suppress`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum, value_parser};

use crate::{Connection, Output};

/// Maximum value of `--days`: ten years, the same limit as for automatic suppressions.
pub const SUPPRESSION_DAYS_MAX: i64 = 3_650;

/// `postroad suppress`.
#[derive(Debug, Subcommand)]
pub enum SuppressCommand {
    /// List suppressed addresses with the cause and the event that added them
    List(List),
    /// Suppress addresses or whole domains; an existing entry is replaced
    Add(Add),
    /// Remove addresses from the suppression list so that they receive mail again
    Remove(Remove),
    /// Import addresses from a CSV or JSON file created by SES, SendGrid, Postmark, a spreadsheet
    /// or `export`
    Import(Import),
    /// Write the suppression list to standard output as CSV
    Export(Export),
}

/// Selects the tenant and the queue to connect to.
#[derive(Debug, Args)]
pub struct Target {
    /// Tenant that owns the list: the namespace of the sending RelayDomain [default: the tenant in
    /// the client certificate, otherwise `default`]
    #[arg(long, value_name = "NAME")]
    pub tenant: Option<String>,
    #[command(flatten)]
    pub connection: Connection,
}

/// Why an address is suppressed.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum CauseFlag {
    /// Suppressed manually
    Manual,
    /// Mail to the address bounced
    Bounce,
    /// The recipient reported a message as spam
    Complaint,
    /// The recipient unsubscribed
    Unsubscribe,
}

/// Field order of ambiguous dates such as 01/02/2024.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum DateOrderFlag {
    /// Day, month, year
    Dmy,
    /// Month, day, year
    Mdy,
}

/// `postroad suppress list`.
#[derive(Debug, Args)]
pub struct List {
    /// Show only the entries that match this address, or all entries for @DOMAIN
    #[arg(value_name = "ADDRESS")]
    pub address: Option<String>,
    /// Only entries that apply to this traffic class
    #[arg(long, value_name = "NAME", value_parser = resource::parse_dns_label)]
    pub class: Option<String>,
    /// Only entries with this cause
    #[arg(long, value_enum, ignore_case = true)]
    pub cause: Option<CauseFlag>,
    /// Show the lists of all tenants
    #[arg(short = 'A', long, conflicts_with = "tenant")]
    pub all_tenants: bool,
    /// Show at most this many entries
    #[arg(long, default_value_t = 100, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    pub limit: u32,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
    #[command(flatten)]
    pub target: Target,
}

/// `postroad suppress add`.
#[derive(Debug, Args)]
pub struct Add {
    /// Addresses to suppress; '*@DOMAIN' matches every address at DOMAIN, but not at its subdomains
    #[arg(required = true, value_name = "ADDRESS")]
    pub addresses: Vec<String>,
    /// Suppress only mail in this traffic class [default: all classes]
    #[arg(long, value_name = "NAME", value_parser = resource::parse_dns_label)]
    pub class: Option<String>,
    /// Cause of the suppression, shown in bounces
    #[arg(long, value_enum, ignore_case = true, default_value = "manual")]
    pub cause: CauseFlag,
    /// Comment to store with the entries; not shown to senders
    #[arg(long, alias = "reason", value_name = "TEXT")]
    pub note: Option<String>,
    /// Expire the entries after this many days [default: never]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=SUPPRESSION_DAYS_MAX))]
    pub days: Option<u32>,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
    #[command(flatten)]
    pub target: Target,
}

/// `postroad suppress remove`.
#[derive(Debug, Args)]
pub struct Remove {
    /// Addresses or '*@DOMAIN' entries to remove from the list
    #[arg(required = true, value_name = "ADDRESS")]
    pub addresses: Vec<String>,
    /// Remove the entries that were added with this --class [default: those for all classes]
    #[arg(long, value_name = "NAME", value_parser = resource::parse_dns_label)]
    pub class: Option<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
    #[command(flatten)]
    pub target: Target,
}

/// `postroad suppress import`.
#[derive(Debug, Args)]
pub struct Import {
    /// The CSV or JSON file, or - for standard input
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// Print the entries as CSV without importing them; does not connect to the queue
    #[arg(long = "dry-run", conflicts_with = "output")]
    pub offline: bool,
    /// Cause for rows that do not specify one [default: manual]
    #[arg(long, value_enum, ignore_case = true)]
    pub cause: Option<CauseFlag>,
    /// Field order of ambiguous dates such as 01/02/2024 [default: inferred from the other dates in
    /// the file]
    #[arg(long, value_enum, ignore_case = true, value_name = "ORDER")]
    pub date_order: Option<DateOrderFlag>,
    /// Character encoding of the file if it is not UTF-8 or UTF-16, such as shift_jis
    #[arg(long, value_name = "NAME")]
    pub encoding: Option<String>,
    /// Import the valid rows even if others are invalid
    #[arg(long)]
    pub skip_invalid: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
    #[command(flatten)]
    pub target: Target,
}

/// `postroad suppress export`.
#[derive(Debug, Args)]
pub struct Export {
    /// Export the lists of all tenants
    #[arg(short = 'A', long, conflicts_with = "tenant")]
    pub all_tenants: bool,
    #[command(flatten)]
    pub target: Target,
}
