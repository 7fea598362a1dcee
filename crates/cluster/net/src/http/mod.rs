//! The HTTP client for token endpoints, webhook receivers and MTA-STS policy hosts.
//!
//! A caller resolves the host once with [`Dialer::addresses`], checks the addresses with
//! [`crate::guard`], and passes exactly those to [`Connection::open`].

mod connection;
mod dial;
mod proxy;
mod url;

pub use connection::{BodyError, ConnectError, Connection, Options, Request, read_body};
pub use dial::{DialError, Dialer};
pub use proxy::{InvalidProxy, Proxies};
pub use url::{InvalidUrl, Url};
