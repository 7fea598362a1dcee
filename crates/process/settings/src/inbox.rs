//! Flags of `postroad inbox`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;

use crate::parse_listen_address;

/// Settings of `inbox`.
#[derive(Debug, Args)]
pub struct Inbox {
    /// Directory of password files, one per tenant, each named after its tenant
    #[arg(long, env = "POSTROAD_INBOX_PASSWORDS", value_name = "DIR")]
    pub passwords: PathBuf,
    /// Address to listen on for SMTP from the delivery nodes, without TLS or authentication
    #[arg(
        long,
        env = "POSTROAD_INBOX_LISTEN",
        default_value = "127.0.0.1:2526",
        value_parser = parse_listen_address,
        value_name = "ADDRESS:PORT"
    )]
    pub listen: SocketAddr,
    /// Address to listen on for the web pages and the API, without TLS
    #[arg(
        long,
        env = "POSTROAD_INBOX_WEB_LISTEN",
        default_value = "127.0.0.1:8025",
        value_parser = parse_listen_address,
        value_name = "ADDRESS:PORT"
    )]
    pub web_listen: SocketAddr,
    /// Hostnames allowed in HTTP requests, in addition to localhost and IP addresses
    #[arg(
        long,
        env = "POSTROAD_INBOX_WEB_HOST",
        value_delimiter = ',',
        value_name = "NAME"
    )]
    pub web_host: Vec<String>,
    /// Directory to store messages in
    #[arg(
        long,
        env = "POSTROAD_INBOX_DATA",
        default_value = "postroad-inbox",
        value_name = "DIR"
    )]
    pub data: PathBuf,
}
