//! Lane parking. A node that holds enough of a tenant's mail for a destination asks one shard to
//! stop leasing more.
//!
//! Unlike a backoff, a park is sent once and not remembered. The queue drops it when the stream
//! closes, and a node that is still full then parks the lane again.

use std::sync::Arc;

use proto::v1;

use super::Leases;
use crate::Pause;
use crate::hints::Hint;

/// Maximum unsent parks per stream. Matches the queue's limit per lease session.
pub(super) const PENDING_PARKS_MAX: usize = 100_000;

/// Maximum unsent parks and wakes combined. A dropped park costs only a handout, but a dropped wake
/// delays mail until the park ends, so every park has room for its wake.
const PENDING_LANE_HINTS_MAX: usize = 2 * PENDING_PARKS_MAX;

/// One tenant's mail of one class for one destination, on one shard.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Lane {
    /// The shard that holds the mail.
    pub shard: u32,
    /// The mail's destination.
    pub destination: Arc<str>,
    /// The tenant that owns the mail.
    pub tenant: Arc<str>,
    /// The traffic class, as named in handouts.
    pub class: Arc<str>,
}

impl Lane {
    /// Builds the request that parks or wakes this lane.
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
    /// Parks a lane for `pause`, counted from when the shard's leader is told. `None` wakes it. The
    /// latest call for a lane wins. Does nothing without a stream to that leader.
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
