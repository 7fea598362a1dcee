//! Recipient restrictions that keep a test relay's mail from reaching real customers.

use std::sync::Arc;

use message::Mailbox;

use crate::addresses::AddressPattern;
use crate::target::Target;

/// Starts the first line of a caught message, which tells the inbox server its tenant.
pub const CAUGHT_TENANT_PREFIX: &str = "X-Postroad-Inbox: ";

/// How mail to an address is handled under the recipient restrictions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecipientDisposition {
    /// The mail is delivered normally.
    Open,
    /// The mail is redirected to this address.
    Redirected(Arc<str>),
    /// The mail goes to [`crate::Catalog::inbox`].
    Caught,
    /// The mail is bounced.
    Bounce,
}

/// A RelayCluster's recipient restrictions.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecipientRestrictions {
    /// Allowed recipients. Empty allows all.
    pub only_to: Vec<AddressPattern>,
    /// The address that receives all other mail.
    pub redirect_to: Option<Mailbox>,
    /// The inbox server that gets all other mail.
    pub catch: Option<Target>,
}
