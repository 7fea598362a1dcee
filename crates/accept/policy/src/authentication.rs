//! DMARC enforcement (RFC 9989). Mail is rejected only if the author's domain and all recipients
//! ask for it.

use message::{Mailbox, Reply};
use resource::{Catalog, Verification};

use crate::{PolicyResult, Refusal, admit_feedback_recipient};

/// The combined DMARC verification modes (off, report or enforce) of a message's recipients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecipientDmarcModes {
    /// At least one recipient's domain has SPF, DKIM and DMARC verification enabled.
    needs_verification: bool,
    /// Whether all inbound recipients enforce DMARC. `None` if there are none.
    enforces_dmarc: Option<bool>,
    /// The domain of an archive has verification enabled.
    archive_needs_verification: bool,
}

impl RecipientDmarcModes {
    /// Adds an accepted recipient. Its mode comes from its domain's RelayDomain, or else the
    /// nearest wildcard.
    ///
    /// Recipients outside inbound domains do not affect enforcement, or a forger could bypass it by
    /// adding the postmaster. Neither do feedback addresses, which anyone can invent and which are
    /// verified by the signature in the address.
    pub fn add_recipient(&mut self, catalog: &Catalog, recipient: &Mailbox) {
        if admit_feedback_recipient(catalog, recipient).is_some() {
            return;
        }
        let inbound = catalog.inbound_settings_for(recipient.destination().as_str());
        let mode = inbound.map(|inbound| inbound.verification);
        self.needs_verification |= mode != Some(Verification::Off);
        if let Some(mode) = mode {
            self.enforces_dmarc =
                Some(mode == Verification::Enforce && self.enforces_dmarc != Some(false));
        }
    }

    /// Adds a recipient from the modes of its own domain and of the inbound domains that its
    /// aliases lead to. It enforces DMARC if either does, so that an alias is no way around that.
    pub fn add_alias(&mut self, own: RecipientDmarcModes, targets: RecipientDmarcModes) {
        self.needs_verification |= own.needs_verification || targets.needs_verification;
        if let Some(enforces) = own.enforces_dmarc.max(targets.enforces_dmarc) {
            self.enforces_dmarc = Some(enforces && self.enforces_dmarc != Some(false));
        }
    }

    /// Adds the modes of an archive's domain. The results then concern only the archive's copy.
    pub fn add_archive(&mut self, archive: RecipientDmarcModes) {
        self.archive_needs_verification |= archive.needs_verification;
    }

    /// Returns true if the message should be verified.
    pub fn needs_verification(self) -> bool {
        self.needs_verification || self.archive_needs_verification
    }

    /// Returns true if the message is verified only because an archive's domain asks for it.
    pub fn is_only_for_archive(self) -> bool {
        self.archive_needs_verification && !self.needs_verification
    }

    /// Returns true if there is an inbound recipient and all inbound recipients enforce DMARC.
    pub fn enforces_dmarc(self) -> bool {
        self.enforces_dmarc == Some(true)
    }
}

/// The DMARC disposition of a message, after applying `sp`, `np`, `t` and `pct` (RFC 9989 section
/// 5.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DmarcDisposition<'a> {
    /// No action: DMARC passes, there is no usable policy, or the policy is `none`.
    None,
    /// DMARC could not be evaluated, because a name server did not answer.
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
pub fn check_dmarc(modes: RecipientDmarcModes, disposition: DmarcDisposition<'_>) -> PolicyResult {
    let (DmarcDisposition::Reject { domain }, true) = (disposition, modes.enforces_dmarc()) else {
        return Ok(());
    };
    let detail = format!("neither SPF nor DKIM passed for {domain} (p=reject)");
    Err(Refusal::from_reply(
        Reply::dmarc_rejected().with_detail(detail),
    ))
}
