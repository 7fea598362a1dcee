//! Recipient restrictions that keep a test relay's mail from reaching real customers.

use std::sync::Arc;

use message::Mailbox;

use crate::addresses::AddressPattern;
use crate::decode::DecodeError;
use crate::document::ClusterBody;
use crate::target::{Target, decode_target};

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
pub struct RecipientRestrictions {
    /// Allowed recipients. Empty allows all.
    pub only_to: Vec<AddressPattern>,
    /// The address that receives mail for recipients outside `only_to`.
    pub redirect_to: Option<Mailbox>,
    /// The test inbox server that receives mail for recipients outside `only_to`.
    pub catch: Option<Target>,
}

impl RecipientRestrictions {
    pub(crate) fn from_body(body: &ClusterBody) -> Result<RecipientRestrictions, DecodeError> {
        let catch = body.catch.as_ref().map(|target| decode_target(target, ""));
        Ok(RecipientRestrictions {
            only_to: (body.declared_only_to().iter())
                .map(|text| AddressPattern::parse(text))
                .collect::<Result<_, _>>()?,
            catch: catch.transpose()?,
            redirect_to: match body.redirect_to.as_str() {
                "" => None,
                to => Some(
                    Mailbox::parse(to, true).map_err(|error| DecodeError::RedirectTo {
                        address: to.into(),
                        error,
                    })?,
                ),
            },
        })
    }
}
