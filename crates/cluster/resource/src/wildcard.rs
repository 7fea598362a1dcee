//! Wildcard domain declarations: `*.shop.example` matches every subdomain of shop.example, and `*`
//! matches every domain.

use std::collections::HashMap;
use std::sync::Arc;

use crate::validate::{DomainError, parse_any_domain};

/// The wildcard that matches every domain, allowing any sender.
pub const MATCH_ALL_WILDCARD: &str = "*";

/// Parses `spec.domain` (`shop.example`, `*.shop.example` or `*`) to lowercase A-labels.
pub fn parse_domain_or_wildcard(text: &str) -> Result<String, DomainError> {
    match text.strip_prefix("*.") {
        _ if text == MATCH_ALL_WILDCARD => Ok(text.into()),
        Some(above) => {
            let declared = format!("*.{}", parse_any_domain(above)?);
            if declared.len() > crate::validate::DOMAIN_BYTES_MAX {
                Err(DomainError::WildcardTooLong(text.into()))
            } else {
                Ok(declared)
            }
        }
        None => parse_any_domain(text),
    }
}

/// Strips a leading `*.`, giving the domain where DKIM keys and the ownership record are published.
pub fn strip_wildcard_prefix(declared: &str) -> &str {
    declared.strip_prefix("*.").unwrap_or(declared)
}

/// Returns the wildcards that cover a domain, most specific first, excluding
/// [`MATCH_ALL_WILDCARD`].
pub fn wildcards_of(domain: &str) -> impl Iterator<Item = String> {
    let mut rest = domain;
    std::iter::from_fn(move || {
        rest = rest.split_once('.')?.1;
        Some(format!("*.{rest}"))
    })
}

/// Returns the declared names that could give a tenant ownership of a domain, nearest first,
/// excluding `*`.
pub(crate) fn owner_candidate_names(domain: &str) -> impl Iterator<Item = String> {
    let above = wildcards_of(domain).flat_map(|wildcard| {
        let parent = strip_wildcard_prefix(&wildcard).to_owned();
        [wildcard, parent]
    });
    std::iter::once(domain.to_owned()).chain(above)
}

/// Returns true if `declared` is `domain` or a wildcard that covers it.
pub(crate) fn pattern_covers_domain(declared: &str, domain: &str) -> bool {
    let below = declared.strip_prefix("*.");
    let is_below = |above: &str| {
        let rest = domain.strip_suffix(above);
        rest.is_some_and(|rest| rest.len() > 1 && rest.ends_with('.'))
    };
    declared == domain || declared == MATCH_ALL_WILDCARD || below.is_some_and(is_below)
}

/// The fields of a tenant's RelayDomain that decide which declaration applies to a mail domain.
#[derive(Clone, Debug)]
pub(crate) struct DomainDeclaration {
    /// `shop.example`, `*.shop.example` or `*`.
    pub domain: Arc<str>,
    pub tenant: Arc<str>,
    /// True if the RelayDomain has inbound settings, so mail to the domain is accepted.
    pub inbound: bool,
    /// True if the RelayDomain has outbound settings, so mail may be sent from the domain.
    pub outbound: bool,
}

/// An index of declared domains and wildcards, used to find the declaration that applies to a mail
/// domain. Lookup time is linear in the domain's labels, regardless of how many domains are
/// declared.
#[derive(Clone, Debug, Default)]
pub(crate) struct DomainDeclarationIndex {
    /// Non-wildcard declarations, by domain.
    exact: HashMap<Arc<str>, DomainDeclaration>,
    /// Wildcard declarations, by parent domain. `*` has the empty key.
    wildcards: HashMap<Arc<str>, DomainDeclaration>,
}

impl DomainDeclarationIndex {
    pub fn add(&mut self, declared: DomainDeclaration) {
        let above = match &*declared.domain {
            MATCH_ALL_WILDCARD => Some(""),
            domain => domain.strip_prefix("*."),
        };
        match above {
            Some(above) => self.wildcards.insert(above.into(), declared),
            None => self.exact.insert(declared.domain.clone(), declared),
        };
    }

    /// Returns the declared domain or wildcard whose inbound settings apply to mail addressed to
    /// `domain`.
    pub fn inbound_pattern_for(&self, domain: &str) -> Option<&Arc<str>> {
        let found = self.most_specific_match(domain, |declared| declared.inbound);
        found.map(|declared| &declared.domain)
    }

    /// Returns the declared domain or wildcard whose outbound settings apply to mail sent from
    /// `domain`.
    pub fn outbound_pattern_for(&self, domain: &str) -> Option<&Arc<str>> {
        self.outbound_declaration_for(domain)
            .map(|declared| &declared.domain)
    }

    /// Returns the declaration that governs mail from `domain`.
    pub fn outbound_declaration_for(&self, domain: &str) -> Option<&DomainDeclaration> {
        self.most_specific_match(domain, |declared| declared.outbound)
    }

    /// Returns the most specific declaration that matches `domain`, inbound or outbound.
    pub fn nearest_declaration_for(&self, domain: &str) -> Option<&DomainDeclaration> {
        self.most_specific_match(domain, |declared| declared.inbound || declared.outbound)
    }

    /// Returns all declarations, in arbitrary order.
    pub fn iter(&self) -> impl Iterator<Item = &DomainDeclaration> {
        self.exact.values().chain(self.wildcards.values())
    }

    /// Returns the non-wildcard declarations.
    pub fn non_wildcard(&self) -> impl Iterator<Item = &DomainDeclaration> {
        self.exact.values()
    }

    /// Returns the declaration that decides which tenant owns `domain`: the most specific existing
    /// one among [`owner_candidate_names`].
    pub fn owning_declaration(&self, domain: &str) -> Option<&DomainDeclaration> {
        owner_candidate_names(domain).find_map(|declared| self.by_name(&declared))
    }

    /// Returns the declaration with exactly this name.
    pub fn by_name(&self, declared: &str) -> Option<&DomainDeclaration> {
        match declared.strip_prefix("*.") {
            _ if declared == MATCH_ALL_WILDCARD => self.wildcards.get(""),
            Some(above) => self.wildcards.get(above),
            None => self.exact.get(declared),
        }
    }

    /// Returns the exact declaration or nearest wildcard that satisfies `direction`. A wildcard
    /// never matches a domain, or a subdomain of a domain, that another tenant declares.
    fn most_specific_match(
        &self,
        domain: &str,
        direction: fn(&DomainDeclaration) -> bool,
    ) -> Option<&DomainDeclaration> {
        let own = self.exact.get(domain);
        if let Some(own) = own.filter(|own| direction(own)) {
            return Some(own);
        }
        if self.wildcards.is_empty() {
            return None;
        }
        let mut passed = own;
        let mut above = domain;
        while !above.is_empty() {
            above = above.split_once('.').map_or("", |(_, above)| above);
            let here = [self.wildcards.get(above), self.exact.get(above)];
            for (declared, is_wildcard) in here.into_iter().zip([true, false]) {
                let Some(declared) = declared else { continue };
                if passed.is_some_and(|passed| passed.tenant != declared.tenant) {
                    return None;
                }
                if is_wildcard && direction(declared) {
                    return Some(declared);
                }
                passed = Some(declared);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds `DomainDeclarationIndex` from (domain, tenant, directions) tuples. Directions
    /// contains `i` for inbound and `o` for outbound.
    fn declared(all: &[(&str, &str, &str)]) -> DomainDeclarationIndex {
        let mut declarations = DomainDeclarationIndex::default();
        for (domain, tenant, direction) in all {
            declarations.add(DomainDeclaration {
                domain: (*domain).into(),
                tenant: (*tenant).into(),
                inbound: direction.contains('i'),
                outbound: direction.contains('o'),
            });
        }
        declarations
    }

    #[test]
    fn nearest_declaration_wins_without_crossing_tenants() {
        let all = declared(&[
            ("*", "mail", "o"),
            ("own.example", "mail", "i"),
            ("*.shop.example", "shop", "io"),
            ("shop.example", "shop", "io"),
            ("news.shop.example", "shop", "io"),
            ("in.shop.example", "shop", "i"),
            ("pay.shop.example", "bank", "i"),
            ("*.eu.shop.example", "shop", "io"),
            ("alone.example", "alone", "io"),
        ]);
        for (domain, holds) in [
            ("shop.example", Some("shop.example")),
            ("a.shop.example", Some("*.shop.example")),
            ("b.a.shop.example", Some("*.shop.example")),
            ("news.shop.example", Some("news.shop.example")),
            ("x.news.shop.example", Some("*.shop.example")),
            ("in.shop.example", Some("*.shop.example")),
            ("pay.shop.example", None),
            ("x.pay.shop.example", None),
            ("a.eu.shop.example", Some("*.eu.shop.example")),
            ("eu.shop.example", Some("*.shop.example")),
            ("else.example", Some("*")),
            ("own.example", Some("*")),
            ("[192.0.2.1]", Some("*")),
            ("alone.example", Some("alone.example")),
            ("x.alone.example", None),
        ] {
            let found = all.outbound_pattern_for(domain).map(|found| &**found);
            assert_eq!(found, holds, "{domain}");
        }
        let inbound = |domain: &str| all.inbound_pattern_for(domain).map(|found| &**found);
        assert_eq!(inbound("in.shop.example"), Some("in.shop.example"));
        assert_eq!(inbound("pay.shop.example"), Some("pay.shop.example"));
        assert_eq!(inbound("a.shop.example"), Some("*.shop.example"));
        assert_eq!(inbound("else.example"), None, "`*` is for outbound");
    }

    #[test]
    fn wildcard_must_be_the_whole_first_label() {
        assert_eq!(
            parse_domain_or_wildcard("*.Bücher.example").as_deref(),
            Ok("*.xn--bcher-kva.example")
        );
        assert_eq!(parse_domain_or_wildcard("*").as_deref(), Ok("*"));
        for bad in ["*.", "**", "*shop.example", "a.*.example", "*.*.example"] {
            assert!(parse_domain_or_wildcard(bad).is_err(), "{bad} was taken");
        }
        assert_eq!(strip_wildcard_prefix("*.shop.example"), "shop.example");
        let above: Vec<String> = wildcards_of("a.shop.example").collect();
        assert_eq!(above, ["*.shop.example", "*.example"]);
    }
}
