//! Delay notifications and expiry of waiting items.

use crate::apply::Shard;
use crate::planted::{Mutation, planted};
use crate::{ItemState, ItemTimer, MessageOutcome};

impl Shard<'_> {
    /// Applies a timer to a waiting item. The state may have changed since the leader decided: a
    /// leased item expires at its next settle, and a held one never does.
    pub(crate) fn item_timer(&mut self, timer: &ItemTimer) {
        let id = timer.item;
        let Some((before, message)) = self.item_with_message(id) else {
            return;
        };
        let ItemState::Waiting { .. } = before.state else {
            return;
        };
        if timer.expire {
            if self.now < message.expires && !planted(Mutation::ExpireEarly) {
                return;
            }
            self.record_expired((id, &*before, &*message), None);
            if self.batches_dsns(&message) {
                let mut item = (*before).clone();
                self.fail_open_recipients(id, &mut item);
                return self.end_or_settle(id, &before, item, &message, MessageOutcome::Failed);
            }
            self.end_item(id, &before, &message, MessageOutcome::Failed);
            return self.append_reports(&timer.reports, &message);
        }
        if before.notice_sent || self.now < before.timer {
            return;
        }
        self.note_delay(id);
        self.append_reports(&timer.reports, &message);
    }
}
