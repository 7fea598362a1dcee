//! Flags of `postroad inbox`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;

use super::parse_listen_address;

/// Settings of `inbox`.
#[derive(Debug, Args)]
pub struct Inbox {
    /// Directory with a file for each tenant, named like the tenant, that holds its password
    #[arg(long, env = "POSTROAD_INBOX_PASSWORDS", value_name = "DIR")]
    pub passwords: PathBuf,
    /// Address for SMTP from the delivery nodes, without TLS or login
    #[arg(
        long,
        env = "POSTROAD_INBOX_LISTEN",
        default_value = "127.0.0.1:2526",
        value_parser = parse_listen_address,
        value_name = "ADDRESS:PORT"
    )]
    pub listen: SocketAddr,
    /// Address for the pages and the API, without TLS
    #[arg(
        long,
        env = "POSTROAD_INBOX_WEB_LISTEN",
        default_value = "127.0.0.1:8025",
        value_parser = parse_listen_address,
        value_name = "ADDRESS:PORT"
    )]
    pub web_listen: SocketAddr,
    /// Host names under which the pages may be requested, beside localhost and IP addresses
    #[arg(
        long,
        env = "POSTROAD_INBOX_WEB_HOST",
        value_delimiter = ',',
        value_name = "NAME"
    )]
    pub web_host: Vec<String>,
    /// Directory for the messages
    #[arg(
        long,
        env = "POSTROAD_INBOX_DATA",
        default_value = "postroad-inbox",
        value_name = "DIR"
    )]
    pub data: PathBuf,
}
