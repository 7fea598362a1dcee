//! Which addresses of a domain exist, as far as that is declared.

use std::sync::Arc;

use message::Mailbox;

use crate::document::{RecipientCheckBody, sha256};
use crate::wildcard::wildcards_of;

/// Which addresses of a domain exist.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum RecipientValidation {
    /// Every address is accepted.
    #[default]
    Any,
    /// Addresses whose hash is in this sorted list. Hashes have four bytes, so a full list accepts
    /// about one in a million nonexistent addresses, which the target then rejects.
    List(Arc<[u32]>),
    /// Addresses that the domain's targets accept.
    CallForward,
}

impl RecipientValidation {
    /// Decodes the settings. Unknown modes from newer versions accept every address.
    pub(crate) fn from_body(body: Option<RecipientCheckBody>) -> RecipientValidation {
        match body {
            Some(RecipientCheckBody { mode: 1, mut list }) => {
                list.sort_unstable();
                RecipientValidation::List(list.into())
            }
            Some(RecipientCheckBody { mode: 2, .. }) => RecipientValidation::CallForward,
            _ => RecipientValidation::Any,
        }
    }

    /// Returns true unless the recipient list excludes `mailbox`. Postmaster is always accepted
    /// (RFC 5321 section 4.5.1).
    pub fn accepts(&self, mailbox: &Mailbox) -> bool {
        !matches!(self, RecipientValidation::List(_))
            || mailbox.local_part().eq_ignore_ascii_case("postmaster")
            || self.lists(mailbox)
    }

    /// Returns true if there is a recipient list and it names `mailbox`.
    pub fn lists(&self, mailbox: &Mailbox) -> bool {
        let RecipientValidation::List(list) = self else {
            return false;
        };
        let local = mailbox.local_part().to_lowercase();
        let domain = mailbox.destination();
        let is_listed = |local: &str| {
            let address = format!("{local}@{}", domain.as_str());
            [local, &address]
                .iter()
                .any(|entry| list.binary_search(&hash(entry)).is_ok())
        };
        // Also try the address without its `+` suffix, because servers deliver `ann+shop` to `ann`.
        let base = local.split_once('+').map(|(base, _)| base);
        is_listed(&local) || base.is_some_and(is_listed)
    }
}

/// An invalid entry in a recipient list.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ListEntryError {
    /// The entry is neither an address nor a local part.
    #[error(
        "invalid recipient `{0}`: expected an address such as ann@shop.example, or a local part \
         such as ann"
    )]
    Malformed(String),
    /// The address is outside the declared domain.
    #[error(
        "recipient `{entry}` is not in the domain {declared}; list it in the RelayDomain for \
         {domain}"
    )]
    OtherDomain {
        entry: String,
        declared: String,
        domain: String,
    },
}

/// Validates and hashes a list entry: a local part, or an address in the declared domain.
pub(crate) fn hash_list_entry(entry: &str, declared: &str) -> Result<u32, ListEntryError> {
    let wrong = || ListEntryError::Malformed(entry.into());
    if let Ok(mailbox) = Mailbox::parse(entry, true) {
        let domain = mailbox.destination();
        let domain = domain.as_str();
        if domain != declared && !wildcards_of(domain).any(|wildcard| wildcard == declared) {
            return Err(ListEntryError::OtherDomain {
                entry: entry.into(),
                declared: declared.into(),
                domain: domain.into(),
            });
        }
        return Ok(hash(&format!(
            "{}@{domain}",
            mailbox.local_part().to_lowercase()
        )));
    }
    let mailbox = Mailbox::parse(&format!("{entry}@local.invalid"), true).map_err(|_| wrong())?;
    Ok(hash(&mailbox.local_part().to_lowercase()))
}

fn hash(entry: &str) -> u32 {
    let [a, b, c, d, ..] = sha256(entry.as_bytes());
    u32::from_be_bytes([a, b, c, d])
}
