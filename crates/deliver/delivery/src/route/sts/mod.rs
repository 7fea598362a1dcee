//! MTA-STS policies (RFC 8461) for the domains that this node has mail for. The caching rules are
//! in the `tls-policy` crate, and [`net::sts`] makes the HTTPS request.
//!
//! ```text
//! check.rs   checks a domain's TXT record and the queue's copy, and fetches the policy if due
//! stored.rs  the copy in the queue, read by other nodes and after a restart
//! table.rs   this node's size-bounded cache
//! ```

mod check;
mod stored;
mod table;

pub(crate) use check::MtaStsPolicyManager;
