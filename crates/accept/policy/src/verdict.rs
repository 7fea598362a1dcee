//! The result types of policy checks.

use std::sync::Arc;

use message::{Mailbox, Reply};
use resource::NetworkPrincipal;

/// Tenant and class for the relay's own mail.
const DEFAULT_TENANT_AND_CLASS: &str = "default";

/// The result of a policy check: accept with `T`, or reject or defer.
pub type PolicyResult<T = ()> = Result<T, Refusal>;

/// The tenant, class and principal under which a recipient is accepted.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RecipientAdmission {
    /// The tenant responsible for the mail.
    pub tenant: Arc<str>,
    /// The mail class, which delivery pools select by.
    pub class: Arc<str>,
    /// The account or network that submitted the mail, or `None` for anonymous inbound mail. Only
    /// mail with a principal is signed.
    pub principal: Option<Arc<str>>,
    /// If set, the reason for holding the mail in the queue for manual review.
    pub hold: Option<Arc<str>>,
}

impl Default for RecipientAdmission {
    fn default() -> RecipientAdmission {
        RecipientAdmission {
            tenant: DEFAULT_TENANT_AND_CLASS.into(),
            class: DEFAULT_TENANT_AND_CLASS.into(),
            principal: None,
            hold: None,
        }
    }
}

impl From<&NetworkPrincipal> for RecipientAdmission {
    fn from(principal: &NetworkPrincipal) -> RecipientAdmission {
        RecipientAdmission {
            tenant: principal.tenant.clone(),
            class: principal.class.clone(),
            principal: Some(principal.name.clone()),
            hold: None,
        }
    }
}

/// A policy rejection: permanent, or temporary if the reply is 4xx.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The generic reply, safe to send to any client.
    pub reply: Reply,
    /// The detailed reason, for the log and for trusted clients.
    pub reason: String,
    /// The client is logged in or in a permitted network, so it may see the reason.
    pub reveal_reason: bool,
}

impl Refusal {
    /// Creates a rejection whose reason is only logged.
    pub fn new(reply: Reply, reason: impl Into<String>) -> Refusal {
        Refusal {
            reply,
            reason: reason.into(),
            reveal_reason: false,
        }
    }

    /// Creates a rejection whose reason is the reply's text.
    pub fn from_reply(reply: Reply) -> Refusal {
        let reason = reply.text.clone();
        Refusal::new(reply, reason)
    }

    /// Creates a rejection whose reason is also sent to the client.
    pub fn with_visible_reason(reply: Reply, reason: impl Into<String>) -> Refusal {
        Refusal {
            reveal_reason: true,
            ..Refusal::new(reply, reason)
        }
    }

    /// Creates the rejection for too many recipients, or too many bytes of addresses.
    pub fn too_many_recipients() -> Refusal {
        Refusal::from_reply(Reply::too_many_recipients())
    }

    /// Returns the reply for the client, with the reason if the client may see it.
    pub fn reply(&self) -> Reply {
        if self.reveal_reason {
            self.reply.clone().with_detail(&self.reason)
        } else {
            self.reply.clone()
        }
    }

    /// Returns the reply for the client, with the text prefixed by the recipient's address.
    /// Includes the reason if the client may see it.
    pub fn reply_for_recipient(&self, recipient: &Mailbox) -> Reply {
        let reply = self.reply();
        let text = format!("<{recipient}>: {}", reply.text);
        reply.with_text(text)
    }
}
