//! The task that enforces cluster-wide rate and connection limits on this node.
//!
//! It reports demand to the allocator on the control group's leader and passes this node's granted
//! share of each limit to the next hops. It also pauses and resumes queue lanes as pauses and
//! capacity change.

mod explain;
mod gauges;
mod link;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use pacing::{Allocator, LIMIT_SHARE_LIFETIME};
use proto::v1;
use rpc::QueueClient;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use crate::clock::now;
use crate::limits::ClusterLimitState;
use crate::limits::connections::ConnectionLimiter;
use crate::limits::parking::LanePauser;
use crate::live_config::LiveConfig;
use crate::route::dispatch::NextHopDispatcher;
use crate::route::lookup::MxSiteResolver;
use crate::route::next_hop::NextHopQueue;
use crate::route::next_hops::NextHopRegistry;
use crate::route::site::MxHostSetCache;
use explain::DelayExplanationContext;
use gauges::ProviderGauges;
use link::{AllocatorStreamEvent, DemandReportSender};

/// Interval for renewing this node's shares of cluster-wide limits and for maintaining next hops.
const LIMIT_RENEWAL_INTERVAL: Duration = Duration::from_millis(250);
/// Minimum time between demand reports to the allocator while a message rate limit applies.
/// `REPORT_GAP_UNMETERED` applies if only connections are limited. `REPORT_GAP_PER_SITE` and
/// `REPORT_GAP_PER_NODE` are added per reported next hop and per delivery node.
const DEMAND_REPORT_MIN_INTERVAL: Duration = Duration::from_millis(1);
const REPORT_GAP_UNMETERED: Duration = Duration::from_millis(10);
const REPORT_GAP_PER_SITE: Duration = Duration::from_micros(20);
const REPORT_GAP_PER_NODE: Duration = Duration::from_micros(100);
/// Maximum demand reports awaiting the allocator's response. Beyond this, the stream is treated as
/// broken.
const UNANSWERED_REPORTS_MAX: usize = 4_096;
/// The stream ID under which this node reports to its own in-process limit allocator.
const LOCAL_STREAM_ID: pacing::NodeStreamId = 1;

enum LimitAllocatorConnection {
    Down,
    Up(DemandReportSender),
    /// The queue nodes are too old to allocate cluster-wide limits, so this node runs its own
    /// allocator on an equal part of each limit. Holds that allocator and when it must next run.
    Local(Box<Allocator>, Option<Instant>),
}

/// The node components used by the task that enforces cluster-wide rate and connection limits.
pub(crate) struct PacerContext {
    pub(crate) configured: Arc<LiveConfig>,
    pub(crate) queue: QueueClient,
    pub(crate) limits: Arc<ClusterLimitState>,
    pub(crate) next_hops: Arc<NextHopRegistry>,
    pub(crate) sites: Arc<MxHostSetCache>,
    pub(crate) lookup: Arc<MxSiteResolver>,
    pub(crate) parking: Arc<LanePauser>,
    pub(crate) connections: Arc<ConnectionLimiter>,
    pub(crate) dispatcher: Arc<NextHopDispatcher>,
}

struct Pacer {
    parts: Arc<PacerContext>,
    link: LimitAllocatorConnection,
    /// Sequence number of the last demand report sent to the allocator. `last_response` is the
    /// number of the allocator's last response.
    sequence: u64,
    last_response: u64,
    /// Sequence numbers and send times of the demand reports that the allocator may still answer.
    sent: VecDeque<(u64, Instant)>,
    /// When the oldest unanswered demand report that lists a next hop was sent.
    unanswered_since: Option<Instant>,
    /// The next hops in the last demand report, keyed by their ID in that report.
    sites: HashMap<u64, Arc<NextHopQueue>>,
    throttles_to_resend: Vec<v1::Throttle>,
    explanation_tasks: JoinSet<v1::NodeExplanation>,
    explanations_ready: Vec<v1::NodeExplanation>,
    /// The earliest time to send the next demand report. `needs_report` is set if one is needed.
    next_report_at: Instant,
    needs_report: bool,
    /// Set to true once this node has received the cluster's list of delivery pauses.
    pauses_received: watch::Sender<bool>,
}

/// Runs the task that enforces cluster-wide rate and connection limits on this node, until the
/// future is dropped.
pub(crate) async fn run_pacer(parts: Arc<PacerContext>, pauses_received: watch::Sender<bool>) {
    let (to, mut link_events) = mpsc::channel(1);
    let name = parts.configured.config.name.clone();
    // Dropping the set aborts the stream task.
    let mut following = JoinSet::new();
    following.spawn(link::maintain_allocator_stream(
        parts.queue.clone(),
        name,
        to,
    ));
    let mut pacer = Pacer {
        parts: parts.clone(),
        link: LimitAllocatorConnection::Down,
        sequence: 0,
        last_response: 0,
        sent: VecDeque::new(),
        unanswered_since: None,
        sites: HashMap::new(),
        throttles_to_resend: Vec::new(),
        explanation_tasks: JoinSet::new(),
        explanations_ready: Vec::new(),
        next_report_at: now(),
        needs_report: false,
        pauses_received,
    };
    let mut gauges = ProviderGauges::new(parts.configured.config.gauge_labels());
    let mut tick = tokio::time::interval(LIMIT_RENEWAL_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        let wake = pacer.next_wakeup_time();
        tokio::select! {
            Some(link_events) = link_events.recv() => pacer.handle_link_event(link_events),
            () = parts.limits.report_needed.notified(), if !pacer.needs_report => {
                pacer.needs_report = true
            }
            () = parts.limits.capacity.has_room.notified() => {
                parts.parking.resume_ready_lanes(now())
            }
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
            pacer.send_demand_report();
        }
        pacer.run_local_allocator_if_due();
    }
}

impl Pacer {
    fn next_wakeup_time(&self) -> Option<Instant> {
        let local = match &self.link {
            LimitAllocatorConnection::Local(_, wake) => *wake,
            _ => None,
        };
        local
            .into_iter()
            .chain(self.needs_report.then_some(self.next_report_at))
            .min()
    }

    fn handle_link_event(&mut self, link_events: AllocatorStreamEvent) {
        match (link_events, &self.link) {
            (AllocatorStreamEvent::Answer(answer), LimitAllocatorConnection::Up(_)) => {
                self.apply_allocator_response(*answer)
            }
            (AllocatorStreamEvent::Up(stream), _) => {
                self.switch_allocator(LimitAllocatorConnection::Up(stream))
            }
            (
                AllocatorStreamEvent::Down,
                LimitAllocatorConnection::Up(_) | LimitAllocatorConnection::Local(..),
            ) => self.switch_allocator(LimitAllocatorConnection::Down),
            (AllocatorStreamEvent::Unsupported, LimitAllocatorConnection::Down) => {
                tracing::info!(
                    "the queue nodes are too old to coordinate cluster-wide limits; this node enforces its own fraction of each limit locally"
                );
                self.use_local_allocator();
            }
            _ => {}
        }
    }

    /// Switches to a local allocator, keeping the last known manual pauses.
    fn use_local_allocator(&mut self) {
        let mut allocator = Allocator::new(*self.pauses_received.borrow(), now());
        allocator.set_manual_pauses(self.parts.limits.rules().cloned_manual_pauses());
        self.switch_allocator(LimitAllocatorConnection::Local(Box::new(allocator), None));
    }

    /// Switches to a new allocator, or none, and resets all per-stream state.
    fn switch_allocator(&mut self, link: LimitAllocatorConnection) {
        self.sites
            .values()
            .for_each(|next_hop| next_hop.detach_from_allocator());
        // The stream was opened with an empty demand report, so numbering continues after that
        // report.
        (self.link, self.sequence, self.last_response) = (link, link::FIRST_REPORT_SEQUENCE, 0);
        self.sent.clear();
        self.explanation_tasks.abort_all();
        self.explanations_ready.clear();
        self.throttles_to_resend = self.parts.limits.rules().current_throttles(now());
        (self.unanswered_since, self.needs_report) = (None, true);
    }

    fn tick(&mut self) {
        let (parts, now) = (self.parts.clone(), now());
        let rules = parts.limits.rules();
        if rules.has_expired_pauses(now) {
            parts
                .limits
                .update_rules(|rules| rules.remove_expired_pauses(now));
            parts
                .next_hops
                .retry_after_unpause(rules.manual_pause_count());
        }
        if matches!(self.link, LimitAllocatorConnection::Up(_))
            && self
                .unanswered_since
                .is_some_and(|since| now >= since + LIMIT_SHARE_LIFETIME)
        {
            tracing::warn!(
                "the queue node that coordinates cluster-wide sending limits (the control group \
                 leader) is not responding; mail subject to those limits stays queued"
            );
            self.switch_allocator(LimitAllocatorConnection::Down);
        }
        parts.dispatcher.enforce_limits_and_pauses(now);
        self.needs_report |= !self.sites.is_empty();
    }

    fn send_demand_report(&mut self) {
        let now = now();
        self.needs_report = false;
        let had_sites = !std::mem::take(&mut self.sites).is_empty();
        let mut sites = Vec::new();
        for next_hop in self.parts.next_hops.active.all() {
            if let Some(demand) = next_hop.demand_for_allocator(now) {
                self.sites.insert(demand.site, next_hop);
                sites.push(demand);
            }
        }
        let mut flows = sites.iter().flat_map(|site| &site.flows);
        let gap = if flows.any(|flow| flow.metered) {
            DEMAND_REPORT_MIN_INTERVAL
        } else {
            REPORT_GAP_UNMETERED
        };
        let gap = gap + REPORT_GAP_PER_NODE * self.parts.limits.delivery_node_count();
        self.next_report_at = now + gap + REPORT_GAP_PER_SITE * sites.len() as u32;
        if matches!(self.link, LimitAllocatorConnection::Down) {
            return;
        }
        let report = v1::ShareReport {
            node: self.parts.configured.config.name.clone(),
            sequence: self.sequence + 1,
            seen: self.last_response,
            signals: self.parts.limits.take_throttle_signals(),
            remembered: std::mem::take(&mut self.throttles_to_resend),
            // Send one `postroad why` explanation per report, since each may be a megabyte.
            explanations: self.explanations_ready.pop().into_iter().collect(),
            sites,
        };
        self.needs_report = !self.explanations_ready.is_empty();
        let extra_count =
            report.signals.len() + report.remembered.len() + report.explanations.len();
        if report.sites.is_empty() && !had_sites && extra_count == 0 && self.last_response > 0 {
            return;
        }
        self.sequence += 1;
        self.sent.push_back((self.sequence, now));
        self.unanswered_since =
            (!report.sites.is_empty()).then(|| self.unanswered_since.unwrap_or(now));
        let is_sent = match &mut self.link {
            LimitAllocatorConnection::Up(stream) => {
                self.sent.len() <= UNANSWERED_REPORTS_MAX && stream.send(report)
            }
            LimitAllocatorConnection::Local(allocator, wake) => {
                allocator.handle_demand_report(
                    LOCAL_STREAM_ID,
                    divide_limits_among_nodes(report, self.parts.limits.delivery_node_count()),
                    now,
                );
                *wake = Some(now);
                true
            }
            LimitAllocatorConnection::Down => true,
        };
        // Reports are incremental, so a lost one requires a new stream.
        if !is_sent {
            self.switch_allocator(LimitAllocatorConnection::Down);
        }
    }

    fn run_local_allocator_if_due(&mut self) {
        let now = now();
        let LimitAllocatorConnection::Local(allocator, wake) = &mut self.link else {
            return;
        };
        if wake.is_some_and(|wake| now >= wake) {
            let out = allocator.run(true, now);
            *wake = out.next_run_at;
            if !out.expired_streams.is_empty() {
                return self.use_local_allocator();
            }
            out.answers
                .into_iter()
                .for_each(|(_, answer)| self.apply_allocator_response(answer));
        }
    }

    fn apply_allocator_response(&mut self, answer: v1::ShareAnswer) {
        let (parts, now) = (self.parts.clone(), now());
        self.last_response = answer.number;
        if let Some(restrictions) = answer.restrictions {
            let unix_ms = util::clock::unix_ms();
            let pauses = parts.limits.rules().manual_pause_count();
            parts
                .limits
                .update_rules(|rules| rules.apply_pauses_and_throttles(restrictions, now, unix_ms));
            parts.next_hops.retry_after_unpause(pauses);
            parts.dispatcher.enforce_limits_and_pauses(now);
            self.pauses_received.send_replace(true);
        }
        for question in answer.questions {
            let explainer = DelayExplanationContext {
                configured: parts.configured.clone(),
                limits: parts.limits.clone(),
                next_hops: parts.next_hops.clone(),
                sites: parts.sites.clone(),
                lookup: parts.lookup.clone(),
                dispatcher: parts.dispatcher.clone(),
            };
            self.explanation_tasks
                .spawn(explain::explain_delay(explainer, question));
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
                next_hop.apply_granted_limit_share(share, *sent, now);
                (0..next_hop.wake_and_reserve_connections(now))
                    .for_each(|_| parts.connections.start_connection(next_hop));
            }
        }
    }
}

/// Divides the cluster-wide limits in a demand report by the number of nodes. Each node keeps at
/// least one connection.
fn divide_limits_among_nodes(mut report: v1::ShareReport, nodes: u32) -> v1::ShareReport {
    for site in report.sites.iter_mut().filter(|_| nodes > 1) {
        let of_tenants = site.flows.iter_mut().filter_map(|flow| flow.limit.as_mut());
        for limit in site.limits.iter_mut().chain(of_tenants) {
            let part = |all: u32| (all / nodes).max(all.min(1));
            limit.per_hour = pacing::strictest_hourly_rate(limit).map_or(0, part);
            (limit.connections, limit.per_second, limit.per_minute) =
                (part(limit.connections), 0, 0);
        }
    }
    report
}
