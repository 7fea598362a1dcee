//! Flags of `postroad doctor`.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use clap::Args;

use crate::Output;

/// Options of `postroad doctor`.
#[derive(Debug, Args)]
pub struct Doctor {
    /// Domain to check, as used in the From header
    #[arg(value_name = "DOMAIN", required_unless_present = "message")]
    pub domain: Option<String>,
    /// Check the message in this file instead of a domain; - reads standard input
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with_all = ["domain", "files", "address", "ehlo", "mx", "selector", "tls_ca"]
    )]
    pub message: Option<PathBuf>,
    /// Configuration directory (*.yaml files) to read the relay's hostnames, DKIM keys and DNS
    /// servers from
    #[arg(short = 'f', long = "files", value_name = "DIR")]
    pub files: Option<PathBuf>,
    /// Public IP addresses that the relay sends mail from [default: the addresses of the EHLO
    /// hostname]
    #[arg(long, value_delimiter = ',', value_parser = address, value_name = "ADDRESS")]
    pub address: Vec<IpAddr>,
    /// Hostname that delivery nodes send in EHLO [default: from the configuration]
    #[arg(long, value_name = "NAME")]
    pub ehlo: Option<String>,
    /// MX hostname at which the relay receives the domain's mail [default: from the configuration,
    /// for an inbound domain]
    #[arg(long, value_name = "NAME")]
    pub mx: Option<String>,
    /// DKIM selectors to check, in addition to those in the configuration
    #[arg(long, value_delimiter = ',', value_name = "SELECTOR")]
    pub selector: Vec<String>,
    /// DNS servers to query, in order [default: from the configuration, or else the system's DNS
    /// servers]
    #[arg(
        long,
        env = "POSTROAD_RESOLVER",
        value_delimiter = ',',
        value_parser = dns::parse_name_server_address,
        value_name = "ADDRESS[:PORT]"
    )]
    pub resolver: Vec<SocketAddr>,
    /// PEM file of certificates to trust for the MTA-STS policy host, in addition to the public CAs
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
    let wrong = |_| "expected one IP address, such as 192.0.2.25 or 2001:db8::25".to_owned();
    parsed
        .map(|parse_ip_address| parse_ip_address.to_canonical())
        .map_err(wrong)
}
