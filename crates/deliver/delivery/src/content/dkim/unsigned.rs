//! Reports why a message is sent without an expected DKIM signature.

use std::fmt;

use crate::attempt::DeliveryItem;

/// Why a message was not signed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    /// The header is malformed, so no signature would verify.
    Header,
    /// The message does not have exactly one From field with addresses.
    NoAuthor,
    /// The addresses in From have different domains, and Sender does not choose one.
    SeveralAuthors,
    /// The tenant has no DKIM for the domain.
    OtherDomain,
    /// DKIM is configured for the domain, but no key is usable.
    NoKey,
}

impl Reason {
    /// Returns the `reason` label for the unsigned messages metric.
    fn label(self) -> &'static str {
        match self {
            Reason::Header => "header",
            Reason::NoAuthor => "no_author",
            Reason::SeveralAuthors => "several_authors",
            Reason::OtherDomain => "other_domain",
            Reason::NoKey => "no_key",
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Reason::Header => {
                "the header section has a malformed line, or too many headers with the same name"
            }
            Reason::NoAuthor => {
                "the message has no From header with an address, or has more than one From header"
            }
            Reason::SeveralAuthors => {
                "the From header has addresses in several domains; add a Sender header with \
                 one of them to select the signing domain"
            }
            Reason::OtherDomain => {
                "none of the tenant's RelayDomains configures DKIM for the domain in the From \
                 header"
            }
            Reason::NoKey => "the domain has no usable DKIM key",
        })
    }
}

/// Counts and logs an unsigned message, on the first attempt only. Unauthenticated mail and DSNs
/// are not reported.
pub(super) fn count_and_log_unsigned(work: &DeliveryItem, reason: Reason, domain: &str) {
    let message = work.handout.message.as_ref();
    let is_ours = message.is_some_and(|message| message.has_principal);
    if !is_ours || work.handout.attempts > 0 {
        return;
    }
    metrics::counter!("postroad_messages_unsigned_total", "reason" => reason.label()).increment(1);
    tracing::info!(
        id = %work.item.message,
        tenant = work.tenant(),
        domain,
        %reason,
        "the message leaves without a DKIM signature"
    );
}
