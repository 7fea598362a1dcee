//! Credit accounting for lease grants that are proposed but not yet applied.
//!
//! A grant takes credit from a Lease stream when it is decided, long before its entry is applied.
//! That credit must either be spent (the item is sent, and the node replenishes credit when it
//! settles) or be refunded to the stream. Leaked credit would leave a node idle forever.

use std::collections::BTreeMap;

use queue::ItemId;
use queue::scheduler::Scheduler;

use crate::StreamId;

/// The items granted by one proposed entry. Travels with the entry's waiter and must be passed to
/// [`CreditLedger::applied`] or [`CreditLedger::roll_back`].
#[must_use = "the credit of a reservation is spent or given back, never forgotten"]
#[derive(Debug, Default)]
pub struct CreditReservation(Vec<ItemId>);

/// Reserved credit and pending refunds. Credit is tracked per stream, because the lease session may
/// end before the entry is applied.
#[derive(Debug, Default)]
pub struct CreditLedger {
    taken: BTreeMap<ItemId, (StreamId, u64)>,
    refunds: Vec<(StreamId, u64)>,
}

impl CreditLedger {
    /// Reserves one item and `bytes` of a stream's credit for a proposed grant.
    pub fn take(
        &mut self,
        reserved: &mut CreditReservation,
        item: ItemId,
        stream: StreamId,
        bytes: u64,
    ) {
        self.taken.insert(item, (stream, bytes));
        reserved.0.push(item);
    }

    /// The item was granted: its credit is spent.
    pub fn granted(&mut self, item: ItemId) {
        self.taken.remove(&item);
    }

    /// Refunds the credit of an item that an applied entry did not grant.
    pub fn skipped(&mut self, item: ItemId) {
        self.refunds.extend(self.taken.remove(&item));
    }

    /// Refunds whatever an applied entry did not grant, such as an express grant for a duplicate
    /// message.
    pub fn applied(&mut self, reserved: CreditReservation) {
        for item in reserved.0 {
            self.skipped(item);
        }
    }

    /// Handles an entry that failed or has an unknown outcome. Returns its items to the scheduler
    /// and refunds their credit.
    pub fn roll_back(&mut self, reserved: CreditReservation, scheduler: &mut Scheduler) {
        for item in reserved.0 {
            scheduler.unpick(item);
            self.skipped(item);
        }
    }

    /// Takes the pending refunds.
    pub fn refunds(&mut self) -> Vec<(StreamId, u64)> {
        std::mem::take(&mut self.refunds)
    }

    /// Returns all unspent credit for refund at the end of the leader's term.
    pub fn end(&mut self) -> Vec<(StreamId, u64)> {
        let mut all = self.refunds();
        all.extend(std::mem::take(&mut self.taken).into_values());
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(number: u32) -> ItemId {
        ItemId {
            message: message::Ulid::nil(),
            number,
        }
    }

    #[test]
    fn every_credit_is_spent_or_goes_back_once() {
        let (mut grants, mut scheduler) = (CreditLedger::default(), Scheduler::default());
        let stream = 7;
        let reserve = |grants: &mut CreditLedger, numbers: &[u32]| {
            let mut reserved = CreditReservation::default();
            for number in numbers {
                grants.take(&mut reserved, item(*number), stream, 10);
            }
            reserved
        };
        let applied = reserve(&mut grants, &[0, 1, 2]);
        grants.granted(item(0));
        grants.skipped(item(1));
        grants.applied(applied);
        assert_eq!(grants.refunds().len(), 2, "one was granted, two were not");
        let failed = reserve(&mut grants, &[3]);
        grants.roll_back(failed, &mut scheduler);
        assert_eq!(grants.refunds(), [(stream, 10)]);
        let on_its_way = reserve(&mut grants, &[4]);
        assert_eq!(grants.end(), [(stream, 10)]);
        grants.roll_back(on_its_way, &mut scheduler);
        assert_eq!(grants.end(), [], "nothing goes back twice");
    }
}
