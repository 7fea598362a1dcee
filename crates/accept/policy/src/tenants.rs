//! Decides which tenant a client or a null-sender message belongs to.

use std::net::IpAddr;

use message::Mailbox;
use message::author::Authors;
use resource::{Catalog, EVERY_DOMAIN, Principal};

use crate::{Admission, Client};

/// Returns true if a client sending from the domain `sender` does not belong to `tenant`, even if
/// another tenant lets it relay.
pub fn is_external_to(
    catalog: &Catalog,
    client: &Client,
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
pub fn is_authorized_for_authors(catalog: &Catalog, client: &Client, authors: &Authors) -> bool {
    authors.from.iter().all(|author| {
        let domain = author.destination();
        let domain = domain.as_str();
        let is_permitted = match (&client.account, client.address) {
            (Some(account), _) => account.may_send_as(author),
            (None, Some(address)) => {
                // Also accept a subdomain of a permitted domain that has the same owner, because
                // bounces often come from a host's own name.
                let is_owner =
                    |sender: &Principal| catalog.owner_of(domain) == Some(&*sender.tenant);
                catalog.outbound_principal(address, Some(domain)).is_some()
                    || nearest_sender(catalog, address, domain).is_some_and(is_owner)
            }
            (None, None) => false,
        };
        is_permitted && catalog.outbound_declaration(domain) != Some(EVERY_DOMAIN)
    })
}

/// Returns the principal responsible for null-sender mail from a client that is not logged in.
///
/// Tenants may share a network, so the From domain decides, or its nearest parent, since bounces
/// come from `MAILER-DAEMON@host.shop.example`. Otherwise the most specific network decides.
pub fn null_sender_principal<'a>(
    catalog: &'a Catalog,
    client: &Client,
    authors: Option<&Authors>,
) -> Option<&'a Principal> {
    let address = client.address?;
    let author = authors.and_then(|authors| authors.from.first());
    let domain = author.map(Mailbox::destination);
    domain
        .and_then(|domain| nearest_sender(catalog, address, domain.as_str()))
        .or_else(|| catalog.outbound_principal(address, None))
}

/// Returns the principal that lets `address` send from `domain` or its nearest parent domain.
fn nearest_sender<'a>(
    catalog: &'a Catalog,
    address: IpAddr,
    domain: &str,
) -> Option<&'a Principal> {
    std::iter::successors(Some(domain), |domain| Some(domain.split_once('.')?.1))
        .filter(|domain| catalog.outbound_declaration(domain) != Some(EVERY_DOMAIN))
        .find_map(|domain| catalog.outbound_principal(address, Some(domain)))
}

/// Returns a recipient's updated tenant, class and principal once [`null_sender_principal`] has
/// determined the responsible `sender`. `first` is the admission made at RCPT.
pub fn reassign_admission(
    catalog: &Catalog,
    sender: &Principal,
    recipient: &Mailbox,
    first: &Admission,
) -> Admission {
    let mut admission = first.clone();
    if catalog.inbound(recipient.destination().as_str()).is_some() {
        admission.principal = (first.tenant == sender.tenant).then(|| sender.name.clone());
    } else if first.principal.is_some() {
        admission.tenant = sender.tenant.clone();
        admission.class = sender.class.clone();
        admission.principal = Some(sender.name.clone());
    }
    admission
}
