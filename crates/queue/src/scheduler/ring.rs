//! A consumer's ring of two levels: tenants in turn, and each tenant's lanes in turn.
//!
//! Both are circular lists over slot numbers, so that each step is O(1) and a lane takes a few octets of each consumer. A lane
//! that is gone stays until its turn, or until its slot is offered as another tenant's.

use super::lane::LaneId;
use super::tenants::TenantId;

/// Circular lists that share no member. Each is known by its first member.
#[derive(Debug, Default)]
struct CircularLists {
    /// By member: the one before it, and the one after it.
    links: Vec<(u32, u32)>,
}

impl CircularLists {
    fn push_back(&mut self, first: &mut Option<u32>, member: u32) {
        *slot(&mut self.links, member) = (member, member);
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

/// See the file's text.
#[derive(Debug, Default)]
pub(super) struct Ring {
    /// The tenants that have a lane here.
    tenants: CircularLists,
    first_tenant: Option<TenantId>,
    /// One list for each of them.
    lanes: CircularLists,
    /// By tenant.
    first_lane: Vec<Option<LaneId>>,
    /// By lane: in whose list it is.
    tenant_of: Vec<Option<TenantId>>,
    len: usize,
}

impl Ring {
    /// Lanes.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// A lane comes last of its tenant's, unless it is among them.
    pub(super) fn push(&mut self, tenant: TenantId, lane: LaneId) {
        match *slot(&mut self.tenant_of, lane) {
            Some(known) if known == tenant => return,
            Some(other) => self.remove(other, lane),
            None => {}
        }
        let first = slot(&mut self.first_lane, tenant);
        if first.is_none() {
            self.tenants.push_back(&mut self.first_tenant, tenant);
        }
        self.lanes.push_back(first, lane);
        self.tenant_of[lane as usize] = Some(tenant);
        self.len += 1;
    }

    /// Takes out the first lane of the first tenant. The tenant keeps its turn until it is [`Ring::served`].
    pub(super) fn pop(&mut self) -> Option<LaneId> {
        let tenant = self.first_tenant?;
        let lane = self.first_lane[tenant as usize]?;
        self.remove(tenant, lane);
        Some(lane)
    }

    /// The tenant got an item, so it comes last.
    pub(super) fn served(&mut self, tenant: TenantId) {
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

fn slot<T: Clone + Default>(slots: &mut Vec<T>, number: u32) -> &mut T {
    let number = number as usize;
    if number >= slots.len() {
        slots.resize(number + 1, T::default());
    }
    &mut slots[number]
}
