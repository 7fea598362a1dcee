//! Recipient restrictions that keep a test relay's mail from reaching real customers.

use std::sync::Arc;

use message::Mailbox;

use crate::addresses::AddressPattern;
use crate::target::Target;

/// Prefix of the header field that is prepended to mail diverted to the test inbox server. The
/// field's value is the message's tenant.
pub const CAUGHT_TENANT_PREFIX: &str = "X-Postroad-Inbox: ";

/// How mail to an address is handled under the recipient restrictions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecipientDisposition {
    /// The mail is delivered normally.
    Open,
    /// The mail is redirected to this address.
    Redirected(Arc<str>),
    /// The mail is diverted to the test inbox server ([`crate::Catalog::catch_inbox_server`]).
    Caught,
    /// The mail is bounced.
    Bounce,
}

/// A RelayCluster's recipient restrictions.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecipientRestrictions {
    /// Allowed recipients. Empty allows all.
    pub only_to: Vec<AddressPattern>,
    /// The address that receives mail for recipients outside `only_to`.
    pub redirect_to: Option<Mailbox>,
    /// The test inbox server that receives mail for recipients outside `only_to`.
    pub catch: Option<Target>,
}
