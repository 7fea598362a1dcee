//! Which addresses of a domain exist, as far as that is declared.

use std::sync::Arc;

use mail::Mailbox;

use crate::document::{RecipientsBody, sha256};
use crate::wildcard::wildcards_of;

/// Which addresses of a domain exist.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Recipients {
    /// Nobody says: mail to all is taken.
    #[default]
    Any,
    /// Those whose hash is here, in order. It has four octets, so one of a million addresses that do not exist is taken with a full list; the
    /// target refuses it, as without a list.
    List(Arc<[u32]>),
    /// Those that the domain's targets take.
    CallForward,
}

impl Recipients {
    /// A later program may know more ways: what this one does not know refuses nobody.
    pub(crate) fn from_body(body: Option<RecipientsBody>) -> Recipients {
        match body {
            Some(RecipientsBody { mode: 1, mut list }) => {
                list.sort_unstable();
                Recipients::List(list.into())
            }
            Some(RecipientsBody { mode: 2, .. }) => Recipients::CallForward,
            _ => Recipients::Any,
        }
    }

    /// Mail to this address of the domain is taken, as far as that is declared. That to postmaster always is (RFC 5321 section 4.5.1).
    pub fn accepts(&self, mailbox: &Mailbox) -> bool {
        let Recipients::List(list) = self else {
            return true;
        };
        let local = mailbox.local().to_lowercase();
        let domain = mailbox.destination();
        let is_listed = |local: &str| {
            let address = format!("{local}@{}", domain.as_str());
            [local, &address]
                .iter()
                .any(|entry| list.binary_search(&hash(entry)).is_ok())
        };
        // Servers give `ann+shop` to `ann`.
        let base = local.split_once('+').map(|(base, _)| base);
        local == "postmaster" || is_listed(&local) || base.is_some_and(is_listed)
    }
}

/// The hash of an entry of a list: an address of the domain that is declared, or a local part.
pub(crate) fn hash_list_entry(entry: &str, declared: &str) -> Result<u32, String> {
    let wrong = || format!("`{entry}` is no address; write one like ann@shop.example, or ann");
    if let Ok(mailbox) = Mailbox::parse(entry, true) {
        let domain = mailbox.destination();
        let domain = domain.as_str();
        if domain != declared && !wildcards_of(domain).any(|wildcard| wildcard == declared) {
            return Err(format!(
                "`{entry}` is no address of {declared}; list it in the RelayDomain of {domain}"
            ));
        }
        return Ok(hash(&format!(
            "{}@{domain}",
            mailbox.local().to_lowercase()
        )));
    }
    let mailbox = Mailbox::parse(&format!("{entry}@local.invalid"), true).map_err(|_| wrong())?;
    Ok(hash(&mailbox.local().to_lowercase()))
}

fn hash(entry: &str) -> u32 {
    let [a, b, c, d, ..] = sha256(entry.as_bytes());
    u32::from_be_bytes([a, b, c, d])
}
