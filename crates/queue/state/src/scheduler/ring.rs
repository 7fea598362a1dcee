//! A consumer's two-level round-robin: over tenants, and over each tenant's lanes.
//!
//! Both levels are circular lists of slot numbers, so each step is O(1) and a lane costs a few
//! bytes per consumer. A removed lane stays until its turn, or until its slot is offered for
//! another tenant.

use super::lane::LaneId;
use super::tenants::TenantId;

/// Disjoint circular doubly linked lists, each identified by its first member.
#[derive(Debug, Default)]
struct CircularLists {
    /// The previous and next member, indexed by member.
    links: Vec<(u32, u32)>,
}

impl CircularLists {
    fn push_back(&mut self, first: &mut Option<u32>, member: u32) {
        *get_or_grow(&mut self.links, member) = (member, member);
        let after = *first.get_or_insert(member);
        let before = self.links[after as usize].0;
        self.links[member as usize] = (before, after);
        self.links[before as usize].1 = member;
        self.links[after as usize].0 = member;
    }

    fn remove(&mut self, first: &mut Option<u32>, member: u32) {
        let (before, after) = self.links[member as usize];
        self.links[before as usize].1 = after;
        self.links[after as usize].0 = before;
        if *first == Some(member) {
            *first = (after != member).then_some(after);
        }
    }
}

/// The round-robin order in which one delivery node is served from lanes (queues per tenant, class
/// and destination) with due items, grouped by tenant.
#[derive(Debug, Default)]
pub(super) struct LaneRoundRobin {
    /// The tenants that have a lane here.
    tenants: CircularLists,
    first_tenant: Option<TenantId>,
    /// One list of lanes per tenant.
    lanes: CircularLists,
    /// The head of each tenant's list, indexed by tenant.
    first_lane: Vec<Option<LaneId>>,
    /// The tenant whose list contains the lane, indexed by lane.
    tenant_of: Vec<Option<TenantId>>,
    len: usize,
}

impl LaneRoundRobin {
    /// Returns the number of lanes.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Appends a lane to its tenant's list, unless it is already there.
    pub(super) fn push(&mut self, tenant: TenantId, lane: LaneId) {
        match *get_or_grow(&mut self.tenant_of, lane) {
            Some(known) if known == tenant => return,
            Some(other) => self.remove(other, lane),
            None => {}
        }
        let first = get_or_grow(&mut self.first_lane, tenant);
        if first.is_none() {
            self.tenants.push_back(&mut self.first_tenant, tenant);
        }
        self.lanes.push_back(first, lane);
        self.tenant_of[lane as usize] = Some(tenant);
        self.len += 1;
    }

    /// Takes out the first lane of the first tenant. The tenant keeps its turn until it is
    /// [`LaneRoundRobin::move_tenant_to_back`].
    pub(super) fn pop(&mut self) -> Option<LaneId> {
        let tenant = self.first_tenant?;
        let lane = self.first_lane[tenant as usize]?;
        self.remove(tenant, lane);
        Some(lane)
    }

    /// Returns the tenant and the lane that [`LaneRoundRobin::pop`] would take.
    pub(super) fn peek(&self) -> Option<(TenantId, LaneId)> {
        let tenant = self.first_tenant?;
        Some((tenant, self.first_lane[tenant as usize]?))
    }

    /// Moves a tenant that just had its turn to the back.
    pub(super) fn move_tenant_to_back(&mut self, tenant: TenantId) {
        if self.first_tenant == Some(tenant) {
            self.first_tenant = Some(self.tenants.links[tenant as usize].1);
        }
    }

    fn remove(&mut self, tenant: TenantId, lane: LaneId) {
        let first = &mut self.first_lane[tenant as usize];
        self.lanes.remove(first, lane);
        if first.is_none() {
            self.tenants.remove(&mut self.first_tenant, tenant);
        }
        self.tenant_of[lane as usize] = None;
        self.len -= 1;
    }
}

fn get_or_grow<T: Clone + Default>(slots: &mut Vec<T>, number: u32) -> &mut T {
    let number = number as usize;
    if number >= slots.len() {
        slots.resize(number + 1, T::default());
    }
    &mut slots[number]
}
