//! DMARC identifier alignment (RFC 9989 section 4.10.2): checks whether two domains belong to the
//! same organization.

use std::collections::HashMap;
use std::time::Duration;

use dns::Resolver;
use mail_auth::dmarc::Alignment;

use crate::DNS_CHECK_TIMEOUT;
use crate::text::{common_suffix_label_count, is_same_or_subdomain};
use crate::tree_walk::{DmarcTreeWalker, LookupError};

/// Checks DMARC identifier alignment. Does at most one DNS tree walk per domain, and all lookups
/// share one deadline.
#[derive(Debug)]
pub struct AlignmentChecker {
    lookups: DmarcTreeWalker,
    organizational_domains: HashMap<String, Result<String, LookupError>>,
}

impl AlignmentChecker {
    /// Creates a checker whose lookups time out [`DNS_CHECK_TIMEOUT`] from now.
    pub fn new(resolver: &Resolver) -> AlignmentChecker {
        AlignmentChecker::with_timeout(resolver, DNS_CHECK_TIMEOUT)
    }

    pub(crate) fn with_timeout(resolver: &Resolver, limit: Duration) -> AlignmentChecker {
        AlignmentChecker {
            lookups: DmarcTreeWalker::new(resolver, limit),
            organizational_domains: HashMap::new(),
        }
    }

    /// Caches the organizational domain that an earlier tree walk found for `domain`.
    pub(crate) fn cache_organizational_domain(
        &mut self,
        domain: &str,
        found: Result<String, LookupError>,
    ) {
        self.organizational_domains.insert(domain.to_owned(), found);
    }

    /// Returns whether `domain` is aligned with the `author` domain. Both must be lower-case
    /// A-labels.
    ///
    /// # Errors
    /// Fails if a DNS lookup that the result depends on fails. Names outside the author's
    /// organizational domain are never looked up, so a forger cannot cause an error with failing
    /// name servers.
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
            Err(_) if common_suffix_label_count(domain, author) < 2 => return Ok(false),
            Err(error) => return Err(error),
        };
        if !is_same_or_subdomain(domain, &organization) {
            return Ok(false);
        }
        Ok(self.organizational_domain(domain).await? == organization)
    }

    async fn organizational_domain(&mut self, domain: &str) -> Result<String, LookupError> {
        if let Some(known) = self.organizational_domains.get(domain) {
            return known.clone();
        }
        let found = self.lookups.walk(domain).await.organizational_domain();
        self.cache_organizational_domain(domain, found.clone());
        found
    }
}
