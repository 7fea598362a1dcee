//! Flags for TLS on SMTP listeners.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;

use crate::parse_listen_address;

/// TLS options for SMTP clients.
#[derive(Clone, Debug, Args)]
pub struct MailTls {
    /// Addresses to listen on for SMTP with implicit TLS (port 465, RFC 8314)
    #[arg(
        long,
        env = "POSTROAD_LISTEN_TLS",
        value_delimiter = ',',
        value_parser = parse_listen_address,
        value_name = "ADDRESS:PORT"
    )]
    pub listen_tls: Vec<SocketAddr>,
    /// Certificate directory with tls.crt and tls.key, or with one such subdirectory per
    /// certificate; certificates are selected by SNI and reloaded when they change [default: a
    /// self-signed certificate, for applications that log in]
    #[arg(long, env = "POSTROAD_TLS", value_name = "DIR")]
    pub tls: Option<PathBuf>,
    /// Subdirectory of --tls with the certificate for clients that send no matching SNI name
    /// [default: --tls itself, otherwise the first subdirectory by name]
    #[arg(
        long,
        env = "POSTROAD_TLS_DEFAULT",
        value_name = "NAME",
        requires = "tls"
    )]
    pub tls_default: Option<String>,
    /// Start without TLS if --tls has no usable certificate, and enable TLS as soon as one is
    /// available
    #[arg(long, env = "POSTROAD_TLS_MAY_WAIT", requires = "tls")]
    pub tls_may_wait: bool,
    /// Require STARTTLS before accepting mail on --listen. Do not use on a public MX host, which
    /// must also accept mail without TLS
    #[arg(long, env = "POSTROAD_REQUIRE_STARTTLS")]
    pub require_starttls: bool,
    /// Disable STARTTLS on --listen; use the certificates only for --listen-tls
    #[arg(
        long,
        env = "POSTROAD_NO_STARTTLS",
        conflicts_with = "require_starttls"
    )]
    pub no_starttls: bool,
}
