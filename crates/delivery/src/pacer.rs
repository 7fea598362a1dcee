//! The task that keeps this node within the limits of the whole cluster: it reports to the allocator, hands its answers to the next
//! hops, and moves mail between hand and queue as pauses and room change.

mod explain;
mod gauges;
mod link;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use pacing::{Allocator, SHARE_LIFETIME};
use proto::{QueueClient, v1};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use crate::clock::now;
use crate::configured::Configured;
use crate::connections::Connections;
use crate::dispatch::Dispatcher;
use crate::limits::Limits;
use crate::lookup::Lookup;
use crate::next_hop::NextHopQueue;
use crate::next_hops::NextHops;
use crate::parking::Parking;
use crate::site::Sites;
use explain::Explainer;
use gauges::Gauges;
use link::{Heard, Stream};

/// How often shares are renewed and next hops are looked after.
const TICK: Duration = Duration::from_millis(250);
/// The least time between two reports, where messages wait for permits and where only connections are counted; and what each site and each node adds.
const REPORT_GAP: Duration = Duration::from_millis(1);
const REPORT_GAP_UNMETERED: Duration = Duration::from_millis(10);
const REPORT_GAP_PER_SITE: Duration = Duration::from_micros(20);
const REPORT_GAP_PER_NODE: Duration = Duration::from_micros(100);
/// Reports that may be unanswered.
const UNANSWERED_MAX: usize = 4_096;
/// The one stream of a local allocator.
const LOCAL: pacing::StreamId = 1;

enum Link {
    Down,
    Up(Stream),
    /// The queue nodes are older than the allocator. This node allocates its part of each limit by itself.
    Local(Box<Allocator>, Option<Instant>),
}

/// The parts of the node that this task uses.
pub(crate) struct Parts {
    pub(crate) configured: Arc<Configured>,
    pub(crate) queue: QueueClient,
    pub(crate) limits: Arc<Limits>,
    pub(crate) next_hops: Arc<NextHops>,
    pub(crate) sites: Arc<Sites>,
    pub(crate) lookup: Arc<Lookup>,
    pub(crate) parking: Arc<Parking>,
    pub(crate) connections: Arc<Connections>,
    pub(crate) dispatcher: Arc<Dispatcher>,
}

struct Pacer {
    parts: Arc<Parts>,
    link: Link,
    /// Of the last report, and of the last answer.
    sequence: u64,
    seen: u64,
    /// When the reports were sent that may still be answered.
    sent: VecDeque<(u64, Instant)>,
    /// Since when a report with sites is unanswered.
    awaited: Option<Instant>,
    /// The sites of the last report.
    sites: HashMap<u64, Arc<NextHopQueue>>,
    remembered: Vec<v1::Throttle>,
    explaining: JoinSet<v1::NodeExplanation>,
    explained: Vec<v1::NodeExplanation>,
    /// When the next report may go, and whether one is wanted.
    reports_at: Instant,
    has_news: bool,
    /// Becomes true when this node knows the pauses.
    informed: watch::Sender<bool>,
}

/// Runs until it is dropped.
pub(crate) async fn run(parts: Arc<Parts>, informed: watch::Sender<bool>) {
    let (to, mut heard) = mpsc::channel(1);
    let name = parts.configured.config.name.clone();
    // Ends the task with this one.
    let mut following = JoinSet::new();
    following.spawn(link::follow(parts.queue.clone(), name, to));
    let mut pacer = Pacer {
        parts: parts.clone(),
        link: Link::Down,
        sequence: 0,
        seen: 0,
        sent: VecDeque::new(),
        awaited: None,
        sites: HashMap::new(),
        remembered: Vec::new(),
        explaining: JoinSet::new(),
        explained: Vec::new(),
        reports_at: now(),
        has_news: false,
        informed,
    };
    let mut gauges = Gauges::default();
    let mut tick = tokio::time::interval(TICK);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        let wake = pacer.wake();
        tokio::select! {
            Some(heard) = heard.recv() => pacer.hear(heard),
            () = parts.limits.news.notified(), if !pacer.has_news => pacer.has_news = true,
            () = parts.limits.capacity.has_room.notified() => parts.parking.wake_lanes(now()),
            Some(Ok(explanation)) = pacer.explaining.join_next() => {
                pacer.explained.push(explanation);
                pacer.has_news = true;
            }
            () = tokio::time::sleep_until(wake.unwrap_or_else(now).into()), if wake.is_some() => {}
            _ = tick.tick() => {
                pacer.tick();
                gauges.update(&parts.limits, &parts.next_hops.active, now());
            }
        }
        if pacer.has_news && now() >= pacer.reports_at {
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
            .chain(self.has_news.then_some(self.reports_at))
            .min()
    }

    fn hear(&mut self, heard: Heard) {
        match (heard, &self.link) {
            (Heard::Answer(answer), Link::Up(_)) => self.obey(*answer),
            (Heard::Up(stream), _) => self.begin(Link::Up(stream)),
            (Heard::Down, Link::Up(_) | Link::Local(..)) => self.begin(Link::Down),
            (Heard::TooOld, Link::Down) => {
                tracing::info!(
                    "the queue nodes are too old to share limits out; this node keeps to its part of each limit"
                );
                self.begin_locally();
            }
            _ => {}
        }
    }

    /// People's pauses stay as this node last heard them.
    fn begin_locally(&mut self) {
        let mut allocator = Allocator::new(*self.informed.borrow(), now());
        allocator.set_pauses(self.parts.limits.rules().listed_pauses());
        self.begin(Link::Local(Box::new(allocator), None));
    }

    /// Another allocator, or none: it knows nothing of this node.
    fn begin(&mut self, link: Link) {
        self.sites.values().for_each(|next_hop| next_hop.detach());
        // The stream was opened with an empty report.
        (self.link, self.sequence, self.seen) = (link, link::FIRST_REPORT, 0);
        self.sent.clear();
        self.explaining.abort_all();
        self.explained.clear();
        self.remembered = self.parts.limits.rules().remembered(now());
        (self.awaited, self.has_news) = (None, true);
    }

    fn tick(&mut self) {
        let (parts, now) = (self.parts.clone(), now());
        let rules = parts.limits.rules();
        if rules.is_stale(now) {
            parts.limits.change(|rules| rules.expire(now));
            parts.next_hops.after_pauses(rules.pauses());
        }
        if matches!(self.link, Link::Up(_))
            && self
                .awaited
                .is_some_and(|since| now >= since + SHARE_LIFETIME)
        {
            tracing::warn!(
                "the control group's leader does not renew this node's shares of limits; limited mail waits"
            );
            self.begin(Link::Down);
        }
        parts.dispatcher.look_after(now);
        self.has_news |= !self.sites.is_empty();
    }

    fn report(&mut self) {
        let now = now();
        self.has_news = false;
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
        self.reports_at = now + gap + REPORT_GAP_PER_SITE * sites.len() as u32;
        if matches!(self.link, Link::Down) {
            return;
        }
        let report = v1::ShareReport {
            node: self.parts.configured.config.name.clone(),
            sequence: self.sequence + 1,
            seen: self.seen,
            signals: self.parts.limits.take_signals(),
            remembered: std::mem::take(&mut self.remembered),
            // One at a time: each may have a megabyte.
            explanations: self.explained.pop().into_iter().collect(),
            sites,
        };
        self.has_news = !self.explained.is_empty();
        let says = report.signals.len() + report.remembered.len() + report.explanations.len();
        if report.sites.is_empty() && !had_sites && says == 0 && self.seen > 0 {
            return;
        }
        self.sequence += 1;
        self.sent.push_back((self.sequence, now));
        self.awaited = (!report.sites.is_empty()).then(|| self.awaited.unwrap_or(now));
        let is_sent = match &mut self.link {
            Link::Up(stream) => self.sent.len() <= UNANSWERED_MAX && stream.send(report),
            Link::Local(allocator, wake) => {
                allocator.report(LOCAL, divided(report, self.parts.limits.nodes()), now);
                *wake = Some(now);
                true
            }
            Link::Down => true,
        };
        // Reports build on each other.
        if !is_sent {
            self.begin(Link::Down);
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
                return self.begin_locally();
            }
            out.answers
                .into_iter()
                .for_each(|(_, answer)| self.obey(answer));
        }
    }

    fn obey(&mut self, answer: v1::ShareAnswer) {
        let (parts, now) = (self.parts.clone(), now());
        self.seen = answer.number;
        if let Some(restrictions) = answer.restrictions {
            let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
            let unix_ms = since.map_or(0, |since| since.as_millis() as u64);
            let pauses = parts.limits.rules().pauses();
            parts
                .limits
                .change(|rules| rules.restrict(restrictions, now, unix_ms));
            parts.next_hops.after_pauses(pauses);
            parts.dispatcher.look_after(now);
            self.informed.send_replace(true);
        }
        for question in answer.questions {
            let explainer = Explainer {
                configured: parts.configured.clone(),
                limits: parts.limits.clone(),
                next_hops: parts.next_hops.clone(),
                sites: parts.sites.clone(),
                lookup: parts.lookup.clone(),
            };
            self.explaining.spawn(explain::answer(explainer, question));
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
        self.awaited = None;
        for share in answer.sites {
            if let Some(next_hop) = self.sites.get(&share.site) {
                next_hop.apply(share, *sent, now);
                (0..next_hop.kick(now)).for_each(|_| parts.connections.start(next_hop));
            }
        }
    }
}

/// A report with one node's part of each limit. Each node keeps one connection at least.
fn divided(mut report: v1::ShareReport, nodes: u32) -> v1::ShareReport {
    for site in report.sites.iter_mut().filter(|_| nodes > 1) {
        let of_tenants = site.flows.iter_mut().filter_map(|flow| flow.limit.as_mut());
        for limit in site.limits.iter_mut().chain(of_tenants) {
            let part = |all: u32| (all / nodes).max(all.min(1));
            limit.per_hour = pacing::hourly(limit).map_or(0, part);
            (limit.connections, limit.per_second, limit.per_minute) =
                (part(limit.connections), 0, 0);
        }
    }
    report
}
