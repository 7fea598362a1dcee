//! The allocator's state for a site: one next hop on one delivery node.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use proto::v1;

use crate::key::{LimitState, LimitStates};

/// A connection is opened for a message whose permit is due within this time.
const DIAL_AHEAD: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Site {
    pub(super) demand: v1::SiteDemand,
    /// Keys of the limits that apply to all of the site's messages in this run.
    pub(super) keys: Vec<Arc<str>>,
    /// Keys of the limits on the site's connections: `keys` or, if that is empty, the limit of the
    /// site's only tenant.
    pub(super) slot_keys: Vec<Arc<str>>,
    /// Whether the site's node is connected and reporting.
    pub(super) is_live: bool,
    pub(super) granted: u32,
    pub(super) charged: u32,
    /// Number of the answer that carried `granted`, or `None` if not sent yet.
    pub(super) sent_in_answer: Option<u64>,
    /// When the site got its first slot or lost its last one.
    pub(super) slots_changed_at: Instant,
    /// Whether the site has received a permit after `slots_changed_at`.
    pub(super) is_served: bool,
    /// Permits not yet reported as used or returned, by tenant.
    pub(super) outstanding: HashMap<String, u32>,
    /// Permits to send in the next answer.
    pub(super) unsent_permits: Vec<v1::Permits>,
}

impl Site {
    /// Creates a site. Connections already open are kept, since an earlier grant allowed them.
    pub(super) fn new(demand: v1::SiteDemand, now: Instant) -> Site {
        Site {
            keys: Vec::new(),
            slot_keys: Vec::new(),
            is_live: true,
            granted: demand.open.min(demand.wanted),
            charged: demand.open,
            sent_in_answer: None,
            slots_changed_at: now,
            is_served: false,
            outstanding: HashMap::new(),
            unsent_permits: Vec::new(),
            demand,
        }
    }

    /// Applies a new report. The node has applied all answers up to number `acked_answer`.
    pub(super) fn update(&mut self, demand: v1::SiteDemand, acked_answer: u64) {
        if self.sent_in_answer.is_some_and(|told| acked_answer >= told) {
            self.charged = self.granted;
        }
        self.charged = self.charged.max(demand.open);
        for flow in &demand.flows {
            if let Some(count) = self.outstanding.get_mut(&flow.tenant) {
                *count = count.saturating_sub(flow.used.saturating_add(flow.returned));
            }
        }
        self.outstanding.retain(|_, count| *count > 0);
        self.demand = demand;
    }

    /// Sets the site's slot count and updates the load on its limits.
    pub(super) fn set_granted(&mut self, granted: u32, keys: &mut LimitStates, now: Instant) {
        let charged = self.charged.max(granted);
        for name in &self.slot_keys {
            if let Some(key) = keys.get_mut(name) {
                key.load.granted = (key.load.granted + granted).saturating_sub(self.granted);
                key.load.charged += charged - self.charged;
            }
        }
        if granted == 0 || self.granted == 0 {
            (self.slots_changed_at, self.is_served) = (now, false);
        }
        (self.granted, self.charged, self.sent_in_answer) = (granted, charged, None);
    }

    /// Returns the keys of the limits that apply to one tenant's messages.
    pub(super) fn keys_of<'a>(&'a self, flow: &'a v1::FlowDemand) -> impl Iterator<Item = &'a str> {
        let own = flow.limit.iter().map(|limit| &*limit.key);
        self.keys.iter().map(|name| &**name).chain(own)
    }

    pub(super) fn outstanding_of(&self, flow: &v1::FlowDemand) -> u32 {
        self.outstanding.get(&flow.tenant).copied().unwrap_or(0)
    }

    /// Returns the number of idle connections with no outstanding permit.
    pub(super) fn free_connections(&self) -> u32 {
        let permits = self.outstanding.values().sum();
        self.demand.idle.saturating_sub(permits)
    }

    /// Returns the flows with a message that could start soon.
    pub(super) fn due_flows<'a>(
        &'a self,
        keys: &'a LimitStates,
        now: Instant,
    ) -> impl Iterator<Item = &'a v1::FlowDemand> {
        let is_soon = move |key: &LimitState| {
            key.pause_left(now).is_zero() && key.due(now).is_none_or(|due| due <= now + DIAL_AHEAD)
        };
        self.demand.flows.iter().filter(move |flow| {
            flow.waiting > 0
                && self
                    .keys_of(flow)
                    .filter_map(|name| keys.get(name))
                    .all(is_soon)
        })
    }

    /// Whether one more connection would carry mail.
    pub(super) fn needs_slot(&self, keys: &LimitStates, now: Instant) -> bool {
        let has_spare = self.granted > 0 && self.free_connections() > 0;
        self.is_live
            && self.demand.wanted > self.granted
            && !has_spare
            && self.due_flows(keys, now).next().is_some()
    }
}
