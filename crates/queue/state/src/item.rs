//! Item state transitions. This is the only place that updates an item's row, index row, recipients
//! and counters, so they stay consistent.

use std::sync::Arc;

use events::Kind;
use message::Ulid;

use crate::apply::Shard;
use crate::planted::{Mutation, planted};
use crate::report::report_key;
use crate::{
    DestinationCounts, DueKey, Effect, InFlight, Item, ItemId, ItemState, Message, MessageOutcome,
    PendingAction, PendingDsn, RecipientId, TimerKey, Timestamp,
};

/// Consecutive leases that may end without a result before the item is held for review. Such a
/// message probably crashes the delivery node.
pub const LOST_ATTEMPTS_MAX: u32 = 5;

impl Shard<'_> {
    /// Returns an item and its message, if both exist.
    pub(crate) fn item_with_message(&mut self, id: ItemId) -> Option<(Arc<Item>, Arc<Message>)> {
        let item = self.rows.items().get(&id)?;
        let message = self.rows.messages().get(&id.message)?;
        Some((item, message))
    }

    /// Moves an item from `before` (`None` if new) to `after` (`None` if it ends). Emits the
    /// effects for leaving a state and for entering Waiting. The caller emits [`Effect::Granted`].
    pub(crate) fn transition(
        &mut self,
        id: ItemId,
        before: Option<&Item>,
        after: Option<Item>,
        message: &Message,
    ) {
        let to_lease = matches!(
            &after,
            Some(Item {
                state: ItemState::Leased { .. },
                ..
            })
        );
        if let Some(item) = before {
            self.leave(id, item, message, to_lease);
        }
        self.count(before, after.as_ref());
        let Some(item) = after else {
            self.rows.items().delete(&id);
            return;
        };
        match &item.state {
            ItemState::Waiting { due } => {
                let due = *due;
                self.rows.due().put(due_key(id, &item, message, due), ());
                self.rows.timers().put(
                    TimerKey {
                        at: item.timer,
                        item: id,
                    },
                    (),
                );
                self.emit_waiting(id, &item, message, due);
            }
            ItemState::Leased {
                session,
                token,
                deadline,
            } => {
                self.rows.inflight().put(
                    (*session, id),
                    InFlight {
                        token: *token,
                        deadline: *deadline,
                    },
                );
            }
            ItemState::Held { .. } => self.rows.held().put(id, ()),
            ItemState::Settled => {}
        }
        self.rows.items().put(id, item);
    }

    /// Emits the effect that an item is waiting.
    pub(crate) fn emit_waiting(
        &mut self,
        id: ItemId,
        item: &Item,
        message: &Message,
        due: Timestamp,
    ) {
        self.emit(Effect::Waiting {
            item: id,
            lane: item.lane(message),
            priority: message.priority,
            due,
        });
    }

    fn leave(&mut self, id: ItemId, item: &Item, message: &Message, to_lease: bool) {
        match &item.state {
            ItemState::Waiting { due } => {
                self.rows.due().delete(&due_key(id, item, message, *due));
                self.rows.timers().delete(&TimerKey {
                    at: item.timer,
                    item: id,
                });
                if !to_lease {
                    self.emit(Effect::LeftWaiting {
                        item: id,
                        destination: item.destination.clone(),
                    });
                }
            }
            ItemState::Leased { session, .. } => {
                self.rows.inflight().delete(&(*session, id));
                self.emit(Effect::LeaseEnded {
                    item: id,
                    session: *session,
                });
            }
            ItemState::Held { .. } => self.rows.held().delete(&id),
            ItemState::Settled => {}
        }
    }

    fn count(&mut self, before: Option<&Item>, after: Option<&Item>) {
        let kind = |item: &Item| std::mem::discriminant(&item.state);
        let Some(item) = after.or(before) else { return };
        if before.map(kind) == after.map(kind) {
            return;
        }
        let destination = item.destination.clone();
        let mut counts = self
            .rows
            .destinations()
            .get(&destination)
            .map_or_else(Default::default, |row| *row);
        if let Some((count, total)) = before.and_then(|i| self.counters(&mut counts, &i.state)) {
            (*count, *total) = (count.saturating_sub(1), total.saturating_sub(1));
        }
        if let Some((count, total)) = after.and_then(|i| self.counters(&mut counts, &i.state)) {
            (*count, *total) = (count.saturating_add(1), total.saturating_add(1));
        }
        if counts == DestinationCounts::default() {
            self.rows.destinations().delete(&destination);
        } else {
            self.rows.destinations().put(destination, counts);
        }
    }

    /// Returns the destination and shard counters for a state. Settled items are not counted.
    fn counters<'c>(
        &'c mut self,
        counts: &'c mut DestinationCounts,
        state: &ItemState,
    ) -> Option<(&'c mut u64, &'c mut u64)> {
        match state {
            ItemState::Waiting { .. } => Some((&mut counts.waiting, &mut self.state.waiting)),
            ItemState::Leased { .. } => Some((&mut counts.leased, &mut self.state.leased)),
            ItemState::Held { .. } => Some((&mut counts.held, &mut self.state.held)),
            ItemState::Settled => None,
        }
    }

    /// Removes an item, and finishes its message if it was the last one.
    pub(crate) fn end_item(
        &mut self,
        id: ItemId,
        item: &Item,
        message: &Message,
        ending: MessageOutcome,
    ) {
        self.transition(id, Some(item), None, message);
        for number in 0..item.recipients {
            self.rows
                .recipients()
                .delete(&RecipientId { item: id, number });
        }
        // Reload the row: another item of the message may have ended in this entry.
        let Some(row) = self.rows.messages().get(&id.message) else {
            return;
        };
        let ending = row.ending.max(ending);
        if row.items_left <= 1 {
            return self.finish(id.message, &row, ending);
        }
        let mut row = (*row).clone();
        (row.items_left, row.ending) = (row.items_left - 1, ending);
        if let Some(untold) = row.pending_dsn {
            let left = PendingDsn {
                recipients: untold.recipients.saturating_sub(item.unreported),
                items: untold.items - u32::from(item.state == ItemState::Settled),
                due: untold.due,
            };
            self.set_pending_dsn(id.message, &mut row, left);
        }
        self.rows.messages().put(id.message, row);
    }

    /// Removes a message whose last item has ended.
    pub(crate) fn finish(&mut self, id: Ulid, message: &Message, ending: MessageOutcome) {
        self.rows.messages().delete(&id);
        self.state.messages = self.state.messages.saturating_sub(1);
        self.state.bytes = self.state.bytes.saturating_sub(message.size);
        if let Some(untold) = message.pending_dsn {
            self.rows.timers().delete(&report_key(id, untold.due));
        }
        for extent in &message.body {
            self.emit(Effect::BodyDropped(*extent));
        }
        self.retain_for_dedupe(id, message, ending);
        self.emit(Effect::Finished { message: id });
    }

    /// Handles an unfinished item after its lease or hold ends. Applies a pending hold or drop, or
    /// else requeues the item for `due`.
    pub(crate) fn requeue_or_apply_mark(
        &mut self,
        id: ItemId,
        before: &Item,
        mut item: Item,
        message: &Message,
        due: Timestamp,
    ) {
        match item.pending_action.take() {
            Some(PendingAction::Drop) => {
                let reason = "an administrator dropped it during an attempt";
                self.record_action((id, &item, message), Kind::Dropped, "", reason);
                self.end_item(id, before, message, MessageOutcome::Dropped);
            }
            Some(PendingAction::Hold { reason }) => {
                self.hold(id, before, item, message, "", reason)
            }
            None => {
                // Clamp the due time to between now and the message's expiry.
                let due = due.min(message.expires).max(self.now);
                item.owner = item.owner.filter(|_| !planted(Mutation::OwnerForgotten));
                self.record_retry(id, due);
                item.state = ItemState::Waiting { due };
                self.transition(id, Some(before), Some(item), message);
            }
        }
    }

    pub(crate) fn hold(
        &mut self,
        id: ItemId,
        before: &Item,
        mut item: Item,
        message: &Message,
        actor: &str,
        reason: Arc<str>,
    ) {
        self.record_action((id, &item, message), Kind::Held, actor, &reason);
        item.state = ItemState::Held { reason };
        self.transition(id, Some(before), Some(item), message);
    }

    /// Handles a lease that ended without a result. The node may or may not have delivered the
    /// item.
    pub(crate) fn lose_attempt(
        &mut self,
        id: ItemId,
        before: &Item,
        mut item: Item,
        message: &Message,
        retry: Timestamp,
    ) {
        self.emit(Effect::PossibleDuplicate {
            item: id,
            why: "lost attempt",
        });
        self.record_lost_attempt((id, &item, message));
        item.lost_attempts = item.lost_attempts.saturating_add(1);
        if item.pending_action.is_none() && item.lost_attempts >= LOST_ATTEMPTS_MAX {
            return self.hold(id, before, item, message, "", "lost attempts".into());
        }
        let due = if item.lost_attempts == 1 {
            self.now
        } else {
            retry
        };
        self.requeue_or_apply_mark(id, before, item, message, due);
    }
}

/// The key of a Waiting item in `due`.
fn due_key(id: ItemId, item: &Item, message: &Message, due: Timestamp) -> DueKey {
    DueKey::new(
        id,
        item.class(message),
        &item.destination,
        message.priority,
        due,
    )
}
