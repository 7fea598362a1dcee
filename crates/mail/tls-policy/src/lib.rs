//! What a receiver demands of TLS: MTA-STS (RFC 8461) and DANE (RFC 7672). Pure: records, policies, certificates and the time come in
//! as arguments.
//!
//! ```text
//! sts.rs     the TXT record, the policy, and its patterns
//! cache.rs   how long a policy holds, and when it is fetched again
//! dane.rs    TLSA records, and whether a chain of certificates matches them
//! requirement.rs  what follows from both for one host
//! ```

pub mod cache;
pub mod dane;
mod requirement;
pub mod sts;

pub use requirement::{TlsRequirement, TlsaStatus};
