//! Items that an operator held or dropped while they were leased to this node.
//!
//! A withdrawal only sets a flag. The task that has the item releases it, so the item cannot be
//! leased again while an old copy still waits for a connection.

use std::collections::BTreeSet;

use proto::v1;

use crate::{Effect, ItemId, LeasedItems, Leases, Stage};

impl LeasedItems {
    /// Returns whether an item was withdrawn before its final dot and must be released.
    pub fn is_withdrawn(&self, item: ItemId) -> bool {
        let held = self.get(item);
        held.is_some_and(|held| held.withdrawn && held.stage < Stage::PastDot)
    }

    /// Returns the withdrawn items that are waiting for a connection.
    pub fn withdrawn(&self) -> BTreeSet<ItemId> {
        let all = self.items.iter();
        let withdrawn = all.filter(|(_, held)| held.withdrawn && held.stage == Stage::Queued);
        withdrawn.map(|(item, _)| *item).collect()
    }
}

impl Leases {
    pub(super) fn withdraw(
        &self,
        shard: u32,
        request: &v1::Withdraw,
        leased: &mut LeasedItems,
        out: &mut Vec<Effect>,
    ) {
        let Some(item) = ItemId::from_wire(request.item.as_ref()) else {
            return;
        };
        let (token, session) = (request.token, self.shards[shard as usize].session);
        match (leased.items.get_mut(&item), session) {
            (Some(held), _) if held.token >= token || held.stage < Stage::Settling => {
                held.withdrawn = true;
            }
            // The withdrawal may have overtaken a handout whose body is still being read.
            (_, Some(session)) => {
                leased.refuse(item, token);
                out.push(Effect::Release {
                    shard,
                    item,
                    token,
                    session,
                });
            }
            (_, None) => {}
        }
    }
}
