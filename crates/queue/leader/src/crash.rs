//! A restarted delivery node names the message that it crashed on. That message is held, and the
//! other items that the node had leased are not charged with a lost attempt.

use std::collections::BTreeSet;

use bytes::Bytes;
use message::Ulid;
use queue::{Admin, AdminAction, Command, ItemId, OpenSession};

use super::admin::{ACT_ITEMS_MAX, FIRST_ITEM};
use super::session::LISTED_ITEMS_MAX;
use super::waiter::Waiter;
use super::{Leader, LeaderContext, SESSIONS_MAX, ShardRows};

const REASON: &str = "a delivery node crashed repeatedly while it processed this message";

impl Leader {
    /// Call it before `open` is proposed, so that the hold takes effect when the old leases end.
    pub(super) fn hold_after_crash(
        &mut self,
        message: Ulid,
        open: &mut OpenSession,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        // The node's journal has survived, so only the items that it lists can have been sent.
        let listed: BTreeSet<_> = open.past_dot.iter().chain(&open.handed_back).collect();
        let mut others = leased_to_node(open, cx.rows);
        others.retain(|item| item.message != message && !listed.contains(item));
        others.truncate(LISTED_ITEMS_MAX.saturating_sub(listed.len()));
        open.handed_back.extend(others);

        // Hold all of the message's items, or each destination would cause another crash.
        let first = ItemId { message, number: 0 };
        let mut items = cx.rows.items().range(Some(&first), ACT_ITEMS_MAX);
        items.retain(|(id, _)| id.message == message);
        // The message is in another shard, or has since been released or attempted successfully.
        if items.iter().all(|(_, item)| item.lost_attempts == 0) {
            return;
        }
        tracing::error!(
            %message,
            node = %open.node,
            "{REASON}; it is put on hold. Inspect it with `postroad queue show`, then drop or \
             release it"
        );
        let hold = Command::Admin(Admin {
            action: AdminAction::Hold,
            items: items.into_iter().map(|(id, _)| id).collect(),
            actor: open.node.clone(),
            reason: REASON.into(),
        });
        self.propose(hold, Bytes::new(), Waiter::Internal, cx);
    }
}

/// The items of the lease sessions that `open` supersedes.
fn leased_to_node(open: &OpenSession, rows: &mut impl ShardRows) -> Vec<ItemId> {
    let mut items = Vec::new();
    for (session, row) in rows.sessions().range(None, SESSIONS_MAX) {
        if row.node == open.node && row.boot_id == open.boot_id {
            let leases = rows
                .inflight()
                .range(Some(&(session, FIRST_ITEM)), LISTED_ITEMS_MAX);
            let own = leases.into_iter().filter(|((of, _), _)| *of == session);
            items.extend(own.map(|((_, item), _)| item));
        }
    }
    items
}
