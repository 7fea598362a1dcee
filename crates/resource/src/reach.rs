//! Where a relay for tests may deliver to, so that nobody's customers get its mail.

use std::sync::Arc;

use mail::Mailbox;

use crate::addresses::AddressPattern;
use crate::catalog::Catalog;
use crate::target::Target;

/// Starts the first line of a caught message, which tells the inbox server its tenant.
pub const CAUGHT_TENANT_PREFIX: &str = "X-Postroad-Inbox: ";

/// What becomes of mail to an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecipientDisposition {
    /// It is delivered.
    Open,
    /// It goes to this address in the place of its own.
    Redirected(Arc<str>),
    /// It goes to [`Catalog::inbox`].
    Caught,
    /// It is returned as undeliverable.
    Bounce,
}

/// What a RelayCluster says of it.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecipientRestrictions {
    /// Empty: everybody.
    pub only_to: Vec<AddressPattern>,
    /// Who gets all other mail.
    pub redirect_to: Option<Mailbox>,
    /// The inbox server that gets all other mail.
    pub catch: Option<Target>,
}

impl Catalog {
    /// The server that `delivery.catch` names.
    pub fn inbox(&self) -> Option<&Target> {
        self.reachable.catch.as_ref()
    }

    /// What becomes of mail to an address (`spec.delivery` of the RelayCluster).
    pub fn recipient_disposition(&self, recipient: &Mailbox) -> RecipientDisposition {
        let RecipientRestrictions {
            only_to,
            redirect_to,
            catch,
        } = &self.reachable;
        let is_named = only_to.iter().any(|one| one.covers(recipient));
        match redirect_to {
            _ if is_named => RecipientDisposition::Open,
            _ if catch.is_some() => RecipientDisposition::Caught,
            Some(to) if to == recipient => RecipientDisposition::Open,
            Some(to) => RecipientDisposition::Redirected(to.to_string().into()),
            None if only_to.is_empty() => RecipientDisposition::Open,
            None => RecipientDisposition::Bounce,
        }
    }
}
