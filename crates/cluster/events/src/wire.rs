//! Converts events, filters and report queries to and from their wire form.

use std::collections::HashMap;
use std::sync::Arc;

use crate::{
    AcceptanceDetails, BounceOrComplaint, DeliveryAttempt, Event, EventDetail, EventFilter,
    EventId, EventKind, EventLabels, HistoryGap, ParseError, Reason, ReportQuery,
};

use proto::v1::{self, event::Detail as Wire};

impl From<EventId> for v1::EventId {
    fn from(id: EventId) -> Self {
        Self {
            shard: id.shard,
            index: id.index,
            number: id.number,
        }
    }
}

impl From<v1::EventId> for EventId {
    fn from(id: v1::EventId) -> Self {
        Self {
            shard: id.shard,
            index: id.index,
            number: id.number,
        }
    }
}

/// Converts events for a response. A message's labels are sent once, not with each recipient.
pub fn encode_events<'a>(events: impl IntoIterator<Item = &'a Event>) -> Vec<v1::Event> {
    let mut sent = HashMap::new();
    let encode = |event: &'a Event| match &event.labels {
        Some(labels) if sent.insert(event.message, labels) == Some(labels) => v1::Event {
            repeats_labels: true,
            ..event.to_wire_without_labels()
        },
        _ => event.into(),
    };
    events.into_iter().map(encode).collect()
}

/// Reverses [`encode_events`]. The events of a message share their labels.
pub fn decode_events(events: Vec<v1::Event>) -> Result<Vec<Event>, ParseError> {
    let mut received: HashMap<ulid::Ulid, Arc<EventLabels>> = HashMap::new();
    let decode = |wire: v1::Event| {
        let repeats_labels = wire.repeats_labels;
        let mut event = Event::try_from(wire)?;
        if repeats_labels {
            event.labels = received.get(&event.message).cloned();
        } else if let Some(labels) = &event.labels {
            received.insert(event.message, labels.clone());
        }
        Ok(event)
    };
    events.into_iter().map(decode).collect()
}

impl From<&Event> for v1::Event {
    fn from(event: &Event) -> Self {
        Self {
            labels: event.labels.as_deref().map(EventLabels::to_wire),
            ..event.to_wire_without_labels()
        }
    }
}

impl Event {
    fn to_wire_without_labels(&self) -> v1::Event {
        let detail = match &self.detail {
            EventDetail::None => None,
            EventDetail::AcceptanceDetails(it) => Some(Wire::Acceptance(v1::EventAcceptance {
                size: it.size,
                client_address: (*it.client_address).to_owned(),
                principal: (*it.principal).to_owned(),
                listener: (*it.listener).to_owned(),
                tls: (*it.tls).to_owned(),
                is_report: it.is_dsn,
            })),
            EventDetail::Attempt(it) => Some(Wire::Attempt(v1::EventAttempt {
                number: it.number,
                host: (*it.host).to_owned(),
                address: (*it.address).to_owned(),
                tls: (*it.tls).to_owned(),
                code: it.code.into(),
                enhanced: (*it.enhanced).to_owned(),
                text: (*it.text).to_owned(),
                reason: it.reason.map_or(0, |reason| reason as u32),
                smart_host: it.smart_host,
                duration_ms: it.duration_ms,
                retry_ms: it.retry_at_ms,
                ambiguous: it.ambiguous,
                corrects: it.supersedes_failure,
                source_address: (*it.source_address).to_owned(),
            })),
            EventDetail::Feedback(it) => Some(Wire::Feedback(v1::EventFeedback {
                reporter: (*it.reporter).to_owned(),
                status: (*it.status).to_owned(),
                text: (*it.text).to_owned(),
                reason: it.reason.map_or(0, |reason| reason as u32),
            })),
            EventDetail::HistoryGap(it) => Some(Wire::Gap(v1::EventGap {
                first_index: it.first_index,
                since_ms: it.since_ms,
                cause: (*it.cause).to_owned(),
            })),
            EventDetail::Action { actor, reason } => Some(Wire::Action(v1::EventAction {
                actor: actor.to_string(),
                reason: reason.to_string(),
            })),
        };
        v1::Event {
            id: Some(self.id.into()),
            kind: self.kind as u32,
            message: proto::ulid_bytes(self.message),
            time_ms: self.time_ms,
            item: self.item,
            recipient: (*self.recipient).to_owned(),
            sender: (*self.sender).to_owned(),
            message_id: (*self.message_id).to_owned(),
            tenant: (*self.tenant).to_owned(),
            class: (*self.class).to_owned(),
            accepted_ms: self.accepted_ms,
            node: (*self.node).to_owned(),
            labels: None,
            repeats_labels: false,
            send_at_ms: self.send_at_ms,
            original_sender: (*self.original_sender).to_owned(),
            original_recipient: (*self.original_recipient).to_owned(),
            is_archive: self.is_archive,
            principal: self.principal.as_deref().map(str::to_owned),
            detail,
        }
    }
}

impl TryFrom<v1::Event> for Event {
    type Error = ParseError;

    fn try_from(event: v1::Event) -> Result<Self, ParseError> {
        let detail = match event.detail {
            None => EventDetail::None,
            Some(Wire::Acceptance(it)) => EventDetail::AcceptanceDetails(AcceptanceDetails {
                size: it.size,
                client_address: it.client_address.into(),
                principal: it.principal.into(),
                listener: it.listener.into(),
                tls: it.tls.into(),
                is_dsn: it.is_report,
            }),
            Some(Wire::Attempt(it)) => EventDetail::Attempt(DeliveryAttempt {
                number: it.number,
                host: it.host.into(),
                address: it.address.into(),
                tls: it.tls.into(),
                code: it.code.try_into().unwrap_or(0),
                enhanced: it.enhanced.into(),
                text: it.text.into(),
                reason: Reason::from_number(it.reason),
                smart_host: it.smart_host,
                duration_ms: it.duration_ms,
                retry_at_ms: it.retry_ms,
                ambiguous: it.ambiguous,
                supersedes_failure: it.corrects,
                source_address: it.source_address.into(),
            }),
            Some(Wire::Feedback(it)) => EventDetail::Feedback(BounceOrComplaint {
                reporter: it.reporter.into(),
                status: it.status.into(),
                text: it.text.into(),
                reason: Reason::from_number(it.reason),
            }),
            Some(Wire::Gap(it)) => EventDetail::HistoryGap(HistoryGap {
                first_index: it.first_index,
                since_ms: it.since_ms,
                cause: it.cause.into(),
            }),
            Some(Wire::Action(it)) => EventDetail::Action {
                actor: it.actor.into(),
                reason: it.reason.into(),
            },
        };
        Ok(Self {
            id: event.id.unwrap_or_default().into(),
            kind: parse_event_kind(event.kind)?,
            message: parse_queue_id(&event.message)?,
            time_ms: event.time_ms,
            item: event.item,
            recipient: event.recipient.into(),
            sender: event.sender.into(),
            message_id: event.message_id.into(),
            tenant: event.tenant.into(),
            class: event.class.into(),
            accepted_ms: event.accepted_ms,
            node: event.node.into(),
            labels: EventLabels::from_wire(event.labels.as_ref()),
            send_at_ms: event.send_at_ms,
            original_sender: event.original_sender.into(),
            original_recipient: event.original_recipient.into(),
            is_archive: event.is_archive,
            principal: event.principal.map(Arc::from),
            detail,
        })
    }
}

impl From<&EventFilter> for v1::EventFilter {
    fn from(filter: &EventFilter) -> Self {
        Self {
            message: filter.message.map(proto::ulid_bytes),
            message_id: filter.message_id.clone(),
            recipient: filter.recipient.clone(),
            sender: filter.sender.clone(),
            tenant: filter.tenant.clone(),
            classes: filter.classes.clone(),
            tag: filter.tag.clone(),
            kinds: filter.kinds.iter().map(|kind| *kind as u32).collect(),
            since_ms: filter.since_ms,
            until_ms: filter.until_ms,
        }
    }
}

impl TryFrom<v1::EventFilter> for EventFilter {
    type Error = ParseError;

    fn try_from(filter: v1::EventFilter) -> Result<Self, ParseError> {
        Ok(Self {
            message: filter.message.as_deref().map(parse_queue_id).transpose()?,
            message_id: filter.message_id,
            recipient: filter.recipient,
            sender: filter.sender,
            tenant: filter.tenant,
            classes: filter.classes,
            tag: filter.tag,
            kinds: filter
                .kinds
                .into_iter()
                .map(parse_event_kind)
                .collect::<Result<_, _>>()?,
            since_ms: filter.since_ms,
            until_ms: filter.until_ms,
        })
    }
}

impl From<&ReportQuery> for v1::ReportQuery {
    fn from(query: &ReportQuery) -> Self {
        Self {
            by: query.group_by.iter().map(ToString::to_string).collect(),
            tenant: query.tenant.clone(),
            domain: query.domain.clone(),
            class: query.class.clone(),
            tag: query.tag.clone(),
            since_ms: query.since_ms,
            until_ms: query.until_ms,
            top: query.top as u64,
        }
    }
}

impl TryFrom<v1::ReportQuery> for ReportQuery {
    type Error = ParseError;

    fn try_from(query: v1::ReportQuery) -> Result<Self, Self::Error> {
        Ok(Self {
            group_by: query
                .by
                .iter()
                .map(|by| by.parse())
                .collect::<Result<_, _>>()?,
            tenant: query.tenant,
            domain: query.domain,
            class: query.class,
            tag: query.tag,
            since_ms: query.since_ms,
            until_ms: query.until_ms,
            top: query.top as usize,
        })
    }
}

fn parse_event_kind(number: u32) -> Result<EventKind, ParseError> {
    EventKind::from_number(number).ok_or(ParseError::EventKind(number))
}

fn parse_queue_id(bytes: &[u8]) -> Result<ulid::Ulid, ParseError> {
    proto::ulid(bytes).ok_or(ParseError::QueueIdLength(bytes.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_has_each_messages_labels_once() {
        let event = |message: u128, tag: Option<&str>| Event {
            message: message.into(),
            labels: tag.map(|tag| EventLabels::new([tag], [("k", "v")], "Hi").into()),
            send_at_ms: 9,
            original_sender: "root".into(),
            original_recipient: "staff@a.example".into(),
            principal: Some("".into()),
            ..Event::default()
        };
        // The third event is for a tenant that only receives message 1.
        let events = [(1, Some("a")), (2, Some("b")), (1, None), (1, Some("a"))];
        let events = events.map(|(message, tag)| event(message, tag));
        let wire = encode_events(&events);
        assert_eq!(wire.iter().filter(|it| it.labels.is_some()).count(), 2);
        let decoded = decode_events(wire).unwrap();
        assert_eq!(decoded, events);
        let labels = |at: usize| decoded[at].labels.as_ref().unwrap();
        assert!(Arc::ptr_eq(labels(0), labels(3)));
    }
}
