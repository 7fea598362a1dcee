//! Decides which bounces and complaints create a suppression entry. Does no I/O.

use events::{Detail, Event, Kind, Reason};
use message::Mailbox;
use resource::{Catalog, RecipientDisposition, SuppressionSettings};

use crate::entry::{
    Cause, DAY_MS, Entry, RULE_ACTOR, automatic_address, clean_text, normalize_tenant,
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
pub(crate) enum Decision {
    Ignore,
    RecordRejection,
    Suppress,
}

/// Whether rejections of this recipient may lead to automatic suppression. Inbound domains are
/// excluded: anyone can cause rejections there and could block an address before its mailbox
/// exists. Redirected recipients are excluded because the rejection concerns another address.
pub fn may_auto_suppress(catalog: &Catalog, recipient: &str) -> bool {
    Mailbox::parse(recipient, true).is_ok_and(|mailbox| {
        catalog.inbound(mailbox.destination().as_str()).is_none()
            && catalog.recipient_disposition(&mailbox) == RecipientDisposition::Open
    })
}

/// Returns the suppression entry that a bounce or complaint event would create, or `None` if the
/// event does not qualify.
pub(crate) fn candidate_entry(event: &Event, settings: SuppressionSettings) -> Option<Entry> {
    if !settings.automatic {
        return None;
    }
    let unknown = Some(Reason::UnknownRecipient);
    let (cause, note) = match (event.kind, &event.detail) {
        // Mail with a null sender is a DSN, and its recipient may be forged.
        (Kind::Bounced, Detail::Attempt(attempt))
            if attempt.reason == unknown && !attempt.smart_host && !event.sender.is_empty() =>
        {
            (
                Cause::Bounce,
                format!("{} {} {}", attempt.host, attempt.code, attempt.text),
            )
        }
        (Kind::LateBounce, Detail::Feedback(report)) if report.reason == unknown => (
            Cause::Bounce,
            format!("{} {}", report.reporter, report.text),
        ),
        (Kind::Complained, Detail::Feedback(report)) if is_complaint_type(&report.status) => (
            Cause::Complaint,
            format!("{} {}", report.reporter, report.status),
        ),
        _ => return None,
    };
    let end = event.time_ms + u64::from(settings.days) * DAY_MS;
    Some(Entry {
        tenant: normalize_tenant(&event.tenant).ok()?,
        address: automatic_address(&event.recipient)?,
        cause,
        event: Some(event.id),
        actor: RULE_ACTOR.to_owned(),
        note: clean_text(&note),
        created_ms: Some(event.time_ms),
        expires_ms: (cause == Cause::Bounce).then_some(end),
    })
}

fn is_complaint_type(feedback_type: &str) -> bool {
    !["not-spam", "auth-failure"]
        .iter()
        .any(|other| feedback_type.eq_ignore_ascii_case(other))
}

/// Decides what to do with the `candidate` entry for `event`, given the address's existing entry
/// and first rejection.
pub(crate) fn decide(
    event: &Event,
    candidate: &Entry,
    existing: Option<&Entry>,
    first: Option<&FirstRejection>,
) -> Decision {
    if existing.is_some_and(|existing| !candidate.outlasts(existing)) {
        return Decision::Ignore;
    }
    if candidate.cause == Cause::Complaint {
        return Decision::Suppress;
    }
    // Mail already in flight must not count against an address that someone then removes from the
    // list.
    if existing.is_some_and(|existing| existing.cause == Cause::Bounce) {
        return Decision::Ignore;
    }
    let Some(first) = first.filter(|first| event.time_ms < first.time_ms + REJECTION_TTL_MS) else {
        return Decision::RecordRejection;
    };
    let is_other_day = event.time_ms / DAY_MS != first.time_ms / DAY_MS
        && event.time_ms.abs_diff(first.time_ms) >= REJECTION_GAP_MIN_MS;
    // Require a different message, because the DSN for the same message may arrive again a day
    // later.
    if is_other_day && FirstRejection::from_event(event).message != first.message {
        Decision::Suppress
    } else {
        Decision::Ignore
    }
}

#[cfg(test)]
mod tests {
    use events::{Attempt, Feedback};

    use super::Decision::{Ignore, RecordRejection, Suppress};
    use super::*;

    const AUTOMATIC_SUPPRESSION: SuppressionSettings = SuppressionSettings {
        automatic: true,
        days: 30,
    };

    fn attempt(reason: Reason, smart_host: bool) -> Detail {
        Detail::Attempt(Attempt {
            reason: Some(reason),
            smart_host,
            ..Attempt::default()
        })
    }

    fn bounce(hour: u64) -> Event {
        Event {
            time_ms: hour * 3_600_000,
            kind: Kind::Bounced,
            message: u128::from(hour).into(),
            recipient: "Bob@else.example".into(),
            sender: "app@shop.example".into(),
            tenant: "shop".into(),
            detail: attempt(Reason::UnknownRecipient, false),
            ..Event::default()
        }
    }

    fn feedback_event(kind: Kind, status: &str) -> Event {
        let reason = (status == "5.1.1").then_some(Reason::UnknownRecipient);
        let detail = Detail::Feedback(Feedback {
            status: status.into(),
            reason,
            ..Feedback::default()
        });
        Event {
            kind,
            detail,
            ..bounce(48)
        }
    }

    fn outcome(event: &Event, existing: Option<&Entry>, first_hour: Option<u64>) -> Decision {
        let first = first_hour.map(|hour| FirstRejection::from_event(&bounce(hour)));
        candidate_entry(event, AUTOMATIC_SUPPRESSION).map_or(Ignore, |entry| {
            decide(event, &entry, existing, first.as_ref())
        })
    }

    #[test]
    fn suppression_requires_rejections_on_two_days() {
        assert_eq!(outcome(&bounce(9), None, None), RecordRejection);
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
                outcome(&bounce(second), None, Some(first)),
                expected,
                "{first} {second}"
            );
        }
        assert_eq!(
            candidate_entry(&bounce(24), AUTOMATIC_SUPPRESSION)
                .unwrap()
                .expires_ms,
            Some(31 * DAY_MS)
        );
    }

    #[test]
    fn a_late_bounce_counts_once_for_each_message() {
        let mut late = feedback_event(Kind::LateBounce, "5.1.1");
        assert_eq!(outcome(&late, None, Some(1)), Suppress);
        late.message = bounce(1).message;
        assert_eq!(outcome(&late, None, Some(1)), Ignore);
    }

    #[test]
    fn other_events_do_not_count() {
        for event in [
            Event {
                detail: attempt(Reason::UnknownRecipient, true),
                ..bounce(48)
            },
            Event {
                detail: attempt(Reason::Mailbox, false),
                ..bounce(48)
            },
            Event {
                sender: "".into(),
                ..bounce(48)
            },
            Event {
                kind: Kind::Deferred,
                ..bounce(48)
            },
            feedback_event(Kind::LateBounce, "5.2.2"),
            feedback_event(Kind::Complained, "not-spam"),
        ] {
            assert_eq!(
                candidate_entry(&event, AUTOMATIC_SUPPRESSION),
                None,
                "{event:?}"
            );
        }
        assert_eq!(
            candidate_entry(
                &bounce(1),
                SuppressionSettings {
                    automatic: false,
                    ..AUTOMATIC_SUPPRESSION
                }
            ),
            None
        );
    }

    #[test]
    fn a_complaint_suppresses_at_once_and_no_entry_is_shortened() {
        let complaint = feedback_event(Kind::Complained, "abuse");
        assert_eq!(outcome(&complaint, None, None), Suppress);
        assert_eq!(outcome(&complaint, Some(&Entry::default()), None), Ignore);
        for (expires_ms, expected) in [
            (None, Ignore),
            (Some(99 * DAY_MS), Ignore),
            (Some(3 * DAY_MS), Suppress),
        ] {
            let manual = Entry {
                expires_ms,
                ..Entry::default()
            };
            assert_eq!(outcome(&bounce(48), Some(&manual), Some(1)), expected);
        }
    }

    #[test]
    fn a_complaint_never_suppresses_a_domain() {
        for recipient in ["*@else.example", "\"*\"@else.example"] {
            let complaint = Event {
                recipient: recipient.into(),
                ..feedback_event(Kind::Complained, "abuse")
            };
            assert_eq!(outcome(&complaint, None, None), Ignore);
        }
    }
}
