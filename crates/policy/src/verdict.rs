//! What a stage decides.

use std::sync::Arc;

use mail::{Mailbox, Reply};

/// Tenant and class of mail that is nobody's but the relay's own.
const DEFAULT: &str = "default";

/// What a stage decides: accept, on these terms, or refuse or defer.
pub type Verdict<T = ()> = Result<T, Refusal>;

/// On whose account mail to a recipient is taken.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Admission {
    /// Who answers for the mail.
    pub tenant: Arc<str>,
    /// What delivery pools choose by.
    pub class: Arc<str>,
    /// The account or network whose mail it is; `None`: mail of anybody for an inbound domain. Only a principal's mail is signed.
    pub principal: Option<Arc<str>>,
    /// It is taken and stays in the queue for a person to look at, for this reason.
    pub hold: Option<Arc<str>>,
}

impl Default for Admission {
    fn default() -> Admission {
        Admission {
            tenant: DEFAULT.into(),
            class: DEFAULT.into(),
            principal: None,
            hold: None,
        }
    }
}

/// Why something is not taken: for good, or for now if the reply is one of 4yz.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// Codes and text for anybody.
    pub reply: Reply,
    /// The reason, for the log and for clients that we know.
    pub reason: String,
    /// The client has logged in or is in a declared network, so it may hear the reason.
    pub reveal_reason: bool,
}

impl Refusal {
    /// For anybody the reply alone.
    pub fn new(reply: Reply, reason: impl Into<String>) -> Refusal {
        Refusal {
            reply,
            reason: reason.into(),
            reveal_reason: false,
        }
    }

    /// The reply says it all.
    pub fn from_reply(reply: Reply) -> Refusal {
        let reason = reply.text.clone();
        Refusal::new(reply, reason)
    }

    /// For a client that may hear the reason.
    pub fn with_visible_reason(reply: Reply, reason: impl Into<String>) -> Refusal {
        Refusal {
            reveal_reason: true,
            ..Refusal::new(reply, reason)
        }
    }

    /// The message has as many recipients, or as many octets of addresses, as one can have.
    pub fn too_many_recipients() -> Refusal {
        Refusal::from_reply(Reply::too_many_recipients())
    }

    /// What the client hears: why, where it may know.
    pub fn reply(&self) -> Reply {
        match self.reveal_reason {
            true => self.reply.clone().with_text(self.reason.clone()),
            false => self.reply.clone(),
        }
    }

    /// The same about one recipient.
    pub fn reply_for(&self, recipient: &Mailbox) -> Reply {
        let reply = self.reply();
        let text = format!("<{recipient}>: {}", reply.text);
        reply.with_text(text)
    }
}
