//! Keeps mail in the queue instead of leasing it to this node, while it is paused or its provider
//! is slow.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lease::{Lane, Pause, PauseCause, StopReason};
use parking_lot::Mutex;

use crate::attempt::DeliveryItem;
use crate::clock::now;
use crate::limits::{Flow, Limits, Provider};
use crate::notice::{LeaseNotice, NoticeSender};
use crate::outcome::Outcomes;
use crate::route::next_hop::{ExcessItem, NextHopQueue};

/// How long the queue keeps a lane (scheduling queue) paused for this node unless the node resumes
/// it earlier. Its mail is then leased again.
const PARK_DURATION: Duration = Duration::from_secs(600);

/// Asks the queue to pause ("park") and resume ("wake") lanes for this node. A lane is one tenant's
/// mail of one class for one destination on one shard.
pub(crate) struct Parking {
    /// The flows (one tenant's mail for one provider) that have paused lanes, each with its
    /// provider.
    parked: Mutex<Vec<(Arc<Flow>, Arc<Provider>)>>,
    limits: Arc<Limits>,
    outcomes: Arc<Outcomes>,
    notices: NoticeSender,
}

impl Parking {
    pub(crate) fn new(
        limits: Arc<Limits>,
        outcomes: Arc<Outcomes>,
        notices: NoticeSender,
    ) -> Parking {
        Parking {
            parked: Mutex::default(),
            limits,
            outcomes,
            notices,
        }
    }

    /// If a manual pause covers the item on every route, returns it to the queue and pauses its
    /// lane. Otherwise gives the item back to the caller.
    pub(crate) fn park_if_paused(&self, work: DeliveryItem) -> Option<DeliveryItem> {
        let mail = (work.destination(), work.tenant(), work.class());
        let Some(pause) = self.limits.rules().lane_pause(mail, now()) else {
            return Some(work);
        };
        let all_providers = self.limits.all_providers();
        let flow = all_providers.flow(work.tenant(), work.class());
        self.park_lane(work, flow, all_providers.clone(), pause.text);
        None
    }

    /// Returns an item to the queue because its next hop is paused or has too many items, and
    /// pauses the item's lane.
    pub(crate) fn park(&self, next_hop: &NextHopQueue, surplus: ExcessItem) {
        let ExcessItem {
            work,
            flow,
            provider,
            pause,
        } = surplus;
        let Some(work) = self.park_if_paused(work) else {
            return;
        };
        let is_wide = !Arc::ptr_eq(&provider, &next_hop.provider);
        let text = match (pause, next_hop.limit_text(work.tenant())) {
            (Some(pause), _) => pause.text,
            (None, Some(limit)) => format!("{}{limit}", proto::WAITING_FOR_LIMIT),
            (None, None) if is_wide => {
                "its tenant or the pool has limits, and other mail goes first".to_owned()
            }
            (None, None) => format!(
                "{} takes mail at its own pace, and other mail goes first",
                provider.name()
            ),
        };
        // Defer this one item instead of pausing its whole lane, because other mail in the lane may
        // take another route.
        let is_routed = self.limits.rules().is_routed_by_sender(work.tenant());
        if is_routed && !is_wide && !next_hop.route.smart_hosts().is_empty() {
            next_hop.track_unattempted(&work);
            // RFC 3463 X.4.5: mail system congestion.
            return self.outcomes.defer_untried(work, "4.4.5", &text);
        }
        let (lane, backlog) = ((work.shard, work.destination()), work.handout.backlog + 1);
        provider.note_backlog(lane, backlog, Some(PARK_DURATION), now());
        self.park_lane(work, flow, provider, text);
    }

    /// Releases an item's lease and asks the queue to stop leasing items of its lane to this node.
    fn park_lane(
        &self,
        work: DeliveryItem,
        flow: Arc<Flow>,
        provider: Arc<Provider>,
        text: String,
    ) {
        let lane = Lane {
            shard: work.shard,
            destination: work.destination().into(),
            tenant: flow.tenant.clone(),
            class: flow.class.clone(),
        };
        // Hold the lock so that pause and resume requests for the lane reach the queue in order.
        let mut parked = self.parked.lock();
        if flow.park(&lane) {
            parked.push((flow, provider));
        }
        let pause = Pause {
            duration: PARK_DURATION,
            cause: PauseCause::Asked,
            text: text.into(),
        };
        self.notices.send(LeaseNotice::Park(lane, Some(pause)));
        drop(parked);
        self.outcomes.abandon(work.item, StopReason::Fenced);
    }

    /// Resumes paused queue lanes whose flow has free capacity and is not covered by a pause rule.
    pub(crate) fn wake_lanes(&self, now: Instant) {
        let rules = self.limits.rules();
        self.parked.lock().retain(|(flow, provider)| {
            let is_unpaused = |destination: &str| {
                let mail = (destination, &*flow.tenant, &*flow.class);
                rules.blocking_pause(provider, mail, now).is_none()
            };
            if is_unpaused("") {
                let lanes = flow.wake(|lane| is_unpaused(&lane.destination), now);
                self.wake(provider, lanes);
            }
            flow.has_parked()
        });
    }

    /// Resumes the paused queue lanes whose route has changed.
    pub(crate) fn wake_rerouted(&self, is_moved: impl Fn(&Lane) -> bool) {
        self.parked.lock().retain(|(flow, provider)| {
            self.wake(provider, flow.wake_matching(&is_moved));
            flow.has_parked()
        });
    }

    fn wake(&self, provider: &Provider, lanes: Vec<Lane>) {
        for lane in lanes {
            provider.forget_backlog(&lane);
            self.notices.send(LeaseNotice::Park(lane, None));
        }
    }
}
