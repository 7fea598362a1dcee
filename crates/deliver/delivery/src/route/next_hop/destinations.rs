//! Tracks a next hop's destinations and the lease window requested for each.

use std::sync::Arc;
use std::time::Instant;

use super::NextHopQueue;
use crate::limits::Flow;

/// Items a destination must receive before its window is adjusted. Below this, the default
/// suffices.
const WINDOW_UPDATE_MIN_ITEMS: u32 = 16;
/// Leased items per connection: one in the transaction, and the rest to cover the round trip to the
/// queue.
const ITEMS_PER_CONNECTION: u32 = 8;
/// Maximum destinations tracked per next hop, since a smart host serves all of them. Further ones
/// keep the default window.
const DESTINATIONS_SEEN_MAX: usize = 10_000;
/// Maximum window: unsettled items per destination and shard.
const WINDOW_ITEMS_MAX: u32 = 256;

/// Statistics for one destination of a next hop.
#[derive(Debug)]
pub(super) struct DestinationStats {
    /// Number of items received.
    items: u32,
    /// The window last sent to the queue.
    announced: u32,
    used: Instant,
}

impl NextHopQueue {
    /// Records an item for a destination. Returns the new per-shard window if the queue should be
    /// told.
    pub(crate) fn window_update(
        &self,
        destination: &str,
        shards: u32,
        now: Instant,
    ) -> Option<u32> {
        let mut state = self.state();
        let connections = state.window.connections();
        let wanted = (connections * ITEMS_PER_CONNECTION)
            .div_ceil(shards.max(1))
            .next_power_of_two();
        // Lease no extra items for a host that may be unresponsive. Other nodes could not get them
        // until dialing times out.
        let wanted = wanted.min(match state.proven {
            true => WINDOW_ITEMS_MAX,
            false => lease::WINDOW_DEFAULT,
        });
        // Under a rate limit, divide the flow's capacity among the shards.
        let room = |per_hour| {
            Flow::capacity_for_rate(per_hour, self.limits.nodes()) as u32 / shards.max(1)
        };
        // A window applies to all tenants, whose mail may take other routes.
        let is_shared = state.terms.rules.routes_by_sender() && !self.via.is_by_mx();
        let wanted = (state.terms.per_hour.filter(|_| !is_shared))
            .map_or(wanted, |rate| wanted.min(1 << room(rate).max(1).ilog2()));
        let Some(seen) = state.destination_stats.get_mut(destination) else {
            if state.destination_stats.len() < DESTINATIONS_SEEN_MAX {
                let seen = DestinationStats {
                    items: 1,
                    announced: lease::WINDOW_DEFAULT,
                    used: now,
                };
                state
                    .destination_stats
                    .insert(destination.to_string(), seen);
            }
            return None;
        };
        seen.used = now;
        seen.items = seen.items.saturating_add(1);
        // Trouble with one tenant's own smart host must not shrink the window of the others.
        let is_of_tenant = self.via.smart_hosts().iter().any(|one| one.owner.is_some());
        let differs = wanted > seen.announced || wanted < seen.announced && !is_of_tenant;
        let changed = differs && seen.items >= WINDOW_UPDATE_MIN_ITEMS;
        changed.then(|| seen.announced = wanted).map(|()| wanted)
    }

    /// Removes destinations unused since `since`. Returns those with a non-default window, which
    /// the queue should reset.
    pub(crate) fn forget_unused(&self, since: Instant) -> Vec<String> {
        let mut state = self.state();
        let old = state
            .destination_stats
            .extract_if(|_, seen| seen.used < since);
        old.filter(|(_, seen)| seen.announced != lease::WINDOW_DEFAULT)
            .map(|(destination, _)| destination)
            .collect()
    }

    /// Returns the destinations that recently had mail.
    pub(crate) fn destinations(&self) -> Vec<Arc<str>> {
        let state = self.state();
        state
            .destination_stats
            .keys()
            .map(|one| one.as_str().into())
            .collect()
    }
}
