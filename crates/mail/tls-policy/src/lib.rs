//! A receiver's TLS requirements: MTA-STS (RFC 8461) and DANE (RFC 7672). This crate is pure: the
//! caller passes in records, policies, certificates and the time.
//!
//! ```text
//! sts.rs          parses the TXT record, the policy and its MX patterns
//! cache.rs        policy expiry and refresh
//! dane.rs         matches a certificate chain against TLSA records
//! requirement.rs  combines both into the requirement for one host
//! ```

pub mod cache;
pub mod dane;
mod requirement;
pub mod sts;

pub use requirement::{TlsRequirement, TlsaStatus};
