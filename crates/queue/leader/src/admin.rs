//! Handles admin actions and retry requests for a shard's items.

use std::collections::BTreeSet;

use bytes::Bytes;
use proto::v1;
use proto::v1::lease_event::What;
use queue::{Admin, AdminAction, AdminOutcome, Command, Effect, ItemId, ItemState};

use super::waiter::Waiter;
use super::{Answer, Leader, LeaderContext, ShardRows};
use crate::{RequestId, StreamId};

/// Maximum items per Act request, which keeps an entry's context far below 256 KiB.
pub const ACT_ITEMS_MAX: usize = 1_000;

/// Maximum bytes in an actor's name. The name or the hold reason is stored in each held item's row,
/// which stays below 1 KiB.
const ACTOR_BYTES_MAX: usize = 100;
const REASON_BYTES_MAX: usize = queue::RESULT_TEXT_MAX;

/// The lowest key of the table of items.
pub(super) const FIRST_ITEM: ItemId = ItemId {
    message: message::Ulid::nil(),
    number: 0,
};

impl Leader {
    /// Proposes a log entry for an admin action.
    pub fn act(
        &mut self,
        id: RequestId,
        request: &v1::ActRequest,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        let action = match request.action() {
            v1::AdminAction::Hold => AdminAction::Hold,
            v1::AdminAction::Release => AdminAction::Release,
            v1::AdminAction::Retry => AdminAction::Retry,
            v1::AdminAction::Drop => AdminAction::Drop,
            v1::AdminAction::Unspecified => {
                let nothing = Answer::Act(v1::ActResponse::default());
                return cx.out.answers.push((id, nothing));
            }
        };
        let items: Vec<ItemId> = request
            .items
            .iter()
            .take(ACT_ITEMS_MAX)
            .filter_map(super::lease::item_id)
            .collect();
        if matches!(action, AdminAction::Retry | AdminAction::Release) {
            self.try_now(&items, cx);
        }
        let command = Command::Admin(Admin {
            action,
            items,
            actor: truncate_utf8(&request.actor, ACTOR_BYTES_MAX).into(),
            reason: truncate_utf8(&request.reason, REASON_BYTES_MAX).into(),
        });
        self.propose(command, Bytes::new(), Waiter::Admin(id), cx);
    }

    /// Asks the node that leased an item to release it if a hold or drop is pending, so that the
    /// action takes effect.
    pub(super) fn withdraw_if_marked(
        &self,
        item: ItemId,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        let marked = cx
            .rows
            .items()
            .get(&item)
            .filter(|row| row.pending_action.is_some());
        if let Some(ItemState::Leased { session, token, .. }) =
            marked.as_ref().map(|row| &row.state)
        {
            let withdraw = What::Withdraw(v1::Withdraw {
                item: Some(super::lease::item_ref(item)),
                token: token.0,
            });
            cx.streams.send(self.shard, *session, withdraw, cx.out);
        }
    }

    /// Makes deferred items due now because the delivery node has obtained what they lacked, such
    /// as one of this relay's passwords. The request may overtake an item's settle, so it also
    /// covers items still leased to that node. Destination pauses are unaffected, since the request
    /// says nothing about the host.
    pub(super) fn retry(
        &mut self,
        id: StreamId,
        request: &v1::RetryItems,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        let Some(stream) = cx.streams.get(id) else {
            return;
        };
        let (actor, own) = (
            stream.node.clone(),
            stream.sessions.get(&self.shard).copied(),
        );
        let named = request.items.iter().take(ACT_ITEMS_MAX);
        let mut items: Vec<ItemId> = named.filter_map(super::lease::item_id).collect();
        items.retain(
            |item| match cx.rows.items().get(item).map(|row| row.state.clone()) {
                Some(ItemState::Leased { session, .. }) => Some(session) == own,
                state => matches!(state, Some(ItemState::Waiting { .. })),
            },
        );
        if items.is_empty() || !self.ready {
            return;
        }
        self.prepare_immediate_retry(&items, cx);
        let command = Command::Admin(Admin {
            action: AdminAction::Retry,
            items,
            actor: truncate_utf8(&actor, ACTOR_BYTES_MAX).into(),
            reason: "".into(),
        });
        self.propose(command, Bytes::new(), Waiter::Internal, cx);
    }

    /// Makes the next page of waiting items due. After a long outage mail is retried at once,
    /// although cluster time has not advanced.
    pub(super) fn retry_after_gap(&mut self, cx: &mut LeaderContext<'_, impl ShardRows>) {
        let Some(from) = self.retry_from else {
            return;
        };
        let mut page = cx.rows.items().range(Some(&from), ACT_ITEMS_MAX + 1);
        self.retry_from = page.get(ACT_ITEMS_MAX).map(|(id, _)| *id);
        page.truncate(ACT_ITEMS_MAX);
        let time = self.time(cx.now);
        page.retain(|(_, item)| matches!(item.state, ItemState::Waiting { due } if due > time));
        if page.is_empty() {
            return;
        }
        let command = Command::Admin(Admin {
            action: AdminAction::Retry,
            items: page.into_iter().map(|(id, _)| id).collect(),
            actor: "".into(),
            reason: "".into(),
        });
        self.propose(command, Bytes::new(), Waiter::Internal, cx);
    }

    /// Prepares for an entry that makes these items due. Pending settles must precede that entry in
    /// the log, and future settles must not set a later time.
    fn prepare_immediate_retry(
        &mut self,
        items: &[ItemId],
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        self.flush_settles(cx);
        for item in items {
            self.scheduler.cancel_postponement(*item);
            let row = cx.rows.items().get(item);
            if row.is_some_and(|row| matches!(row.state, ItemState::Leased { .. })) {
                self.retry_requested.insert(*item);
            }
        }
    }

    /// Clears everything that would delay these items: leader postponements and delivery nodes'
    /// connection backoff. The nodes are notified before they get the items, on the same streams.
    fn try_now(&mut self, items: &[ItemId], cx: &mut LeaderContext<'_, impl ShardRows>) {
        self.prepare_immediate_retry(items, cx);
        let rows = items.iter().filter_map(|item| cx.rows.items().get(item));
        let destinations: BTreeSet<_> = rows.map(|row| row.destination.clone()).collect();
        for destination in &destinations {
            self.scheduler.end_busy(destination);
        }
        let destinations: Vec<String> = destinations.iter().map(ToString::to_string).collect();
        for session in cx.streams.sessions_of(self.shard) {
            let destinations = destinations.clone();
            let try_now = What::TryNow(v1::TryNow { destinations });
            cx.streams.send(self.shard, session, try_now, cx.out);
        }
    }
}

/// Truncates text to at most `max_bytes` bytes, on a character boundary.
fn truncate_utf8(text: &str, max_bytes: usize) -> &str {
    &text[..text.floor_char_boundary(max_bytes)]
}

/// Builds the response for an applied Admin entry.
pub(super) fn outcome(effects: &[Effect]) -> v1::ActResponse {
    let mut response = v1::ActResponse::default();
    for effect in effects {
        let Effect::Administered { item, done } = effect else {
            continue;
        };
        match done {
            AdminOutcome::Done => response.done += 1,
            AdminOutcome::Marked => {
                response.marked += 1;
                response.marked_items.push(super::lease::item_ref(*item));
            }
            AdminOutcome::Missing => response.missing += 1,
        }
    }
    response
}
