//! Decides which tenant a client or a null-sender message belongs to.

use std::net::IpAddr;

use message::Mailbox;
use message::author::AuthorAddresses;
use resource::{Catalog, MATCH_ALL_WILDCARD, NetworkPrincipal};

use crate::{ClientContext, RecipientAdmission};

/// Returns true if a client sending from the domain `sender` does not belong to `tenant`, even if
/// another tenant lets it relay.
pub fn is_external_to(
    catalog: &Catalog,
    client: &ClientContext,
    sender: Option<&str>,
    tenant: &str,
) -> bool {
    if let Some(account) = &client.account {
        return *account.tenant != *tenant;
    }
    let Some(address) = client.address else {
        return true;
    };
    match sender.and_then(|domain| catalog.outbound_principal(address, Some(domain))) {
        Some(principal) => *principal.tenant != *tenant,
        None => !catalog.is_tenant_network(tenant, address),
    }
}

/// Returns true if, for every From address, the owner of its domain lets this client send as that
/// address.
///
/// This replaces DMARC for mail between tenants, which has neither a DKIM signature nor a public
/// source address yet. A wildcard permission to send from every domain does not count.
pub fn is_authorized_for_authors(
    catalog: &Catalog,
    client: &ClientContext,
    authors: &AuthorAddresses,
) -> bool {
    authors.from.iter().all(|author| {
        let domain = author.destination();
        let domain = domain.as_str();
        let is_permitted = match (&client.account, client.address) {
            (Some(account), _) => account.may_send_as(author),
            (None, Some(address)) => {
                // Also accept a subdomain of a permitted domain that has the same owner, because
                // bounces often come from a host's own name.
                let is_owner = |sender: &NetworkPrincipal| {
                    catalog.tenant_owning_domain(domain) == Some(&*sender.tenant)
                };
                catalog.outbound_principal(address, Some(domain)).is_some()
                    || principal_for_domain_or_parent(catalog, address, domain)
                        .is_some_and(is_owner)
            }
            (None, None) => false,
        };
        is_permitted && catalog.declared_outbound_domain(domain) != Some(MATCH_ALL_WILDCARD)
    })
}

/// Returns the principal (a network that a tenant permits to send for a domain) responsible for
/// null-sender mail from a client that is not logged in.
///
/// Tenants may share a network, so the From domain decides, or its nearest parent, since bounces
/// come from `MAILER-DAEMON@host.shop.example`. Otherwise the most specific network decides.
pub fn null_sender_principal<'a>(
    catalog: &'a Catalog,
    client: &ClientContext,
    authors: Option<&AuthorAddresses>,
) -> Option<&'a NetworkPrincipal> {
    let address = client.address?;
    let author = authors.and_then(|authors| authors.from.first());
    let domain = author.map(Mailbox::destination);
    domain
        .and_then(|domain| principal_for_domain_or_parent(catalog, address, domain.as_str()))
        .or_else(|| catalog.outbound_principal(address, None))
}

/// Returns the principal (a network that a tenant permits to send for a domain) that lets `address`
/// send from `domain` or from its nearest parent domain.
fn principal_for_domain_or_parent<'a>(
    catalog: &'a Catalog,
    address: IpAddr,
    domain: &str,
) -> Option<&'a NetworkPrincipal> {
    std::iter::successors(Some(domain), |domain| Some(domain.split_once('.')?.1))
        .filter(|domain| catalog.declared_outbound_domain(domain) != Some(MATCH_ALL_WILDCARD))
        .find_map(|domain| catalog.outbound_principal(address, Some(domain)))
}

/// Returns a recipient's updated tenant, class and principal once [`null_sender_principal`] has
/// determined the responsible `sender`. `first` is the admission made at RCPT.
pub fn reassign_to_principal(
    catalog: &Catalog,
    sender: &NetworkPrincipal,
    recipient: &Mailbox,
    first: &RecipientAdmission,
) -> RecipientAdmission {
    let mut admission = first.clone();
    if catalog
        .inbound_settings_for(recipient.destination().as_str())
        .is_some()
    {
        admission.principal = (first.tenant == sender.tenant).then(|| sender.name.clone());
    } else if first.principal.is_some() {
        admission.tenant = sender.tenant.clone();
        admission.class = sender.class.clone();
        admission.principal = Some(sender.name.clone());
    }
    admission
}
