//! The destinations of a next hop, and how many items of each the queue is asked for.

use std::sync::Arc;
use std::time::Instant;

use super::NextHopQueue;
use crate::limits::Flow;

/// Items of a destination that are worth a word about its window: below, the default does.
const WINDOW_UPDATE_MIN_ITEMS: u32 = 16;
/// Items in hand for each connection: one in the transaction, the rest cover the way to the queue and back.
const ITEMS_PER_CONNECTION: u32 = 8;
/// Destinations of one next hop that are counted: a smart host has all of them. Those beyond keep the default window.
const DESTINATIONS_SEEN_MAX: usize = 10_000;
/// Unsettled items of one destination wanted from one shard at most.
const WINDOW_ITEMS_MAX: u32 = 256;

/// One destination of a next hop.
#[derive(Debug)]
pub(super) struct DestinationStats {
    /// Items that came.
    items: u32,
    /// The window announced for it.
    announced: u32,
    used: Instant,
}

impl NextHopQueue {
    /// How many unsettled items of a destination to ask of each of `shards`, when that is news.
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
        // Of a host that may be silent no more is taken in hand: it would be kept from others until the dialing is given up.
        let wanted = wanted.min(match state.proven {
            true => WINDOW_ITEMS_MAX,
            false => lease::WINDOW_DEFAULT,
        });
        // Under a rate, all shards together fill the room of a flow.
        let room = |per_hour| {
            Flow::capacity_for_rate(per_hour, self.limits.nodes()) as u32 / shards.max(1)
        };
        // A window holds for all tenants, and their mail may go other ways.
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

    /// Forgets the destinations of which nothing came since `since`. Gives those whose window is not the default: the
    /// queue need not remember them either.
    pub(crate) fn forget_unused(&self, since: Instant) -> Vec<String> {
        let mut state = self.state();
        let old = state
            .destination_stats
            .extract_if(|_, seen| seen.used < since);
        old.filter(|(_, seen)| seen.announced != lease::WINDOW_DEFAULT)
            .map(|(destination, _)| destination)
            .collect()
    }

    /// The destinations of which mail came.
    pub(crate) fn destinations(&self) -> Vec<Arc<str>> {
        let state = self.state();
        state
            .destination_stats
            .keys()
            .map(|one| one.as_str().into())
            .collect()
    }
}
