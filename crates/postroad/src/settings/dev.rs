//! Flags of `postroad dev`. Its addresses use separate environment variables, so that those set for
//! a real relay do not expose it.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;

use super::parse_listen_address;

/// The default data directory of `postroad dev`. It differs from that of `postroad up`, so that
/// both can run in the same working directory.
pub const DEV_DATA_DEFAULT: &str = "postroad-dev";

/// Settings of `dev`.
#[derive(Debug, Args)]
pub struct Dev {
    /// Address for SMTP without STARTTLS; port 0 takes a free one
    #[arg(
        long,
        env = "POSTROAD_DEV_LISTEN",
        default_value = "127.0.0.1:2525",
        value_parser = parse_listen_address,
        value_name = "ADDRESS:PORT"
    )]
    pub listen: SocketAddr,
    /// Address for SMTP with STARTTLS and a self-signed certificate [default: port 2587 on the
    /// address of --listen, or a free port if --listen has another port than 2525]
    #[arg(
        long,
        env = "POSTROAD_DEV_TLS_LISTEN",
        value_parser = parse_listen_address,
        value_name = "ADDRESS:PORT"
    )]
    pub tls_listen: Option<SocketAddr>,
    /// Address for the inbox, its API and the console, which have no login
    #[arg(
        long,
        env = "POSTROAD_DEV_WEB_LISTEN",
        default_value = "127.0.0.1:8025",
        value_parser = parse_listen_address,
        value_name = "ADDRESS:PORT"
    )]
    pub web_listen: SocketAddr,
    /// Host names under which the pages may be requested, beside localhost and IP addresses
    #[arg(
        long,
        env = "POSTROAD_DEV_WEB_HOST",
        value_delimiter = ',',
        value_name = "NAME"
    )]
    pub web_host: Vec<String>,
    /// Directory for the queue and the inbox; it must be new, empty, or made by `dev`
    #[arg(
        long,
        env = "POSTROAD_DATA",
        default_value = DEV_DATA_DEFAULT,
        value_name = "DIR"
    )]
    pub data: PathBuf,
}

impl Dev {
    /// Returns the STARTTLS address. With a non-default `--listen` port it uses a free port, so
    /// that a second instance does not collide with the first.
    pub fn starttls_address(&self) -> SocketAddr {
        let port = if self.listen.port() == 2525 { 2587 } else { 0 };
        self.tls_listen
            .unwrap_or(SocketAddr::new(self.listen.ip(), port))
    }
}
