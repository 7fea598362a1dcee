//! Decides which bounces and complaints create a suppression entry. Does no I/O.

use events::{Event, EventDetail, EventKind, Reason};
use message::Mailbox;
use resource::{Catalog, RecipientDisposition, SuppressionSettings};

use crate::entry::{
    AUTOMATIC_ACTOR_NAME, DAY_MS, SuppressionCause, SuppressionEntry, auto_suppressible_address,
    normalize_tenant, sanitize_single_line,
};

/// Minimum time between two rejections for them to count as separate days, in ms. Longer than a
/// provider outage of several hours that rejects valid addresses, yet short enough for daily mail
/// sent a little earlier than the day before.
const REJECTION_GAP_MIN_MS: u64 = 20 * 3_600_000;
/// How long a first rejection is remembered, in ms. Long enough for monthly mail.
pub(crate) const REJECTION_TTL_MS: u64 = 35 * DAY_MS;

/// The stored record of the first unknown-recipient rejection of an address. A second rejection on
/// a later day suppresses the address.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct FirstRejection {
    #[prost(uint64, tag = "1")]
    pub(crate) time_ms: u64,
    #[prost(string, tag = "2")]
    message: String,
}

impl FirstRejection {
    pub(crate) fn from_event(event: &Event) -> FirstRejection {
        FirstRejection {
            time_ms: event.time_ms,
            message: event.message.to_string(),
        }
    }
}

/// How a bounce or complaint event changes the suppression list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SuppressionDecision {
    Ignore,
    RecordRejection,
    Suppress,
}

/// Whether rejections of this recipient may lead to automatic suppression. Inbound domains are
/// excluded: anyone can cause rejections there and could block an address before its mailbox
/// exists. Redirected recipients are excluded because the rejection concerns another address.
pub fn may_auto_suppress(catalog: &Catalog, recipient: &str) -> bool {
    Mailbox::parse(recipient, true).is_ok_and(|mailbox| {
        catalog
            .inbound_settings_for(mailbox.destination().as_str())
            .is_none()
            && catalog.recipient_disposition(&mailbox) == RecipientDisposition::Open
    })
}

/// Returns the suppression entry that a bounce or complaint event would create, or `None` if the
/// event does not qualify.
pub(crate) fn candidate_entry_for_event(
    event: &Event,
    settings: SuppressionSettings,
) -> Option<SuppressionEntry> {
    // One refusal by an archive must not stop all later copies.
    if !settings.automatic || event.is_archive {
        return None;
    }
    let unknown = Some(Reason::UnknownRecipient);
    let (cause, note) = match (event.kind, &event.detail) {
        // Mail with a null sender is a DSN, and its recipient may be forged.
        (EventKind::Bounced, EventDetail::Attempt(attempt))
            if attempt.reason == unknown && !attempt.smart_host && !event.sender.is_empty() =>
        {
            (
                SuppressionCause::Bounce,
                format!("{} {} {}", attempt.host, attempt.code, attempt.text),
            )
        }
        (EventKind::LateBounce, EventDetail::Feedback(report)) if report.reason == unknown => (
            SuppressionCause::Bounce,
            format!("{} {}", report.reporter, report.text),
        ),
        (EventKind::Complained, EventDetail::Feedback(report))
            if is_complaint_type(&report.status) =>
        {
            (
                SuppressionCause::Complaint,
                format!("{} {}", report.reporter, report.status),
            )
        }
        _ => return None,
    };
    let end = event.time_ms + u64::from(settings.days) * DAY_MS;
    Some(SuppressionEntry {
        tenant: normalize_tenant(&event.tenant).ok()?,
        address: auto_suppressible_address(&event.recipient)?,
        class: String::new(),
        cause,
        event: Some(event.id),
        actor: AUTOMATIC_ACTOR_NAME.to_owned(),
        note: sanitize_single_line(&note),
        created_ms: Some(event.time_ms),
        expires_ms: (cause == SuppressionCause::Bounce).then_some(end),
    })
}

/// Returns whether a report of this feedback type says that the mail was unwanted.
pub fn is_complaint_type(feedback_type: &str) -> bool {
    !["not-spam", "auth-failure"]
        .iter()
        .any(|other| feedback_type.eq_ignore_ascii_case(other))
}

/// Decides what to do with the `candidate` entry for `event`, given the address's existing entry
/// and first rejection.
pub(crate) fn decide_suppression(
    event: &Event,
    candidate: &SuppressionEntry,
    existing: Option<&SuppressionEntry>,
    first: Option<&FirstRejection>,
) -> SuppressionDecision {
    if existing.is_some_and(|existing| !candidate.expires_later_than(existing)) {
        return SuppressionDecision::Ignore;
    }
    if candidate.cause == SuppressionCause::Complaint {
        return SuppressionDecision::Suppress;
    }
    // Ignore bounces while the address is already suppressed for bouncing. They come from mail that
    // was in flight, and must not count against the address if an administrator then removes it
    // from the list.
    if existing.is_some_and(|existing| existing.cause == SuppressionCause::Bounce) {
        return SuppressionDecision::Ignore;
    }
    let Some(first) = first.filter(|first| event.time_ms < first.time_ms + REJECTION_TTL_MS) else {
        return SuppressionDecision::RecordRejection;
    };
    let is_other_day = event.time_ms / DAY_MS != first.time_ms / DAY_MS
        && event.time_ms.abs_diff(first.time_ms) >= REJECTION_GAP_MIN_MS;
    // Require a different message, because the DSN for the same message may arrive again a day
    // later.
    if is_other_day && FirstRejection::from_event(event).message != first.message {
        SuppressionDecision::Suppress
    } else {
        SuppressionDecision::Ignore
    }
}

#[cfg(test)]
mod tests {
    use events::{BounceOrComplaint, DeliveryAttempt};

    use super::SuppressionDecision::{Ignore, RecordRejection, Suppress};
    use super::*;

    const AUTO_SUPPRESSION_SETTINGS: SuppressionSettings = SuppressionSettings {
        automatic: true,
        days: 30,
    };

    fn attempt_detail(reason: Reason, smart_host: bool) -> EventDetail {
        EventDetail::Attempt(DeliveryAttempt {
            reason: Some(reason),
            smart_host,
            ..DeliveryAttempt::default()
        })
    }

    fn bounce_event_at_hour(hour: u64) -> Event {
        Event {
            time_ms: hour * 3_600_000,
            kind: EventKind::Bounced,
            message: u128::from(hour).into(),
            recipient: "Bob@else.example".into(),
            sender: "app@shop.example".into(),
            tenant: "shop".into(),
            detail: attempt_detail(Reason::UnknownRecipient, false),
            ..Event::default()
        }
    }

    fn feedback_event(kind: EventKind, status: &str) -> Event {
        let reason = (status == "5.1.1").then_some(Reason::UnknownRecipient);
        let detail = EventDetail::Feedback(BounceOrComplaint {
            status: status.into(),
            reason,
            ..BounceOrComplaint::default()
        });
        Event {
            kind,
            detail,
            ..bounce_event_at_hour(48)
        }
    }

    fn decision_for_event(
        event: &Event,
        existing: Option<&SuppressionEntry>,
        first_hour: Option<u64>,
    ) -> SuppressionDecision {
        let first = first_hour.map(|hour| FirstRejection::from_event(&bounce_event_at_hour(hour)));
        candidate_entry_for_event(event, AUTO_SUPPRESSION_SETTINGS).map_or(Ignore, |entry| {
            decide_suppression(event, &entry, existing, first.as_ref())
        })
    }

    #[test]
    fn suppression_requires_rejections_on_two_days() {
        assert_eq!(
            decision_for_event(&bounce_event_at_hour(9), None, None),
            RecordRejection
        );
        for (first, second, expected) in [
            (9, 9, Ignore),
            (23, 24, Ignore),
            (1, 23, Ignore),
            (9, 28, Ignore),
            (9, 29, Suppress),
            (33, 9, Suppress),
            (0, 35 * 24, RecordRejection),
        ] {
            assert_eq!(
                decision_for_event(&bounce_event_at_hour(second), None, Some(first)),
                expected,
                "{first} {second}"
            );
        }
        assert_eq!(
            candidate_entry_for_event(&bounce_event_at_hour(24), AUTO_SUPPRESSION_SETTINGS)
                .unwrap()
                .expires_ms,
            Some(31 * DAY_MS)
        );
    }

    #[test]
    fn a_late_bounce_counts_once_for_each_message() {
        let mut late = feedback_event(EventKind::LateBounce, "5.1.1");
        assert_eq!(decision_for_event(&late, None, Some(1)), Suppress);
        late.message = bounce_event_at_hour(1).message;
        assert_eq!(decision_for_event(&late, None, Some(1)), Ignore);
    }

    #[test]
    fn other_events_do_not_count() {
        for event in [
            Event {
                detail: attempt_detail(Reason::UnknownRecipient, true),
                ..bounce_event_at_hour(48)
            },
            Event {
                detail: attempt_detail(Reason::Mailbox, false),
                ..bounce_event_at_hour(48)
            },
            Event {
                sender: "".into(),
                ..bounce_event_at_hour(48)
            },
            Event {
                kind: EventKind::Deferred,
                ..bounce_event_at_hour(48)
            },
            feedback_event(EventKind::LateBounce, "5.2.2"),
            feedback_event(EventKind::Complained, "not-spam"),
        ] {
            assert_eq!(
                candidate_entry_for_event(&event, AUTO_SUPPRESSION_SETTINGS),
                None,
                "{event:?}"
            );
        }
        assert_eq!(
            candidate_entry_for_event(
                &bounce_event_at_hour(1),
                SuppressionSettings {
                    automatic: false,
                    ..AUTO_SUPPRESSION_SETTINGS
                }
            ),
            None
        );
    }

    #[test]
    fn a_complaint_suppresses_at_once_and_no_entry_is_shortened() {
        let complaint = feedback_event(EventKind::Complained, "abuse");
        assert_eq!(decision_for_event(&complaint, None, None), Suppress);
        assert_eq!(
            decision_for_event(&complaint, Some(&SuppressionEntry::default()), None),
            Ignore
        );
        for (expires_ms, expected) in [
            (None, Ignore),
            (Some(99 * DAY_MS), Ignore),
            (Some(3 * DAY_MS), Suppress),
        ] {
            let manual = SuppressionEntry {
                expires_ms,
                ..SuppressionEntry::default()
            };
            assert_eq!(
                decision_for_event(&bounce_event_at_hour(48), Some(&manual), Some(1)),
                expected
            );
        }
    }

    #[test]
    fn a_complaint_never_suppresses_a_domain() {
        for recipient in ["*@else.example", "\"*\"@else.example"] {
            let complaint = Event {
                recipient: recipient.into(),
                ..feedback_event(EventKind::Complained, "abuse")
            };
            assert_eq!(decision_for_event(&complaint, None, None), Ignore);
        }
    }
}
