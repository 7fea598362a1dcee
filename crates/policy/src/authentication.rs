//! Whether mail is refused because it fails DMARC (RFC 9989): only where the author's domain and all recipients want that.

use mail::{Mailbox, Reply};
use resource::{Catalog, Verification};

use crate::{Refusal, Verdict, feedback};

/// What the recipients of one message say of verification, together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VerificationModes {
    /// Somebody wants the results.
    verifies: bool,
    /// All inbound recipients enforce; `None`: there is none.
    enforces: Option<bool>,
}

impl VerificationModes {
    /// Counts a recipient that was accepted. Its mode is that of the RelayDomain that takes its mail: its domain's own, else the nearest
    /// wildcard.
    ///
    /// A recipient of no inbound domain has no say in a refusal, or every forger would name the postmaster too. Nor has a feedback
    /// address, which anybody can make up, and whose mail is verified by the signature in the address.
    pub fn add(&mut self, catalog: &Catalog, recipient: &Mailbox) {
        if feedback(catalog, recipient).is_some() {
            return;
        }
        let inbound = catalog.inbound(recipient.destination().as_str());
        let mode = inbound.map(|inbound| inbound.verification);
        self.verifies |= mode != Some(Verification::Off);
        if let Some(mode) = mode {
            self.enforces = Some(mode == Verification::Enforce && self.enforces != Some(false));
        }
    }

    /// The message is to be verified.
    pub fn verifies(self) -> bool {
        self.verifies
    }

    /// There is an inbound recipient, and all of them enforce.
    pub fn enforces(self) -> bool {
        self.enforces == Some(true)
    }
}

/// What DMARC asks for a message, after `sp`, `np`, `t` and `pct` (RFC 9989 section 5.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disposition<'a> {
    /// Nothing: it passes, or there is no usable policy, or the policy is `none`.
    None,
    /// A name server did not answer.
    TempError,
    /// It fails, and is to be treated as suspicious.
    Quarantine,
    /// It fails, and is to be refused.
    Reject {
        /// The domain of From, as A-labels.
        domain: &'a str,
    },
}

/// End of content: the verdict on a message that was verified. What is accepted is marked by its Authentication-Results.
///
/// SMTP has one reply for all recipients. Where their modes differ the message is accepted for all: to return it later for some would send
/// a report to an address that is probably forged.
///
/// # Errors
/// 550 5.7.1 (RFC 9989 section 7.2).
pub fn authentication(modes: VerificationModes, disposition: Disposition<'_>) -> Verdict {
    let (Disposition::Reject { domain }, true) = (disposition, modes.enforces()) else {
        return Ok(());
    };
    let text = format!(
        "refused by the DMARC policy of {domain}, which is reject: neither SPF nor DKIM passes for that domain"
    );
    Err(Refusal::from_reply(Reply::dmarc_rejected().with_text(text)))
}
