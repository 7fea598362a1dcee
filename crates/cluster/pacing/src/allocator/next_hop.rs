//! The allocator's state for a site: one next hop on one delivery node.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use proto::v1;

use crate::limit::{LimitState, LimitStateByKey};

/// A connection may be opened for a message if the rate limits will allow that message within this
/// time.
const CONNECT_LOOKAHEAD: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct NodeNextHopState {
    pub(super) demand: v1::SiteDemand,
    /// Keys of the cluster-wide limits that apply to all messages from this node to this next hop,
    /// as of the current allocator run.
    pub(super) limit_keys: Vec<Arc<str>>,
    /// Keys of the limits on this node's connections to this next hop: `limit_keys` or, if that is
    /// empty and only one tenant has mail here, that tenant's limit.
    pub(super) connection_limit_keys: Vec<Arc<str>>,
    /// Whether the delivery node is still connected to the allocator and sending reports.
    pub(super) is_live: bool,
    pub(super) granted_slots: u32,
    pub(super) charged_slots: u32,
    /// Sequence number of the response that sent the current `granted_slots` slot count to the
    /// node, or `None` if it has not been sent yet.
    pub(super) sent_in_answer: Option<u64>,
    /// When the node got its first connection slot for this next hop, or lost its last one.
    pub(super) slots_changed_at: Instant,
    /// Whether the node has received a message permit (permission to start one message) for this
    /// next hop since `slots_changed_at`.
    pub(super) has_received_permit: bool,
    /// Number of granted message permits that the node has not yet reported as used or returned, by
    /// tenant.
    pub(super) outstanding_permits: HashMap<String, u32>,
    /// Message permits to send in the next response to the node.
    pub(super) unsent_permits: Vec<v1::Permits>,
}

impl NodeNextHopState {
    /// Creates the state for a newly reported next hop on a node. Connections that are already open
    /// get connection slots, since an earlier grant allowed them.
    pub(super) fn new(demand: v1::SiteDemand, now: Instant) -> NodeNextHopState {
        NodeNextHopState {
            limit_keys: Vec::new(),
            connection_limit_keys: Vec::new(),
            is_live: true,
            granted_slots: demand.open.min(demand.wanted),
            charged_slots: demand.open,
            sent_in_answer: None,
            slots_changed_at: now,
            has_received_permit: false,
            outstanding_permits: HashMap::new(),
            unsent_permits: Vec::new(),
            demand,
        }
    }

    /// Applies the node's latest reported demand. The node has applied all responses up to sequence
    /// number `acked_answer`.
    pub(super) fn update_demand(&mut self, demand: v1::SiteDemand, acked_answer: u64) {
        if self
            .sent_in_answer
            .is_some_and(|sent_in| acked_answer >= sent_in)
        {
            self.charged_slots = self.granted_slots;
        }
        self.charged_slots = self.charged_slots.max(demand.open);
        for flow in &demand.flows {
            if let Some(count) = self.outstanding_permits.get_mut(&flow.tenant) {
                *count = count.saturating_sub(flow.used.saturating_add(flow.returned));
            }
        }
        self.outstanding_permits.retain(|_, count| *count > 0);
        self.demand = demand;
    }

    /// Sets how many connections the node may have open to this next hop, and updates the usage
    /// totals of the limits that apply.
    pub(super) fn set_granted_connections(
        &mut self,
        granted: u32,
        keys: &mut LimitStateByKey,
        now: Instant,
    ) {
        let charged = self.charged_slots.max(granted);
        for name in &self.connection_limit_keys {
            if let Some(key) = keys.get_mut(name) {
                key.load.granted_slots =
                    (key.load.granted_slots + granted).saturating_sub(self.granted_slots);
                key.load.charged_slots += charged - self.charged_slots;
            }
        }
        if granted == 0 || self.granted_slots == 0 {
            (self.slots_changed_at, self.has_received_permit) = (now, false);
        }
        (self.granted_slots, self.charged_slots, self.sent_in_answer) = (granted, charged, None);
    }

    /// Returns the keys of the limits that apply to one tenant's messages.
    pub(super) fn limit_keys_for<'a>(
        &'a self,
        flow: &'a v1::FlowDemand,
    ) -> impl Iterator<Item = &'a str> {
        let own = flow.limit.iter().map(|limit| &*limit.key);
        self.limit_keys.iter().map(|name| &**name).chain(own)
    }

    pub(super) fn outstanding_permits_for(&self, flow: &v1::FlowDemand) -> u32 {
        self.outstanding_permits
            .get(&flow.tenant)
            .copied()
            .unwrap_or(0)
    }

    /// Returns the number of idle connections that no outstanding message permit is about to use.
    pub(super) fn unreserved_idle_connections(&self) -> u32 {
        let permits = self.outstanding_permits.values().sum();
        self.demand.idle.saturating_sub(permits)
    }

    /// Returns the demand of each tenant that has a message waiting for this next hop which the
    /// rate limits will allow soon.
    pub(super) fn tenant_demands_due_soon<'a>(
        &'a self,
        keys: &'a LimitStateByKey,
        now: Instant,
    ) -> impl Iterator<Item = &'a v1::FlowDemand> {
        let is_soon = move |key: &LimitState| {
            key.remaining_pause(now).is_zero()
                && key
                    .next_message_at(now)
                    .is_none_or(|due| due <= now + CONNECT_LOOKAHEAD)
        };
        self.demand.flows.iter().filter(move |flow| {
            flow.waiting > 0
                && self
                    .limit_keys_for(flow)
                    .filter_map(|name| keys.get(name))
                    .all(is_soon)
        })
    }

    /// Returns true if one more connection slot would be used to send mail.
    pub(super) fn needs_connection_slot(&self, keys: &LimitStateByKey, now: Instant) -> bool {
        let has_spare = self.granted_slots > 0 && self.unreserved_idle_connections() > 0;
        self.is_live
            && self.demand.wanted > self.granted_slots
            && !has_spare
            && self.tenant_demands_due_soon(keys, now).next().is_some()
    }
}
