//! Addresses as people name them: one, all of a domain, or all below one.

use std::fmt;
use std::sync::Arc;

use mail::{Host, Mailbox};

use crate::wildcard::{covers, parse_declared};

/// Whose addresses are meant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AddressPattern {
    /// `shop.example`, `*.shop.example` or `*`, as lower-case A-labels.
    Domain(Arc<str>),
    /// One address, with its domain as lower-case A-labels.
    Address {
        /// What stands before the `@`, in small letters.
        local: Arc<str>,
        /// What stands behind it.
        domain: Arc<str>,
    },
}

impl AddressPattern {
    /// As a person writes it: `shop.example`, `*.shop.example` or `ann@shop.example`.
    ///
    /// # Errors
    /// What to write instead.
    pub fn parse(text: &str) -> Result<AddressPattern, String> {
        // `@shop.example` and `*@shop.example` are what other programs call a domain.
        let local = text.strip_prefix('*').unwrap_or(text);
        let bare = local.strip_prefix('@').unwrap_or(text);
        if !bare.contains('@') {
            return parse_declared(bare).map(|domain| AddressPattern::Domain(domain.into()));
        }
        let mailbox = Mailbox::parse(bare, true).ok();
        let mailbox = mailbox.filter(|mailbox| matches!(mailbox.host(), Host::Domain(_)));
        let mailbox = mailbox.ok_or_else(|| {
            format!("`{text}` is neither an address nor a domain; write one like ann@shop.example, or shop.example")
        })?;
        Ok(AddressPattern::Address {
            local: mailbox.local().to_lowercase().into(),
            domain: mailbox.destination().as_str().into(),
        })
    }

    /// The domain that must be declared for it.
    pub fn domain(&self) -> &str {
        match self {
            AddressPattern::Domain(domain) | AddressPattern::Address { domain, .. } => domain,
        }
    }

    /// The address is one of them.
    pub fn covers(&self, address: &Mailbox) -> bool {
        let destination = address.destination();
        let domain = destination.as_str();
        match self {
            AddressPattern::Domain(declared) => covers(declared, domain),
            AddressPattern::Address {
                local,
                domain: own_domain,
            } => {
                let sent = address.local().to_lowercase();
                // Mail to `ann+orders` comes to `ann`, as for declared recipients.
                let base = sent.split_once('+').map(|(base, _)| base);
                **own_domain == *domain && (**local == *sent || base == Some(&**local))
            }
        }
    }
}

impl fmt::Display for AddressPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AddressPattern::Domain(domain) => f.write_str(domain),
            AddressPattern::Address { local, domain } => write!(f, "{local}@{domain}"),
        }
    }
}
