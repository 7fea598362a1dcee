//! A relay for tests delivers only to some addresses, or everything to one (`spec.delivery` of the RelayCluster): nobody's customers get its
//! mail.

use std::collections::HashSet;

use mail::Mailbox;
use proto::v1;
use resource::{Catalog, Reach};

use crate::attempt::{At, TEXT_BYTES_MAX, Work};

/// The address that replaces some recipients in an attempt.
#[derive(Debug)]
pub(crate) struct Redirect {
    to: String,
    /// The numbers of the recipients that it replaces.
    recipients: HashSet<u32>,
}

/// Adds the real recipient to the results of redirected ones, for the history and for bounces.
pub(crate) fn annotate(
    redirect: Option<&Redirect>,
    mut results: Vec<v1::RecipientResult>,
) -> Vec<v1::RecipientResult> {
    for result in &mut results {
        let redirect = redirect.filter(|it| it.recipients.contains(&result.recipient));
        let to = redirect.map(|it| it.to.as_str());
        events::note_redirect(&mut result.text, to, TEXT_BYTES_MAX);
    }
    results
}

/// What becomes of an item.
#[derive(Debug, PartialEq)]
pub(crate) enum Reached {
    /// What is left of it goes to its destination.
    Destination,
    /// It goes to an address of this domain, which stands in the place of its recipients.
    Elsewhere(String),
    /// Nobody gets it.
    Nobody(Vec<v1::RecipientResult>),
}

/// Takes out of an item whom this relay may not deliver to.
pub(crate) fn within(catalog: &Catalog, work: &mut Work) -> Reached {
    let reach = |one: &v1::HandoutRecipient| match Mailbox::parse(&one.address, true) {
        Ok(address) => catalog.reach(&address),
        // It cannot be sent to anybody, which is said where that is tried.
        Err(_) => Reach::Open,
    };
    let recipients = &work.handout.recipients;
    let each: Vec<(u32, Reach)> = recipients
        .iter()
        .map(|one| (one.recipient, reach(one)))
        .collect();
    if each.iter().all(|(_, reach)| *reach == Reach::Open) {
        return Reached::Destination;
    }
    // An attempt has one next hop, so allowed and redirected recipients take turns: neither group waits until the other is delivered.
    let any_allowed = each.iter().any(|(_, reach)| *reach == Reach::Open);
    let is_odd_turn = work.handout.attempts.wrapping_add(work.handout.unreached) % 2 == 1;
    let redirect = each.iter().find_map(|(_, reach)| match reach {
        Reach::Redirected(to) if is_odd_turn || !any_allowed => Some(to.to_string()),
        _ => None,
    });
    let goes = |reach: &Reach| match reach {
        Reach::Open => redirect.is_none(),
        Reach::Redirected(_) => redirect.is_some(),
        Reach::Closed => false,
    };
    let open: HashSet<u32> = each
        .iter()
        .filter(|(_, one)| goes(one))
        .map(|(n, _)| *n)
        .collect();
    let text = "allowed and redirected recipients take turns; this one waits for the next attempt";
    let mut results = work.all(&At::default().deferred("4.3.0", text));
    for result in &mut results {
        let closed =
            |(number, reach): &(u32, Reach)| *number == result.recipient && *reach == Reach::Closed;
        if each.iter().any(closed) {
            result.set_verdict(v1::Verdict::Failed);
            // RFC 3463 X.7.1: delivery not authorized.
            result.enhanced = "5.7.1".into();
            result.text = "this relay delivers only to the addresses in `delivery.onlyTo` of its RelayCluster".into();
        }
    }
    if open.is_empty() {
        return Reached::Nobody(results);
    }
    work.keep(&open, &results);
    let Some(to) = redirect else {
        return Reached::Destination;
    };
    for recipient in &mut work.handout.recipients {
        recipient.address.clone_from(&to);
    }
    // The address gets one copy, whatever the number of recipients that it replaces.
    let mut numbers = work.handout.recipients.iter().map(|one| one.recipient);
    let first: HashSet<u32> = numbers.next().into_iter().collect();
    work.merged = numbers.collect();
    work.keep(&first, &results);
    let (_, domain) = to.rsplit_once('@').unwrap_or_default();
    let domain = domain.to_owned();
    work.redirect = Some(Redirect {
        to,
        recipients: open,
    });
    Reached::Elsewhere(domain)
}
