//! The HTTP client for token endpoints, webhook receivers and MTA-STS policy hosts.
//!
//! A caller resolves the host once with [`Dialer::resolve_addresses`], checks the addresses with
//! [`crate::guard`], and passes exactly those to [`Connection::open`].

mod connection;
mod dial;
mod proxy;
mod url;

pub use connection::{
    ConnectError, Connection, ConnectionOptions, ReadBodyError, Request, read_body,
};
pub use dial::{DialError, Dialer};
pub use proxy::{InvalidProxyVariable, ProxyConfig};
pub use url::{InvalidUrl, Url};
