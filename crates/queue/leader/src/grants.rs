//! Flow-control credit accounting for lease grants that are proposed but not yet applied.
//!
//! A delivery node gives its Lease stream credit for the items and bytes it can take. A grant
//! consumes credit when it is decided, long before its log entry is applied. That credit must
//! either be spent (the item is sent, and the node replenishes credit when it reports the result)
//! or be refunded to the stream. Leaked credit would leave a node idle forever.

use std::collections::BTreeMap;

use queue::ItemId;
use queue::scheduler::Scheduler;

use crate::LeaseStreamId;

/// The queue items for which one proposed log entry has reserved flow-control credit. Kept with the
/// pending proposal, and must be passed to [`LeaseCreditLedger::refund_unspent`] or
/// [`LeaseCreditLedger::roll_back_reservation`].
#[must_use = "the credit of a reservation is spent or given back, never forgotten"]
#[derive(Debug, Default)]
pub struct CreditReservation(Vec<ItemId>);

/// Tracks the flow-control credit reserved for proposed leases, and pending refunds of it. Credit
/// is tracked per Lease stream, because the lease session may end before the log entry is applied.
#[derive(Debug, Default)]
pub struct LeaseCreditLedger {
    taken: BTreeMap<ItemId, (LeaseStreamId, u64)>,
    refunds: Vec<(LeaseStreamId, u64)>,
}

impl LeaseCreditLedger {
    /// Reserves one item and `bytes` of a stream's credit for a proposed grant.
    pub fn reserve(
        &mut self,
        reserved: &mut CreditReservation,
        item: ItemId,
        stream: LeaseStreamId,
        bytes: u64,
    ) {
        self.taken.insert(item, (stream, bytes));
        reserved.0.push(item);
    }

    /// Marks the flow-control credit reserved for `item` as spent, because its lease was granted.
    pub fn mark_spent(&mut self, item: ItemId) {
        self.taken.remove(&item);
    }

    /// Refunds the flow-control credit reserved for a queue item that the applied log entry did not
    /// lease.
    pub fn refund_item(&mut self, item: ItemId) {
        self.refunds.extend(self.taken.remove(&item));
    }

    /// Refunds the credit of all reserved items that an applied log entry did not lease, for
    /// example because the appended message was a duplicate.
    pub fn refund_unspent(&mut self, reserved: CreditReservation) {
        for item in reserved.0 {
            self.refund_item(item);
        }
    }

    /// Handles a proposed log entry that failed or has an unknown outcome. Returns the queue items
    /// it would have leased to the scheduler and refunds their flow-control credit.
    pub fn roll_back_reservation(
        &mut self,
        reserved: CreditReservation,
        scheduler: &mut Scheduler,
    ) {
        for item in reserved.0 {
            scheduler.return_picked_item(item);
            self.refund_item(item);
        }
    }

    /// Takes the pending credit refunds, each as a stream and a byte count.
    pub fn take_refunds(&mut self) -> Vec<(LeaseStreamId, u64)> {
        std::mem::take(&mut self.refunds)
    }

    /// Returns all unspent credit for refund at the end of the leader's term.
    pub fn drain_unspent(&mut self) -> Vec<(LeaseStreamId, u64)> {
        let mut all = self.take_refunds();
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
    fn credit_is_spent_or_refunded_exactly_once() {
        let (mut grants, mut scheduler) = (LeaseCreditLedger::default(), Scheduler::default());
        let stream = 7;
        let reserve = |grants: &mut LeaseCreditLedger, numbers: &[u32]| {
            let mut reserved = CreditReservation::default();
            for number in numbers {
                grants.reserve(&mut reserved, item(*number), stream, 10);
            }
            reserved
        };
        let applied = reserve(&mut grants, &[0, 1, 2]);
        grants.mark_spent(item(0));
        grants.refund_item(item(1));
        grants.refund_unspent(applied);
        assert_eq!(
            grants.take_refunds().len(),
            2,
            "one was granted, two were not"
        );
        let failed = reserve(&mut grants, &[3]);
        grants.roll_back_reservation(failed, &mut scheduler);
        assert_eq!(grants.take_refunds(), [(stream, 10)]);
        let in_flight = reserve(&mut grants, &[4]);
        assert_eq!(grants.drain_unspent(), [(stream, 10)]);
        grants.roll_back_reservation(in_flight, &mut scheduler);
        assert_eq!(grants.drain_unspent(), [], "nothing goes back twice");
    }
}
