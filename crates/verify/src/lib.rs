//! Who a message is from, as far as that can be proved: SPF, DKIM, DMARC, the client's reverse name, and DNS block lists.
//!
//! A [`Verifier`] begins a [`Verification`] at MAIL. That takes the header block, then the body in pieces, and gives [`Results`],
//! which write themselves as an `Authentication-Results` field. Lookups run while the content arrives. Trouble with name servers is
//! [`Outcome::TempError`] and never leads to a refusal.
//!
//! The `mail-auth` crate, which signs our mail, does not verify it. It takes a message whole, and an edge holds only the header
//! block. And it asks a resolver of its own: its cache parameters are synchronous, so they cannot lead a question to
//! [`dns::Resolver`], and of several SPF or DMARC records it takes the first where the standards demand an error. The tests use it
//! as an independent signer, and compare DMARC results with its own.

mod alignment;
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
pub use results::Results;
pub use text::shared_labels;
pub use verification::{Verification, Verifier};

/// How long the lookups of a check may take. They all run at once, so no message waits longer. RFC 7208 section 4.6.4 asks for at
/// least this much.
pub const DEADLINE: Duration = Duration::from_secs(20);

/// What a check came to, in the words of RFC 8601 section 2.7.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// There was nothing to check.
    None,
    /// Proved.
    Pass,
    /// Disproved.
    Fail,
    /// SPF: the domain doubts that the client is its own.
    SoftFail,
    /// SPF: the domain asserts nothing. DKIM: the signature cannot be read.
    Neutral,
    /// DKIM: the signature is not acceptable here.
    Policy,
    /// The DNS gave no answer; a later attempt may get one.
    TempError,
    /// What is published or written cannot be used.
    PermError,
}

impl Outcome {
    /// As it stands in `Authentication-Results`.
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

/// Why a lookup that met its deadline has no answer.
fn timeout_reason(what: &str, deadline: Duration) -> String {
    let seconds = deadline.as_secs_f32();
    format!("{what}: the name servers give no answer within {seconds} s")
}

/// Why a lookup whose task ended early has no answer.
const LOOKUP_ABORTED: &str = "the lookup broke off";
/// Why SPF and iprev were not tried.
const UNKNOWN_CLIENT: &str = "client address not known";
/// Why DMARC is a temperror although its record was found.
const UNDECIDED: &str = "SPF or DKIM of this domain could not be checked";
