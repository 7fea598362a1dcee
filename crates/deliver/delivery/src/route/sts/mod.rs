//! MTA-STS policies (RFC 8461) of the domains that this node has mail for. `tls_policy::cache` decides; this module asks.
//!
//! ```text
//! fetch.rs   the request to the policy host
//! check.rs   one look at a domain: its TXT record, the queue's copy, and a fetch if one is due
//! stored.rs  the copy in the queue, which other nodes and restarted ones read
//! table.rs   what this node knows, within a bound of memory
//! ```

mod check;
mod fetch;
mod stored;
mod table;

pub(crate) use check::Policies;
pub use fetch::{FetchError, HTTPS_PORT, fetch};
