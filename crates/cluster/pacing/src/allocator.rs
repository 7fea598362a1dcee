//! The cluster-wide rate-limit allocator, which runs on the control group's leader. Delivery nodes
//! report their demand and receive connection slots and message permits.

mod binding;
mod census;
mod permits;
mod site;
mod slots;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use proto::v1;

use crate::feedback::ProviderThrottle;
use crate::key::LimitStates;
use crate::{CLOSING_TIME, HOLD_OFF, SHARE_LIFETIME};
use census::UsageCounter;
use site::Site;

/// Identifies a delivery node's stream within this process.
pub type StreamId = u64;

/// A report that changes nothing is answered only once the previous answer is this old.
const RENEW_AFTER: Duration = Duration::from_millis(200);
/// A node that has been silent this long gets no new slots or permits. Nodes report four times a
/// second.
const SILENT_AFTER: Duration = Duration::from_secs(1);
/// How often slot rotation and pauses are checked while any site (a next hop on a node) exists.
const TICK: Duration = Duration::from_millis(50);
/// How often expired state is removed and learned rates are sent to the nodes.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of unknown providers whose replies are tracked. Nodes pause any further providers
/// locally.
const PROVIDERS_MAX: usize = 2_000;
/// Minimum delay between throttle broadcasts, per provider and per node. Every change sends all
/// throttles to every node.
const BROADCAST_DELAY: Duration = Duration::from_micros(20);
/// Maximum throttles per answer. Keeps the answer, including reply texts, below 2 MiB.
const THROTTLES_MAX: usize = 2 * PROVIDERS_MAX;
/// Maximum connections one site may claim. Equals the most a DeliveryPool allows per node.
const SITE_CONNECTIONS_MAX: u32 = 10_000;

#[derive(Debug)]
struct Node {
    last_report_at: Instant,
    is_connected: bool,
    /// Sequence number of the node's last report. `renewed_sequence` is that of the last report for
    /// which shares were renewed.
    sequence: u64,
    renewed_sequence: u64,
    last_answer_at: Instant,
    /// Number of the last answer sent to the node.
    answer_number: u64,
    /// Revision of the restrictions last sent to the node.
    sent_revision: u64,
    sites: BTreeMap<u64, Site>,
    questions: Vec<v1::WhyQuestion>,
}

/// The result of one allocator run.
#[derive(Debug, Default)]
pub struct Output {
    /// Answers to send to the nodes.
    pub answers: Vec<(StreamId, v1::ShareAnswer)>,
    /// Streams to close, because their shares are being reassigned.
    pub expired: Vec<StreamId>,
    /// When to run again if no report comes.
    pub wake: Option<Instant>,
}

/// Divides cluster-wide connection and rate limits among delivery nodes.
#[derive(Debug)]
pub struct Allocator {
    /// No new slots or permits are granted before this time.
    grants_from: Instant,
    predecessor_until: Option<Instant>,
    nodes: BTreeMap<StreamId, Node>,
    keys: LimitStates,
    providers: BTreeMap<String, ProviderThrottle>,
    pauses: Vec<v1::ManualPause>,
    /// Incremented when the pauses or throttles change.
    revision: u64,
    /// Whether the throttles changed since `revision` was incremented. `next_broadcast_at` is the
    /// earliest time to broadcast the change.
    throttles_changed: bool,
    next_broadcast_at: Instant,
    order: permits::PermitScheduler,
    last_cleanup_at: Instant,
}

impl Allocator {
    /// Creates an allocator. Set `has_predecessor` if shares from an earlier allocator may still be
    /// in use.
    pub fn new(has_predecessor: bool, now: Instant) -> Allocator {
        Allocator {
            grants_from: if has_predecessor { now + HOLD_OFF } else { now },
            predecessor_until: has_predecessor.then(|| now + HOLD_OFF - CLOSING_TIME),
            nodes: BTreeMap::new(),
            keys: LimitStates::new(),
            providers: BTreeMap::new(),
            pauses: Vec::new(),
            revision: 1,
            throttles_changed: false,
            next_broadcast_at: now,
            order: permits::PermitScheduler::default(),
            last_cleanup_at: now,
        }
    }

    /// Processes a node's report. The first report on a stream registers the node.
    pub fn report(&mut self, stream: StreamId, report: v1::ShareReport, now: Instant) {
        let mut node = self.nodes.remove(&stream).unwrap_or_else(|| Node {
            last_report_at: now,
            is_connected: true,
            sequence: 0,
            renewed_sequence: 0,
            last_answer_at: now,
            answer_number: 0,
            sent_revision: 0,
            sites: BTreeMap::new(),
            questions: Vec::new(),
        });
        (node.last_report_at, node.sequence) = (now, report.sequence);
        // A site missing from the report holds nothing, and its ID is never reused.
        let mut before = std::mem::take(&mut node.sites);
        for mut demand in report.sites {
            for count in [&mut demand.open, &mut demand.wanted, &mut demand.idle] {
                *count = SITE_CONNECTIONS_MAX.min(*count);
            }
            demand.standing = demand.standing.min(demand.open);
            let known = before.remove(&demand.site);
            self.update_feedback(&demand, known.is_none() && now < self.grants_from, now);
            let site = match known {
                Some(mut site) => {
                    site.update(demand, report.seen);
                    site
                }
                None => Site::new(demand, now),
            };
            for flow in &site.demand.flows {
                count_used(&mut self.keys, site.keys_of(flow), flow.used, now);
            }
            node.sites.insert(site.demand.site, site);
        }
        self.nodes.insert(stream, node);
        // After this window, the throttles a node remembers are older than this allocator's own.
        let is_new = now < self.grants_from + HOLD_OFF;
        for throttle in report.remembered.iter().filter(|_| is_new) {
            if let Some(feedback) = self.feedback(&throttle.provider, now) {
                feedback.restore(throttle, now);
                self.throttles_changed = true;
            }
        }
        for signal in &report.signals {
            let sends = |node: &&Node| {
                let mut sites = node.sites.values();
                sites.any(|site| site.demand.provider == signal.provider)
            };
            let nodes = self.nodes.values().filter(sends).count().max(1) as u32;
            if let Some(feedback) = self.feedback(&signal.provider, now) {
                feedback.signal(signal, nodes, now);
                self.throttles_changed = true;
            }
        }
    }

    /// Marks a stream as closed. The node may keep using its shares until they expire.
    pub fn disconnected(&mut self, stream: StreamId) {
        if let Some(node) = self.nodes.get_mut(&stream) {
            node.is_connected = false;
        }
    }

    /// Sets the manual pauses, which are sent to every node.
    pub fn set_pauses(&mut self, pauses: Vec<v1::ManualPause>) {
        self.revision += u64::from(pauses != self.pauses);
        self.pauses = pauses;
    }

    /// Ends a pause caused by a provider's replies, for one tenant or all. Returns whether a pause
    /// was active.
    pub fn resume(&mut self, provider: &str, tenant: &str, now: Instant) -> bool {
        let mut ended = false;
        for (key, feedback) in &mut self.providers {
            ended |= crate::provider_name(key) == provider && feedback.resume(tenant, now);
        }
        self.revision += u64::from(ended);
        ended
    }

    /// Queues a diagnostic question for every connected node's next answer. Returns the number of
    /// nodes.
    pub fn broadcast_question(&mut self, question: &v1::WhyQuestion) -> usize {
        let nodes = self.nodes.values_mut().filter(|node| node.is_connected);
        let queued = nodes.map(|node| node.questions.push(question.clone()));
        queued.fold(0, |count, ()| count + 1)
    }

    /// Grants the slots and permits that are due. Shares are renewed only if `is_confirmed`,
    /// meaning a majority confirmed this leader within [`crate::CONFIRMED_FOR`].
    pub fn run(&mut self, is_confirmed: bool, now: Instant) -> Output {
        let mut out = Output::default();
        self.expire(&mut out, now);
        if self.throttles_changed && now >= self.next_broadcast_at {
            (self.revision, self.throttles_changed) = (self.revision + 1, false);
            self.next_broadcast_at =
                now + BROADCAST_DELAY * (self.providers.len() * self.nodes.len()) as u32;
        }
        let mut sites: Vec<&mut Site> = Vec::new();
        for node in self.nodes.values_mut() {
            let is_live = node.is_connected && now < node.last_report_at + SILENT_AFTER;
            for site in node.sites.values_mut() {
                site.is_live = is_live;
                sites.push(site);
            }
        }
        let mut census = UsageCounter {
            keys: &mut self.keys,
            providers: &mut self.providers,
            predecessor_until: self.predecessor_until,
            now,
        };
        census.recount(&mut sites);
        out.wake = match sites.is_empty() && !self.throttles_changed {
            false => Some(now + TICK),
            true => (!self.providers.is_empty()).then(|| now + CLEANUP_INTERVAL),
        };
        if is_confirmed {
            slots::trim(&mut sites, &mut self.keys, now);
        }
        if is_confirmed && now >= self.grants_from {
            for at in slots::allocate(&mut sites, &mut self.keys, now) {
                let feedback = self.providers.get_mut(&sites[at].demand.provider);
                if let Some(feedback) = feedback.filter(|one| one.open >= one.connections()) {
                    feedback.widen_if_due(now);
                }
            }
            let next = permits::allocate(&mut sites, &mut self.keys, &mut self.order, now);
            out.wake = out.wake.into_iter().chain(next).min();
        }
        self.answer(is_confirmed, &mut out, now);
        out
    }

    fn feedback(&mut self, provider: &str, now: Instant) -> Option<&mut ProviderThrottle> {
        let has_room =
            self.providers.len() < PROVIDERS_MAX || crate::provider_name(provider) == provider;
        if !self.providers.contains_key(provider) && has_room {
            (self.providers).insert(provider.to_owned(), ProviderThrottle::new(now));
        }
        self.providers.get_mut(provider)
    }

    fn update_feedback(&mut self, demand: &v1::SiteDemand, is_inherited: bool, now: Instant) {
        let feedback = match demand.slow_start {
            true => self.feedback(&demand.provider, now),
            false => self.providers.get_mut(&demand.provider),
        };
        if let Some(feedback) = feedback {
            feedback.adopt(if is_inherited { demand.open } else { 0 });
            feedback.record_accepted(demand.accepted, now);
        }
    }

    /// Frees the shares of silent nodes and removes expired state.
    fn expire(&mut self, out: &mut Output, now: Instant) {
        let is_gone = |_: &StreamId, node: &mut Node| match node.sites.is_empty() {
            true => !node.is_connected,
            false => now >= node.last_report_at + SHARE_LIFETIME + CLOSING_TIME,
        };
        for (stream, node) in self.nodes.extract_if(.., is_gone) {
            for site in node.sites.values() {
                // The outcome of the node's outstanding permits is unknown, so count them as used.
                for flow in &site.demand.flows {
                    let outstanding = site.outstanding_of(flow);
                    count_used(&mut self.keys, site.keys_of(flow), outstanding, now);
                }
            }
            out.expired.push(stream);
        }
        if now >= self.last_cleanup_at + CLEANUP_INTERVAL {
            self.last_cleanup_at = now;
            let has_throttles =
                |(name, one): (&String, &ProviderThrottle)| !one.throttles(name, now).is_empty();
            self.throttles_changed |= self.providers.iter().any(has_throttles);
            self.providers.retain(|_, feedback| feedback.expire(now));
            self.keys.retain(|_, key| !key.is_stale(now));
        }
    }

    fn answer(&mut self, is_confirmed: bool, out: &mut Output, now: Instant) {
        let hold_off_left = self.grants_from.saturating_duration_since(now);
        let mut restrictions = None;
        for (stream, node) in self.nodes.iter_mut().filter(|(_, node)| node.is_connected) {
            let is_changed =
                |site: &Site| site.sent_in_answer.is_none() || !site.unsent_permits.is_empty();
            let is_due =
                node.sequence > node.renewed_sequence && now >= node.last_answer_at + RENEW_AFTER;
            let renews = is_confirmed && (is_due || node.sites.values().any(is_changed));
            if !renews && node.sent_revision == self.revision && node.questions.is_empty() {
                continue;
            }
            node.answer_number += 1;
            let mut answer = v1::ShareAnswer {
                number: node.answer_number,
                questions: std::mem::take(&mut node.questions),
                ..Default::default()
            };
            if std::mem::replace(&mut node.sent_revision, self.revision) != self.revision {
                let all = restrictions.get_or_insert_with(|| v1::Restrictions {
                    throttles: (self.providers.iter())
                        .flat_map(|(name, feedback)| feedback.throttles(name, now))
                        .take(THROTTLES_MAX)
                        .collect(),
                    pauses: self.pauses.clone(),
                });
                answer.restrictions = Some(all.clone());
            }
            if is_confirmed {
                (node.renewed_sequence, node.last_answer_at) = (node.sequence, now);
                answer.sequence = node.sequence;
                for site in node.sites.values_mut() {
                    site.sent_in_answer.get_or_insert(node.answer_number);
                    answer.sites.push(v1::SiteShare {
                        site: site.demand.site,
                        connections: site.granted,
                        permits: std::mem::take(&mut site.unsent_permits),
                        binding: binding::binding_constraint(site, &self.keys, hold_off_left, now),
                    });
                }
            }
            out.answers.push((*stream, answer));
        }
    }
}

fn count_used<'a>(
    keys: &mut LimitStates,
    names: impl Iterator<Item = &'a str>,
    count: u32,
    now: Instant,
) {
    for name in names {
        if let Some(key) = keys.get_mut(name) {
            key.record_used(count, now);
        }
    }
}
