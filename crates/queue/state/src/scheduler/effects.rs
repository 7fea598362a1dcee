//! Updates the scheduler from the effects of applied entries.

use message::Ulid;

use super::lane::Head;
use super::{Picked, Scheduler, offer_lane};
use crate::{Effect, ItemId, LaneKey, LeaseSessionId};

impl Scheduler {
    /// Applies one effect. Every effect of every entry must be passed here, in order.
    pub fn observe(&mut self, effect: &Effect) {
        match effect {
            Effect::Waiting {
                item,
                lane,
                priority,
                due,
            } => {
                let head = Head {
                    rank: priority.saturating_neg(),
                    due: *due,
                    item: *item,
                };
                match self.picked.get_mut(item) {
                    // A grant is in flight, and its own effect will follow.
                    Some(picked) => picked.restore = Some((lane.clone(), head)),
                    None => self.insert(lane, head),
                }
            }
            Effect::LeftWaiting { item, .. } => match self.picked.get_mut(item) {
                Some(picked) => picked.restore = None,
                None => self.lanes.remove(*item),
            },
            Effect::Granted {
                item,
                session,
                lane,
                ..
            } => self.granted(*item, *session, lane),
            Effect::GrantSkipped { item, session } => self.skipped(*item, *session),
            Effect::LeaseEnded { item, session } => self.settled(*session, *item),
            Effect::SessionOpened { session, kept, .. } => {
                let consumer = self.consumers.entry(*session).or_default();
                for kept in kept {
                    consumer.add_unsettled(kept.lane.clone(), kept.item, 0);
                }
            }
            Effect::SessionEnded { session, .. } => {
                self.disconnect(*session);
                self.consumers.remove(session);
                self.busy.retain(|(_, busy, _)| busy != session);
            }
            Effect::AlreadyQueued { message }
            | Effect::Conflict { message }
            | Effect::UploadGone { message } => {
                self.unreserve(*message);
            }
            _ => {}
        }
    }

    fn granted(&mut self, item: ItemId, session: LeaseSessionId, lane: &LaneKey) {
        match self.picked.get(&item) {
            Some(picked) if picked.session == session => {
                self.picked.remove(&item);
            }
            // The grant came from another leader, or from a pick that this leader abandoned.
            _ => {
                self.lanes.remove(item);
                let consumer = self.consumers.entry(session).or_default();
                consumer.add_unsettled(lane.clone(), item, 0);
            }
        }
    }

    /// Where the item still waits, [`Effect::Waiting`] comes after this.
    fn skipped(&mut self, item: ItemId, session: LeaseSessionId) {
        if self
            .picked
            .get(&item)
            .is_some_and(|picked| picked.session == session)
        {
            self.forget_pick(item);
        }
    }

    fn settled(&mut self, session: LeaseSessionId, item: ItemId) {
        if let Some(consumer) = self.consumers.get_mut(&session)
            && let Some(lane) = consumer.remove_unsettled(item)
        {
            // Offer the lanes waiting for the destination's byte credit first, or this lane would
            // keep it forever.
            for waiting in consumer.take_blocked_of(&lane.destination) {
                offer_lane(&self.lanes, consumer, &waiting);
            }
            offer_lane(&self.lanes, consumer, &lane);
        }
    }

    pub(super) fn forget_pick(&mut self, item: ItemId) -> Option<Picked> {
        let picked = self.picked.remove(&item)?;
        self.settled(picked.session, item);
        Some(picked)
    }

    /// Releases the express reservations of an Append that did not create its message. An earlier,
    /// abandoned Append may have queued its items in the meantime.
    fn unreserve(&mut self, message: Ulid) {
        let all = ItemId { message, number: 0 }..=ItemId {
            message,
            number: u32::MAX,
        };
        let reserved: Vec<ItemId> = self
            .picked
            .range(all)
            .filter(|(_, picked)| picked.reserved)
            .map(|(item, _)| *item)
            .collect();
        for item in reserved {
            self.unpick(item);
        }
    }
}
