//! Reconstructs the queue's contents from events alone. Tests compare the result with the real
//! queue.

use std::collections::{BTreeMap, BTreeSet};

use message::Ulid;

use crate::error::RecipientNotQueuedError;
use crate::event::{Event, EventKind};

/// Queue state rebuilt by replaying each message's events in order. Queue items are keyed by
/// message id and item number.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct ReplayedQueueState {
    /// For each queue item (message id and item number), the recipients that were accepted and have
    /// no final event yet.
    pub pending_recipients: BTreeMap<(Ulid, u32), Vec<std::sync::Arc<str>>>,
    /// The queue items (message id and item number) that are on hold.
    pub held: BTreeSet<(Ulid, u32)>,
}

impl ReplayedQueueState {
    /// Applies the next event. Fails if it is inconsistent with earlier events.
    pub fn apply_event(&mut self, event: &Event) -> Result<(), RecipientNotQueuedError> {
        let item = (event.message, event.item);
        let corrects = event
            .attempt()
            .is_some_and(|attempt| attempt.supersedes_failure);
        let open = self.pending_recipients.entry(item).or_default();
        match (
            event.kind,
            open.iter().position(|it| *it == event.recipient),
        ) {
            (EventKind::Accepted, _) => open.push(event.recipient.clone()),
            (EventKind::LateBounce | EventKind::Complained | EventKind::Unsubscribed, _) => {}
            (EventKind::Delivered | EventKind::Relayed, _) if corrects => {}
            (_, None) => {
                return Err(RecipientNotQueuedError {
                    event: Box::new(event.clone()),
                });
            }
            (kind, Some(at)) if kind.is_final() => _ = open.remove(at),
            (EventKind::Held, _) => _ = self.held.insert(item),
            (EventKind::Released, _) => _ = self.held.remove(&item),
            _ => {}
        }
        if open.is_empty() {
            self.pending_recipients.remove(&item);
            self.held.remove(&item);
        }
        Ok(())
    }
}
