//! The task that enforces cluster-wide limits on this node. It reports demand to the allocator,
//! passes the granted shares to next hops, and parks or wakes mail as pauses and capacity change.

mod explain;
mod gauges;
mod link;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use pacing::{Allocator, SHARE_LIFETIME};
use proto::v1;
use rpc::QueueClient;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use crate::clock::now;
use crate::limits::Limits;
use crate::limits::connections::Connections;
use crate::limits::parking::Parking;
use crate::live_config::LiveConfig;
use crate::route::dispatch::Dispatcher;
use crate::route::lookup::Lookup;
use crate::route::next_hop::NextHopQueue;
use crate::route::next_hops::NextHops;
use crate::route::site::SiteCache;
use explain::Explainer;
use gauges::Gauges;
use link::{LinkEvent, Stream};

/// Interval for renewing rate-limit shares and maintaining next hops.
const TICK: Duration = Duration::from_millis(250);
/// Minimum time between reports while messages need permits. The next constants give the gap if
/// only connections are limited, and the increments per site and node.
const REPORT_GAP: Duration = Duration::from_millis(1);
const REPORT_GAP_UNMETERED: Duration = Duration::from_millis(10);
const REPORT_GAP_PER_SITE: Duration = Duration::from_micros(20);
const REPORT_GAP_PER_NODE: Duration = Duration::from_micros(100);
/// Maximum unanswered reports.
const UNANSWERED_MAX: usize = 4_096;
/// The stream ID used with a local allocator.
const LOCAL_STREAM_ID: pacing::StreamId = 1;

enum Link {
    Down,
    Up(Stream),
    /// The queue nodes are too old to run the allocator, so this node allocates its own part of
    /// each limit.
    Local(Box<Allocator>, Option<Instant>),
}

/// The node components that the pacer task uses.
pub(crate) struct Parts {
    pub(crate) configured: Arc<LiveConfig>,
    pub(crate) queue: QueueClient,
    pub(crate) limits: Arc<Limits>,
    pub(crate) next_hops: Arc<NextHops>,
    pub(crate) sites: Arc<SiteCache>,
    pub(crate) lookup: Arc<Lookup>,
    pub(crate) parking: Arc<Parking>,
    pub(crate) connections: Arc<Connections>,
    pub(crate) dispatcher: Arc<Dispatcher>,
}

struct Pacer {
    parts: Arc<Parts>,
    link: Link,
    /// Sequence number of the last report. `last_response` is the number of the last response.
    sequence: u64,
    last_response: u64,
    /// Send times of the reports that may still be answered.
    sent: VecDeque<(u64, Instant)>,
    /// When the oldest unanswered report with sites was sent.
    unanswered_since: Option<Instant>,
    /// The next hops in the last report, by site ID.
    sites: HashMap<u64, Arc<NextHopQueue>>,
    remembered: Vec<v1::Throttle>,
    explanation_tasks: JoinSet<v1::NodeExplanation>,
    explanations_ready: Vec<v1::NodeExplanation>,
    /// The earliest time for the next report. `needs_report` is set if one is needed.
    next_report_at: Instant,
    needs_report: bool,
    /// Set to true once this node has received the list of pauses.
    pauses_received: watch::Sender<bool>,
}

/// Runs the pacer until the future is dropped.
pub(crate) async fn run(parts: Arc<Parts>, pauses_received: watch::Sender<bool>) {
    let (to, mut link_events) = mpsc::channel(1);
    let name = parts.configured.config.name.clone();
    // Dropping the set aborts the stream task.
    let mut following = JoinSet::new();
    following.spawn(link::follow(parts.queue.clone(), name, to));
    let mut pacer = Pacer {
        parts: parts.clone(),
        link: Link::Down,
        sequence: 0,
        last_response: 0,
        sent: VecDeque::new(),
        unanswered_since: None,
        sites: HashMap::new(),
        remembered: Vec::new(),
        explanation_tasks: JoinSet::new(),
        explanations_ready: Vec::new(),
        next_report_at: now(),
        needs_report: false,
        pauses_received,
    };
    let mut gauges = Gauges::default();
    let mut tick = tokio::time::interval(TICK);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        let wake = pacer.wake();
        tokio::select! {
            Some(link_events) = link_events.recv() => pacer.handle_link_event(link_events),
            () = parts.limits.report_needed.notified(), if !pacer.needs_report => pacer.needs_report = true,
            () = parts.limits.capacity.has_room.notified() => parts.parking.wake_lanes(now()),
            Some(Ok(explanation)) = pacer.explanation_tasks.join_next() => {
                pacer.explanations_ready.push(explanation);
                pacer.needs_report = true;
            }
            () = tokio::time::sleep_until(wake.unwrap_or_else(now).into()), if wake.is_some() => {}
            _ = tick.tick() => {
                pacer.tick();
                gauges.update(&parts.limits, &parts.next_hops.active, now());
            }
        }
        if pacer.needs_report && now() >= pacer.next_report_at {
            pacer.report();
        }
        pacer.allocate_locally();
    }
}

impl Pacer {
    fn wake(&self) -> Option<Instant> {
        let local = match &self.link {
            Link::Local(_, wake) => *wake,
            _ => None,
        };
        local
            .into_iter()
            .chain(self.needs_report.then_some(self.next_report_at))
            .min()
    }

    fn handle_link_event(&mut self, link_events: LinkEvent) {
        match (link_events, &self.link) {
            (LinkEvent::Answer(answer), Link::Up(_)) => self.apply_response(*answer),
            (LinkEvent::Up(stream), _) => self.switch_link(Link::Up(stream)),
            (LinkEvent::Down, Link::Up(_) | Link::Local(..)) => self.switch_link(Link::Down),
            (LinkEvent::Unsupported, Link::Down) => {
                tracing::info!(
                    "the queue nodes are too old to share limits out; this node keeps to its part of each limit"
                );
                self.use_local_allocator();
            }
            _ => {}
        }
    }

    /// Switches to a local allocator, keeping the last known manual pauses.
    fn use_local_allocator(&mut self) {
        let mut allocator = Allocator::new(*self.pauses_received.borrow(), now());
        allocator.set_pauses(self.parts.limits.rules().listed_pauses());
        self.switch_link(Link::Local(Box::new(allocator), None));
    }

    /// Switches to a new allocator, or none, and resets all per-stream state.
    fn switch_link(&mut self, link: Link) {
        self.sites.values().for_each(|next_hop| next_hop.detach());
        // The stream was opened with an empty report.
        (self.link, self.sequence, self.last_response) = (link, link::FIRST_REPORT, 0);
        self.sent.clear();
        self.explanation_tasks.abort_all();
        self.explanations_ready.clear();
        self.remembered = self.parts.limits.rules().current_throttles(now());
        (self.unanswered_since, self.needs_report) = (None, true);
    }

    fn tick(&mut self) {
        let (parts, now) = (self.parts.clone(), now());
        let rules = parts.limits.rules();
        if rules.is_stale(now) {
            parts.limits.change(|rules| rules.expire(now));
            parts.next_hops.retry_after_unpause(rules.pauses());
        }
        if matches!(self.link, Link::Up(_))
            && self
                .unanswered_since
                .is_some_and(|since| now >= since + SHARE_LIFETIME)
        {
            tracing::warn!(
                "the control group's leader does not renew this node's shares of limits; limited mail waits"
            );
            self.switch_link(Link::Down);
        }
        parts.dispatcher.maintain(now);
        self.needs_report |= !self.sites.is_empty();
    }

    fn report(&mut self) {
        let now = now();
        self.needs_report = false;
        let had_sites = !std::mem::take(&mut self.sites).is_empty();
        let mut sites = Vec::new();
        for next_hop in self.parts.next_hops.active.all() {
            if let Some(demand) = next_hop.demand(now) {
                self.sites.insert(demand.site, next_hop);
                sites.push(demand);
            }
        }
        let mut flows = sites.iter().flat_map(|site| &site.flows);
        let gap = match flows.any(|flow| flow.metered) {
            true => REPORT_GAP,
            false => REPORT_GAP_UNMETERED,
        };
        let gap = gap + REPORT_GAP_PER_NODE * self.parts.limits.nodes();
        self.next_report_at = now + gap + REPORT_GAP_PER_SITE * sites.len() as u32;
        if matches!(self.link, Link::Down) {
            return;
        }
        let report = v1::ShareReport {
            node: self.parts.configured.config.name.clone(),
            sequence: self.sequence + 1,
            seen: self.last_response,
            signals: self.parts.limits.take_signals(),
            remembered: std::mem::take(&mut self.remembered),
            // Send one at a time, since each may be a megabyte.
            explanations: self.explanations_ready.pop().into_iter().collect(),
            sites,
        };
        self.needs_report = !self.explanations_ready.is_empty();
        let says = report.signals.len() + report.remembered.len() + report.explanations.len();
        if report.sites.is_empty() && !had_sites && says == 0 && self.last_response > 0 {
            return;
        }
        self.sequence += 1;
        self.sent.push_back((self.sequence, now));
        self.unanswered_since =
            (!report.sites.is_empty()).then(|| self.unanswered_since.unwrap_or(now));
        let is_sent = match &mut self.link {
            Link::Up(stream) => self.sent.len() <= UNANSWERED_MAX && stream.send(report),
            Link::Local(allocator, wake) => {
                allocator.report(
                    LOCAL_STREAM_ID,
                    divide_limits(report, self.parts.limits.nodes()),
                    now,
                );
                *wake = Some(now);
                true
            }
            Link::Down => true,
        };
        // Reports are incremental, so a lost one requires a new stream.
        if !is_sent {
            self.switch_link(Link::Down);
        }
    }

    fn allocate_locally(&mut self) {
        let now = now();
        let Link::Local(allocator, wake) = &mut self.link else {
            return;
        };
        if wake.is_some_and(|wake| now >= wake) {
            let out = allocator.run(true, now);
            *wake = out.wake;
            if !out.expired.is_empty() {
                return self.use_local_allocator();
            }
            out.answers
                .into_iter()
                .for_each(|(_, answer)| self.apply_response(answer));
        }
    }

    fn apply_response(&mut self, answer: v1::ShareAnswer) {
        let (parts, now) = (self.parts.clone(), now());
        self.last_response = answer.number;
        if let Some(restrictions) = answer.restrictions {
            let unix_ms = util::clock::unix_ms();
            let pauses = parts.limits.rules().pauses();
            parts
                .limits
                .change(|rules| rules.apply_restrictions(restrictions, now, unix_ms));
            parts.next_hops.retry_after_unpause(pauses);
            parts.dispatcher.maintain(now);
            self.pauses_received.send_replace(true);
        }
        for question in answer.questions {
            let explainer = Explainer {
                configured: parts.configured.clone(),
                limits: parts.limits.clone(),
                next_hops: parts.next_hops.clone(),
                sites: parts.sites.clone(),
                lookup: parts.lookup.clone(),
            };
            self.explanation_tasks
                .spawn(explain::answer(explainer, question));
        }
        while self
            .sent
            .pop_front_if(|(sequence, _)| *sequence < answer.sequence)
            .is_some()
        {}
        let Some((_, sent)) = self
            .sent
            .front()
            .filter(|(sequence, _)| *sequence == answer.sequence)
        else {
            return;
        };
        self.unanswered_since = None;
        for share in answer.sites {
            if let Some(next_hop) = self.sites.get(&share.site) {
                next_hop.apply(share, *sent, now);
                (0..next_hop.wake_connections(now)).for_each(|_| parts.connections.start(next_hop));
            }
        }
    }
}

/// Scales a report's limits to one node's part. Each node keeps at least one connection.
fn divide_limits(mut report: v1::ShareReport, nodes: u32) -> v1::ShareReport {
    for site in report.sites.iter_mut().filter(|_| nodes > 1) {
        let of_tenants = site.flows.iter_mut().filter_map(|flow| flow.limit.as_mut());
        for limit in site.limits.iter_mut().chain(of_tenants) {
            let part = |all: u32| (all / nodes).max(all.min(1));
            limit.per_hour = pacing::hourly_rate(limit).map_or(0, part);
            (limit.connections, limit.per_second, limit.per_minute) =
                (part(limit.connections), 0, 0);
        }
    }
    report
}
