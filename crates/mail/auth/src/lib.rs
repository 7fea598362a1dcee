//! Authenticates inbound mail with SPF, DKIM, ARC, DMARC, reverse DNS and DNS block lists, and
//! signs outbound mail with DKIM and forwarded mail with ARC.
//!
//! A [`Verifier`] starts a [`Verification`] at MAIL. It consumes the header block and then the body
//! in chunks, and yields [`AuthResults`], which can be formatted as an `Authentication-Results`
//! field. Lookups run while the content arrives. DNS failures give [`Outcome::TempError`] and never
//! cause a rejection.
//!
//! The `mail-auth` crate computes DKIM signatures and validates ARC chains. It never queries the
//! DNS itself. Where a module does not use it, the module's documentation gives the reason.

mod alignment;
pub mod arc;
pub mod blocklist;
pub mod dkim;
pub mod dmarc;
mod field;
mod header;
pub mod iprev;
mod results;
pub mod spf;
mod text;
mod tree_walk;
mod verification;

use std::fmt;
use std::time::Duration;

pub use field::{FIELD_BYTES_MAX, claims_authserv_id};
pub use results::AuthResults;
pub use text::common_suffix_label_count;
pub use verification::{Verification, Verifier};

/// Timeout for the DNS lookups of one authentication check. The checks run concurrently, so no
/// message waits longer. RFC 7208 section 4.6.4 asks for at least 20 seconds.
pub const DNS_CHECK_TIMEOUT: Duration = Duration::from_secs(20);

/// The result of an authentication check (RFC 8601 section 2.7).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// There was nothing to check.
    None,
    /// Authentication succeeded.
    Pass,
    /// Authentication failed.
    Fail,
    /// SPF: the client is probably not authorized.
    SoftFail,
    /// SPF: the domain asserts nothing. DKIM: the signature cannot be read.
    Neutral,
    /// DKIM: the signature is rejected by local policy.
    Policy,
    /// A DNS lookup failed; a retry may succeed.
    TempError,
    /// The published record or the signature is unusable.
    PermError,
}

impl Outcome {
    /// Returns the keyword used in `Authentication-Results`.
    pub fn as_str(self) -> &'static str {
        match self {
            Outcome::None => "none",
            Outcome::Pass => "pass",
            Outcome::Fail => "fail",
            Outcome::SoftFail => "softfail",
            Outcome::Neutral => "neutral",
            Outcome::Policy => "policy",
            Outcome::TempError => "temperror",
            Outcome::PermError => "permerror",
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Formats the reason for a lookup that timed out.
fn timeout_reason(what: &str, deadline: Duration) -> String {
    let seconds = deadline.as_secs_f32();
    format!("{what}: no response from the DNS servers within {seconds} s")
}

/// The reason for a lookup whose task ended early.
const LOOKUP_ABORTED_REASON: &str = "the DNS lookup was aborted";
/// The reason text reported when SPF and iprev are skipped because the client's address is unknown.
const UNKNOWN_CLIENT_REASON: &str = "client IP address unknown";
/// The reason text of a DMARC temperror where the DMARC record was found, but an SPF, DKIM or
/// alignment lookup failed.
const ALIGNMENT_UNDECIDED_REASON: &str = "temporary error checking SPF or DKIM for this domain";
