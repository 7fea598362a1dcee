//! Matches a bounce or complaint to the recipients of the original queue item.

use std::collections::BTreeMap;

use events::{BounceOrComplaint, Event, EventDetail, EventKind};
use message::Mailbox;

use crate::redaction::may_be_redaction_of;
use crate::report::{Bounce, Complaint, Failure, Report, exempt_from_suppression};

/// Event kinds that show which recipients got a message. Includes `Accepted` because a bounce can
/// arrive before the attempt's result is recorded.
pub(crate) const RECIPIENT_EVENT_KINDS: [EventKind; 5] = [
    EventKind::Accepted,
    EventKind::Delivered,
    EventKind::Relayed,
    EventKind::Bounced,
    EventKind::Suppressed,
];

/// The sender and recipients of a queue item, according to the event history.
#[derive(Default)]
pub(crate) struct OriginalEnvelope {
    /// The envelope sender; `None` if the history does not have the item.
    pub(crate) sender: Option<Mailbox>,
    /// Whether the item is an archive copy.
    pub(crate) is_archive: bool,
    /// The last event of each recipient who may have got the message, by lower-case address.
    recipients: BTreeMap<String, Event>,
    /// Whether the history has the `Accepted` events, which list every recipient.
    has_all_recipients: bool,
}

impl OriginalEnvelope {
    /// Builds the view of `item` from the message's events in `history`, oldest first.
    pub(crate) fn new(history: Vec<Event>, item: u32) -> OriginalEnvelope {
        let mut original = OriginalEnvelope::default();
        for event in history {
            if event.item != item || !RECIPIENT_EVENT_KINDS.contains(&event.kind) {
                continue;
            }
            original.sender = Mailbox::parse(&event.sender, true).ok();
            original.is_archive = event.is_archive;
            original.has_all_recipients |= event.kind == EventKind::Accepted;
            let address = event.recipient.to_lowercase();
            match event.kind {
                EventKind::Bounced | EventKind::Suppressed => original.recipients.remove(&address),
                _ => original.recipients.insert(address, event),
            };
        }
        original
    }

    /// Returns at most one event per recipient that the bounce or complaint concerns. The caller
    /// sets the ID, time and node.
    pub(crate) fn events_for_report(&self, report: &Report) -> Vec<Event> {
        let mut events: Vec<Event> = match report {
            Report::Bounce(bounce) => self.late_bounce_events(bounce),
            Report::Complaint(complaint) => self
                .match_complaining_recipients(complaint)
                .into_iter()
                .map(|last| {
                    build_feedback_event(last, EventKind::Complained, complaint.detail.clone())
                })
                .collect(),
            Report::Other => Vec::new(),
        };
        events.sort_by_key(|event| event.recipient.clone());
        events.dedup_by_key(|event| event.recipient.clone());
        events
    }

    fn match_complaining_recipients(&self, complaint: &Complaint) -> Vec<&Event> {
        let named = || complaint.recipients.iter();
        let matching: Vec<&Event> = named().filter_map(|one| self.recipients.get(one)).collect();
        if !matching.is_empty() || !self.has_sole_recipient() {
            return matching;
        }
        // Attribute the complaint to the only recipient, unless it names a different address.
        let sole = self.recipients.iter();
        sole.filter(|(address, _)| named().all(|one| may_be_redaction_of(one, address)))
            .map(|(_, last)| last)
            .collect()
    }

    /// Returns the late bounce events. Falls back to the free text only if the status fields name
    /// none of the recipients.
    fn late_bounce_events(&self, bounce: &Bounce) -> Vec<Event> {
        let listed = bounce
            .failures
            .iter()
            .filter_map(|one| self.event_for_failure(one));
        let listed: Vec<Event> = listed.collect();
        if !listed.is_empty() {
            return listed;
        }
        let recipients = self.recipients.keys().map(String::as_str);
        let sole = recipients
            .clone()
            .next()
            .filter(|_| self.has_sole_recipient());
        let found = bounce.failures_in_text(&recipients.collect(), sole);
        let event = |(address, detail)| {
            Some(build_feedback_event(
                self.recipients.get::<String>(&address)?,
                EventKind::LateBounce,
                detail,
            ))
        };
        found.into_iter().filter_map(event).collect()
    }

    fn has_sole_recipient(&self) -> bool {
        self.has_all_recipients && self.recipients.len() == 1
    }

    fn event_for_failure(&self, failure: &Failure) -> Option<Event> {
        let mut detail = failure.detail.clone();
        if let Some(last) = failure
            .recipient
            .as_ref()
            .and_then(|one| self.last_event_for(one))
        {
            return Some(build_feedback_event(last, EventKind::LateBounce, detail));
        }
        let last = self.last_event_for(failure.original.as_ref()?)?;
        // An alias must not be suppressed because one of its members is unknown.
        exempt_from_suppression(&mut detail);
        Some(build_feedback_event(last, EventKind::LateBounce, detail))
    }

    fn last_event_for(&self, address: &Mailbox) -> Option<&Event> {
        self.recipients.get(&address.to_string().to_lowercase())
    }
}

fn build_feedback_event(last: &Event, kind: EventKind, detail: BounceOrComplaint) -> Event {
    Event {
        kind,
        detail: EventDetail::Feedback(detail),
        ..last.clone()
    }
}

#[cfg(test)]
mod tests {
    use events::Reason;

    use super::*;

    fn mailbox(name: &str) -> Option<Mailbox> {
        Mailbox::parse(&format!("{name}@else.example"), false).ok()
    }

    fn matched_recipients(item: u32, report: &Report) -> Vec<String> {
        let history = [
            (0, "bob", EventKind::Accepted),
            (0, "carol", EventKind::Accepted),
            (1, "dave", EventKind::Accepted),
            (1, "refused", EventKind::Accepted),
            (1, "refused", EventKind::Bounced),
            (2, "erin", EventKind::Delivered),
        ];
        let history = history.map(|(item, name, kind)| Event {
            item,
            kind,
            recipient: format!("{name}@else.example").into(),
            ..Event::default()
        });
        let show = |event: Event| {
            let EventDetail::Feedback(detail) = event.detail else {
                panic!("it has no feedback")
            };
            event
                .recipient
                .replace("else.example", detail.reason.map_or("", Reason::as_str))
        };
        OriginalEnvelope::new(history.into(), item)
            .events_for_report(report)
            .into_iter()
            .map(show)
            .collect()
    }

    #[test]
    fn a_bounce_counts_only_for_recipients_of_its_item() {
        let named = [
            ("BOB", ""),
            ("stranger", ""),
            ("refused", ""),
            ("member", "carol"),
            ("bob", ""),
        ];
        let failures = named.map(|(recipient, original)| Failure {
            recipient: mailbox(recipient),
            original: mailbox(original),
            detail: BounceOrComplaint {
                reason: Some(Reason::UnknownRecipient),
                ..BounceOrComplaint::default()
            },
        });
        let mut bounce = Bounce::default();
        bounce.failures = failures.into();
        let report = Report::Bounce(bounce);
        assert_eq!(
            matched_recipients(0, &report),
            ["bob@unknown_recipient", "carol@other"]
        );
        assert!(matched_recipients(1, &report).is_empty());
    }

    fn complaint_naming(named: &[&str]) -> Report {
        let fields: String = named
            .iter()
            .flat_map(|one| ["Original-Rcpt-To: ", one, "\n"])
            .collect();
        let report =
            format!("Content-Type: message/feedback-report\n\nFeedback-Type: abuse\n{fields}");
        Report::parse(report.as_bytes())
    }

    #[test]
    fn a_redacted_complaint_counts_only_for_a_sole_recipient() {
        assert_eq!(
            matched_recipients(0, &complaint_naming(&["<Carol@else.example>"])),
            ["carol@"]
        );
        for named in [&[][..], &["redacted"], &["<Redacted@else.example>"]] {
            assert_eq!(matched_recipients(1, &complaint_naming(named)), ["dave@"]);
            assert!(matched_recipients(0, &complaint_naming(named)).is_empty());
            assert!(matched_recipients(2, &complaint_naming(named)).is_empty());
        }
    }

    #[test]
    fn a_complaint_that_names_somebody_else_does_not_count() {
        for named in [
            &["eve@else.example"][..],
            &["dave@other.example"],
            &["bob@else.example"],
            &["refused@else.example"],
            &["eve@else..example"],
            &["redacted", "eve@else.example"],
            &["\"dave@else.example\" <eve@else.example>"],
        ] {
            assert!(
                matched_recipients(1, &complaint_naming(named)).is_empty(),
                "{named:?}"
            );
        }
    }
}
