//! DMARC enforcement (RFC 9989). Mail is rejected only if the author's domain and all recipients
//! ask for it.

use message::{Mailbox, Reply};
use resource::{Catalog, Verification};

use crate::{Refusal, Verdict, feedback_admission};

/// The combined DMARC verification modes (off, report or enforce) of a message's recipients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VerificationModes {
    /// At least one recipient wants verification.
    verifies: bool,
    /// Whether all inbound recipients enforce DMARC. `None` if there are none.
    enforces: Option<bool>,
}

impl VerificationModes {
    /// Adds an accepted recipient. Its mode comes from its domain's RelayDomain, or else the
    /// nearest wildcard.
    ///
    /// Recipients outside inbound domains do not affect enforcement, or a forger could bypass it by
    /// adding the postmaster. Neither do feedback addresses, which anyone can invent and which are
    /// verified by the signature in the address.
    pub fn add(&mut self, catalog: &Catalog, recipient: &Mailbox) {
        if feedback_admission(catalog, recipient).is_some() {
            return;
        }
        let inbound = catalog.inbound(recipient.destination().as_str());
        let mode = inbound.map(|inbound| inbound.verification);
        self.verifies |= mode != Some(Verification::Off);
        if let Some(mode) = mode {
            self.enforces = Some(mode == Verification::Enforce && self.enforces != Some(false));
        }
    }

    /// Returns true if the message should be verified.
    pub fn verifies(self) -> bool {
        self.verifies
    }

    /// Returns true if there is an inbound recipient and all inbound recipients enforce DMARC.
    pub fn enforces(self) -> bool {
        self.enforces == Some(true)
    }
}

/// The DMARC disposition of a message, after applying `sp`, `np`, `t` and `pct` (RFC 9989 section
/// 5.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disposition<'a> {
    /// No action: DMARC passes, there is no usable policy, or the policy is `none`.
    None,
    /// A name server did not answer.
    TempError,
    /// DMARC fails and the message should be treated as suspicious.
    Quarantine,
    /// DMARC fails and the message should be rejected.
    Reject {
        /// The domain of the From address, in ASCII (IDNA A-labels).
        domain: &'a str,
    },
}

/// Applies the DMARC disposition at the end of the content. Accepted mail carries the result in
/// `Authentication-Results`.
///
/// SMTP has one reply for all recipients. If their modes differ, the message is accepted for all,
/// because a later bounce would probably go to a forged address.
///
/// # Errors
/// 550 5.7.1 (RFC 9989 section 7.2).
pub fn check_dmarc(modes: VerificationModes, disposition: Disposition<'_>) -> Verdict {
    let (Disposition::Reject { domain }, true) = (disposition, modes.enforces()) else {
        return Ok(());
    };
    let text = format!(
        "refused by the DMARC policy of {domain}, which is reject: neither SPF nor DKIM passes for that domain"
    );
    Err(Refusal::from_reply(Reply::dmarc_rejected().with_text(text)))
}
