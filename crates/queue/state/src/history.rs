//! Builds the message history events of a log entry. Doing so reads rows and changes none.
//!
//! Each recipient gets one `Accepted` event and one final event. Only a success with
//! `supersedes_failure` set can follow a final failure.

use std::sync::Arc;

use events::{DeliveryAttempt, Event};
use message::Ulid;

use crate::{Annotations, Item, ItemId, LeaseSessionId, Message, RecipientResult};

/// Collects the message history events of one log entry.
pub(crate) struct EventRecorder<'a> {
    pub(super) shard: u32,
    pub(super) events: &'a mut Vec<Event>,
    /// Index in `events` of the current log entry's first event.
    pub(super) first: usize,
    /// The most recently looked-up lease session and its delivery node's name. The delivery results
    /// in one log entry usually share a session.
    pub(super) node: Option<(LeaseSessionId, Arc<str>)>,
    /// The most recently read annotations, so that a message's events share one copy.
    pub(super) annotations: Option<(Ulid, Annotations)>,
}

impl<'a> EventRecorder<'a> {
    pub(crate) fn new(shard: u32, events: &'a mut Vec<Event>) -> Self {
        EventRecorder {
            shard,
            first: events.len(),
            events,
            node: None,
            annotations: None,
        }
    }
}

/// The queue item that history events are about: its ID, its row and its message.
pub(crate) type EventSubject<'a> = (ItemId, &'a Item, &'a Message);

impl RecipientResult {
    /// Returns the delivery result without the fields that only history events use and that are not
    /// stored, so that an in-memory row equals one read from disk.
    pub(crate) fn without_event_fields(&self) -> RecipientResult {
        RecipientResult {
            smart_host: false,
            reason: None,
            suppressed: false,
            ..self.clone()
        }
    }
}

/// Returns the number of attempts so far. Attempts that reached no host count only until one does.
pub(super) fn attempt_count(item: &Item) -> u32 {
    item.attempts.saturating_add(item.unreached_attempts)
}

pub(super) fn attempt_from_result(result: &RecipientResult, number: u32) -> DeliveryAttempt {
    DeliveryAttempt {
        number,
        host: result.remote_host.clone(),
        address: result.remote_address.clone(),
        tls: result.tls.clone(),
        code: result.code,
        enhanced: result.enhanced.clone(),
        text: result.text.clone(),
        reason: result.reason,
        smart_host: result.smart_host,
        duration_ms: result.total_ms,
        retry_at_ms: 0,
        ambiguous: result.ambiguous,
        supersedes_failure: false,
        source_address: result.source_address.clone(),
    }
}
