//! Decides which mail gets an SRS address as its sender, and which recipients are SRS addresses.

use message::{Mailbox, ReversePath};
use resource::{Catalog, RewriteSender};

use crate::QueuedRecipient;
use crate::srs::{SrsError, SrsKey, has_srs_form};

/// Returns the domain of the SRS address that replaces `sender` for this recipient, or `None` if
/// the sender stays.
pub fn srs_domain(
    catalog: &Catalog,
    sender: &ReversePath,
    recipient: &QueuedRecipient,
) -> Option<String> {
    let admission = &recipient.admission;
    let sender = sender.mailbox().filter(|_| admission.principal.is_none())?;
    let destination = recipient.mailbox.destination();
    let addressed = recipient.forwarded_by.as_ref().unwrap_or(&destination);
    let (domain, settings) =
        catalog.forwarding_domain(&admission.tenant, addressed.as_str(), destination.as_str())?;
    // The SPF records of these domains allow the relay already.
    let sender = sender.destination();
    let is_own = sender.as_str() == domain
        || catalog.declared_outbound_domain(sender.as_str()).is_some()
            && catalog.tenant_owning_domain(sender.as_str()) == Some(&*admission.tenant);
    (settings.rewrite_sender != RewriteSender::Never && !is_own).then(|| domain.to_owned())
}

/// Returns true if `recipient` has the form of an SRS address, in a domain that issues them.
pub fn is_srs_recipient(catalog: &Catalog, recipient: &Mailbox) -> bool {
    issuing_tenant(catalog, recipient).is_some()
}

/// Returns the address to which mail for the SRS address `recipient` goes.
///
/// # Errors
/// The address is forged or has expired.
pub fn resolve_srs_recipient(
    catalog: &Catalog,
    key: &SrsKey,
    recipient: &Mailbox,
    unix_seconds: u64,
) -> Result<Mailbox, SrsError> {
    let mut address = recipient.clone();
    // The first forwarder may have been this relay too. Each step shortens the address.
    while let Some(tenant) = issuing_tenant(catalog, &address) {
        address = key.decode(tenant, &address, unix_seconds)?;
    }
    Ok(address)
}

fn issuing_tenant<'a>(catalog: &'a Catalog, address: &Mailbox) -> Option<&'a str> {
    if !has_srs_form(address) {
        return None;
    }
    let inbound = catalog.inbound_settings_for(address.destination().as_str())?;
    (inbound.forwarding?.rewrite_sender != RewriteSender::Never).then_some(&*inbound.tenant)
}
