//! Flags of `postroad console` and of the console of `up`.

use std::error::Error;
use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;

use crate::{Connection, OptionalListenAddress, parse_listen_address};

type ParseError = Box<dyn Error + Send + Sync>;

/// `postroad console`.
#[derive(Debug, Args)]
pub struct Console {
    #[command(flatten)]
    pub connection: Connection,
    /// Configuration directory to read domains and accounts from [default: the configuration stored
    /// in the queue]
    #[arg(short = 'f', long = "files", value_name = "DIR")]
    pub files: Option<PathBuf>,
    /// Loopback address for the web console [default: 127.0.0.1:8026, or a free port if 8026 is in
    /// use]
    #[arg(long, value_parser = parse_loopback_address, value_name = "ADDRESS:PORT")]
    pub web_listen: Option<SocketAddr>,
}

/// Web console options of `postroad up`.
#[derive(Debug, Args)]
pub struct WebListen {
    /// Loopback address for the web console, or `off` [default: port 8026 or a free port when run
    /// in a terminal; otherwise off]
    #[arg(
        long,
        env = "POSTROAD_WEB_LISTEN",
        value_parser = parse_loopback_or_off,
        value_name = "ADDRESS:PORT"
    )]
    pub web_listen: Option<OptionalListenAddress>,
}

fn parse_loopback_address(text: &str) -> Result<SocketAddr, ParseError> {
    let address = parse_listen_address(text)?;
    if address.ip().is_loopback() {
        return Ok(address);
    }
    let reason = "the console has no TLS, so it listens on loopback only; write an address like \
                  127.0.0.1:8026, and use `ssh -L` to reach it from another machine";
    Err(reason.into())
}

fn parse_loopback_or_off(text: &str) -> Result<OptionalListenAddress, ParseError> {
    if text.parse::<OptionalListenAddress>() == Ok(OptionalListenAddress(None)) {
        return Ok(OptionalListenAddress(None));
    }
    Ok(OptionalListenAddress(Some(parse_loopback_address(text)?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_addresses_are_accepted() {
        for text in ["127.0.0.1:0", "[::1]:8026", "localhost:8026", "off"] {
            assert!(parse_loopback_or_off(text).is_ok(), "{text}");
        }
        for text in [":8026", "0.0.0.0:8026", "192.0.2.1:8026", "8026"] {
            assert!(parse_loopback_or_off(text).is_err(), "{text}");
        }
    }
}
