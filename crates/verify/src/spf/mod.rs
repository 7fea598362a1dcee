//! SPF (RFC 7208): whether a domain lets a client send its mail.
//!
//! `exp=` is checked for its syntax and not looked up: its text is for refusals, and SPF alone refuses nobody here.

mod evaluate;
mod macros;
mod record;

use std::net::IpAddr;
use std::time::Duration;

use dns::Resolver;

use crate::{DEADLINE, Outcome, text, timeout_reason};
use evaluate::Evaluation;

/// Terms that ask the DNS, in one evaluation (RFC 7208 section 4.6.4).
pub const LOOKUPS_MAX: u32 = 10;
/// Those of them that may find nothing (same section).
pub const VOID_LOOKUPS_MAX: u32 = 2;
/// MX records that one `mx` mechanism may find (same section).
pub const MX_RECORDS_MAX: usize = 10;

/// What SPF says of one identity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpfResult {
    /// The result (RFC 7208 section 2.6).
    pub outcome: Outcome,
    /// The domain that was asked: lower-case A-labels, or as it was given where it is no domain.
    pub domain: String,
    /// The identity, as `local@domain`.
    pub sender: String,
    /// The domain's own record.
    pub record: Option<String>,
    /// The mechanism that decided, as written: one of that record, or of the one that it redirects to.
    pub matched: Option<String>,
    /// Terms that asked the DNS until the decision.
    pub lookups: u32,
    /// Those of them that found nothing.
    pub void_lookups: u32,
    /// The cause of a temperror or permerror.
    pub problem: Option<SpfError>,
}

/// Why an evaluation ended in an error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SpfError {
    /// No answer, or no address to ask about: the only temporary one.
    #[error("{0}")]
    Dns(String),
    /// RFC 7208 section 4.5.
    #[error("{domain} has more than one SPF record")]
    SeveralRecords {
        /// Who has them.
        domain: String,
    },
    /// RFC 7208 section 4.6.
    #[error("the SPF record of {domain} has a term that is not valid: {term}")]
    Syntax {
        /// Whose record it is.
        domain: String,
        /// The term, in printable ASCII.
        term: String,
    },
    /// See [`LOOKUPS_MAX`].
    #[error("the SPF record needs more than {LOOKUPS_MAX} DNS lookups")]
    TooManyLookups,
    /// See [`VOID_LOOKUPS_MAX`].
    #[error("more than {VOID_LOOKUPS_MAX} DNS lookups of the SPF record find nothing")]
    TooManyVoidLookups,
    /// See [`MX_RECORDS_MAX`].
    #[error("{domain} has more than {MX_RECORDS_MAX} MX records, too many for SPF")]
    TooManyMx {
        /// Who has them.
        domain: String,
    },
    /// The target of `include` or `redirect` has no record (RFC 7208 sections 5.2 and 6.1).
    #[error("the SPF record refers to {domain}, which has none")]
    NoRecord {
        /// The target.
        domain: String,
    },
}

impl SpfResult {
    /// Before anything is known of `local@domain`, or of `domain`.
    pub(crate) fn for_sender(sender: &str) -> SpfResult {
        let (local, domain) = sender.rsplit_once('@').unwrap_or(("", sender));
        SpfResult::from_parts(local, domain)
    }

    pub(crate) fn from_parts(local: &str, domain: &str) -> SpfResult {
        // RFC 7208 section 4.3.
        let local = if local.is_empty() {
            "postmaster"
        } else {
            local
        };
        let domain = text::domain(domain).unwrap_or_else(|| domain.to_owned());
        SpfResult {
            outcome: Outcome::None,
            sender: format!("{local}@{domain}"),
            domain,
            record: None,
            matched: None,
            lookups: 0,
            void_lookups: 0,
            problem: None,
        }
    }

    pub(crate) fn with_problem(mut self, problem: SpfError) -> SpfResult {
        self.outcome = match problem {
            SpfError::Dns(_) => Outcome::TempError,
            _ => Outcome::PermError,
        };
        self.problem = Some(problem);
        self
    }
}

/// Whether a TXT record is meant for SPF (RFC 7208 section 4.5).
pub fn is_record(text: &[u8]) -> bool {
    let version = text.split(|byte| *byte == b' ').next();
    version.is_some_and(|version| version.eq_ignore_ascii_case(b"v=spf1"))
}

/// Evaluates SPF for `sender`, which is `local@domain` or a domain, within [`DEADLINE`].
pub async fn check(resolver: &Resolver, client: IpAddr, helo: &str, sender: &str) -> SpfResult {
    let client = client.to_canonical();
    check_within(
        resolver,
        client,
        helo,
        SpfResult::for_sender(sender),
        DEADLINE,
    )
    .await
}

pub(crate) async fn check_within(
    resolver: &Resolver,
    client: IpAddr,
    helo: &str,
    spf: SpfResult,
    limit: Duration,
) -> SpfResult {
    // RFC 7208 section 4.3: an address literal or a single label has no record.
    let Some(domain) = text::domain(&spf.domain).filter(|domain| domain.contains('.')) else {
        return spf;
    };
    let mut evaluation = Evaluation::new(resolver, client, helo, spf, limit);
    let decided = tokio::time::timeout(limit, evaluation.check_host(&domain)).await;
    let mut spf = evaluation.spf;
    match decided {
        Ok(Ok(decision)) => {
            (spf.outcome, spf.matched) = decision;
            spf
        }
        Ok(Err(problem)) => spf.with_problem(problem),
        Err(_) => spf.with_problem(SpfError::Dns(timeout_reason(
            &format!("SPF of {domain}"),
            limit,
        ))),
    }
}
