//! MTA-STS policies (RFC 8461) of the domains that this node has mail for. The caching rules are
//! pure code elsewhere, and [`net::sts`] makes the HTTPS request.
//!
//! ```text
//! check.rs   checks a domain: its TXT record, the queue's copy, and a fetch if one is due
//! stored.rs  the copy in the queue, which other nodes and restarted ones read
//! table.rs   this node's cache, bounded in memory
//! ```

mod check;
mod stored;
mod table;

pub(crate) use check::StsPolicies;
