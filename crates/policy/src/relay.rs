//! Who may relay what: the decision of one RCPT.

use std::sync::Arc;

use mail::{Destination, Mailbox, Reply};
use resource::{Catalog, Recipients, Target};

use crate::{Admission, Client, Refusal, Verdict, account};

/// One RCPT, with what the transaction knows so far.
#[derive(Clone, Copy, Debug)]
pub struct Recipient<'a> {
    /// The domain of MAIL FROM (lower-case A-label, or a literal with its brackets); `None`: the null path.
    pub sender: Option<&'a str>,
    /// Where the recipient's mail goes.
    pub destination: &'a Destination,
    /// That is where our own postmaster's mail goes.
    pub postmaster: bool,
    /// What an earlier RCPT of this transaction set, while the queue keeps one tenant and class a message.
    pub admitted: Option<&'a Admission>,
}

/// Who answers for what a client sends: its account, or the network that may send from the sender's domain.
struct Owner<'a> {
    tenant: &'a Arc<str>,
    class: &'a Arc<str>,
    name: &'a Arc<str>,
}

/// RCPT: whether mail to a recipient is taken, and on whose account.
///
/// First match: (1) the recipient's domain is inbound, or its address was declared for our postmaster, who must be reachable
/// by anybody (RFC 5321 section 4.5.1); (2) the client has logged in, and [`crate::sender`] let it send; (3) without a login, it is in a
/// network that may send from the domain of MAIL FROM, or from any if that is null; (4) 550 5.7.1.
///
/// # Errors
/// Every refusal is policy, none is an error of ours: 550 5.7.1 for mail that is nobody's. While a new stored format is not in force,
/// 452 4.5.3 for a recipient of another tenant or class (RFC 5321 section 4.5.3.1.10 makes the client send it again; some do not).
pub fn recipient(
    catalog: &Catalog,
    client: &Client,
    recipient: Recipient<'_>,
) -> Verdict<Admission> {
    let owner = owner(catalog, client, recipient.sender)?;
    let admission = match catalog.inbound(recipient.destination.as_str()) {
        Some(inbound) => Admission {
            tenant: inbound.tenant.clone(),
            class: inbound.class.clone(),
            principal: owner
                .filter(|owner| *owner.tenant == inbound.tenant)
                .map(|owner| owner.name.clone()),
            hold: None,
        },
        None if recipient.postmaster => Admission::default(),
        None => match owner {
            Some(owner) => Admission {
                tenant: owner.tenant.clone(),
                class: owner.class.clone(),
                principal: Some(owner.name.clone()),
                hold: None,
            },
            None => return Err(denied(catalog, client, recipient.sender)),
        },
    };
    match recipient.admitted {
        Some(first) if first.tenant != admission.tenant || first.class != admission.class => {
            Err(Refusal::new(
                Reply::other_tenant(),
                format!(
                    "its mail is {}/{}, and that of the first recipient {}/{}: the client sends it again in a transaction of its own",
                    admission.tenant, admission.class, first.tenant, first.class
                ),
            ))
        }
        // The first RCPT speaks for the transaction, also in the log.
        Some(first) => Ok(first.clone()),
        None => Ok(admission),
    }
}

fn owner<'a>(
    catalog: &'a Catalog,
    client: &Client,
    sender: Option<&str>,
) -> Verdict<Option<Owner<'a>>> {
    if let Some(account) = account::current_account(catalog, client)? {
        return Ok(Some(Owner {
            tenant: &account.tenant,
            class: &account.class,
            name: &account.name,
        }));
    }
    let own = client.address;
    let principal = own.and_then(|own| catalog.outbound_for(own, sender));
    Ok(principal.map(|principal| Owner {
        tenant: &principal.tenant,
        class: &principal.class,
        name: &principal.name,
    }))
}

/// Whether the client may send from this domain, or with the null sender, to anybody.
pub fn may_relay(catalog: &Catalog, client: &Client, sender: Option<&str>) -> bool {
    owner(catalog, client, sender).is_ok_and(|owner| owner.is_some())
}

/// Refuses `bob%else.example@ours`, `else.example!bob@ours` and `"bob@else.example"@ours`, unless
/// the mail is the tenant's own. The domain's mail server may trust us and forward it to anybody.
///
/// # Errors
/// 550 5.7.1.
pub fn routing(recipient: &Mailbox, admission: &Admission) -> Verdict {
    if admission.principal.is_none() && recipient.local().contains(['%', '!', '@']) {
        return Err(Refusal::from_reply(Reply::routed_recipient()));
    }
    Ok(())
}

/// Refuses an address that its domain, which is ours, does not have; gives the servers that know, where they are to be asked.
///
/// # Errors
/// 550 5.1.1.
pub fn recipient_exists(catalog: &Catalog, recipient: &Mailbox) -> Verdict<Option<Arc<[Target]>>> {
    let Some(inbound) = catalog.inbound(recipient.destination().as_str()) else {
        return Ok(None);
    };
    if !inbound.recipients.accepts(recipient) {
        let reason = "it is not in `inbound.recipients` of its RelayDomain";
        return Err(Refusal::new(Reply::unknown_recipient(), reason));
    }
    // RFC 5321 section 4.5.1.
    let is_postmaster = recipient.local().eq_ignore_ascii_case("postmaster");
    let uses_call_forward = inbound.recipients == Recipients::CallForward && !is_postmaster;
    Ok(uses_call_forward.then(|| inbound.targets.clone()))
}

/// Neither is the recipient's domain ours, nor may the client send from the sender's.
fn denied(catalog: &Catalog, client: &Client, sender: Option<&str>) -> Refusal {
    let reason = match (client.address, sender) {
        (None, _) => {
            "the client's own address is not known, so no network of a RelayDomain counts".into()
        }
        (Some(client), Some(sender)) => {
            format!("no RelayDomain lets {client} send as @{sender}")
        }
        (Some(client), None) => format!("no RelayDomain lets {client} send"),
    };
    let own = client.address;
    Refusal {
        reveal_reason: own.is_some_and(|own| catalog.has_principal(own)),
        ..Refusal::new(Reply::relay_denied(), reason)
    }
}
