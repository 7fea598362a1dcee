//! Decides which inbound domain forwards a recipient's mail. Edge nodes rewrite the sender for that
//! domain, and delivery nodes seal with its key.

use crate::catalog::Catalog;
use crate::kind::{ForwardingSpec, RewriteSender, Verification};

/// The field with which an edge node marks forwarded mail whose client may send as its author, but
/// not for the forwarding tenant. Its value is the From domain, for which the mail is then signed.
/// It counts only as the first field of the head, which a client cannot write.
pub const AUTHORIZED_AUTHOR_FIELD: &str = "X-Postroad-Authorized-Author";
/// The field that follows [`AUTHORIZED_AUTHOR_FIELD`]. It has the [`tenant_digest`] of the tenant
/// that owned the domain at acceptance, so that a later owner's key does not sign the mail.
pub const AUTHORIZED_OWNER_FIELD: &str = "X-Postroad-Authorized-Owner";

/// Identifies a tenant in a header field without spelling out its name.
pub fn tenant_digest(tenant: &str) -> String {
    let digest = crate::document::sha256(tenant.as_bytes());
    digest[..16].iter().map(|it| format!("{it:02x}")).collect()
}

/// Why a domain that seals forwarded mail cannot do so.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SealObstacle {
    /// A seal vouches for verification results, and there are none.
    #[error(
        "forwarded mail gets no ARC seal because `inbound.verification` is Off; turn it on, or set \
         `inbound.forwarding.seal: false`"
    )]
    NotVerified,
    /// The domain has no key that can seal.
    #[error(
        "forwarded mail gets no ARC seal because the domain has no RSA DKIM key; add one in \
         `outbound.dkim`, or set `inbound.forwarding.seal: false`"
    )]
    NoKey,
}

impl Catalog {
    /// Returns the domain of `tenant` that forwards mail without a principal, and its settings. The
    /// mail was sent to the domain `addressed` and goes to `destination`, which differs if an alias
    /// applied. Mail for the servers of an inbound domain counts only under `Always`.
    pub fn forwarding_domain<'a>(
        &self,
        tenant: &str,
        addressed: &'a str,
        destination: &'a str,
    ) -> Option<(&'a str, ForwardingSpec)> {
        let own = self.inbound_settings_for(destination);
        let (domain, inbound) = match own {
            Some(inbound) => (destination, inbound),
            None => (addressed, self.inbound_settings_for(addressed)?),
        };
        let settings = inbound.forwarding.filter(|_| *inbound.tenant == *tenant)?;
        let is_forwarded = own.is_none() || settings.rewrite_sender == RewriteSender::Always;
        is_forwarded.then_some((domain, settings))
    }

    /// Returns why mail that `domain` (lowercase A-labels) forwards will lack the seal that its
    /// settings ask for. The catalog does not know the algorithms of the keys.
    pub fn seal_obstacle(&self, domain: &str) -> Option<SealObstacle> {
        let inbound = self.inbound_settings_for(domain)?;
        inbound.forwarding.filter(|settings| settings.seal)?;
        if inbound.verification == Verification::Off {
            return Some(SealObstacle::NotVerified);
        }
        let declared = self.declared_outbound_domain(domain);
        let mut signed = self.dkim_settings().iter();
        let has_key =
            signed.any(|dkim| Some(&*dkim.domain) == declared && dkim.tenant == inbound.tenant);
        (!has_key).then_some(SealObstacle::NoKey)
    }
}
