//! Chooses the source address of each item, if the pool has any.
//!
//! Every address has its own next hop for a route, and so its own limits, pauses and backoff. An
//! item goes to one that can send it, and moves on if that address turns out to be blocked.
//!
//! A smart host judges the relay by its account and not by its address. Its mail therefore uses
//! the first address that works, and the others only stand by.

use std::collections::{HashMap, HashSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lease::transaction::should_try_next_host;
use lease::{AttemptStopReason, Lane, LeasePause, LeasePauseCause};
use parking_lot::Mutex;
use proto::v1;
use resource::SourceAddress;

use crate::attempt::{self, DeliveryItem};
use crate::clock::now;
use crate::notice::LeaseTaskCommand;
use crate::route::dispatch::NextHopDispatcher;
use crate::route::next_hop::{NextHopQueue, Readiness};
use crate::route::resolve::RouteKey;

/// Maximum source addresses from which one attempt offers a message. If that many fail, the address
/// is probably not the cause, and each further rejection would harm another address's reputation.
const FAILED_SOURCES_MAX: u8 = 3;
/// How often one attempt may leave a slow address for a faster one. Without a bound, mail for a
/// silent host would pass from address to address and never be deferred.
const MOVES_MAX: u8 = 3;
/// Longest pause of a lane (scheduling queue) whose mail no source address can send. Its mail is
/// then leased and checked again.
const LANE_WAIT_MAX: Duration = Duration::from_secs(600);
/// Maximum lanes tracked for an early end of their pause, at about 300 bytes each.
const WAITING_LANES_MAX: usize = 100_000;
/// One pass over the paused lanes stops after finding this many still blocked, because checking a
/// blocked lane means checking every address.
const LANES_KEPT_PER_PASS_MAX: usize = 100;
/// Maximum paused lanes that one pass examines, so that it takes only milliseconds.
const LANES_RESUMED_PER_PASS_MAX: usize = 1_000;

/// The `set_by` value in the constraint for an unusable source address. It distinguishes this
/// outage from that of a next hop, which has the same kind of constraint.
pub const SOURCES_SETTING_NAME: &str = "spec.egress.sources of the DeliveryPool";

/// The source addresses that an item's current delivery attempt has tried.
#[derive(Debug, Default)]
pub(crate) struct TriedSources {
    failed: Vec<IpAddr>,
    /// How many of the addresses in `failed` tried to reach a host. The others failed locally, for
    /// example because the host has no address of their IP version.
    remote_failures: u8,
    /// How often the waiting item has moved from a slow address to a faster one.
    moves: u8,
}

/// The source addresses that this node cannot use, each with the reason, and the lanes (scheduling
/// queues) that are paused because no address can send their mail.
#[derive(Default)]
pub(crate) struct SourceAvailability {
    down: Mutex<HashMap<IpAddr, String>>,
    waiting: Mutex<WaitingLanes>,
}

#[derive(Default)]
struct WaitingLanes {
    order: VecDeque<Lane>,
    /// Each lane's route, and the end of its pause.
    lanes: HashMap<Lane, (RouteKey, Instant)>,
}

impl SourceAvailability {
    /// Records why an address is unusable. Returns `true` if it was usable until now.
    pub(crate) fn mark_down(&self, address: IpAddr, reason: String) -> bool {
        let mut down = self.down.lock();
        down_gauge(address).set(1.0);
        down.insert(address, reason).is_none()
    }

    pub(crate) fn mark_up(&self, address: IpAddr) {
        let mut down = self.down.lock();
        down_gauge(address).set(0.0);
        down.remove(&address);
    }

    /// Returns why an address is unusable, if it is.
    pub(crate) fn outage(&self, address: IpAddr) -> Option<v1::Constraint> {
        Some(v1::Constraint {
            kind: v1::ConstraintKind::HostsDown.into(),
            text: self.down.lock().get(&address)?.clone(),
            set_by: SOURCES_SETTING_NAME.into(),
            ..Default::default()
        })
    }
}

fn down_gauge(address: IpAddr) -> metrics::Gauge {
    metrics::gauge!("postroad_source_address_down", "source" => address.to_string())
}

/// Exports `postroad_source_address_down` for an address that has just worked, without changing an
/// existing value. Its 0 tells the alert that at least one node can use the address.
pub(crate) fn register_source_gauge(address: IpAddr) {
    down_gauge(address).increment(0.0);
}

/// The next hop that can send soonest or, if none can, the reason why each source address cannot.
type Choice = Result<(Arc<NextHopQueue>, Readiness), Vec<v1::Constraint>>;

/// How to search a pool's addresses.
#[derive(Clone, Copy, Default)]
struct SourceSearch<'a> {
    /// The index at which the search starts, so that this address wins if it is ready.
    first: usize,
    /// Addresses that are not considered.
    skipped: &'a [IpAddr],
    /// An address whose warm-up allowance is used up is considered too.
    ignores_warm_up: bool,
}

impl NextHopDispatcher {
    /// Returns why a next hop's address cannot send mail with this destination, tenant and class.
    pub(crate) fn source_obstacle(
        &self,
        next_hop: &NextHopQueue,
        mail: (&str, &str, &str),
        now: Instant,
    ) -> Option<v1::Constraint> {
        self.obstacle_besides_warm_up(next_hop, mail, now)
            .or_else(|| (self.next_hops.limits.warm_ups).constraint(next_hop, mail.1, now))
    }

    fn obstacle_besides_warm_up(
        &self,
        next_hop: &NextHopQueue,
        mail: (&str, &str, &str),
        now: Instant,
    ) -> Option<v1::Constraint> {
        let source = next_hop.source.as_ref()?;
        (next_hop.pause_or_backoff(mail, now)).or_else(|| self.sources.outage(source.address))
    }

    /// Returns the addresses from which mail on this route is sent, or `None` if the operating
    /// system chooses.
    pub(crate) fn sources_for(&self, via: &RouteKey) -> Option<Arc<[Arc<SourceAddress>]>> {
        self.configured.sources().filter(|_| via.uses_sources())
    }

    /// Returns whether mail can avoid this next hop by leaving from another address.
    pub(super) fn has_other_sources(&self, next_hop: &NextHopQueue) -> bool {
        next_hop.source.is_some() && self.configured.sources().is_some_and(|all| all.len() > 1)
    }

    /// Chooses the address for mail with this destination, tenant and class.
    fn choose_source(
        &self,
        via: &RouteKey,
        sources: &[Arc<SourceAddress>],
        mail: (&str, &str, &str),
        SourceSearch {
            first,
            skipped,
            ignores_warm_up,
        }: SourceSearch<'_>,
    ) -> Choice {
        let is_smart_host = !via.is_by_mx();
        let first = if is_smart_host { 0 } else { first };
        let (before, from_first) = sources.split_at(first % sources.len().max(1));
        let in_turn = from_first.iter().chain(before);
        let (mut best, mut obstacles, now) = (None, Vec::new(), now());
        for source in in_turn.filter(|source| !skipped.contains(&source.address)) {
            let next_hop = self.next_hops.get_with_source(via, Some(source));
            let obstacle = match ignores_warm_up {
                true => self.obstacle_besides_warm_up(&next_hop, mail, now),
                false => self.source_obstacle(&next_hop, mail, now),
            };
            if let Some(mut obstacle) = obstacle {
                obstacle.text = format!("{}: {}", source.address, obstacle.text);
                obstacles.push(obstacle);
                continue;
            }
            let readiness = next_hop.readiness(mail.1, mail.2, now);
            if readiness == Readiness::Ready || is_smart_host && !readiness.is_stalled() {
                return Ok((next_hop, readiness));
            }
            if best.as_ref().is_none_or(|(_, best)| readiness < *best) {
                best = Some((next_hop, readiness));
            }
        }
        best.ok_or(obstacles)
    }

    /// Chooses the source address for an item. The message ID decides among equally good
    /// addresses. That spreads the mail, and lets a retry leave from the address that a greylisting
    /// host has already seen.
    fn choose_source_for(
        &self,
        work: &DeliveryItem,
        via: &RouteKey,
        sources: &[Arc<SourceAddress>],
        skipped: &[IpAddr],
    ) -> Choice {
        let search = SourceSearch {
            first: crc32c::crc32c(&work.item.message.to_bytes()) as usize,
            skipped,
            ignores_warm_up: work.is_exempt_from_warm_up(),
        };
        self.choose_source(via, sources, work.lane_names(), search)
    }

    /// Enqueues an item at the address that can send it soonest. An address that has failed in this
    /// attempt is used again only if no other can send.
    pub(super) fn enqueue_at_best_source(
        &self,
        work: DeliveryItem,
        next_hop: &NextHopQueue,
        sources: &[Arc<SourceAddress>],
    ) {
        let choose = |skipped| self.choose_source_for(&work, &next_hop.route, sources, skipped);
        let failed = &work.tried_sources.failed[..];
        let choice = match choose(failed) {
            Err(_) if !failed.is_empty() => choose(&[]),
            choice => choice,
        };
        match choice {
            Ok((chosen, _)) => self.enqueue_at_chosen_next_hop(work, &chosen),
            Err(obstacles) => self.wait_for_source(work, next_hop, obstacles),
        }
    }

    /// Gives an item back to the queue because no source address can send it, and pauses its lane
    /// (scheduling queue) for this node.
    fn wait_for_source(
        &self,
        work: DeliveryItem,
        next_hop: &NextHopQueue,
        obstacles: Vec<v1::Constraint>,
    ) {
        let reasons: Vec<&str> = obstacles.iter().map(|one| one.text.as_str()).collect();
        let text = format!("no source address can send now; {}", reasons.join("; "));
        let text = attempt::truncate_reply_text(&text);
        // If the obstacle belongs to this route and other mail of the lane may take another route,
        // defer only this item instead of pausing the lane.
        let is_down = |one: &v1::Constraint| one.kind() == v1::ConstraintKind::HostsDown;
        let is_about_route = !next_hop.route.is_by_mx() || obstacles.iter().all(is_down);
        let has_other_routes = self.configured.is_catch_enabled()
            || self
                .next_hops
                .limits
                .rules()
                .is_routed_by_sender(work.tenant());
        if is_about_route && has_other_routes {
            // RFC 3463 X.4.5: mail system congestion.
            return self.outcomes.defer_without_attempt(work, "4.4.5", &text);
        }
        let ends = obstacles.iter().filter(|one| one.left_ms > 0);
        let ends = ends.map(|one| Duration::from_millis(one.left_ms));
        let is_warming = |one: &v1::Constraint| one.kind() == v1::ConstraintKind::WarmUp;
        let pause = LeasePause {
            duration: ends.fold(LANE_WAIT_MAX, Duration::min),
            cause: if obstacles.iter().any(is_warming) {
                LeasePauseCause::Declined
            } else {
                LeasePauseCause::Asked
            },
            text: text.into(),
        };
        let lane = Lane {
            shard: work.shard,
            destination: work.destination().into(),
            tenant: work.tenant().into(),
            class: work.traffic_class().into(),
        };
        // Hold the lock so that pause and resume requests for the lane reach the queue in order.
        let mut waiting = self.sources.waiting.lock();
        let entry = (next_hop.route.clone(), now() + pause.duration);
        if let Some(known) = waiting.lanes.get_mut(&lane) {
            *known = entry;
        } else if waiting.lanes.len() < WAITING_LANES_MAX {
            waiting.lanes.insert(lane.clone(), entry);
            waiting.order.push_back(lane.clone());
        }
        (self.notices).send(LeaseTaskCommand::SetLanePause(lane, Some(pause)));
        drop(waiting);
        (self.outcomes).abandon_attempt(work.item, AttemptStopReason::Fenced);
    }

    /// Resumes the paused lanes whose mail some address can send again. One call checks a limited
    /// number of lanes, and the next call continues after them.
    pub(crate) fn resume_lanes_waiting_for_source(&self) {
        let waiting = &mut *self.sources.waiting.lock();
        let mut kept = 0;
        for _ in 0..waiting.order.len().min(LANES_RESUMED_PER_PASS_MAX) {
            let Some(lane) = (waiting.order).pop_front_if(|_| kept < LANES_KEPT_PER_PASS_MAX)
            else {
                break;
            };
            let mail = (&*lane.destination, &*lane.tenant, &*lane.class);
            let is_blocked = |(via, until): &(RouteKey, Instant)| {
                let sources = self.sources_for(via).filter(|_| now() < *until);
                sources.is_some_and(|all| {
                    self.choose_source(via, &all, mail, SourceSearch::default())
                        .is_err()
                })
            };
            if waiting.lanes.get(&lane).is_some_and(is_blocked) {
                kept += 1;
                waiting.order.push_back(lane);
            } else {
                waiting.lanes.remove(&lane);
                (self.notices).send(LeaseTaskCommand::SetLanePause(lane, None));
            }
        }
    }

    /// Moves a next hop's waiting mail to another source address, if the next hop's own address may
    /// no longer send it or another address would send it sooner.
    pub(super) fn move_mail_to_better_sources(&self, next_hop: &Arc<NextHopQueue>, now: Instant) {
        let via = &next_hop.route;
        let sources = match (self.sources_for(via), &next_hop.source) {
            (None, None) => return,
            (Some(all), Some(own)) if all.contains(own) => all,
            _ => return self.move_items_to_next_hop(next_hop.drain(), next_hop),
        };
        let is_slow = next_hop.is_throttled_or_stalled(now);
        let faster = |choice: Choice| {
            let is_faster = |(other, readiness): &(Arc<NextHopQueue>, Readiness)| {
                *readiness < Readiness::Throttled && !Arc::ptr_eq(other, next_hop)
            };
            choice.ok().filter(is_faster)
        };
        let (mut blocked, mut delayed) = (HashSet::new(), HashSet::new());
        let waiting = next_hop.waiting_mail();
        for [destination, tenant, class] in &waiting {
            let mail = (destination.as_str(), tenant.as_str(), class.as_str());
            if self.source_obstacle(next_hop, mail, now).is_some() {
                blocked.insert(mail);
            } else if is_slow
                && faster(self.choose_source(via, &sources, mail, SourceSearch::default()))
                    .is_some()
            {
                delayed.insert(mail);
            }
        }
        if !blocked.is_empty() {
            let items = next_hop.drain_matching(|work| blocked.contains(&work.lane_names()));
            self.move_items_to_next_hop(items, next_hop);
        }
        if delayed.is_empty() {
            return;
        }
        let may_move = |work: &DeliveryItem| {
            work.tried_sources.moves < MOVES_MAX && delayed.contains(&work.lane_names())
        };
        for mut work in next_hop.drain_matching(may_move) {
            let failed = &work.tried_sources.failed;
            match faster(self.choose_source_for(&work, via, &sources, failed)) {
                Some((other, _)) => {
                    work.tried_sources.moves += 1;
                    self.enqueue_at_chosen_next_hop(work, &other);
                }
                None => next_hop.requeue_item(work, now),
            }
        }
    }

    /// Continues an attempt from another source address, because the address of `next_hop` may have
    /// caused `results`. Gives the item back if its attempt must end with these results instead.
    pub(crate) fn try_other_source(
        &self,
        mut work: DeliveryItem,
        next_hop: &NextHopQueue,
        results: &[v1::RecipientResult],
    ) -> Option<DeliveryItem> {
        let Some(source) = &next_hop.source else {
            return Some(work);
        };
        let deferral = work.first_pending_result(results);
        let deferral = deferral.filter(|one| one.verdict() == v1::Verdict::Deferred);
        // Never offer a message from another address if a host may have received it.
        let deferral = deferral.filter(|_| should_try_next_host(results));
        // A smart host's reply to a message concerns the account, whatever the source address.
        let deferral =
            deferral.filter(|one| next_hop.route.is_by_mx() || one.never_reached || one.code == 0);
        let (Some(deferral), Some(sources)) = (deferral, self.sources_for(&next_hop.route)) else {
            return Some(work);
        };
        work.tried_sources.failed.push(source.address);
        work.tried_sources.remote_failures += u8::from(!deferral.remote_host.is_empty());
        if work.tried_sources.remote_failures >= FAILED_SOURCES_MAX {
            return Some(work);
        }
        let failed = &work.tried_sources.failed;
        let Ok((other, readiness)) =
            self.choose_source_for(&work, &next_hop.route, &sources, failed)
        else {
            return Some(work);
        };
        // A full next hop would return the item to the queue without counting an attempt. If this
        // address can still send, it would get the item again and be rejected in a loop.
        if matches!(readiness, Readiness::Full { .. })
            && (work.is_exempt_from_warm_up()
                || (self.source_obstacle(next_hop, work.lane_names(), now())).is_none())
        {
            return Some(work);
        }
        let address = source.address.to_string();
        tracing::debug!(item = %work.item, source = address, code = deferral.code,
            "trying another source address");
        metrics::counter!("postroad_source_address_failovers_total", "source" => address)
            .increment(1);
        work.retain_for_next_host(results);
        work.lost_connections = 0;
        self.outcomes.remove_from_journal(work.item);
        self.outcomes
            .leased()
            .mark_waiting_for_connection(work.item);
        if self.outcomes.admit_or_release(work.item) {
            self.enqueue_at_chosen_next_hop(work, &other);
        }
        None
    }
}
