//! Parked lanes. A consumer that holds enough of a tenant's mail for a destination gets no more of
//! it for a while.
//!
//! A park belongs to the consumer and refers to the lane by key, so it persists while the lane is
//! empty. It implies nothing about the destination's hosts.

use std::sync::Arc;

use message::Destination;

use super::consumer::Park;
use super::lane::first_lane_key;
use super::{Scheduler, offer_lane};
use crate::{LaneKey, LeaseSessionId, Timestamp};

/// Maximum parked lanes per consumer, more than fit in memory with the reserve. Further lanes are
/// not parked.
pub const PARKS_MAX: usize = 125_000;

impl Scheduler {
    /// Stops leasing a lane's items to a consumer before `until`. A past time unparks the lane.
    /// `why` is a human-readable reason.
    pub fn park(
        &mut self,
        session: LeaseSessionId,
        lane: &LaneKey,
        until: Timestamp,
        why: Arc<str>,
    ) {
        self.unpark(session, lane);
        if let Some(consumer) = self.consumers.get_mut(&session)
            && consumer.is_connected()
            && consumer.parks.len() < PARKS_MAX
            && until > self.now
        {
            consumer
                .parks
                .insert(lane.clone(), Park { until, reason: why });
            self.parks.insert((until, session, lane.clone()));
        }
    }

    /// Unparks a lane for a consumer.
    pub fn unpark(&mut self, session: LeaseSessionId, lane: &LaneKey) {
        if let Some(consumer) = self.consumers.get_mut(&session)
            && let Some((lane, park)) = consumer.parks.remove_entry(lane)
        {
            offer_lane(&self.lanes, consumer, &lane);
            self.parks.remove(&(park.until, session, lane));
        }
    }

    /// Unparks all lanes for a consumer.
    pub fn end_parks(&mut self, session: LeaseSessionId) {
        let Some(consumer) = self.consumers.get_mut(&session) else {
            return;
        };
        for (lane, park) in std::mem::take(&mut consumer.parks) {
            offer_lane(&self.lanes, consumer, &lane);
            self.parks.remove(&(park.until, session, lane));
        }
    }

    /// If the lane is parked or its destination is busy for every connected consumer, returns the
    /// earliest end time and its reason.
    pub fn lane_pause(&self, lane: &LaneKey) -> Option<(Timestamp, Arc<str>)> {
        let connected = self.consumers.values().filter(|c| c.is_connected());
        let pauses = connected.map(|consumer| {
            let park = consumer.parks.get(lane).map(|park| match &*park.reason {
                "" => (park.until, "delivery nodes hold enough of this mail".into()),
                _ => (park.until, park.reason.clone()),
            });
            park.max(consumer.pause(&lane.destination))
        });
        let pauses: Option<Vec<_>> = pauses.collect();
        pauses?.into_iter().min_by_key(|(until, _)| *until)
    }

    /// Unparks all lanes of the destination for all consumers.
    pub(super) fn end_parks_of(&mut self, destination: &Destination) {
        let mut parked = Vec::new();
        for (session, consumer) in &self.consumers {
            let from = consumer.parks.range(first_lane_key(destination)..);
            let own = from.take_while(|(lane, _)| lane.destination == *destination);
            parked.extend(own.map(|(lane, _)| (*session, lane.clone())));
        }
        for (session, lane) in parked {
            self.unpark(session, &lane);
        }
    }

    /// Unparks lanes whose park has expired.
    pub(super) fn end_timed_parks(&mut self) {
        while let Some((until, ..)) = self.parks.first()
            && *until <= self.now
            && let Some((_, session, lane)) = self.parks.pop_first()
        {
            self.unpark(session, &lane);
        }
    }
}
