//! The combined authentication results of one message.

use crate::Outcome;
use crate::arc::ArcResult;
use crate::dkim::DkimResult;
use crate::dmarc::{DmarcResult, Policy};
use crate::iprev::IprevResult;
use crate::spf::SpfResult;

/// The reverse DNS, SPF, DKIM, ARC and DMARC results of one message, produced by a
/// [`Verification`](crate::Verification).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthResults {
    /// The reverse DNS check of the client.
    pub iprev: IprevResult,
    /// SPF for the name in HELO or EHLO.
    pub helo: SpfResult,
    /// SPF for MAIL FROM; `None` for the null sender.
    pub mail_from: Option<SpfResult>,
    /// One result per DKIM signature, in header order. Signatures beyond the per-message limit
    /// share one final result.
    pub dkim: Vec<DkimResult>,
    /// The ARC chain. It does not affect DMARC.
    pub arc: ArcResult,
    /// One result per From domain, plus one if From is invalid. Sorted worst first, and never
    /// empty. Passes are omitted unless all domains pass.
    pub dmarc: Vec<DmarcResult>,
}

impl AuthResults {
    /// Returns the SPF result that DMARC uses: that of MAIL FROM, or of HELO for the null sender
    /// (RFC 7208 section 2.4).
    pub fn spf(&self) -> &SpfResult {
        self.mail_from.as_ref().unwrap_or(&self.helo)
    }

    /// Returns the best outcome among the message's DKIM signatures.
    pub fn best_dkim_outcome(&self) -> Outcome {
        let outcomes = self.dkim.iter().map(|dkim| dkim.outcome);
        let best = outcomes.min_by_key(|outcome| match outcome {
            Outcome::Pass => 0,
            Outcome::TempError => 1,
            Outcome::Fail => 2,
            _ => 3,
        });
        best.unwrap_or(Outcome::None)
    }

    /// Returns the worst DMARC result among the message's From domains.
    pub fn dmarc(&self) -> &DmarcResult {
        &self.dmarc[0]
    }

    /// Returns the strictest DMARC disposition among the From domains.
    pub fn disposition(&self) -> Policy {
        self.dmarc().disposition
    }

    /// Returns the SMTP reply text (one line of ASCII) if the DMARC disposition is to reject the
    /// message.
    pub fn rejection_text(&self) -> Option<String> {
        let dmarc = self.dmarc();
        (dmarc.disposition == Policy::Reject).then(|| match &dmarc.domain {
            Some(domain) => format!(
                "Rejected by the DMARC policy of {domain} (p=reject): the message did not pass \
                 SPF or DKIM for that domain"
            ),
            None => format!(
                "DMARC cannot be evaluated: {}",
                dmarc.reason.as_deref().unwrap_or_default()
            ),
        })
    }
}
