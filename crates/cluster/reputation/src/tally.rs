//! Decides which history events count as recipients, bounces and complaints, and for whom.

use std::collections::HashMap;
use std::hash::BuildHasher;
use std::sync::Arc;

use events::{Event, EventDetail, EventId, EventKind, Reason};
use resource::Catalog;
use resource::reputation::Sender;

use crate::counts::{Counts, SenderCounts, WINDOW_MS};

/// The kinds of the events that can count.
pub const COUNTED_KINDS: [EventKind; 5] = [
    EventKind::Delivered,
    EventKind::Relayed,
    EventKind::Bounced,
    EventKind::LateBounce,
    EventKind::Complained,
];
/// Maximum bounced or complaining addresses that are remembered, about 5 MB. When there are more,
/// those of the tenant with the most are forgotten, and each can count once more.
const REMEMBERED_ADDRESSES_MAX: usize = 100_000;

/// Adds events to senders' counts. For each sender, a recipient address counts as at most one
/// bounce and one complaint a day, so that one person cannot raise a rate by requesting many
/// messages.
#[derive(Default)]
pub struct Tally {
    /// The ID and time of the last bounce or complaint that counted, by tenant and then by a hash
    /// of its sender and recipient. The hash function has a random key, so nobody can choose
    /// colliding addresses.
    counted: HashMap<Arc<str>, HashMap<u64, (EventId, u64)>>,
}

impl Tally {
    /// Adds the event to the counts of its account and its sender domain. `principal` is the
    /// account or network that submitted the mail. Returns the senders whose counts changed.
    pub fn add_event(
        &mut self,
        senders: &mut HashMap<Sender, SenderCounts>,
        catalog: &Catalog,
        (event, principal): (&Event, &str),
        now_ms: u64,
    ) -> Vec<Sender> {
        // Mail to the relay's own domains, or redirected mail, never reaches a mailbox provider.
        let counts = counts_of_event(event)
            .filter(|_| !event.is_archive)
            .filter(|_| suppression::may_auto_suppress(catalog, &event.recipient));
        let Some(counts) = counts else {
            return Vec::new();
        };
        let from = message::Mailbox::parse(&event.sender, true).ok();
        let domain = from.map(|from| from.destination());
        let domain = domain.as_ref().map(|domain| domain.as_str());
        let mut changed = Vec::new();
        for sender in Sender::responsible_for(catalog, &event.tenant, principal, domain) {
            let stored = senders.entry(sender.clone()).or_default();
            let is_bad = counts.bounces + counts.complaints > 0;
            if event.accepted_ms < stored.counted_from_ms
                || (is_bad && self.is_repeat((&sender, stored.counted_from_ms), event))
            {
                continue;
            }
            stored.add(&counts, now_ms);
            changed.push(sender);
        }
        changed
    }

    fn is_repeat(&mut self, sender: (&Sender, u64), event: &Event) -> bool {
        if self.counted.values().map(HashMap::len).sum::<usize>() >= REMEMBERED_ADDRESSES_MAX
            && let Some(largest) = self.counted.values_mut().max_by_key(|it| it.len())
        {
            *largest = HashMap::new();
        }
        let counted = self.counted.entry(event.tenant.clone()).or_default();
        let is_complaint = event.kind == EventKind::Complained;
        let key = (sender, is_complaint, event.recipient.to_lowercase());
        let key = counted.hasher().hash_one(key);
        // The same event is not a repeat: the monitor reads it again after it has discarded
        // counts that it could not store.
        let is_repeat = counted
            .get(&key)
            .is_some_and(|&(id, time_ms)| id != event.id && event.time_ms < time_ms + WINDOW_MS);
        if !is_repeat {
            counted.insert(key, (event.id, event.time_ms));
        }
        is_repeat
    }
}

fn counts_of_event(event: &Event) -> Option<Counts> {
    // Other rejections may be due to the relay's address or setup, which all tenants share.
    let is_unknown = |reason| {
        matches!(
            reason,
            Some(Reason::UnknownRecipient | Reason::UnknownDomain)
        )
    };
    // A late bounce or a complaint counts at the time when its message was sent. Otherwise it would
    // stay in the 24-hour window after the recipients of that message have left it.
    let sent_ms = event.accepted_ms.max(event.send_at_ms);
    let (start_ms, recipients, bounces, complaints) = match (event.kind, &event.detail) {
        (EventKind::Delivered | EventKind::Relayed, _) => (event.time_ms, 1, 0, 0),
        (EventKind::Bounced, EventDetail::Attempt(attempt)) if is_unknown(attempt.reason) => {
            (event.time_ms, 1, 1, 0)
        }
        (EventKind::LateBounce, EventDetail::Feedback(report)) if is_unknown(report.reason) => {
            (sent_ms, 0, 1, 0)
        }
        (EventKind::Complained, EventDetail::Feedback(report))
            if suppression::is_complaint_type(&report.status) =>
        {
            (sent_ms, 0, 0, 1)
        }
        _ => return None,
    };
    Some(Counts {
        start_ms,
        recipients,
        bounces,
        complaints,
    })
}

#[cfg(test)]
mod tests {
    use events::{BounceOrComplaint, DeliveryAttempt};
    use resource::reputation::SenderKind;

    use super::*;

    const NOW_MS: u64 = 1_000 * WINDOW_MS;
    const WEB: &str = "account web@shop of shop";

    fn event(kind: EventKind, to: &str, reason: Reason, status: &str) -> Event {
        let detail = match kind {
            EventKind::LateBounce | EventKind::Complained => {
                EventDetail::Feedback(BounceOrComplaint {
                    status: status.into(),
                    reason: Some(reason),
                    ..BounceOrComplaint::default()
                })
            }
            _ => EventDetail::Attempt(DeliveryAttempt {
                reason: Some(reason),
                ..DeliveryAttempt::default()
            }),
        };
        Event {
            kind,
            time_ms: NOW_MS,
            accepted_ms: NOW_MS - 1,
            tenant: "shop".into(),
            sender: "app@EU.shop.example".into(),
            recipient: to.into(),
            detail,
            ..Event::default()
        }
    }

    fn bounce(to: &str) -> Event {
        event(EventKind::Bounced, to, Reason::UnknownRecipient, "")
    }

    fn complaint(to: &str, status: &str) -> Event {
        event(EventKind::Complained, to, Reason::Other, status)
    }

    /// Returns `TENANT SENDER RECIPIENTS BOUNCES COMPLAINTS` for each sender with counts. The
    /// account's hold ended at `released_ms`.
    fn count(released_ms: u64, principal: &str, events: Vec<Event>) -> Vec<String> {
        let head = "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata:";
        let domains = format!(
            "{head} {{name: out, namespace: shop}}\n\
             spec: {{domain: '*.shop.example', outbound: {{dkim: {{mode: Off}}}}}}\n---\n\
             {head} {{name: in, namespace: shop}}\n\
             spec: {{domain: own.example, inbound: {{targets: [{{host: 127.0.0.1}}]}}}}\n"
        );
        let files = vec![("domains.yaml".to_owned(), domains)];
        let catalog = resource::compile_dir(files).unwrap().to_catalog();
        let account = Sender {
            tenant: "shop".into(),
            kind: SenderKind::Account,
            name: "web@shop".into(),
        };
        let mut senders = HashMap::from([(account, SenderCounts::starting_at(released_ms))]);
        let mut tally = Tally::default();
        for (mut event, index) in events.into_iter().zip(1..) {
            event.id.index = index;
            tally.add_event(&mut senders, &catalog, (&event, principal), NOW_MS);
        }
        let line = |(sender, counts): (&Sender, &SenderCounts)| {
            let day = counts.last_day(NOW_MS);
            let (tenant, sent, bounces) = (&sender.tenant, day.recipients, day.bounces);
            (day != Counts::default())
                .then(|| format!("{tenant} {sender} {sent} {bounces} {}", day.complaints))
        };
        let mut lines: Vec<String> = senders.iter().filter_map(line).collect();
        lines.sort();
        lines
    }

    #[test]
    fn archive_copies_count_neither_as_recipients_nor_as_bounces() {
        let relayed = event(EventKind::Relayed, "copy@a.example", Reason::Other, "");
        let copies = [relayed, bounce("copy@a.example")].map(|event| Event {
            is_archive: true,
            ..event
        });
        assert_eq!(count(0, WEB, copies.into()), [""; 0]);
    }

    #[test]
    fn an_address_counts_against_account_and_domain_once() {
        let events = vec![
            event(EventKind::Relayed, "ann@a.example", Reason::Other, ""),
            event(EventKind::Delivered, "ann@a.example", Reason::Other, ""),
            complaint("ann@a.example", "abuse"),
            complaint("Ann@a.example", "abuse"),
            bounce("bob@a.example"),
            bounce("bob@a.example"),
            event(
                EventKind::LateBounce,
                "c@a.example",
                Reason::UnknownDomain,
                "",
            ),
        ];
        assert_eq!(
            count(0, WEB, events),
            [
                "shop account web@shop 3 2 1",
                "shop domain *.shop.example 3 2 1"
            ]
        );
    }

    #[test]
    fn what_others_cause_does_not_count() {
        let old = Event {
            accepted_ms: NOW_MS - WINDOW_MS - 1,
            ..complaint("old@a.example", "abuse")
        };
        let events = vec![
            event(EventKind::Bounced, "a@a.example", Reason::Reputation, ""),
            complaint("b@a.example", "not-spam"),
            bounce("c@own.example"),
            old,
        ];
        assert_eq!(count(0, WEB, events), [""; 0]);
        // Inbound or forwarded mail has no principal, whatever its sender claims.
        assert_eq!(count(0, "", vec![bounce("a@a.example")]), [""; 0]);
        let other = Event {
            tenant: "blog".into(),
            ..bounce("a@a.example")
        };
        let lines = count(0, "account web@shop of blog", vec![other]);
        assert!(!lines.is_empty() && lines.iter().all(|line| line.starts_with("blog ")));
    }

    #[test]
    fn another_tenants_bounces_do_not_make_an_address_count_twice() {
        let sender = Sender {
            tenant: "shop".into(),
            kind: SenderKind::Account,
            name: "web@shop".into(),
        };
        let (mut tally, mut own) = (Tally::default(), bounce("a@a.example"));
        assert!(!tally.is_repeat((&sender, 0), &own));
        let of_blog = (1..REMEMBERED_ADDRESSES_MAX as u64).map(|key| (key, Default::default()));
        tally.counted.insert("blog".into(), of_blog.collect());
        own.id.index += 1;
        assert!(tally.is_repeat((&sender, 0), &own));
        assert!(tally.counted["blog"].is_empty());
    }

    #[test]
    fn mail_from_before_a_release_does_not_count() {
        assert_eq!(
            count(NOW_MS, WEB, vec![bounce("a@a.example")]),
            ["shop domain *.shop.example 1 1 0"]
        );
    }
}
