//! The books of grants on their way: which credit was taken for which item, and what is to be given back.
//!
//! A grant takes credit of a Lease stream when it is decided, long before its entry is applied. Whatever becomes of the
//! entry, the credit must come to one of two ends: it is spent (the item was handed out, and the node gives new credit
//! when it settles) or it goes back to the stream. Credit that is forgotten makes a node idle for ever.

use std::collections::BTreeMap;

use queue::ItemId;
use queue::scheduler::Scheduler;

use crate::StreamId;

/// The items whose grants ride on one entry. It goes with the entry's waiter, and ends in [`CreditLedger::applied`] or
/// [`CreditLedger::roll_back`]: there is no third way to be rid of it.
#[must_use = "the credit of a reservation is spent or given back, never forgotten"]
#[derive(Debug, Default)]
pub struct CreditReservation(Vec<ItemId>);

/// Credit that is taken, and credit that goes back. It is the stream's, whichever lease session the grant was for: that one may end
/// before the entry is applied.
#[derive(Debug, Default)]
pub struct CreditLedger {
    taken: BTreeMap<ItemId, (StreamId, u64)>,
    refunds: Vec<(StreamId, u64)>,
}

impl CreditLedger {
    /// `bytes` of a stream's credit, and one item of it, are taken for a grant that is on its way.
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

    /// The item was not granted by an entry that was applied: its credit goes back.
    pub fn skipped(&mut self, item: ItemId) {
        self.refunds.extend(self.taken.remove(&item));
    }

    /// The entry was applied. What it did not grant (an express grant beside a message that existed) goes back.
    pub fn applied(&mut self, reserved: CreditReservation) {
        for item in reserved.0 {
            self.skipped(item);
        }
    }

    /// The entry came to nothing, or nobody knows: the items wait again here, and the nodes have their credit back.
    pub fn roll_back(&mut self, reserved: CreditReservation, scheduler: &mut Scheduler) {
        for item in reserved.0 {
            scheduler.unpick(item);
            self.skipped(item);
        }
    }

    /// What is to be given back to the streams now.
    pub fn refunds(&mut self) -> Vec<(StreamId, u64)> {
        std::mem::take(&mut self.refunds)
    }

    /// The leader's term is over: all that is not spent goes back.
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
            message: mail::Ulid::nil(),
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
