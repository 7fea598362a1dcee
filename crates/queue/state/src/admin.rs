//! Admin actions on queue items: hold, release, retry and drop.

use std::sync::Arc;

use events::Kind;

use crate::apply::Shard;
use crate::{
    Admin, AdminAction, AdminOutcome, Effect, Item, ItemId, ItemState, Message, MessageOutcome,
    PendingAction,
};

impl Shard<'_> {
    pub(crate) fn administer(&mut self, admin: &Admin) {
        for id in &admin.items {
            let done = match self.item_with_message(*id) {
                Some((item, message)) => self.administer_item(*id, &item, &message, admin),
                None => AdminOutcome::Missing,
            };
            self.emit(Effect::Administered { item: *id, done });
        }
    }

    fn administer_item(
        &mut self,
        id: ItemId,
        before: &Item,
        message: &Message,
        admin: &Admin,
    ) -> AdminOutcome {
        let item = before.clone();
        let subject = (id, before, message);
        match (admin.action, &before.state) {
            (AdminAction::Hold, ItemState::Waiting { .. }) => {
                self.hold(id, before, item, message, &admin.actor, reason(admin))
            }
            (AdminAction::Hold, ItemState::Leased { .. })
                if before.pending_action != Some(PendingAction::Drop) =>
            {
                return self.mark(
                    id,
                    item,
                    Some(PendingAction::Hold {
                        reason: reason(admin),
                    }),
                );
            }
            (AdminAction::Release, ItemState::Held { .. }) => {
                self.record_action(subject, Kind::Released, &admin.actor, &admin.reason);
                self.requeue_or_apply_mark(
                    id,
                    before,
                    Item {
                        lost_attempts: 0,
                        ..item
                    },
                    message,
                    self.now,
                );
            }
            (AdminAction::Release, ItemState::Leased { .. })
                if matches!(before.pending_action, Some(PendingAction::Hold { .. })) =>
            {
                self.mark(id, item, None);
            }
            (AdminAction::Retry, ItemState::Waiting { due }) if *due > self.now => {
                self.requeue_or_apply_mark(id, before, item, message, self.now);
            }
            // An item that is already due needs no change.
            (AdminAction::Retry, ItemState::Waiting { .. }) => {}
            (AdminAction::Retry, ItemState::Leased { .. }) => return AdminOutcome::Marked,
            (
                AdminAction::Drop,
                ItemState::Waiting { .. } | ItemState::Held { .. } | ItemState::Settled,
            ) => {
                self.record_action(subject, Kind::Dropped, &admin.actor, &admin.reason);
                self.end_item(id, before, message, MessageOutcome::Dropped);
            }
            (AdminAction::Drop, ItemState::Leased { .. }) => {
                return self.mark(id, item, Some(PendingAction::Drop));
            }
            _ => return AdminOutcome::Missing,
        }
        AdminOutcome::Done
    }

    fn mark(&mut self, id: ItemId, item: Item, mark: Option<PendingAction>) -> AdminOutcome {
        self.rows.items().put(
            id,
            Item {
                pending_action: mark,
                ..item
            },
        );
        AdminOutcome::Marked
    }
}

fn reason(admin: &Admin) -> Arc<str> {
    if admin.reason.is_empty() {
        format!("held by {}", admin.actor).into()
    } else {
        admin.reason.clone()
    }
}
