//! Orders the mail waiting for one next hop: weighted fair between tenants, then by priority, then
//! by age.

use std::collections::VecDeque;

use crate::scheduler::FairScheduler;

/// Every this many messages, a tenant's queue yields its oldest message of the lowest priority, so
/// that urgent mail cannot starve the rest. The replicated queue uses the same rule.
pub(crate) const OLDEST_FIRST_EVERY_N_MESSAGES: u32 = 8;

/// The sort key of a waiting message among the messages of its tenant: priority, then age.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PriorityAndArrival {
    /// Higher goes first (RFC 6710).
    pub priority: i32,
    /// When the message was accepted, in ms since the Unix epoch.
    pub arrived_ms: u64,
}

impl PriorityAndArrival {
    fn sort_key(self) -> (i64, u64) {
        (-i64::from(self.priority), self.arrived_ms)
    }
}

#[derive(Debug)]
struct TenantQueue<T> {
    tenant: String,
    weight: u32,
    items: VecDeque<(PriorityAndArrival, T)>,
    taken: u32,
}

impl<T> TenantQueue<T> {
    fn pop_next(&mut self) -> Option<T> {
        self.taken = self.taken.wrapping_add(1);
        let least = self.items.back()?.0.priority;
        let place = if self.taken.is_multiple_of(OLDEST_FIRST_EVERY_N_MESSAGES) {
            self.items.partition_point(|(one, _)| one.priority > least)
        } else {
            0
        };
        self.items.remove(place).map(|(_, item)| item)
    }
}

/// A weighted fair queue of items from several tenants.
#[derive(Debug)]
pub struct FairQueue<T> {
    /// One sub-queue per tenant. At most one is empty; it is kept so that a lone tenant's messages
    /// need no allocation.
    flows: Vec<TenantQueue<T>>,
    scheduler: FairScheduler,
    len: usize,
}

impl<T> Default for FairQueue<T> {
    fn default() -> FairQueue<T> {
        FairQueue {
            flows: Vec::new(),
            scheduler: FairScheduler::default(),
            len: 0,
        }
    }
}

impl<T> FairQueue<T> {
    /// Inserts an item after the tenant's items of better or equal rank.
    pub fn push(&mut self, tenant: &str, weight: u32, rank: PriorityAndArrival, item: T) {
        let known = self.flows.iter().position(|flow| flow.tenant == tenant);
        let place = known.unwrap_or_else(|| {
            self.flows.retain(|flow| !flow.items.is_empty());
            self.flows.push(TenantQueue {
                tenant: tenant.to_owned(),
                weight,
                items: VecDeque::new(),
                taken: 0,
            });
            self.flows.len() - 1
        });
        let flow = &mut self.flows[place];
        let goes_before =
            |(other, _): &(PriorityAndArrival, T)| other.sort_key() <= rank.sort_key();
        let at = flow.items.partition_point(goes_before);
        flow.items.insert(at, (rank, item));
        flow.weight = weight;
        self.len += 1;
    }

    /// Removes the next item among the tenants for which `is_eligible` returns true. On a tie, the
    /// tenant with less mail goes first.
    pub fn pop(&mut self, is_eligible: impl Fn(&str) -> bool) -> Option<T> {
        debug_assert_eq!(
            self.len,
            self.flows
                .iter()
                .map(|flow| flow.items.len())
                .sum::<usize>(),
            "the length does not match the flows"
        );
        debug_assert!(
            self.flows.len() == 1 || self.flows.iter().all(|flow| !flow.items.is_empty()),
            "only a lone tenant's flow may be empty"
        );
        let is_alone = self.flows.len() == 1;
        let ready = self.flows.iter_mut();
        let mut ready = ready.filter(|flow| !flow.items.is_empty() && is_eligible(&flow.tenant));
        let flow = if is_alone {
            ready.next()?
        } else {
            ready.min_by_key(|flow| {
                (
                    self.scheduler.virtual_time_ahead(&flow.tenant),
                    flow.items.len(),
                )
            })?
        };
        let item = flow.pop_next();
        self.len -= 1;
        if !is_alone {
            self.scheduler.charge_one_message(&flow.tenant, flow.weight);
            self.flows.retain(|flow| !flow.items.is_empty());
        }
        item
    }

    /// Removes and returns the items for which `predicate` returns true. Each tenant's items are
    /// visited last to first.
    pub fn remove_matching(&mut self, mut predicate: impl FnMut(&T) -> bool) -> Vec<T> {
        let mut taken = Vec::new();
        for flow in &mut self.flows {
            for place in (0..flow.items.len()).rev() {
                if predicate(&flow.items[place].1) {
                    taken.extend(flow.items.remove(place).map(|(_, item)| item));
                }
            }
        }
        self.flows.retain(|flow| !flow.items.is_empty());
        self.len -= taken.len();
        taken.reverse();
        taken
    }

    /// Returns each tenant that has items, with the item count and the rank of its first item.
    pub fn tenant_backlogs(&self) -> impl Iterator<Item = (&str, usize, PriorityAndArrival)> {
        let flows = self.flows.iter();
        flows.filter_map(|flow| Some((&*flow.tenant, flow.items.len(), flow.items.front()?.0)))
    }

    /// Iterates over all items.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        let flows = self.flows.iter();
        flows.flat_map(|flow| flow.items.iter().map(|(_, item)| item))
    }

    /// The number of items.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the queue is empty.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rank(priority: i32, arrived_ms: u64) -> PriorityAndArrival {
        PriorityAndArrival {
            priority,
            arrived_ms,
        }
    }

    fn pop_up_to<T>(queue: &mut FairQueue<T>, count: usize) -> Vec<T> {
        (0..count).map_while(|_| queue.pop(|_| true)).collect()
    }

    #[test]
    fn tenants_are_served_by_weight() {
        let mut queue = FairQueue::default();
        for n in 0..400 {
            queue.push("heavy", 3, rank(0, n), "heavy");
            queue.push("light", 1, rank(9, n), "light");
        }
        let first = pop_up_to(&mut queue, 200);
        assert_eq!(first.iter().filter(|one| **one == "light").count(), 50);
    }

    #[test]
    fn idle_tenant_goes_next_but_accrues_no_credit() {
        let mut queue = FairQueue::default();
        (0..100).for_each(|n| queue.push("campaign", 1, rank(0, n), 'c'));
        pop_up_to(&mut queue, 50);
        queue.push("single", 1, rank(0, 900), 's');
        assert_eq!(pop_up_to(&mut queue, 3), ['s', 'c', 'c']);
        (0..9).for_each(|n| queue.push("single", 1, rank(0, 901 + n), 's'));
        let next = pop_up_to(&mut queue, 8);
        assert!((4..=5).contains(&next.iter().filter(|one| **one == 's').count()));
    }

    #[test]
    fn priority_beats_age_without_starvation() {
        let mut queue = FairQueue::default();
        queue.push("a", 1, rank(0, 2), 101);
        queue.push("a", 1, rank(0, 1), 100);
        (0..10).for_each(|n| queue.push("a", 1, rank(4, 10 + n), n));
        assert_eq!(
            pop_up_to(&mut queue, 20),
            [0, 1, 2, 3, 4, 5, 6, 100, 7, 8, 9, 101]
        );
        assert!(queue.is_empty());
    }

    #[test]
    fn blocked_tenant_does_not_delay_others() {
        let mut queue = FairQueue::default();
        queue.push("a", 1, rank(0, 1), 1);
        assert_eq!(queue.pop(|tenant| tenant != "a"), None);
        queue.push("b", 1, rank(0, 2), 2);
        assert_eq!(queue.pop(|tenant| tenant != "a"), Some(2));
        assert_eq!(queue.remove_matching(|_| true), [1]);
        assert_eq!(queue.len(), 0);
    }
}
