//! Flags of `postroad trace`, `log` and `report`.

use std::fmt;
use std::str::FromStr;

use clap::{Args, ValueEnum, value_parser};
use events::{EventKind, ReportDimension};
use message::Mailbox;
use message::labels::{LabelError, Labels};

use crate::filter::destination;
use crate::{Connection, Output, TimeArgument};

/// Maximum messages that one `postroad trace` shows. Each needs its own history search.
const TRACE_MESSAGES_MAX: i64 = 1_000;

/// Filters that select events. An event must match all specified filters.
#[derive(Debug, Args)]
pub struct Search {
    /// Only mail to this recipient: an address or @DOMAIN
    #[arg(long, alias = "recipient", value_name = "ADDRESS", value_parser = address)]
    pub to: Option<String>,
    /// Only mail from this envelope sender: an address, @DOMAIN, or <> for bounces and other DSNs
    #[arg(long, alias = "sender", value_name = "ADDRESS", value_parser = sender)]
    pub from: Option<String>,
    /// Only mail of this tenant
    #[arg(long, value_name = "NAME")]
    pub tenant: Option<String>,
    /// Only mail with exactly this tag
    #[arg(long, value_name = "TAG", value_parser = tag)]
    pub tag: Option<String>,
    /// Start time: an age such as 2d, a date in UTC, or an RFC 3339 time
    #[arg(long, value_name = "TIME")]
    pub since: Option<TimeArgument>,
    /// End time (exclusive), in the same format as --since
    #[arg(long, value_name = "TIME")]
    pub until: Option<TimeArgument>,
}

/// `postroad trace`.
#[derive(Debug, Args)]
pub struct Trace {
    /// Queue ID from the "queued as" SMTP reply or the HTTP API, or the value of the Message-ID
    /// header
    #[arg(value_name = "ID", required_unless_present_any = ["to", "from", "tag"])]
    pub id: Option<String>,
    #[command(flatten)]
    pub search: Search,
    /// Maximum number of messages to show; if more match, those with the most recent activity are
    /// shown
    #[arg(long, default_value_t = 10, value_name = "N", value_parser = value_parser!(u32).range(1..=TRACE_MESSAGES_MAX))]
    pub limit: u32,
    #[command(flatten)]
    pub connection: Connection,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
}

/// `postroad log`.
#[derive(Debug, Args)]
pub struct Log {
    #[command(flatten)]
    pub search: Search,
    /// Only these kinds of event, such as bounced,expired
    #[arg(long, value_delimiter = ',', value_name = "KIND")]
    pub result: Vec<EventKind>,
    /// Only mail in these traffic classes
    #[arg(long, value_delimiter = ',', value_name = "NAME")]
    pub class: Vec<String>,
    /// Only mail sent with this username; shows one hour of events unless --since is set
    #[arg(long, value_name = "USER", conflicts_with = "limit")]
    pub account: Option<String>,
    /// Maximum number of events to show; selects the newest [default: all with --since, otherwise
    /// 100]
    #[arg(long, value_name = "N")]
    pub limit: Option<usize>,
    /// Keep running and print new events
    #[arg(short, long, conflicts_with = "until")]
    pub follow: bool,
    #[command(flatten)]
    pub connection: Connection,
    /// Output format; JSON prints one event per line
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
}

/// `postroad report`.
#[derive(Debug, Args)]
pub struct Report {
    /// Group by one or more of: domain, tenant, class, tag, account, day, hour
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "domain",
        value_name = "COLUMN"
    )]
    pub by: Vec<ReportGrouping>,
    /// Start time, rounded down to the hour: an age such as 2d, a date in UTC, or an RFC 3339 time
    #[arg(long, default_value = "7d", value_name = "TIME")]
    pub since: TimeArgument,
    /// End time, rounded up to the hour, in the same format as --since
    #[arg(long, value_name = "TIME")]
    pub until: Option<TimeArgument>,
    /// Only recipients in this domain
    #[arg(long, value_name = "DOMAIN", value_parser = domain)]
    pub domain: Option<String>,
    /// Only mail of this tenant
    #[arg(long, value_name = "NAME")]
    pub tenant: Option<String>,
    /// Only mail in this traffic class
    #[arg(long, value_name = "NAME")]
    pub class: Option<String>,
    /// Only mail with exactly this tag
    #[arg(long, value_name = "TAG", value_parser = tag)]
    pub tag: Option<String>,
    /// Only mail sent with this username
    #[arg(long, value_name = "USER")]
    pub account: Option<String>,
    /// Show only the N rows with the most accepted recipients; 0 shows all [default: 50 for a table
    /// grouped by domain or tag, otherwise 0]
    #[arg(long, value_name = "N")]
    pub top: Option<usize>,
    #[command(flatten)]
    pub connection: Connection,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: ReportOutput,
}

/// A value of `report --by`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReportGrouping {
    /// A dimension that the queue nodes aggregate by.
    Stored(ReportDimension),
    /// The sending account, which the command aggregates from individual events.
    Account,
}

impl FromStr for ReportGrouping {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.trim().eq_ignore_ascii_case("account") {
            return Ok(Self::Account);
        }
        text.parse()
            .map(Self::Stored)
            .map_err(|_| "expected domain, tenant, class, tag, account, day or hour")
    }
}

impl fmt::Display for ReportGrouping {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Stored(dimension) => dimension.as_str(),
            Self::Account => "account",
        })
    }
}

impl PartialEq<ReportDimension> for ReportGrouping {
    fn eq(&self, other: &ReportDimension) -> bool {
        matches!(self, Self::Stored(dimension) if dimension == other)
    }
}

/// The format of a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ReportOutput {
    /// Human-readable table
    Table,
    /// Machine-readable JSON
    Json,
    /// CSV for spreadsheets
    Csv,
}

/// Checks that a message could have this tag.
pub fn tag(text: &str) -> Result<String, LabelError> {
    Labels::default().add_tag(text)?;
    Ok(text.to_owned())
}

fn domain(text: &str) -> Result<String, String> {
    destination(text.strip_prefix('@').unwrap_or(text))
}

/// Parses an address or `@DOMAIN`, converting the domain to A-labels as in events.
fn address(text: &str) -> Result<String, String> {
    let text = events::trim_angle_brackets(text);
    if text.starts_with('@') {
        return Ok(format!("@{}", domain(text)?));
    }
    Mailbox::parse(text, true)
        .map(|mailbox| mailbox.to_string())
        .map_err(|error| {
            format!(
                "{error}; specify an address such as bob@example.com, or @example.com for an \
                 entire domain"
            )
        })
}

fn sender(text: &str) -> Result<String, String> {
    match events::trim_angle_brackets(text) {
        "" => Ok("<>".to_owned()),
        text => address(text),
    }
}
