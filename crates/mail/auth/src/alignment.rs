//! Identifier alignment (RFC 9989 section 4.10.2): whether two domains have the same owner.

use std::collections::HashMap;
use std::time::Duration;

use dns::Resolver;
use mail_auth::dmarc::Alignment;

use crate::DEADLINE;
use crate::text::{is_within, shared_labels};
use crate::tree_walk::{LookupError, Lookups};

/// Checks alignment, with at most one tree walk for each domain and one deadline for all.
#[derive(Debug)]
pub struct AlignmentChecker {
    lookups: Lookups,
    organizational_domains: HashMap<String, Result<String, LookupError>>,
}

impl AlignmentChecker {
    /// Creates a checker whose lookups time out [`DEADLINE`] from now.
    pub fn new(resolver: &Resolver) -> AlignmentChecker {
        AlignmentChecker::within(resolver, DEADLINE)
    }

    pub(crate) fn within(resolver: &Resolver, limit: Duration) -> AlignmentChecker {
        AlignmentChecker {
            lookups: Lookups::new(resolver, limit),
            organizational_domains: HashMap::new(),
        }
    }

    /// Caches the organizational domain that an earlier tree walk found for `domain`.
    pub(crate) fn remember(&mut self, domain: &str, found: Result<String, LookupError>) {
        self.organizational_domains.insert(domain.to_owned(), found);
    }

    /// Whether `domain` is aligned with `author`. Both are lower-case A-labels.
    ///
    /// # Errors
    /// A lookup failed on which the answer depends. Names outside the author's organizational
    /// domain are never looked up, so a forger cannot cause this with failing name servers.
    pub async fn is_aligned(
        &mut self,
        mode: Alignment,
        domain: &str,
        author: &str,
    ) -> Result<bool, LookupError> {
        if domain == author || mode == Alignment::Strict {
            return Ok(domain == author);
        }
        let organization = match self.organizational_domain(author).await {
            Ok(organization) => organization,
            // A top-level domain is almost never an organizational domain.
            Err(_) if shared_labels(domain, author) < 2 => return Ok(false),
            Err(error) => return Err(error),
        };
        if !is_within(domain, &organization) {
            return Ok(false);
        }
        Ok(self.organizational_domain(domain).await? == organization)
    }

    async fn organizational_domain(&mut self, domain: &str) -> Result<String, LookupError> {
        if let Some(known) = self.organizational_domains.get(domain) {
            return known.clone();
        }
        let found = self.lookups.walk(domain).await.organizational_domain();
        self.remember(domain, found.clone());
        found
    }
}
