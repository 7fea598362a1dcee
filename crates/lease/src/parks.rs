//! Parked lanes: a node that holds enough of a tenant's mail for a destination asks one shard for no more of it.
//!
//! Unlike a back-off, a park is said once and then forgotten. The queue forgets it with the stream, and hands the lane out
//! again; a node that still has no room then parks it again.

use std::sync::Arc;

use proto::v1;

use super::Leases;
use crate::Pause;
use crate::hints::Hint;

/// Lanes whose parks may wait for room on one stream: the queue keeps no more of one lease session either.
pub(super) const PENDING_PARKS_MAX: usize = 100_000;

/// The same together with wakes. A park that is left out costs a handout, but a wake that is left out leaves mail waiting until
/// the park ends, so there is room for the wake of each.
const PENDING_LANE_HINTS_MAX: usize = 2 * PENDING_PARKS_MAX;

/// One tenant's mail of one class for one destination, on one shard.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Lane {
    /// Where it waits.
    pub shard: u32,
    /// Where it goes.
    pub destination: Arc<str>,
    /// Whose it is.
    pub tenant: Arc<str>,
    /// As its handouts name it.
    pub class: Arc<str>,
}

impl Lane {
    /// What the queue is told.
    pub(super) fn to_busy_hint(&self, pause: Option<Pause>) -> v1::DestinationBusy {
        let ms = pause.as_ref().map_or(0, |pause| pause.duration.as_millis());
        v1::DestinationBusy {
            destination: self.destination.to_string(),
            for_ms: u32::try_from(ms).unwrap_or(u32::MAX),
            answers: true,
            reason: pause.map_or_else(String::new, |pause| pause.text.to_string()),
            lane: Some(v1::LaneRef {
                shard: self.shard,
                tenant: self.tenant.to_string(),
                class: self.class.to_string(),
            }),
        }
    }
}

impl Leases {
    /// Nothing of a lane is wanted for so long, from when its shard's leader is told; `None` wakes it. The latest word for a
    /// lane counts. Without a stream to that leader nothing is said.
    pub fn park(&mut self, lane: Lane, pause: Option<Pause>) {
        let shard = self.shards.get(lane.shard as usize);
        let leader = shard.and_then(|shard| shard.leader.as_ref());
        let Some(link) = leader.and_then(|leader| self.links.get_mut(leader)) else {
            return;
        };
        let max = match pause {
            Some(_) => PENDING_PARKS_MAX,
            None => PENDING_LANE_HINTS_MAX,
        };
        if link.parks.len() < max || link.parks.contains_key(&lane) {
            link.parks.insert(lane.clone(), pause);
            link.hints.push(Hint::Lane(lane));
        }
    }
}
