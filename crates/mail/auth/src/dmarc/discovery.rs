//! Policy discovery (RFC 9989 section 4.10.1): which record and policy apply to a domain.

use dns::Resolver;

use super::{Policy, Record, RecordError};
use crate::DNS_CHECK_TIMEOUT;
use crate::tree_walk::{DmarcTreeWalker, TreeWalkResult};

/// The result of DMARC policy discovery for an author domain. Each `domain` omits the `_dmarc.`
/// prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PolicyDiscovery {
    /// A valid record was found.
    Found {
        /// The domain that publishes the record: the author's domain, its organizational domain or
        /// its public suffix domain.
        domain: String,
        /// The record as published.
        text: String,
        /// The parsed record.
        record: Record,
        /// The record's `p`, `sp` or `np`, whichever applies to the author's domain.
        policy: Policy,
    },
    /// No DMARC record applies to the domain.
    Missing,
    /// No record applies, and one name has several records, which are all ignored.
    Several {
        /// The domain with several records.
        domain: String,
    },
    /// The applicable record is invalid.
    Invalid {
        /// The domain that publishes the record.
        domain: String,
        /// The record as published.
        text: String,
        /// Why the record is invalid.
        fault: RecordError,
    },
    /// A lookup failed for the given reason.
    TempFail(String),
}

/// Finds the DMARC record and policy for mail from `domain`, within [`DNS_CHECK_TIMEOUT`]. `domain`
/// must be lower-case A-labels.
pub async fn discover_policy(resolver: &Resolver, domain: &str) -> PolicyDiscovery {
    let lookups = DmarcTreeWalker::new(resolver, DNS_CHECK_TIMEOUT);
    let walk = lookups.walk(domain).await;
    PolicyDiscovery::from_walk(&lookups, &walk).await
}

/// Returns what [`discover_policy`] would find if `domain` had no record of its own.
pub async fn discover_inherited_policy(resolver: &Resolver, domain: &str) -> PolicyDiscovery {
    let lookups = DmarcTreeWalker::new(resolver, DNS_CHECK_TIMEOUT);
    let walk = lookups.walk_parents(domain).await;
    PolicyDiscovery::from_walk(&lookups, &walk).await
}

impl PolicyDiscovery {
    pub(crate) async fn from_walk(
        lookups: &DmarcTreeWalker,
        walk: &TreeWalkResult,
    ) -> PolicyDiscovery {
        let author = walk.start.as_str();
        let at = |name: &str| walk.records.iter().find(|(domain, _)| domain == name);
        let chosen = match (at(author), walk.organizational_domain()) {
            (Some(own), _) => Some(own),
            // If the organizational domain has no record, use the last record of the tree walk,
            // which is that of the public suffix domain.
            (None, Ok(organization)) => at(&organization).or(walk.records.last()),
            (None, Err(error)) => return PolicyDiscovery::TempFail(error.to_string()),
        };
        let Some((domain, text)) = chosen.cloned() else {
            let duplicated = walk.duplicated.clone();
            return duplicated.map_or(PolicyDiscovery::Missing, |domain| {
                PolicyDiscovery::Several { domain }
            });
        };
        let record = match Record::parse(text.as_bytes()) {
            Ok(record) => record,
            Err(fault) => {
                return PolicyDiscovery::Invalid {
                    domain,
                    text,
                    fault,
                };
            }
        };
        let policy = if domain == author {
            record.policy
        } else {
            subdomain_policy(lookups, &record, author).await
        };
        PolicyDiscovery::Found {
            domain,
            text,
            record,
            policy,
        }
    }
}

async fn subdomain_policy(lookups: &DmarcTreeWalker, record: &Record, subdomain: &str) -> Policy {
    let existing = record.subdomain_policy.unwrap_or(record.policy);
    let nonexistent = record.nonexistent_policy.unwrap_or(existing);
    if existing == nonexistent {
        return existing;
    }
    match lookups.domain_exists(subdomain).await {
        Some(true) => existing,
        Some(false) => nonexistent,
        // A failed lookup must never cause a rejection.
        None => existing.min(nonexistent),
    }
}
