//! Checks the state changes of each log entry against the preceding state.

use std::collections::BTreeSet;
use std::sync::Arc;

use message::Ulid;
use queue::{
    Command, DeliveryVerdict, Effect, Item, ItemDeliveryReport, ItemId, ItemState, LeaseToken,
    LogEntry, Rows, SettleOutcome, Timestamp,
};

use crate::model::ReferenceModel;
use crate::recipients::recipient_id;

/// The state that an entry affects, captured before it is applied.
pub struct PreApplyState {
    /// Cluster time once the entry is applied.
    time: Timestamp,
    items: Vec<(ItemId, Option<Arc<Item>>)>,
    /// The message that the entry creates, if it is new.
    creates: Option<Ulid>,
    /// Items of the new message that start on hold.
    held: Vec<ItemId>,
    /// Expiry time of the message that an item timer refers to.
    expires: Option<Timestamp>,
}

impl ReferenceModel {
    /// Captures the relevant state before an entry is applied.
    pub(crate) fn capture_pre_apply_state(
        &mut self,
        entry: &LogEntry,
    ) -> Result<PreApplyState, String> {
        if entry.time.0 > self.latest_clock {
            return Err(format!(
                "an entry has cluster time {}, and no clock is past {}",
                entry.time.0, self.latest_clock
            ));
        }
        let time = self.rows.shard_state().time.max(entry.time);
        let (mut ids, mut expires, mut creates) = (Vec::new(), None, None);
        let mut held = Vec::new();
        match &entry.command {
            Command::Append(append) => {
                let id = append.facts.message;
                creates = Some(id).filter(|id| !self.created.contains(id));
                let items = append.facts.items.iter().zip(0..);
                let begin_held = items.filter(|(item, _)| item.hold.is_some());
                held.extend(begin_held.map(|(_, number)| ItemId {
                    message: id,
                    number,
                }));
            }
            Command::LeaseBatch(window) => ids.extend(
                window
                    .grants
                    .iter()
                    .flat_map(|batch| batch.items.iter().map(|item| item.0)),
            ),
            Command::Settle(items) => ids.extend(items.iter().map(|settle| settle.item)),
            Command::ItemTimerCommand(timer) => {
                ids.push(timer.item);
                let message = self.rows.messages().get(&timer.item.message);
                let item = self.rows.items().get(&timer.item);
                expires = item
                    .zip(message)
                    .map(|(item, message)| item.expires(&message));
            }
            _ => {}
        }
        let items = ids
            .into_iter()
            .map(|id| (id, self.rows.items().get(&id)))
            .collect();
        Ok(PreApplyState {
            time,
            items,
            creates,
            held,
            expires,
        })
    }

    /// Checks an entry's effects against the invariants.
    pub(crate) fn check_applied_entry(
        &mut self,
        index: u64,
        entry: &LogEntry,
        effects: &[Effect],
        before: &PreApplyState,
    ) -> Result<(), String> {
        for effect in effects {
            if let Effect::Granted { item, token, .. } = effect {
                self.check_lease_grant(index, *item, *token, before)?;
            }
        }
        self.check_held_items(entry, effects, before)?;
        match &entry.command {
            // Skip queue items with more than one delivery result in this log entry. The later
            // results are applied on top of the earlier ones, so the captured state does not
            // describe them.
            Command::Settle(items) => items
                .iter()
                .filter(|settle| items.iter().filter(|it| it.item == settle.item).count() == 1)
                .try_for_each(|settle| self.check_settle(settle, effects, before)),
            Command::ItemTimerCommand(timer) if timer.expire => {
                let ended = effects.contains(&Effect::Finished {
                    message: timer.item.message,
                });
                match before.expires {
                    Some(expires) if ended && before.time < expires => Err(format!(
                        "{:?} expires at {}, before its time {}",
                        timer.item, before.time.0, expires.0
                    )),
                    _ => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }

    /// Checks that an item has at most one valid lease grant, is not granted before it is due, and
    /// gets increasing tokens.
    fn check_lease_grant(
        &mut self,
        index: u64,
        item: ItemId,
        token: LeaseToken,
        before: &PreApplyState,
    ) -> Result<(), String> {
        let row = before.items.iter().find(|(id, _)| *id == item);
        match row.map(|(_, row)| row.as_ref().map(|row| row.state.clone())) {
            // An item that did not exist before may be leased by the log entry that creates it,
            // unless it starts on hold.
            None if before.creates == Some(item.message) && !before.held.contains(&item) => {}
            Some(Some(ItemState::Waiting { due })) if due <= before.time => {}
            Some(Some(ItemState::Waiting { due })) => {
                return Err(format!(
                    "{item:?} is granted at {}, before it is due at {}",
                    before.time.0, due.0
                ));
            }
            other => return Err(format!("{item:?} is granted, and was {other:?}")),
        }
        let last = self.tokens.insert(item, token);
        if last.is_some_and(|last| last >= token) || token.0 != index {
            return Err(format!("{item:?} got token {token:?} after {last:?}"));
        }
        Ok(())
    }

    /// Checks that items start on hold if the edge asked for it, and stay held until an
    /// administrator acts or a late success arrives.
    fn check_held_items(
        &mut self,
        entry: &LogEntry,
        effects: &[Effect],
        before: &PreApplyState,
    ) -> Result<(), String> {
        let held = self.rows.held_index().range(None, usize::MAX);
        let held: BTreeSet<ItemId> = held.into_iter().map(|(item, _)| item).collect();
        let creates = |effect: &Effect| {
            matches!(
                effect,
                Effect::Created { message } if before.creates == Some(*message)
            )
        };
        if effects.iter().any(creates)
            && let Some(item) = before.held.iter().find(|item| !held.contains(*item))
        {
            return Err(format!("{item:?} is to begin held, and is not"));
        }
        let by_person = matches!(entry.command, Command::Admin(_) | Command::Settle(_));
        let mut released = self.held.difference(&held);
        if let Some(item) = released.next().filter(|_| !by_person) {
            return Err(format!(
                "{item:?} was held, and {:?} released it",
                entry.command
            ));
        }
        self.held = held;
        Ok(())
    }

    /// Checks that a delivery result (settle) without a successful recipient takes effect only
    /// under the item's current lease grant.
    fn check_settle(
        &mut self,
        settle: &ItemDeliveryReport,
        effects: &[Effect],
        before: &PreApplyState,
    ) -> Result<(), String> {
        let row = before.items.iter().find(|(id, _)| *id == settle.item);
        let Some(row) = row.and_then(|(_, row)| row.clone()) else {
            return match self.rows.items().get(&settle.item) {
                None => Ok(()),
                Some(_) => Err(format!("{:?} is settled and exists again", settle.item)),
            };
        };
        let holds = matches!(row.state, ItemState::Leased { session, token, .. }
            if (session, token) == (settle.session, settle.token));
        let applied = effects.iter().any(|effect| {
            matches!(effect, Effect::Settled { item, outcome: SettleOutcome::Applied, .. }
                if *item == settle.item)
        });
        let delivered = settle.results.iter();
        let delivered = delivered.filter(|result| result.verdict == DeliveryVerdict::Delivered);
        let mut delivered = delivered.map(|result| recipient_id(settle.item, result.recipient));
        let success = delivered.clone().next().is_some();
        if holds || success {
            // A successful delivery result may have no effect if the recipient already has a final
            // result, or if the queue has given up on the item.
            let over = row.state == ItemState::Settled;
            let is_open = |recipient| {
                let row = self.rows.recipients().get(&recipient);
                row.is_some_and(|row| !row.has_final_outcome())
            };
            return if applied || !holds && (over || !delivered.any(is_open)) {
                Ok(())
            } else {
                Err(format!(
                    "{:?} is settled in vain by {:?}",
                    settle.item, settle
                ))
            };
        }
        if applied || self.rows.items().get(&settle.item).as_deref() != Some(&*row) {
            return Err(format!(
                "{:?} is settled by {:?} of {:?}, but the log says {:?}",
                settle.item, settle.token, settle.session, row.state
            ));
        }
        Ok(())
    }
}
