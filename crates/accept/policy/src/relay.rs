//! The relay decision for one RCPT command.

use std::sync::Arc;

use message::{Destination, Mailbox, Reply};
use resource::{Catalog, RecipientValidation, Target};

use crate::{ClientContext, PolicyResult, RecipientAdmission, Refusal, account};

/// The inputs to the decision on one RCPT command.
#[derive(Clone, Copy, Debug)]
pub struct RecipientCheckInput<'a> {
    /// The domain of MAIL FROM, as a lower-case A-label or an address literal with its brackets.
    /// `None` for the null sender.
    pub sender: Option<&'a str>,
    /// The recipient's domain or address literal.
    pub destination: &'a Destination,
    /// The destination is that of the relay's configured postmaster.
    pub postmaster: bool,
    /// The tenant and class assigned to the first recipient. Set only if the queue format allows
    /// just one tenant and class per message.
    pub first_admission: Option<&'a RecipientAdmission>,
}

/// The account or permitted network responsible for a client's mail.
struct ResponsibleSender<'a> {
    tenant: &'a Arc<str>,
    class: &'a Arc<str>,
    name: &'a Arc<str>,
}

impl ResponsibleSender<'_> {
    fn admission(self) -> RecipientAdmission {
        RecipientAdmission {
            tenant: self.tenant.clone(),
            class: self.class.clone(),
            principal: Some(self.name.clone()),
            hold: None,
        }
    }
}

/// Decides whether a recipient is accepted, and for which tenant.
///
/// The first match applies: (1) the recipient's domain is inbound, or the address is our
/// postmaster's, which anyone must be able to reach (RFC 5321 section 4.5.1); (2) the client is
/// logged in and passed [`crate::check_sender`]; (3) the client is not logged in but its network may send
/// from the MAIL FROM domain, or from any domain for the null sender; (4) 550 5.7.1.
///
/// # Errors
/// All errors are policy rejections: 550 5.7.1 if relaying is denied. With an older stored format,
/// 452 4.5.3 for a recipient of another tenant or class (RFC 5321 section 4.5.3.1.10 tells the
/// client to resend; some do not).
pub fn authorize_recipient(
    catalog: &Catalog,
    client: &ClientContext,
    recipient: RecipientCheckInput<'_>,
) -> PolicyResult<RecipientAdmission> {
    let owner = find_responsible_sender(catalog, client, recipient.sender)?;
    let admission = match catalog.inbound_settings_for(recipient.destination.as_str()) {
        Some(inbound) => RecipientAdmission {
            tenant: inbound.tenant.clone(),
            class: inbound.class.clone(),
            principal: owner
                .filter(|owner| *owner.tenant == inbound.tenant)
                .map(|owner| owner.name.clone()),
            hold: None,
        },
        None if recipient.postmaster => RecipientAdmission::default(),
        None => match owner {
            Some(owner) => owner.admission(),
            None => return Err(relay_denied_refusal(catalog, client, recipient.sender)),
        },
    };
    match recipient.first_admission {
        Some(first) if first.tenant != admission.tenant || first.class != admission.class => {
            Err(Refusal::new(
                Reply::other_tenant(),
                format!(
                    "the recipient's tenant/traffic class ({}/{}) differs from the first recipient's ({}/{}); the client must send to this recipient in a separate transaction",
                    admission.tenant, admission.class, first.tenant, first.class
                ),
            ))
        }
        // Reuse the first recipient's tenant, class and principal for the whole transaction,
        // including in the log.
        Some(first) => Ok(first.clone()),
        None => Ok(admission),
    }
}

fn find_responsible_sender<'a>(
    catalog: &'a Catalog,
    client: &ClientContext,
    sender: Option<&str>,
) -> PolicyResult<Option<ResponsibleSender<'a>>> {
    if let Some(account) = account::revalidate_session_account(catalog, client)? {
        return Ok(Some(ResponsibleSender {
            tenant: &account.tenant,
            class: &account.class,
            name: &account.name,
        }));
    }
    let own = client.address;
    let principal = own.and_then(|own| catalog.outbound_principal(own, sender));
    Ok(principal.map(|principal| ResponsibleSender {
        tenant: &principal.tenant,
        class: &principal.class,
        name: &principal.name,
    }))
}

/// Returns the tenant, class and principal that let the client send to any recipient from the
/// domain `sender` (`None` for the null sender), if there are any.
///
/// # Errors
/// 421 4.7.0 if the account has changed since the login.
pub fn submitter_admission(
    catalog: &Catalog,
    client: &ClientContext,
    sender: Option<&str>,
) -> PolicyResult<Option<RecipientAdmission>> {
    Ok(find_responsible_sender(catalog, client, sender)?.map(ResponsibleSender::admission))
}

/// Returns true if the client may send to any recipient from the domain `sender` (`None` for the
/// null sender).
pub fn may_relay(catalog: &Catalog, client: &ClientContext, sender: Option<&str>) -> bool {
    find_responsible_sender(catalog, client, sender).is_ok_and(|owner| owner.is_some())
}

/// Rejects source-routed recipients such as `bob%else.example@ours`, `else.example!bob@ours` and
/// `"bob@else.example"@ours`, unless the tenant itself submitted the mail. The domain's mail server
/// may trust this relay and forward such mail anywhere.
///
/// # Errors
/// 550 5.7.1.
pub fn check_source_routing(recipient: &Mailbox, admission: &RecipientAdmission) -> PolicyResult {
    if admission.principal.is_none() && recipient.local_part().contains(['%', '!', '@']) {
        return Err(Refusal::from_reply(Reply::routed_recipient()));
    }
    Ok(())
}

/// Checks that a recipient in an inbound domain exists. Returns the servers to query if the domain
/// uses call-forward verification.
///
/// # Errors
/// 550 5.1.1.
pub fn check_recipient_or_get_targets(
    catalog: &Catalog,
    recipient: &Mailbox,
) -> PolicyResult<Option<Arc<[Target]>>> {
    let Some(inbound) = catalog.inbound_settings_for(recipient.destination().as_str()) else {
        return Ok(None);
    };
    if !inbound.recipients.accepts(recipient) {
        let reason = "it is not in `inbound.recipients` of its RelayDomain";
        return Err(Refusal::new(Reply::unknown_recipient(), reason));
    }
    // Skip the call-forward check for the postmaster, who must always be reachable (RFC 5321
    // section 4.5.1).
    let is_postmaster = recipient.local_part().eq_ignore_ascii_case("postmaster");
    let uses_call_forward =
        inbound.recipients == RecipientValidation::CallForward && !is_postmaster;
    Ok(uses_call_forward.then(|| inbound.targets.clone()))
}

/// Builds the rejection for a client that may not relay. Only allowed networks learn the reason.
fn relay_denied_refusal(
    catalog: &Catalog,
    client: &ClientContext,
    sender: Option<&str>,
) -> Refusal {
    let reason = match (client.address, sender) {
        (None, _) => {
            "the client's address is unknown, so it cannot match the allowed networks of any \
             RelayDomain"
                .into()
        }
        (Some(client), Some(sender)) => {
            format!("no RelayDomain allows client {client} to send mail from @{sender}")
        }
        (Some(client), None) => format!("no RelayDomain allows client {client} to send mail"),
    };
    match client.address {
        Some(address) if catalog.is_permitted_network(address) => {
            Refusal::with_visible_reason(Reply::sender_domain_denied(), reason)
        }
        _ => Refusal::new(Reply::relay_denied(), reason),
    }
}
