//! Flags of `postroad doctor`.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use clap::Args;

use super::Output;

/// What is examined, and who is asked.
#[derive(Debug, Args)]
pub struct Doctor {
    /// The domain in From
    #[arg(value_name = "DOMAIN", required_unless_present = "message")]
    pub domain: Option<String>,
    /// Check the message in this file instead of a domain; - reads standard input
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with_all = ["domain", "files", "address", "ehlo", "mx", "selector", "tls_ca"]
    )]
    pub message: Option<PathBuf>,
    /// Directory of resources (*.yaml), from which the relay's names, DKIM keys and name servers are taken
    #[arg(short = 'f', long = "files", value_name = "DIR")]
    pub files: Option<PathBuf>,
    /// Public addresses that mail leaves from [default: those of the name in EHLO]
    #[arg(long, value_delimiter = ',', value_parser = address, value_name = "ADDRESS")]
    pub address: Vec<IpAddr>,
    /// Name that delivery nodes say in EHLO [default: the resources']
    #[arg(long, value_name = "NAME")]
    pub ehlo: Option<String>,
    /// Name under which the relay takes the domain's mail [default: the resources', if the domain is inbound]
    #[arg(long, value_name = "NAME")]
    pub mx: Option<String>,
    /// DKIM selectors to check, beside those of the resources
    #[arg(long, value_delimiter = ',', value_name = "SELECTOR")]
    pub selector: Vec<String>,
    /// Name servers to ask, in this order [default: the resources', else the system's]
    #[arg(
        long,
        env = "POSTROAD_RESOLVER",
        value_delimiter = ',',
        value_parser = dns::parse_name_server_address,
        value_name = "ADDRESS[:PORT]"
    )]
    pub resolver: Vec<SocketAddr>,
    /// Certificates (PEM) that are trusted for the MTA-STS policy host, beside the well-known CAs
    #[arg(long, value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
}

/// Parses an IP address, also in the forms used in logs and replies: in brackets, or IPv4-mapped
/// IPv6.
fn address(text: &str) -> Result<IpAddr, String> {
    let bare = text.trim().trim_start_matches('[').trim_end_matches(']');
    let parsed = bare.strip_prefix("IPv6:").unwrap_or(bare).parse::<IpAddr>();
    let wrong = |_| "write one IP address, as 192.0.2.25 or 2001:db8::25".to_owned();
    parsed
        .map(|parse_ip_address| parse_ip_address.to_canonical())
        .map_err(wrong)
}
